//! Times of the archiver's clock.

use std::fmt;
use std::str::FromStr;
use std::time::Duration;

/// What `date` and `journalctl` print besides ISO 8601, in the C locale and in English.
const LAYOUTS: [&str; 8] = [
    "%F %R ZONE",
    "%F %T%.f ZONE",
    "%a %F %T ZONE",
    "%a, %d %b %Y %T ZONE",
    "%a %b %e %T ZONE %Y",
    "%a %e %b %T ZONE %Y",
    "%a %b %e %I:%M:%S %p ZONE %Y",
    "%a %d %b %Y %I:%M:%S %p ZONE",
];
/// `+0530` and `+05:30`.
const ZONES: [&str; 2] = ["%z", "%:z"];

/// Milliseconds since 1970. Its text follows RFC 3339.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Timestamp(pub i64);

impl Timestamp {
    /// The time of this machine.
    pub fn now() -> Self {
        Self(jiff::Timestamp::now().as_millisecond())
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

impl FromStr for Timestamp {
    type Err = ParseTimeError;

    /// Takes ISO 8601, and the output of `date` and `journalctl` if its zone is UTC or a number.
    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let words: Vec<String> = text.split_whitespace().map(with_minutes).collect();
        let text = words.join(" ");
        let mut layouts = LAYOUTS.iter().flat_map(|it| ZONES.map(|zone| it.replace("ZONE", zone)));
        let printed = || layouts.find_map(|layout| jiff::Timestamp::strptime(layout, &text).ok());
        let time = text.parse().ok().or_else(printed).ok_or(ParseTimeError)?;
        Ok(Self(time.as_millisecond()))
    }
}

/// Writes the zones `UTC` and `-03` as `+0000` and `-0300`. Other words stay.
fn with_minutes(word: &str) -> String {
    match word.as_bytes() {
        b"UTC" | b"GMT" => "+0000".to_owned(),
        [b'+' | b'-', _, _] => format!("{word}00"),
        _ => word.to_owned(),
    }
}

/// A text is no time, or lacks its zone.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
#[error("expected a time with a zone")]
pub struct ParseTimeError;

impl fmt::Display for Timestamp {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match jiff::Timestamp::from_millisecond(self.0) {
            Ok(time) => write!(f, "{time:.3}"),
            Err(_) => write!(f, "{} ms after 1970", self.0),
        }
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
