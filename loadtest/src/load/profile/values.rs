//! Values of a profile that may have a unit, such as `"4KiB"` or `"0.1 * scale"`.

use std::ops::RangeInclusive;
use std::time::Duration;

use serde::de::Error;
use serde::{Deserialize, Deserializer};
use toml::Value;

use crate::parse;

/// A number that may grow with the scale of the run. Only a rate may be 0.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) struct Amount {
    pub(super) factor: f64,
    pub(super) is_scaled: bool,
}

impl Amount {
    pub(crate) fn at(self, scale: u64) -> f64 {
        if self.is_scaled { self.factor * scale as f64 } else { self.factor }
    }

    /// Rounded, and at least 1.
    pub(crate) fn count_at(self, scale: u64) -> u64 {
        (self.at(scale).round() as u64).max(1)
    }
}

fn amount(text: &str) -> Result<Amount, String> {
    let (factor, is_scaled) = match text.split('*').map(str::trim).collect::<Vec<_>>()[..] {
        ["scale"] => ("1", true),
        [factor, "scale"] | ["scale", factor] => (factor, true),
        _ => (text, false),
    };
    let invalid =
        |_| format!("{text:?} is not a number above 0 and up to 1e9, or \"NUMBER * scale\"");
    Ok(Amount { factor: parse::rate(factor).map_err(invalid)?, is_scaled })
}

/// A duration above 0.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) struct Time(pub(crate) Duration);

/// Bytes of a key.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) struct Size(pub(crate) usize);

/// Bytes of a value: one size, or a range such as `"100..4KB"`.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct Sizes(pub(crate) RangeInclusive<usize>);

fn sizes(text: &str) -> Result<Sizes, String> {
    let (min, max) = text.split_once("..").unwrap_or((text, text));
    let sizes = parse::value_bytes(min.trim())?..=parse::value_bytes(max.trim())?;
    if sizes.is_empty() {
        return Err(format!("the smaller size comes first: {text:?}"));
    }
    Ok(Sizes(sizes))
}

/// From 0 to 1.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) struct Share(pub(crate) f64);

/// Reads a number or a string with a parser of the command line.
fn parsed<'de, D: Deserializer<'de>, T>(
    input: D,
    parse: fn(&str) -> Result<T, String>,
) -> Result<T, D::Error> {
    let result = match Value::deserialize(input)? {
        Value::String(text) => parse(&text),
        Value::Integer(number) => parse(&number.to_string()),
        Value::Float(number) => parse(&number.to_string()),
        other => Err(format!("expected a number or a string, found {}", other.type_str())),
    };
    result.map_err(D::Error::custom)
}

/// A rate, which may be 0.
pub(super) fn rate<'de, D: Deserializer<'de>>(input: D) -> Result<Option<Amount>, D::Error> {
    let amount_or_zero = |text: &str| match text.parse() {
        Ok(0.0) => Ok(Amount { factor: 0.0, is_scaled: false }),
        _ => amount(text),
    };
    parsed(input, amount_or_zero).map(Some)
}

/// A duration that may be 0.
pub(super) fn duration<'de, D: Deserializer<'de>>(input: D) -> Result<Duration, D::Error> {
    parsed(input, parse::duration)
}

/// A threshold of a latency.
pub(super) fn latency<'de, D: Deserializer<'de>>(input: D) -> Result<Option<Time>, D::Error> {
    parsed(input, parse::latency).map(Time).map(Some)
}

impl<'de> Deserialize<'de> for Amount {
    fn deserialize<D: Deserializer<'de>>(input: D) -> Result<Self, D::Error> {
        parsed(input, amount)
    }
}

impl<'de> Deserialize<'de> for Time {
    fn deserialize<D: Deserializer<'de>>(input: D) -> Result<Self, D::Error> {
        parsed(input, parse::positive_duration).map(Self)
    }
}

impl<'de> Deserialize<'de> for Size {
    fn deserialize<D: Deserializer<'de>>(input: D) -> Result<Self, D::Error> {
        parsed(input, parse::value_bytes).map(Self)
    }
}

impl<'de> Deserialize<'de> for Sizes {
    fn deserialize<D: Deserializer<'de>>(input: D) -> Result<Self, D::Error> {
        parsed(input, sizes)
    }
}

impl<'de> Deserialize<'de> for Share {
    fn deserialize<D: Deserializer<'de>>(input: D) -> Result<Self, D::Error> {
        parsed(input, parse::share).map(Self)
    }
}
