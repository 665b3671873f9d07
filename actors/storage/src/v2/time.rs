//! Timestamps in RFC 3339, as Go writes them.

use jiff::Timestamp;

/// Formats Unix time in nanoseconds, such as `2026-12-23T05:19:45.448257093Z`.
pub fn format_time(nanos: i64) -> String {
    let time = Timestamp::from_nanosecond(nanos.into());
    time.expect("64 bits are years from 1677 to 2262").to_string()
}

/// The inverse of [`format_time`]. A time outside the range of `i64` is clamped.
pub fn parse_time(text: &str) -> Option<i64> {
    let nanos = text.parse::<Timestamp>().ok()?.as_nanosecond();
    let nearest = nanos.clamp(i64::MIN.into(), i64::MAX.into());
    Some(i64::try_from(nearest).expect("it was limited"))
}

#[cfg(test)]
#[test]
fn times_are_formatted_and_parsed() {
    for (nanos, text) in [
        (0, "1970-01-01T00:00:00Z"),
        (951_782_400_000_000_010, "2000-02-29T00:00:00.00000001Z"),
        (4_107_542_400_500_000_000, "2100-03-01T00:00:00.5Z"),
    ] {
        assert_eq!(format_time(nanos), text);
        assert_eq!(parse_time(text), Some(nanos));
    }
    assert_eq!(parse_time("0001-01-01T00:00:00Z"), Some(i64::MIN));
    assert_eq!(parse_time("yesterday"), None);
}
