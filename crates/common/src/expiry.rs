//! How the end of a certificate is worded, in the log, in `castd check` and in `castctl top`.

use jiff::Timestamp;

const DAY_SECONDS: i64 = 24 * 3600;
/// A certificate is named this long before its end.
const NOTICE_SECONDS: i64 = 30 * DAY_SECONDS;

/// Seconds since 1970.
pub fn unix_now() -> i64 {
    Timestamp::now().as_second()
}

/// A sentence about a file with a certificate that has ended or ends soon; otherwise `None`.
pub fn expiry_notice(file: &str, end: i64, now: i64) -> Option<String> {
    let date = Timestamp::from_second(end).ok()?.strftime("%F %R UTC");
    let event = match end - now {
        ..=0 => format!("has expired on {date}"),
        1..=DAY_SECONDS => format!("expires on {date}, within a day"),
        left if left <= NOTICE_SECONDS => {
            format!("expires on {date}, within {} days", (left - 1) / DAY_SECONDS + 1)
        }
        _ => return None,
    };
    Some(format!("a certificate in {file} {event}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn notice_begins_thirty_days_before_the_end() {
        let end = 1_800_000_000;
        let notice = |left| expiry_notice("c.pem", end, end - left);
        assert_eq!(notice(NOTICE_SECONDS + 1), None);
        let expected = "a certificate in c.pem expires on 2027-01-15 08:00 UTC, within 30 days";
        assert_eq!(notice(NOTICE_SECONDS).unwrap(), expected);
        assert!(notice(1).unwrap().ends_with("within a day"));
        assert!(notice(0).unwrap().ends_with("has expired on 2027-01-15 08:00 UTC"));
    }
}
