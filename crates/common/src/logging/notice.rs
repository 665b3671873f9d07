//! Log lines that are created before the logger is open, while reading the configuration.

use super::Level;
use super::encode::Record;
use serde_json::Value;
use std::panic::Location;
use std::time::SystemTime;

/// A log line to be written once the logger is open.
#[derive(Debug, Clone, PartialEq)]
pub struct Notice {
    /// The level.
    pub level: Level,
    /// The message.
    pub message: String,
    /// The fields, in order.
    pub fields: Vec<(&'static str, Value)>,
    /// The source location that created the line.
    pub caller: &'static Location<'static>,
}

impl Notice {
    /// A line without fields.
    #[track_caller]
    pub fn new(level: Level, message: impl Into<String>) -> Self {
        Self { level, message: message.into(), fields: Vec::new(), caller: Location::caller() }
    }

    /// An `info` line.
    #[track_caller]
    pub fn info(message: impl Into<String>) -> Self {
        Self::new(Level::Info, message)
    }

    /// A `warn` line.
    #[track_caller]
    pub fn warn(message: impl Into<String>) -> Self {
        Self::new(Level::Warn, message)
    }

    /// Adds a field.
    #[must_use]
    pub fn with(mut self, name: &'static str, value: impl Into<Value>) -> Self {
        self.fields.push((name, value.into()));
        self
    }

    pub(super) fn to_record(&self) -> Record<'_> {
        Record {
            level: self.level,
            time: SystemTime::now(),
            logger: None,
            file: self.caller.file(),
            line: self.caller.line(),
            message: &self.message,
            fields: &self.fields,
        }
    }
}
