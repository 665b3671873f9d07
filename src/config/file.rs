//! Reads the configuration file, which is YAML or JSON in etcd's format. In that format, durations
//! are integer nanoseconds, TLS settings are nested objects, and a list of URLs is one string.
//!
//! Receives: the file's bytes. Sends: the values that the file sets, or an error with the key and
//! the line. Never: opens a file.

use castd_common::cli::nearest;
use castd_common::go::GoDuration;
use castd_common::logging::Notice;

use super::settings::{Settings, Source};
use super::table::{self, FileKey, Flag};
use super::units;
use super::url::Url;
use super::value::{Kind, Value};
use super::yaml::{Content, Document, Node, Position, YamlError};
use std::collections::HashMap;

/// The reason why a configuration file is rejected.
#[derive(Debug, thiserror::Error)]
pub(crate) enum FileError {
    #[error(transparent)]
    Yaml(#[from] YamlError),
    #[error("invalid type: {0}, expected an object with settings")]
    NoObject(String),
    #[error("{key}: {error} at {position}")]
    Value { key: String, error: ValueError, position: Position },
}

/// The reason why a value in the configuration file is rejected.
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
    #[error("castd does not read this undocumented key: use {0}")]
    Undocumented(String),
}

/// Parses `bytes` as a configuration file, and stores its values in `settings`.
pub(crate) fn apply(
    bytes: &[u8],
    settings: &mut Settings,
    notices: &mut Vec<Notice>,
) -> Result<(), FileError> {
    let document = Document::parse(bytes)?;
    // A YAML file may contain several documents. Only the first is used.
    if let Some(position) = document.ignored {
        let notice = Notice::warn("further document in the configuration file, ignored");
        notices.push(notice.with("position", position.to_string()));
    }
    match &document.root {
        Some(root) => apply_object(&document, "", root, settings, notices),
        None => Ok(()),
    }
}

/// What a key in the file refers to: a setting, a nested object, or nothing that castd knows.
enum KeyTarget {
    Setting(&'static Flag),
    Object(&'static str),
    Unknown,
}

/// Looks up `key` inside the object at the path `object`, which is empty for the top level. Ignores
/// case, like Go's JSON decoder.
fn find_key(object: &str, key: &str) -> KeyTarget {
    let matches_flag = |flag: &&Flag| match flag.file {
        FileKey::SameName => object.is_empty() && flag.name.eq_ignore_ascii_case(key),
        FileKey::Inside(parent_path, flag_key) | FileKey::OnlyInside(parent_path, flag_key) => {
            parent_path == object && flag_key.eq_ignore_ascii_case(key)
        }
        FileKey::None => false,
    };
    if let Some(flag) = table::all().find(matches_flag) {
        return KeyTarget::Setting(flag);
    }
    for (parent_path, object_key, full_path) in OBJECTS {
        if parent_path == object && object_key.eq_ignore_ascii_case(key) {
            return KeyTarget::Object(full_path);
        }
    }
    KeyTarget::Unknown
}

/// For an undocumented key with which etcd restricts access, returns the documented key. Ignoring
/// such a key would let more clients in.
fn documented_restriction(object: &str, lowercase_key: &str) -> Option<String> {
    let side = object.strip_suffix("TLSInfo")?.to_lowercase();
    match lowercase_key {
        "allowedcn" => Some(format!("{side}-transport-security.allowed-cn")),
        "allowedhostname" => Some(format!("{side}-transport-security.allowed-hostname")),
        "ciphersuites" => Some("cipher-suites".to_owned()),
        _ => None,
    }
}

/// Says how to set what an unknown `key` in `object` probably means.
fn hint_for(object: &str, key: &str) -> Option<String> {
    let suggest = |path: &str| format!("did you mean {path}?");
    let name = key.trim_start_matches('-').trim_start_matches("ETCD_");
    let name = name.to_lowercase().replace('_', "-");
    let is_key_of_object = |flag: &Flag| matches!(flag.file, FileKey::Inside(parent, inner) if parent == object && inner == name);
    if table::all().any(is_key_of_object) {
        return Some(suggest(&format!("{object}.{name}")));
    }
    // In `peer-transport-security`, a key has its flag's name without `peer-`.
    let side = object.trim_end_matches("transport-security");
    let Some(flag) = table::find(&format!("{side}{name}")).or_else(|| table::find(&name)) else {
        return similar_key(object, key).as_deref().map(suggest);
    };
    Some(match flag.file {
        FileKey::SameName if object.is_empty() => suggest(flag.name),
        FileKey::SameName => suggest(&format!("{} at the top level", flag.name)),
        FileKey::Inside(parent, inner) | FileKey::OnlyInside(parent, inner) => {
            suggest(format!("{parent}.{inner}").trim_start_matches('.'))
        }
        FileKey::None => format!(
            "a file cannot set this, and turns off all flags and variables: move all settings out \
             of the file, drop --config-file, and set --{} or {}",
            flag.name,
            flag.env_variable()
        ),
    })
}

/// The setting that an unknown `key` in `object` resembles, by its key or by its flag's name.
fn similar_key(object: &str, key: &str) -> Option<String> {
    let mut paths = HashMap::new();
    for flag in table::all() {
        let (name, path) = match flag.file {
            FileKey::SameName => (flag.name, flag.name.to_owned()),
            FileKey::Inside(parent, inner) | FileKey::OnlyInside(parent, inner) => {
                let name = if parent == object { inner } else { flag.name };
                (name, format!("{parent}.{inner}"))
            }
            FileKey::None => continue,
        };
        if path.starts_with(object) {
            paths.insert(name, path);
        }
    }
    let name = nearest(key, paths.keys().copied())?;
    paths.remove(name)
}

/// The nested objects that a file may contain. Each entry is (path of the parent, key within the
/// parent, full path). The settings table refers to an object by its full path.
const OBJECTS: [(&str, &str, &str); 9] = [
    ("", "client-transport-security", "client-transport-security"),
    ("", "peer-transport-security", "peer-transport-security"),
    // etcd does not document these two objects, but reads their revocation lists.
    ("", "ClientTLSInfo", "ClientTLSInfo"),
    ("", "PeerTLSInfo", "PeerTLSInfo"),
    ("", "socket-options", "socket-options"),
    ("", "discovery-config", "discovery-config"),
    ("discovery-config", "client", "discovery-config.client"),
    ("discovery-config.client", "secure", "discovery-config.client.secure"),
    ("discovery-config.client", "auth", "discovery-config.client.auth"),
];

/// Applies the keys of one object in the file to `settings`. `name` is the path of the object, and
/// is empty for the top level.
fn apply_object(
    document: &Document,
    name: &'static str,
    node: &Node,
    settings: &mut Settings,
    notices: &mut Vec<Notice>,
) -> Result<(), FileError> {
    let mut entries: Vec<_> = match &node.value {
        Content::Object(object) => object.iter().collect(),
        Content::Null => return Ok(()),
        _ => {
            let found = describe(document, node);
            if name.is_empty() {
                return Err(FileError::NoObject(found));
            }
            let error = ValueError::Type { found, expected: "an object", name };
            let position = node.defined.into();
            return Err(FileError::Value { key: name.to_owned(), error, position });
        }
    };
    // Visit the keys in the order of the file.
    entries.sort_by_key(|(_, value)| Position::from(value.defined));
    // Maps each case-folded key to its spelling in the file, to find keys that differ only in case.
    let mut spellings = HashMap::new();
    for (key, value) in entries {
        let path = if name.is_empty() { key.clone() } else { format!("{name}.{key}") };
        let position = value.defined.into();
        let refuse = |error| FileError::Value { key: path.clone(), error, position };
        let is_null = matches!(value.value, Content::Null);
        // Ignore case as Go's JSON decoder does. It also treats the letter U+017F (long s) as `s`.
        let folded = key.to_lowercase().replace('\u{17f}', "s");
        if let Some(documented) = documented_restriction(name, &folded)
            && !is_null
        {
            return Err(refuse(ValueError::Undocumented(documented)));
        }
        let target = find_key(name, &folded);
        let other_spelling = spellings.insert(folded, key);
        match (target, other_spelling) {
            (KeyTarget::Unknown, _) => {
                let notice = Notice::warn("unknown key in the configuration file, ignored");
                let mut notice = notice.with("key", path);
                if let Some(hint) = hint_for(name, key) {
                    notice = notice.with("hint", hint);
                }
                notices.push(notice);
            }
            (_, Some(other)) => return Err(refuse(ValueError::Ambiguous(other.clone()))),
            // A key without a value is ignored. etcd's sample file has many such keys.
            _ if is_null => {}
            (KeyTarget::Setting(flag), None) => {
                match (ValueReader { document, flag }).read(value) {
                    Err(error) if flag.may_be_invalid() => {
                        let notice = Notice::warn("invalid value of a removed setting, ignored");
                        notices.push(notice.with("key", path).with("error", error.to_string()));
                    }
                    result => settings.set(flag, result.map_err(refuse)?, Source::File),
                }
            }
            (KeyTarget::Object(nested), None) => {
                apply_object(document, nested, value, settings, notices)?
            }
        }
    }
    Ok(())
}

/// Describes the type and the value of `node` for an error message.
fn describe(document: &Document, node: &Node) -> String {
    let text = document.spelling(node);
    match node.value {
        Content::List(_) => "sequence".to_owned(),
        Content::Object(_) => "map".to_owned(),
        Content::Null => "null".to_owned(),
        Content::Bool(_) => format!("boolean `{text}`"),
        Content::Integer(_) => format!("integer `{text}`"),
        Content::Float(_) => format!("floating point `{text}`"),
        Content::Text(_) => format!("string {text:?}"),
    }
}

/// Whether a scalar that is written as `text` is accepted for a setting that expects a string.
///
/// Besides strings, this accepts values such as `off`, `007` and `1_000`. The parser reads them as
/// booleans or numbers, as YAML 1.1 does, but the user may have meant them as text.
fn is_text(scalar: &Content, text: &str) -> bool {
    match scalar {
        Content::Bool(is_on) => !text.eq_ignore_ascii_case(&is_on.to_string()),
        // A token such as `4e81724` is too large for a number. `.inf` has no digit.
        Content::Float(number) if number.is_infinite() => {
            text.contains(|it: char| it.is_ascii_digit())
        }
        Content::Integer(_) | Content::Float(_) => {
            let digits = text.trim_start_matches(['+', '-']);
            digits.contains('_') || (digits.len() > 1 && digits.starts_with('0'))
        }
        _ => true,
    }
}

/// Converts a YAML node to the value of one setting. A result of `Ok(None)` means that the setting
/// keeps its default.
struct ValueReader<'a> {
    document: &'a Document,
    flag: &'static Flag,
}

impl ValueReader<'_> {
    /// Describes the type that the setting expects, for an error message.
    fn expected(&self) -> &'static str {
        match self.flag.kind {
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

    /// Converts a string from the file to the setting's value. Returns `Ok(None)` if the setting
    /// keeps its default.
    fn read_text(&self, text: &str) -> Result<Option<Value>, String> {
        match self.flag.kind {
            Kind::Text | Kind::Ignored | Kind::SomeOf(_) => Ok(Some(Value::Text(text.to_owned()))),
            // For all other kinds, an empty string keeps the default.
            _ if text.is_empty() => Ok(None),
            // etcd has a special error message for this one setting.
            Kind::OneOf(valid)
                if !valid.contains(&text) && self.flag.name == "initial-cluster-state" =>
            {
                Err(format!("unexpected clusterState {}", castd_common::go::quote(text)))
            }
            Kind::Urls => {
                let urls = Url::parse_list(text).map_err(|e| self.setup_error(&e))?;
                Ok(Some(Value::Urls(urls)))
            }
            Kind::Origins => self.flag.kind.parse(text).map_err(|e| self.setup_error(&e)),
            kind => kind.parse(text),
        }
    }

    fn setup_error(&self, error: &str) -> String {
        format!("unexpected error setting up {}: {error}", self.flag.name)
    }

    /// Converts `node` to the setting's value. Returns `Ok(None)` if the setting keeps its default.
    fn read(&self, node: &Node) -> Result<Option<Value>, ValueError> {
        let is_list = matches!(self.flag.kind, Kind::List | Kind::UniqueList);
        match &node.value {
            Content::List(items) if is_list => {
                let mut texts = Vec::new();
                for item in items {
                    texts.push(match item.value {
                        Content::Null => String::new(),
                        Content::List(_) | Content::Object(_) => return Err(self.type_error(item)),
                        _ => self.document.spelling(item),
                    });
                }
                if texts.is_empty() { Ok(None) } else { Ok(Some(Value::List(texts))) }
            }
            Content::List(_) | Content::Object(_) => Err(self.type_error(node)),
            _ if is_list => Err(self.type_error(node)),
            _ => self.read_scalar(node),
        }
    }

    fn read_scalar(&self, node: &Node) -> Result<Option<Value>, ValueError> {
        // A float without a fraction, such as `1e3` or `100.0`, counts as an integer. This holds
        // only up to 2^53, because a larger float may have been rounded.
        const MAX_EXACT: f64 = 9_007_199_254_740_992.0;
        let text = self.document.spelling(node);
        let is_number =
            matches!(self.flag.kind, Kind::Uint | Kind::Uint32 | Kind::Int | Kind::Duration);
        let is_bool = matches!(self.flag.kind, Kind::Bool);
        match node.value {
            Content::Bool(is_on) if is_bool => Ok(Some(Value::Bool(is_on))),
            Content::Integer(number) if is_number => self.read_integer(number).map(Some),
            Content::Float(number)
                if is_number && number.fract() == 0.0 && number.abs() <= MAX_EXACT =>
            {
                self.read_integer(number as i128).map(Some)
            }
            _ if !is_bool && !is_number && is_text(&node.value, &text) => {
                self.read_text(&text).map_err(ValueError::Text)
            }
            _ => {
                let hint = units::hint(self.flag, &text);
                Err(ValueError::Text(format!("{}{hint}", self.type_error(node))))
            }
        }
    }

    /// Converts `number` to the setting's integer or duration type. Fails if it is out of range.
    fn read_integer(&self, number: i128) -> Result<Value, ValueError> {
        let value = match self.flag.kind {
            Kind::Uint => number.try_into().map(Value::Uint),
            Kind::Uint32 => u32::try_from(number).map(|number| Value::Uint(number.into())),
            Kind::Duration => number.try_into().map(|nanos| Value::Duration(GoDuration(nanos))),
            _ => number.try_into().map(Value::Int),
        };
        let expected = self.expected();
        let name = self.flag.name;
        value.map_err(|_| ValueError::Range { found: number, expected, name })
    }

    fn type_error(&self, node: &Node) -> ValueError {
        ValueError::Type {
            found: describe(self.document, node),
            expected: self.expected(),
            name: self.flag.name,
        }
    }
}
