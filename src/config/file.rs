//! The configuration file, YAML or JSON, in etcd's format: durations as integer nanoseconds,
//! TLS settings as objects, lists of URLs as one string.
//!
//! Receives: the file's bytes. Sends: the values it sets, or an error with key and line. Never:
//! opens a file.

use castd_common::go::GoDuration;
use castd_common::logging::Notice;

use super::settings::{Settings, Source};
use super::table::{self, FileKey, Flag};
use super::url::Url;
use super::value::{Kind, Value};
use super::yaml::{self, Content, Meaning, Node, Position, Scalar, YamlError};
use std::collections::HashMap;

/// Why a file is refused.
#[derive(Debug, thiserror::Error)]
pub(crate) enum FileError {
    #[error(transparent)]
    Yaml(#[from] YamlError),
    #[error("invalid type: {0}, expected an object with settings")]
    NoObject(String),
    #[error("{key}: {error} at {position}")]
    Value { key: String, error: ValueError, position: Position },
}

/// Why the value of a key is refused.
#[derive(Debug, thiserror::Error)]
pub(crate) enum ValueError {
    #[error("invalid type: {found}, expected {expected} for {name}")]
    Type { found: String, expected: &'static str, name: &'static str },
    #[error("invalid value: integer `{found}`, expected {expected} for {name}")]
    Range { found: i128, expected: &'static str, name: &'static str },
    #[error("{0}")]
    Text(String),
    #[error("the key differs only in case from {0}")]
    Ambiguous(String),
}

/// Applies the content of a file to `settings`.
pub(crate) fn apply(
    bytes: &[u8],
    settings: &mut Settings,
    notices: &mut Vec<Notice>,
) -> Result<(), FileError> {
    let document = yaml::parse(bytes)?;
    if let Some(position) = document.ignored {
        let notice = Notice::warn("further document in the configuration file, ignored");
        notices.push(notice.with("position", position.to_string()));
    }
    match document.root {
        Some(root) => apply_object("", &root, settings, notices),
        None => Ok(()),
    }
}

/// What a key sets.
enum KeyTarget {
    Setting(&'static Flag),
    Object(&'static str),
    Unknown,
}

/// Finds what a key in `object` sets. Ignores case, like Go's JSON decoder.
fn find_key(object: &str, key: &str) -> KeyTarget {
    let is_key = |flag: &&Flag| match flag.file {
        FileKey::SameName => object.is_empty() && flag.name.eq_ignore_ascii_case(key),
        FileKey::Inside(outer, inner) | FileKey::OnlyInside(outer, inner) => {
            outer == object && inner.eq_ignore_ascii_case(key)
        }
        FileKey::None => false,
    };
    if let Some(flag) = table::all().find(is_key) {
        return KeyTarget::Setting(flag);
    }
    let inside = |(outer, name, _): &&(&str, &str, &'static str)| {
        *outer == object && name.eq_ignore_ascii_case(key)
    };
    match OBJECTS.iter().find(inside) {
        Some((_, _, path)) => KeyTarget::Object(path),
        None => KeyTarget::Unknown,
    }
}

/// The objects in the file: parent object, key, and path in the settings table.
const OBJECTS: [(&str, &str, &str); 7] = [
    ("", "client-transport-security", "client-transport-security"),
    ("", "peer-transport-security", "peer-transport-security"),
    ("", "socket-options", "socket-options"),
    ("", "discovery-config", "discovery-config"),
    ("discovery-config", "client", "discovery-config.client"),
    ("discovery-config.client", "secure", "discovery-config.client.secure"),
    ("discovery-config.client", "auth", "discovery-config.client.auth"),
];

/// Applies an object of the file; `name` is empty for the top level.
fn apply_object(
    name: &'static str,
    node: &Node,
    settings: &mut Settings,
    notices: &mut Vec<Notice>,
) -> Result<(), FileError> {
    let mut entries: Vec<_> = match &node.content {
        Content::Object(object) => object.iter().collect(),
        _ if node.is_null() => return Ok(()),
        _ if name.is_empty() => return Err(FileError::NoObject(describe(node))),
        _ => {
            let error = ValueError::Type { found: describe(node), expected: "an object", name };
            return Err(FileError::Value { key: name.to_owned(), error, position: node.position });
        }
    };
    entries.sort_by_key(|(_, value)| value.position);
    let mut spellings = HashMap::new();
    for (key, value) in entries {
        let path = if name.is_empty() { key.clone() } else { format!("{name}.{key}") };
        let refuse =
            |error| FileError::Value { key: path.clone(), error, position: value.position };
        // Go's case folding also treats the long s, U+017F, as `s`.
        let folded = key.to_lowercase().replace('\u{17f}', "s");
        let target = find_key(name, &folded);
        let other_spelling = spellings.insert(folded, key);
        match (target, other_spelling) {
            (KeyTarget::Unknown, _) => {
                let notice = Notice::warn("unknown key in the configuration file, ignored");
                notices.push(notice.with("key", path));
            }
            (_, Some(other)) => return Err(refuse(ValueError::Ambiguous(other.clone()))),
            // A key without a value is ignored. etcd's sample file has many such keys.
            _ if value.is_null() => {}
            (KeyTarget::Setting(flag), None) => match ValueReader(flag).read(value) {
                Err(error) if flag.may_be_invalid() => {
                    let notice = Notice::warn("invalid value of a removed setting, ignored");
                    notices.push(notice.with("key", path).with("error", error.to_string()));
                }
                value => settings.set(flag, value.map_err(refuse)?, Source::File),
            },
            (KeyTarget::Object(name), None) => apply_object(name, value, settings, notices)?,
        }
    }
    Ok(())
}

/// A value and its type, for errors.
fn describe(node: &Node) -> String {
    match &node.content {
        Content::List(_) => "sequence".to_owned(),
        Content::Object(_) => "map".to_owned(),
        Content::Scalar(Scalar { text, meaning }) => match meaning {
            Meaning::Null => "null".to_owned(),
            Meaning::Bool(_) => format!("boolean `{text}`"),
            Meaning::Integer(_) => format!("integer `{text}`"),
            Meaning::Float(_) => format!("floating point `{text}`"),
            Meaning::Text | Meaning::Merge => format!("string {text:?}"),
        },
    }
}

/// Whether a scalar is accepted where a string is expected. This includes `off` and `007`, which
/// are text in YAML 1.2.
fn is_text(Scalar { text, meaning }: &Scalar) -> bool {
    match meaning {
        Meaning::Bool(_) => yaml::parse_switch(text).is_some(),
        Meaning::Integer(_) | Meaning::Float(_) => {
            let digits = text.trim_start_matches(['+', '-']);
            digits.contains('_') || (digits.len() > 1 && digits.starts_with('0'))
        }
        Meaning::Null | Meaning::Text | Meaning::Merge => true,
    }
}

/// Reads the value of one setting; `None` keeps the default.
struct ValueReader(&'static Flag);

impl ValueReader {
    fn expected(&self) -> &'static str {
        match self.0.kind {
            Kind::Bool => "true or false",
            Kind::Uint | Kind::Uint32 => "a non-negative integer",
            Kind::Int => "an integer",
            Kind::Duration => "a duration in integer nanoseconds",
            Kind::List | Kind::UniqueList => "a list of strings",
            Kind::Urls | Kind::Origins => "a string of comma-separated URLs",
            Kind::Hosts => "a string of comma-separated host names",
            Kind::Text | Kind::OneOf(_) | Kind::SomeOf(_) | Kind::Gates | Kind::Ignored => {
                "a string"
            }
        }
    }

    /// Parses a string of the file.
    fn read_text(&self, text: &str) -> Result<Option<Value>, String> {
        match self.0.kind {
            Kind::Text | Kind::Ignored | Kind::SomeOf(_) => Ok(Some(Value::Text(text.to_owned()))),
            _ if text.is_empty() => Ok(None),
            Kind::OneOf(valid)
                if !valid.contains(&text) && self.0.name == "initial-cluster-state" =>
            {
                Err(format!("unexpected clusterState {}", castd_common::go::quote(text)))
            }
            Kind::Urls => {
                let urls = Url::parse_list(text).map_err(|e| self.setup_error(&e))?;
                Ok(Some(Value::Urls(urls)))
            }
            Kind::Origins => self.0.kind.parse(text).map_err(|e| self.setup_error(&e)),
            kind => kind.parse(text),
        }
    }

    fn setup_error(&self, error: &str) -> String {
        format!("unexpected error setting up {}: {error}", self.0.name)
    }

    fn read(&self, node: &Node) -> Result<Option<Value>, ValueError> {
        let is_list = matches!(self.0.kind, Kind::List | Kind::UniqueList);
        match &node.content {
            Content::List(items) if is_list => {
                let items = items.iter().map(|item| match &item.content {
                    _ if item.is_null() => Ok(String::new()),
                    Content::Scalar(scalar) => Ok(scalar.text.clone()),
                    _ => Err(self.type_error(item)),
                });
                let items = items.collect::<Result<Vec<_>, _>>()?;
                Ok((!items.is_empty()).then_some(Value::List(items)))
            }
            Content::Scalar(scalar) if !is_list => self.read_scalar(scalar, node),
            _ => Err(self.type_error(node)),
        }
    }

    fn read_scalar(&self, scalar: &Scalar, node: &Node) -> Result<Option<Value>, ValueError> {
        // `1e3` and `100.0` are integers. Above 2^53 a float is not exact.
        const MAX_EXACT: f64 = 9_007_199_254_740_992.0;
        let value = match (self.0.kind, scalar.meaning) {
            (Kind::Bool, Meaning::Bool(on)) => Some(Value::Bool(on)),
            (Kind::Bool, _) => yaml::parse_switch(&scalar.text).map(Value::Bool),
            (Kind::Uint | Kind::Uint32 | Kind::Int | Kind::Duration, meaning) => match meaning {
                Meaning::Integer(number) => Some(self.read_integer(number)?),
                Meaning::Float(number) if number.fract() == 0.0 && number.abs() <= MAX_EXACT => {
                    Some(self.read_integer(number as i128)?)
                }
                _ => None,
            },
            _ if is_text(scalar) => return self.read_text(&scalar.text).map_err(ValueError::Text),
            _ => None,
        };
        value.map(Some).ok_or_else(|| self.type_error(node))
    }

    fn read_integer(&self, number: i128) -> Result<Value, ValueError> {
        let value = match self.0.kind {
            Kind::Uint => number.try_into().map(Value::Uint),
            Kind::Uint32 => u32::try_from(number).map(|number| Value::Uint(number.into())),
            Kind::Duration => number.try_into().map(|nanos| Value::Duration(GoDuration(nanos))),
            _ => number.try_into().map(Value::Int),
        };
        let expected = self.expected();
        let name = self.0.name;
        value.map_err(|_| ValueError::Range { found: number, expected, name })
    }

    fn type_error(&self, node: &Node) -> ValueError {
        ValueError::Type { found: describe(node), expected: self.expected(), name: self.0.name }
    }
}
