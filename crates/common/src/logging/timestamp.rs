//! Timestamps of log lines: local time with microseconds and UTC offset.

use std::cell::Cell;
use std::fmt::Write as _;
use std::time::{SystemTime, UNIX_EPOCH};

use time::OffsetDateTime;

/// The UTC offset changes only at quarters of an hour.
const SECONDS_A_QUARTER: i64 = 900;

/// Writes `time` as `2026-11-22T08:18:48.123456Z`, or with `+0200` in place of the `Z`.
pub(super) fn write_local(time: SystemTime, out: &mut String) {
    let micros = unix_micros(time);
    write_at(micros, local_offset(micros.div_euclid(1_000_000)), out);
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
    const LENGTH: usize = "2026-11-22T08-18-48.123".len();
    let micros = unix_micros(time);
    let offset = if local { local_offset(micros.div_euclid(1_000_000)) } else { 0 };
    let mut out = String::with_capacity(32);
    write_at(micros, offset, &mut out);
    out.truncate(LENGTH);
    out.replace(':', "-")
}

fn unix_micros(time: SystemTime) -> i64 {
    match time.duration_since(UNIX_EPOCH) {
        Ok(since) => i64::try_from(since.as_micros()).unwrap_or(i64::MAX),
        Err(before) => i64::try_from(before.duration().as_micros()).map_or(i64::MIN, |m| -m),
    }
}

/// Writes microseconds since 1970 as local time, `offset` seconds ahead of UTC.
pub(super) fn write_at(micros: i64, offset: i32, out: &mut String) {
    let seconds = micros.div_euclid(1_000_000) + i64::from(offset);
    // Years after 9999 are written as 1970.
    let time = OffsetDateTime::from_unix_timestamp(seconds).unwrap_or(OffsetDateTime::UNIX_EPOCH);
    let year = time.year();
    let month = u8::from(time.month());
    let day = time.day();
    let (hour, minute, second) = time.to_hms();
    let fraction = micros.rem_euclid(1_000_000);
    // Writing to a String cannot fail.
    let _ = write!(
        out,
        "{year:04}-{month:02}-{day:02}T{hour:02}:{minute:02}:{second:02}.{fraction:06}"
    );
    if offset == 0 {
        out.push('Z');
        return;
    }
    let sign = if offset < 0 { '-' } else { '+' };
    let minutes = offset.unsigned_abs() / 60;
    let _ = write!(out, "{sign}{:02}{:02}", minutes / 60, minutes % 60);
}

/// The UTC offset at a time, in seconds. Cached, as it is needed for every line.
fn local_offset(unix: i64) -> i32 {
    thread_local! {
        static LAST: Cell<Option<(i64, i32)>> = const { Cell::new(None) };
    }
    let quarter = unix.div_euclid(SECONDS_A_QUARTER);
    match LAST.get() {
        Some((known, offset)) if known == quarter => offset,
        _ => {
            let offset = read_offset(unix);
            LAST.set(Some((quarter, offset)));
            offset
        }
    }
}

fn read_offset(unix: i64) -> i32 {
    // Only 32 bits on some systems, which works until 2038.
    let time = unix as libc::time_t;
    let mut parts = std::mem::MaybeUninit::<libc::tm>::zeroed();
    // SAFETY: both pointers are to live, aligned values of the right types; `tm` is valid
    // when zeroed, so it may be read even if the call failed and wrote nothing.
    let parts = unsafe {
        libc::localtime_r(&raw const time, parts.as_mut_ptr());
        parts.assume_init()
    };
    i32::try_from(parts.tm_gmtoff).unwrap_or(0)
}

#[cfg(test)]
mod tests {
    use super::write_at;

    fn shown(micros: i64, offset: i32) -> String {
        let mut out = String::new();
        write_at(micros, offset, &mut out);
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
