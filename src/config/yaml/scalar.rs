//! The types of scalars in YAML 1.1: `off` is a boolean, `010` is 8, and `1_000` is 1000.

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use castd_common::go;

use super::error::Problem;

/// The parser replaces the `!!` in a tag, such as `!!int`, with this prefix.
const TAG_PREFIX: &str = "tag:yaml.org,2002:";

/// A value that is neither a list nor an object.
pub(crate) struct Scalar {
    pub(crate) text: String,
    pub(crate) meaning: Meaning,
}

/// The type of a scalar, with the parsed value for booleans and numbers.
#[derive(Clone, Copy, PartialEq)]
pub(crate) enum Meaning {
    Null,
    Bool(bool),
    Integer(i128),
    Float(f64),
    Text,
    /// YAML's merge key `<<`, which copies the entries of other objects into an object.
    Merge,
}

impl Scalar {
    /// Creates a scalar whose type is given by `tag`, such as `!!int`. If there is no tag, the type
    /// of a plain (unquoted) scalar is inferred from `text`, and any other scalar is a string.
    pub(super) fn new(text: String, tag: Option<&str>, is_plain: bool) -> Result<Self, Problem> {
        let Some(tag) = tag else {
            let meaning = if is_plain { infer(&text) } else { Meaning::Text };
            return Ok(Self { text, meaning });
        };
        // A tag that is not one of YAML's standard tags becomes the empty string.
        let tag = tag.strip_prefix(TAG_PREFIX).unwrap_or_default();
        let mismatch = || Problem::Tag(tag.to_owned());
        let inferred = infer(&text);
        let meaning = match (tag, inferred) {
            (_, Meaning::Merge) if is_plain => inferred,
            // The text is a valid value for the tag.
            ("null", Meaning::Null)
            | ("bool", Meaning::Bool(_))
            | ("int" | "float", Meaning::Integer(_))
            | ("float", Meaning::Float(_))
            | ("merge", Meaning::Merge) => inferred,
            ("null" | "bool" | "int" | "float", _) => return Err(mismatch()),
            ("binary", _) => {
                let bytes = STANDARD.decode(text.replace('\n', "")).map_err(|_| mismatch())?;
                let text = String::from_utf8(bytes).map_err(|_| mismatch())?;
                return Ok(Self { text, meaning: Meaning::Text });
            }
            _ => Meaning::Text,
        };
        Ok(Self { text, meaning })
    }
}

/// Infers the meaning of a scalar from its text alone, as for a scalar without quotes or a tag.
fn infer(text: &str) -> Meaning {
    match text {
        "" | "~" | "null" | "Null" | "NULL" => Meaning::Null,
        "true" | "True" | "TRUE" => Meaning::Bool(true),
        "false" | "False" | "FALSE" => Meaning::Bool(false),
        "<<" => Meaning::Merge,
        _ => match parse_switch(text) {
            Some(is_on) => Meaning::Bool(is_on),
            None => number(text).unwrap_or(Meaning::Text),
        },
    }
}

/// Parses YAML 1.1's alternative spellings of booleans, such as `yes` and `off`. Returns `None` for
/// other text, including `true` and `false`.
pub(crate) fn parse_switch(text: &str) -> Option<bool> {
    match text.to_ascii_lowercase().as_str() {
        "yes" | "on" | "y" => Some(true),
        "no" | "off" | "n" => Some(false),
        _ => None,
    }
}

/// Parses an integer in Go's syntax, or else a finite float. Underscores are ignored, but the text
/// must not start with one.
fn number(text: &str) -> Option<Meaning> {
    if text.starts_with('_') {
        return None;
    }
    let digits = text.replace('_', "");
    let signed = go::parse_int(&digits).map(i128::from);
    let signed_or_unsigned = signed.or_else(|_| go::parse_uint(&digits).map(i128::from));
    if let Ok(integer) = signed_or_unsigned {
        return Some(Meaning::Integer(integer));
    }
    let float: f64 = digits.parse().ok()?;
    float.is_finite().then_some(Meaning::Float(float))
}
