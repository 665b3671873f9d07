//! Parses the values of command-line options.

use std::time::{Duration, SystemTime};

pub(crate) use castd_common::cli::parse_bytes as bytes;
use castd_common::go::parse_duration;
use jiff::Timestamp;

/// Ten years. Sums of such durations cannot overflow.
const SECONDS_MAX: f64 = 10.0 * 365.0 * 86_400.0;
/// One call in each nanosecond, the resolution of schedules.
pub(crate) const RATE_MAX: f64 = 1e9;
const VALUE_BYTES_MAX: u64 = 1 << 30;

/// Few threads, so that the server has the other cores.
pub(crate) fn default_threads() -> usize {
    let cores = std::thread::available_parallelism().map_or(1, usize::from);
    if cores > 2 { 2 } else { 1 }
}

/// Parses a duration as Go does: `500ms`, `1.5s`, `1m30s`. A number without a unit is seconds.
pub(crate) fn duration(text: &str) -> Result<Duration, String> {
    let (_, unit) = split_unit(text);
    let default_unit = if unit.is_empty() { "s" } else { "" };
    let duration = match parse_duration(&format!("{text}{default_unit}")) {
        Ok(duration) if !text.starts_with('-') => duration.to_std(),
        _ => return Err(format!("not a duration such as 500ms, 10s, 1m30s or 2h: {text:?}")),
    };
    if duration.as_secs_f64() > SECONDS_MAX {
        return Err(format!("too long: {text:?}"));
    }
    Ok(duration)
}

/// Splits a text after its leading decimal number.
fn split_unit(text: &str) -> (&str, &str) {
    text.split_at(text.find(|c: char| !c.is_ascii_digit() && c != '.').unwrap_or(text.len()))
}

/// Parses a duration of at least a millisecond.
pub(crate) fn positive_duration(text: &str) -> Result<Duration, String> {
    let duration = duration(text)?;
    if duration.as_millis() > 0 { Ok(duration) } else { Err(format!("less than 1ms: {text:?}")) }
}

/// Parses a limit of a latency. It needs a unit: with 50 s in place of 50 ms every run passes.
pub(crate) fn latency(text: &str) -> Result<Duration, String> {
    match text.parse::<f64>() {
        Ok(number) if number > 0.0 => Err(format!("a latency needs a unit, as in \"{text}ms\"")),
        _ => duration(text),
    }
}

/// Parses a number with or without the suffix `k` (thousand) or `m` (million).
pub(crate) fn size(text: &str) -> Result<u64, String> {
    let lower = text.to_ascii_lowercase();
    let (digits, factor) = match lower.as_bytes().last() {
        Some(b'k') => (&lower[..lower.len() - 1], 1000),
        Some(b'm') => (&lower[..lower.len() - 1], 1_000_000),
        _ => (lower.as_str(), 1),
    };
    let number: u64 = digits.parse().map_err(|_| format!("not a number: {text:?}"))?;
    number.checked_mul(factor).ok_or_else(|| format!("too large: {text:?}"))
}

/// Parses a rate above 0.
pub(crate) fn rate(text: &str) -> Result<f64, String> {
    match text.parse::<f64>() {
        Ok(rate) if rate > 0.0 && rate <= RATE_MAX => Ok(rate),
        _ => Err(format!("not a rate above 0 and up to {RATE_MAX}: {text:?}")),
    }
}

/// Parses the size of one value or write.
pub(crate) fn value_bytes(text: &str) -> Result<usize, String> {
    match bytes(text)? {
        size @ 0..=VALUE_BYTES_MAX => Ok(size as usize),
        _ => Err(format!("more than 1 GiB: {text:?}")),
    }
}

/// Parses a share: `0.05` or `5%`.
pub(crate) fn share(text: &str) -> Result<f64, String> {
    let (number, whole) = text.strip_suffix('%').map_or((text, 1.0), |number| (number, 100.0));
    match number.trim().parse::<f64>() {
        Ok(number) if (0.0..=whole).contains(&number) => Ok(number / whole),
        _ => Err(format!("not between 0 and 1, or 0% and 100%: {text:?}")),
    }
}

/// Parses a time in the format of RFC 3339, or seconds since 1970.
pub(crate) fn timestamp(text: &str) -> Result<SystemTime, String> {
    let time = match text.parse() {
        Ok(seconds) => Timestamp::from_second(seconds).ok(),
        Err(_) => text.parse().ok(),
    };
    time.and_then(|time| SystemTime::try_from(time).ok())
        .ok_or_else(|| format!("not like 2030-01-31T12:00:00Z, nor seconds since 1970: {text:?}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn durations_are_parsed() {
        assert_eq!(duration("500ms"), Ok(Duration::from_millis(500)));
        assert_eq!(duration("10"), Ok(Duration::from_secs(10)));
        assert_eq!(duration("1.5s"), Ok(Duration::from_millis(1500)));
        assert_eq!(duration("1m30s"), Ok(Duration::from_secs(90)));
        assert_eq!(duration("2m"), Ok(Duration::from_secs(120)));
        for text in ["", "s", "-1s", "10x", "1e999s", "1.2.3"] {
            assert!(duration(text).is_err(), "{text:?}");
        }
    }

    #[test]
    fn sizes_and_rates_are_parsed() {
        assert_eq!(size("10000"), Ok(10_000));
        assert_eq!(size("10k"), Ok(10_000));
        assert_eq!(size("1M"), Ok(1_000_000));
        for text in ["", "k", "1.5m", "-1", "99999999999999999999", "99999999999999999k"] {
            assert!(size(text).is_err(), "{text:?}");
        }
        assert_eq!(rate("0.5"), Ok(0.5));
        assert!(rate("0").is_err() && rate("-1").is_err() && rate("inf").is_err());
    }

    #[test]
    fn bytes_shares_and_timestamps_are_parsed() {
        assert_eq!(["256", "4k", "4 KiB"].map(bytes), [Ok(256), Ok(4000), Ok(4096)]);
        assert_eq!(bytes("1.5GB"), Ok(1_500_000_000));
        assert!(["", "k", "-1", "1.5", "2GiB"].iter().all(|text| value_bytes(text).is_err()));
        assert_eq!(["0.5", "50%"].map(share), [Ok(0.5), Ok(0.5)]);
        assert!(["1.1", "101%", "NaN", "-1"].iter().all(|text| share(text).is_err()));
        assert_eq!(timestamp("1970-01-01T01:01:00+01:00").unwrap(), timestamp("60").unwrap());
        assert!(timestamp("noon").is_err());
    }
}
