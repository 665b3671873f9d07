//! Times of the archiver's clock.

use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use time::OffsetDateTime;
use time::format_description::parse_borrowed;
use time::format_description::well_known::Rfc3339;

const NANOS_PER_MS: i128 = 1_000_000;
const WEEKDAYS: [&str; 7] = ["Mon", "Tue", "Wed", "Thu", "Fri", "Sat", "Sun"];
/// What `date` and `journalctl` print after the weekday, in the C locale and in English.
const LAYOUTS: [&str; 5] = [
    "[year]-[month]-[day]TCLOCK",
    "[year]-[month]-[day] CLOCK",
    "[month repr:short] [day padding:none] CLOCK [year]",
    "[day padding:none] [month repr:short] [year] CLOCK",
    "[day padding:none] [month repr:short] CLOCK [year]",
];
const CLOCKS: [&str; 4] = [
    "[hour]:[minute]",
    "[hour]:[minute]:[second]",
    "[hour]:[minute]:[second].[subsecond]",
    "[hour repr:12]:[minute]:[second] [period]",
];
const ZONE_MINUTES: [&str; 3] = ["", "[offset_minute]", ":[offset_minute]"];

/// Milliseconds since 1970. Its text follows RFC 3339.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Timestamp(pub i64);

impl Timestamp {
    /// The time of this machine.
    pub fn now() -> Self {
        OffsetDateTime::now_utc().into()
    }

    /// The time that is `duration` earlier, but not before 1970.
    #[must_use]
    pub fn minus(self, duration: Duration) -> Self {
        Self(self.0.saturating_sub(duration.as_millis().try_into().unwrap_or(i64::MAX)).max(0))
    }

    /// Zero if `earlier` is later.
    pub fn since(self, earlier: Self) -> Duration {
        Duration::from_millis(self.0.saturating_sub(earlier.0).try_into().unwrap_or(0))
    }
}

impl From<OffsetDateTime> for Timestamp {
    fn from(time: OffsetDateTime) -> Self {
        Self((time.unix_timestamp_nanos() / NANOS_PER_MS) as i64)
    }
}

impl FromStr for Timestamp {
    type Err = time::error::Parse;

    /// Takes RFC 3339, and the output of `date` and `journalctl` if its zone is UTC or a number.
    fn from_str(text: &str) -> Result<Self, Self::Err> {
        OffsetDateTime::parse(text, &Rfc3339)
            .or_else(|error| parse_printed(text).ok_or(error))
            .map(Self::from)
    }
}

fn parse_printed(text: &str) -> Option<OffsetDateTime> {
    let words =
        text.split_whitespace().skip_while(|word| WEEKDAYS.contains(&word.trim_end_matches(',')));
    let mut text = words.collect::<Vec<&str>>().join(" ");
    for (from, to) in
        [("UTC", "+00"), ("GMT", "+00"), ("Z", "+00"), (" +", "+"), (" -", "-"), (",", ".")]
    {
        text = text.replace(from, to);
    }
    let clocks = CLOCKS.iter().flat_map(|clock| {
        ZONE_MINUTES.map(|minutes| format!("{clock}[offset_hour sign:mandatory]{minutes}"))
    });
    let mut layouts =
        clocks.flat_map(|clock| LAYOUTS.map(|layout| layout.replace("CLOCK", &clock)));
    layouts
        .find_map(|layout| OffsetDateTime::parse(&text, &parse_borrowed::<2>(&layout).ok()?).ok())
}

impl fmt::Display for Timestamp {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Ok(time) = OffsetDateTime::from_unix_timestamp_nanos(i128::from(self.0) * NANOS_PER_MS)
        else {
            return write!(f, "{} ms after 1970", self.0);
        };
        let (hour, minute, second, ms) = time.to_hms_milli();
        write!(f, "{}T{hour:02}:{minute:02}:{second:02}.{ms:03}Z", time.date())
    }
}

#[cfg(test)]
mod tests {
    use std::process::Command;

    use super::*;

    #[test]
    fn output_of_date_is_read() {
        let formats = [
            "-u",
            "-R",
            "-Iminutes",
            "-Iseconds",
            "-Ins",
            "--rfc-3339=seconds",
            "+%FT%T%z",
            "+%FT%T.%6N%z",
            "+%F %R %Z",
            "+%a %F %T %Z",
            "+%a %b %e %r %Z %Y",
            "+%a %d %b %Y %r %Z",
            "+%a %e %b %T %Z %Y",
        ];
        for (zone, seconds) in [
            ("UTC", 1_767_225_600),
            ("GMT", 1_767_268_800),
            ("<+0530>-5:30", 1_798_550_760),
            ("<-03>3", 1_767_225_660),
            ("<-0330>3:30", 1_772_323_140),
        ] {
            for format in formats {
                let mut date = Command::new("date");
                date.envs([("TZ", zone), ("LC_ALL", "C")]).args([&format!("-d@{seconds}"), format]);
                let text = String::from_utf8(date.output().unwrap().stdout).unwrap();
                assert_eq!(text.parse(), Ok(Timestamp(seconds * 1000)), "{text}");
            }
        }
    }

    #[test]
    fn time_without_a_clear_zone_is_refused() {
        for text in [
            "Dec 29 14:00:00",
            "2026-12-29 14:00",
            "Tue Dec 29 14:00:00 CST 2026",
            "2026-12-29 14:00 UTC+1",
        ] {
            assert!(text.parse::<Timestamp>().is_err(), "{text}");
        }
    }
}
