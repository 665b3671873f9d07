//! Reads numbers, bytes and enum values in every form that Go's `protojson` reads.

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

/// Describes the valid values of a field.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub(super) struct Expected(&'static str);

/// Reads one well-formed JSON value. An unknown name of an enum value gives `None`.
pub(super) fn read(json: &str, kind: &Kind) -> Result<Option<Value>, Expected> {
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
    value.map(Some).ok_or(Expected(expected))
}

fn string(json: &str) -> Option<Cow<'_, str>> {
    if json.contains('\\') {
        serde_json::from_str(json).ok().map(Cow::Owned)
    } else {
        json.strip_prefix('"')?.strip_suffix('"').map(Cow::Borrowed)
    }
}

fn bytes(json: &str) -> Option<Bytes> {
    let mut text = string(json)?;
    // `base64` and MIME encoders wrap their lines. JSON has line breaks only as escapes.
    if let Cow::Owned(unescaped) = &mut text {
        unescaped.retain(|character| !matches!(character, '\r' | '\n'));
    }
    STANDARD.decode(&*text).or_else(|_| URL_SAFE.decode(&*text)).ok().map(Bytes::from)
}

/// A number, with or without quotes.
fn integer<T: TryFrom<i128>>(json: &str) -> Option<T> {
    let text = string(json).unwrap_or(Cow::Borrowed(json));
    if text.trim() != text {
        return None;
    }
    // Go reads the first token of a string, so that "5 s" is 5.
    let token =
        text.split(|it: char| !it.is_ascii_alphanumeric() && !"+-._".contains(it)).next()?;
    whole_number(token)?.try_into().ok()
}

/// The exact value of a decimal number such as `1.5e3`; `None` unless it is whole.
fn whole_number(text: &str) -> Option<i128> {
    let (mantissa, exponent) = text.split_once(['e', 'E']).unwrap_or((text, "0"));
    let (whole, fraction) = mantissa.split_once('.').unwrap_or((mantissa, "0"));
    let is_digits = |part: &str| !part.is_empty() && part.bytes().all(|it| it.is_ascii_digit());
    let is_integer = |part: &str| is_digits(part.strip_prefix(['+', '-']).unwrap_or(part));
    if !(is_integer(whole) && is_digits(fraction) && is_integer(exponent)) {
        return None;
    }
    let digits = [whole, fraction].concat();
    let significant = digits.trim_end_matches('0');
    if matches!(significant, "" | "+" | "-") {
        return Some(0);
    }
    let point = i64::from(exponent.parse::<i32>().ok()?) + whole.len() as i64;
    let zeros = u32::try_from(point - significant.len() as i64).ok()?;
    significant.parse::<i128>().ok()?.checked_mul(10_i128.checked_pow(zeros)?)
}
