//! Reads numbers, bytes and enum values from JSON, in every notation that Go's `protojson` accepts.

use std::borrow::Cow;

use base64::engine::{DecodePaddingMode, GeneralPurpose, GeneralPurposeConfig};
use base64::{Engine, alphabet};
use bytes::Bytes;
use prost_reflect::{Kind, Value};

const BASE64: GeneralPurposeConfig = GeneralPurposeConfig::new()
    .with_decode_allow_trailing_bits(true)
    .with_decode_padding_mode(DecodePaddingMode::Indifferent);
static STANDARD: GeneralPurpose = GeneralPurpose::new(&alphabet::STANDARD, BASE64);
static URL_SAFE: GeneralPurpose = GeneralPurpose::new(&alphabet::URL_SAFE, BASE64);

/// The error for an invalid value. Its text says what was expected, such as "a string".
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(super) struct Expected(&'static str);

/// Converts `json`, the text of one well-formed JSON value, to a protobuf value of type `kind`.
/// Returns `None` if `kind` is an enum, and `json` names an unknown variant.
pub(super) fn read(json: &str, kind: &Kind) -> Result<Option<Value>, Expected> {
    // `value` is `None` if `json` is invalid. `expected` is the text for that error.
    let (value, expected) = match kind {
        Kind::Bool => (json.parse().ok().map(Value::Bool), "true or false"),
        Kind::String => (string(json).map(|text| Value::String(text.into())), "a string"),
        Kind::Bytes => (bytes(json).map(Value::Bytes), "a string in base64"),
        Kind::Int64 => (integer(json).map(Value::I64), "a signed 64-bit integer"),
        Kind::Uint64 => (integer(json).map(Value::U64), "an unsigned 64-bit integer"),
        Kind::Enum(values) => match string(json) {
            Some(name) => {
                let value = values.get_value_by_name(&name);
                return Ok(value.map(|value| Value::EnumNumber(value.number())));
            }
            None => (integer(json).map(Value::EnumNumber), "a name or a 32-bit integer"),
        },
        _ => (None, "of a type that etcd's requests use"),
    };
    match value {
        Some(value) => Ok(Some(value)),
        None => Err(Expected(expected)),
    }
}

/// The content of a JSON string, with its escapes decoded; `None` if `json` is not a string.
fn string(json: &str) -> Option<Cow<'_, str>> {
    if json.contains('\\') {
        serde_json::from_str(json).ok().map(Cow::Owned)
    } else {
        json.strip_prefix('"')?.strip_suffix('"').map(Cow::Borrowed)
    }
}

/// Decodes a JSON string that contains standard or URL-safe base64.
fn bytes(json: &str) -> Option<Bytes> {
    let mut text = string(json)?;
    // Remove line breaks, which the `base64` command and MIME encoders insert. A JSON string can
    // contain line breaks only as escapes, and `string` returns `Cow::Owned` if there are escapes.
    if let Cow::Owned(unescaped) = &mut text {
        unescaped.retain(|character| !matches!(character, '\r' | '\n'));
    }
    let decoded = STANDARD.decode(&*text).or_else(|_| URL_SAFE.decode(&*text));
    decoded.ok().map(Bytes::from)
}

/// Reads an integer from a JSON number, or from a string that contains a number.
fn integer<T: TryFrom<i128>>(json: &str) -> Option<T> {
    let text = string(json).unwrap_or(Cow::Borrowed(json));
    if text.trim() != text {
        return None;
    }
    // Go parses only the first token of the string, so "5 s" is read as 5.
    let ends_token =
        |character: char| !character.is_ascii_alphanumeric() && !"+-._".contains(character);
    let token = text.split(ends_token).next()?;
    whole_number(token)?.try_into().ok()
}

/// The exact value of a decimal number such as `1.5e3`; `None` if the value is not an integer.
fn whole_number(text: &str) -> Option<i128> {
    let (mantissa, exponent) = text.split_once(['e', 'E']).unwrap_or((text, "0"));
    let (whole, fraction) = mantissa.split_once('.').unwrap_or((mantissa, "0"));
    let is_digits = |part: &str| !part.is_empty() && part.bytes().all(|byte| byte.is_ascii_digit());
    let is_integer = |part: &str| is_digits(part.strip_prefix(['+', '-']).unwrap_or(part));
    if !(is_integer(whole) && is_digits(fraction) && is_integer(exponent)) {
        return None;
    }
    // Rewrite the number as `significant` times a power of ten. For example, `1.50e3` is 15
    // followed by two zeros.
    let digits = [whole, fraction].concat();
    let significant = digits.trim_end_matches('0');
    if matches!(significant, "" | "+" | "-") {
        return Some(0);
    }
    let exponent = exponent.parse::<i32>().ok()?;
    // The position of the decimal point in `digits`, after the exponent has moved it.
    let point = whole.len() as i64 + i64::from(exponent);
    // Fails if a significant digit follows the point, which means that there is a fraction.
    let trailing_zeros = u32::try_from(point - significant.len() as i64).ok()?;
    let value = significant.parse::<i128>().ok()?;
    value.checked_mul(10_i128.checked_pow(trailing_zeros)?)
}
