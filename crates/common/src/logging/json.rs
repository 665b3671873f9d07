//! Structured fields in `tracing` events.

use serde::Serialize;
use serde_json::Value;
use std::error::Error;
use std::fmt;

/// A JSON value as a field of an event. `tracing` supports only numbers, booleans and text, so
/// lists and objects are passed as an error value that the logger recognises.
#[derive(Debug, Clone, PartialEq)]
pub struct Json(pub(super) Value);

impl Json {
    /// Serializes the value; on failure the field contains the error text.
    pub fn of(value: &impl Serialize) -> Self {
        Self(serde_json::to_value(value).unwrap_or_else(|e| Value::String(e.to_string())))
    }

    /// The value for `tracing` macros: `"urls" = Json::of(&urls).field()`.
    pub fn field(&self) -> &(dyn Error + 'static) {
        self
    }
}

impl fmt::Display for Json {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(&self.0, f)
    }
}

impl Error for Json {}
