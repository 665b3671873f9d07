//! Timestamps of log lines: local time with microseconds and UTC offset.

use std::fmt::Write as _;
use std::time::SystemTime;

use jiff::tz::TimeZone;
use jiff::{Timestamp, ZonedDateTime};

/// Writes `time` as `2026-11-22T08:18:48.123456Z`, or with `+0200` in place of the `Z`.
pub(super) fn write_local(time: SystemTime, out: &mut String) {
    write(&in_zone(time, TimeZone::system()), out);
}

/// `time` as in the field `ts`.
pub fn format_time(time: SystemTime) -> String {
    let mut text = String::new();
    write_local(time, &mut text);
    text
}

/// `time` as lumberjack writes it into the name of a rotated file:
/// `2026-11-22T08-18-48.123`, in UTC or in local time.
pub(super) fn in_file_name(time: SystemTime, local: bool) -> String {
    let zone = if local { TimeZone::system() } else { TimeZone::UTC };
    in_zone(time, zone).strftime("%Y-%m-%dT%H-%M-%S.%3f").to_string()
}

/// Years after 9999 become 1970.
fn in_zone(time: SystemTime, zone: TimeZone) -> ZonedDateTime {
    Timestamp::try_from(time).unwrap_or_default().to_zoned_datetime(zone)
}

fn write(time: &ZonedDateTime, out: &mut String) {
    let zone = if time.offset().is_zero() { "Z" } else { "%z" };
    // Writing to a String cannot fail.
    let _ = write!(out, "{:.6}{}", time.datetime(), time.strftime(zone));
}

#[cfg(test)]
mod tests {
    use jiff::tz::Offset;

    use super::*;

    fn shown(micros: i64, offset: i32) -> String {
        let mut out = String::new();
        let zone = Offset::from_seconds(offset).unwrap().to_time_zone();
        write(&Timestamp::from_microsecond(micros).unwrap().to_zoned_datetime(zone), &mut out);
        out
    }

    #[test]
    fn timestamps_are_formatted_with_offset() {
        assert_eq!(shown(0, 0), "1970-01-01T00:00:00.000000Z");
        assert_eq!(shown(951_782_400_000_001, 0), "2000-02-29T00:00:00.000001Z");
        assert_eq!(shown(1_795_336_460_574_580, 0), "2026-11-22T08:34:20.574580Z");
        assert_eq!(shown(1_795_336_460_574_580, 7200), "2026-11-22T10:34:20.574580+0200");
        assert_eq!(shown(1_795_336_460_574_580, -34_200), "2026-11-21T23:04:20.574580-0930");
        assert_eq!(shown(4_107_542_399_999_999, 0), "2100-02-28T23:59:59.999999Z");
        assert_eq!(shown(4_107_542_400_000_000, 0), "2100-03-01T00:00:00.000000Z");
        assert_eq!(shown(-1, 0), "1969-12-31T23:59:59.999999Z");
    }
}
