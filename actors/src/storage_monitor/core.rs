//! The table that turns findings about the storage into a decision.

use std::time::Duration;

/// A directory that comes back within this time does not end the member.
const MISSING_TIME_MAX: Duration = Duration::from_secs(5);

/// A directory that is forbidden for this time or less does not end the member.
const FORBIDDEN_TIME_MIN: Duration = Duration::from_secs(60);

/// The state of the member's directories.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Directory {
    Intact,
    /// Forbidden since this time.
    Forbidden(Duration),
    Replaced,
    /// Missing since this time.
    Missing(Duration),
}

/// All that a decision depends on.
#[derive(Clone, Copy, Debug)]
pub(super) struct Findings {
    pub(super) directory: Directory,
    /// Whether a read has found a damaged value.
    pub(super) has_damage: bool,
    pub(super) is_only_voter: bool,
    /// Whether the values that no checkpoint has saved fill so much memory that writes slow down.
    pub(super) is_memory_scarce: bool,
    /// Whether a committed entry has waited for seconds to be applied.
    pub(super) is_behind: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Decision {
    Serve,
    Warn,
    /// Warn, and leave the leadership to another member.
    HandOver,
    RefuseWrites,
    Exit,
}

/// The first matching row decides.
pub(super) fn decide(findings: Findings) -> Decision {
    use Directory::{Forbidden, Intact, Missing, Replaced};
    let Findings { directory, has_damage, is_only_voter, is_memory_scarce, is_behind } = findings;
    match directory {
        // The process may have the last copy of the data, so not even damage ends it.
        Missing(_) if is_only_voter => Decision::RefuseWrites,
        _ if has_damage => Decision::Exit,
        Replaced => Decision::Exit,
        Missing(time) if time >= MISSING_TIME_MAX => Decision::Exit,
        Missing(_) => Decision::Warn,
        // Further writes would wait for a checkpoint, and reads and logins would wait behind them.
        Forbidden(_) if is_only_voter && is_memory_scarce => Decision::RefuseWrites,
        // One of several voters cannot refuse what the others commit. It applies nothing more, and
        // as the leader it would let no lease begin or end.
        Forbidden(time) if is_memory_scarce && is_behind && time > FORBIDDEN_TIME_MIN => {
            Decision::Exit
        }
        Forbidden(_) if is_memory_scarce => Decision::HandOver,
        // The open log still takes all writes, and a restart would fail.
        Forbidden(_) => Decision::Warn,
        Intact => Decision::Serve,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The decisions for one of several voters, and for an only voter.
    fn decisions(directory: Directory, has_damage: bool, is_memory_scarce: bool) -> [Decision; 2] {
        [false, true].map(|is_only_voter| {
            decide(Findings {
                directory,
                has_damage,
                is_only_voter,
                is_memory_scarce,
                is_behind: true,
            })
        })
    }

    #[test]
    fn scarce_memory_alone_changes_nothing() {
        assert_eq!(decisions(Directory::Intact, false, true), [Decision::Serve; 2]);
    }

    #[test]
    fn forbidden_directory_ends_a_member_only_after_a_minute_and_with_scarce_memory() {
        let after = |seconds, is_memory_scarce| {
            decisions(Directory::Forbidden(Duration::from_secs(seconds)), false, is_memory_scarce)
        };
        assert_eq!(after(100_000, false), [Decision::Warn; 2]);
        assert_eq!(after(60, true), [Decision::HandOver, Decision::RefuseWrites]);
        assert_eq!(after(61, true), [Decision::Exit, Decision::RefuseWrites]);
    }

    #[test]
    fn forbidden_member_that_applies_its_entries_does_not_exit() {
        let findings = Findings {
            directory: Directory::Forbidden(Duration::MAX),
            has_damage: false,
            is_only_voter: false,
            is_memory_scarce: true,
            is_behind: false,
        };
        assert_eq!(decide(findings), Decision::HandOver);
    }

    #[test]
    fn missing_directory_ends_one_of_several_voters_after_a_while() {
        let after = |ms| decisions(Directory::Missing(Duration::from_millis(ms)), false, false);
        assert_eq!(after(4999), [Decision::Warn, Decision::RefuseWrites]);
        assert_eq!(after(5000), [Decision::Exit, Decision::RefuseWrites]);
    }

    #[test]
    fn damage_ends_each_member_but_the_last_copy() {
        for directory in
            [Directory::Intact, Directory::Forbidden(Duration::ZERO), Directory::Replaced]
        {
            assert_eq!(decisions(directory, true, false), [Decision::Exit; 2]);
        }
        let expected = [Decision::Exit, Decision::RefuseWrites];
        assert_eq!(decisions(Directory::Missing(Duration::ZERO), true, false), expected);
    }
}
