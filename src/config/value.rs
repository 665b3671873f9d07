//! The types of setting values, and their parsing.

use castd_common::go::{self, GoDuration, ParseError};

use super::url::Url;

/// The type of a setting's value.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Kind {
    /// A boolean. On the command line, a flag without a value is true.
    Bool,
    /// An unsigned 64-bit integer.
    Uint,
    /// An unsigned 32-bit integer.
    Uint32,
    /// A signed 64-bit integer.
    Int,
    /// Any text.
    Text,
    /// One of the listed words.
    OneOf(&'static [&'static str]),
    /// Several of the listed words, separated by commas.
    SomeOf(&'static [&'static str]),
    /// A duration: `5s` on the command line, integer nanoseconds in a file.
    Duration,
    /// URLs separated by commas. An empty string leaves the setting at its default.
    Urls,
    /// CORS origins: either `*`, or URLs separated by commas.
    Origins,
    /// Strings separated by commas.
    List,
    /// Strings separated by commas. Parsing sorts them and removes duplicates.
    UniqueList,
    /// Host names. Parsed like [`Kind::UniqueList`], but a configuration file gives them as one
    /// comma-separated string instead of a list.
    Hosts,
    /// Feature gates, `Name=true,...`.
    Gates,
    /// A flag that etcd accepts but ignores. It may be given with or without a value.
    Ignored,
}

/// A setting's value.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Value {
    /// The value of [`Kind::Bool`].
    Bool(bool),
    /// The value of [`Kind::Uint`] and [`Kind::Uint32`].
    Uint(u64),
    /// The value of [`Kind::Int`].
    Int(i64),
    /// The value of [`Kind::Text`], [`Kind::OneOf`], [`Kind::Gates`] and [`Kind::Ignored`].
    Text(String),
    /// The value of [`Kind::Duration`].
    Duration(GoDuration),
    /// The value of [`Kind::Urls`].
    Urls(Vec<Url>),
    /// The value of [`Kind::List`] and of the other kinds that hold several strings.
    List(Vec<String>),
}

impl Kind {
    /// Whether the flag may be given without a value.
    pub fn is_bool(self) -> bool {
        matches!(self, Self::Bool | Self::Ignored)
    }

    /// Parses the value of a flag or an environment variable. `Ok(None)` means that the setting
    /// keeps its current value.
    ///
    /// # Errors
    /// When the text is not a valid value of this kind. The messages match those of Go's flag
    /// package.
    pub fn parse(self, text: &str) -> Result<Option<Value>, String> {
        let to_text = |e: ParseError| e.to_string();
        let value = match self {
            Self::Bool => Value::Bool(go::parse_bool(text).map_err(to_text)?),
            Self::Uint => Value::Uint(go::parse_uint(text).map_err(to_text)?),
            Self::Uint32 => Value::Uint(parse_uint32(text)?),
            Self::Int => Value::Int(go::parse_int(text).map_err(to_text)?),
            Self::Text | Self::Ignored => Value::Text(text.to_owned()),
            Self::OneOf(valid) if valid.contains(&text) => Value::Text(text.to_owned()),
            Self::OneOf(_) => return Err("invalid value".to_owned()),
            Self::SomeOf(valid) => parse_some_of(valid, text)?,
            Self::Duration => {
                let duration = go::parse_duration(text).map_err(|_| to_text(ParseError::Syntax))?;
                Value::Duration(duration)
            }
            Self::Urls if text.is_empty() => return Ok(None),
            Self::Urls => Value::Urls(unique(Url::parse_list(text)?)),
            Self::Origins if text == "*" => Value::List(vec![text.to_owned()]),
            Self::Origins => {
                let urls = unique(Url::parse_list(text)?);
                Value::List(urls.iter().map(Url::to_string).collect())
            }
            Self::List | Self::UniqueList if text.is_empty() => Value::List(Vec::new()),
            Self::List => Value::List(split(text)),
            Self::UniqueList | Self::Hosts => {
                let mut parts = split(text);
                parts.sort();
                Value::List(unique(parts))
            }
            Self::Gates => {
                // The feature gates are only validated here, and are stored as text.
                super::gates::parse(text)?;
                Value::Text(text.to_owned())
            }
        };
        Ok(Some(value))
    }

    /// Parses a default value from the table of settings. For the list kinds `Urls` and `SomeOf`,
    /// an empty default means an empty list.
    pub(crate) fn default_value(self, text: &str) -> Value {
        match self {
            Self::Urls if text.is_empty() => Value::Urls(Vec::new()),
            Self::SomeOf(_) if text.is_empty() => Value::List(Vec::new()),
            _ => self
                .parse(text)
                .ok()
                .flatten()
                .expect("every default of the table can be parsed, as a test checks"),
        }
    }
}

fn split(text: &str) -> Vec<String> {
    text.split(',').map(str::to_owned).collect()
}

/// Removes the duplicates from a sorted list.
fn unique<T: PartialEq>(mut sorted: Vec<T>) -> Vec<T> {
    sorted.dedup();
    sorted
}

/// Parses an integer that must fit in 32 bits. The error messages match those of Go's `strconv`.
fn parse_uint32(text: &str) -> Result<u64, String> {
    let reason = match go::parse_uint(text) {
        Ok(value) if u32::try_from(value).is_ok() => return Ok(value),
        Ok(_) | Err(ParseError::Range) => "value out of range",
        Err(ParseError::Syntax) => "invalid syntax",
    };
    Err(format!("strconv.ParseUint: parsing {}: {reason}", go::quote(text)))
}

/// Parses a comma-separated list of words from `valid`, and sorts it.
fn parse_some_of(valid: &[&str], text: &str) -> Result<Value, String> {
    let mut parts = split(text);
    if let Some(bad) = parts.iter().find(|part| !valid.contains(&part.as_str())) {
        return Err(format!("invalid value {}", go::quote(bad)));
    }
    parts.sort();
    Ok(Value::List(parts))
}
