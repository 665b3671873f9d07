//! Detects that this member's disk stalls.
//!
//! In etcd, a leader with a stalled disk stays leader, since its followers can commit without it.
//! Requests that need the leader's own state then hang.
//!
//! In castd, a leader gives up its leadership if its disk stores nothing for an election timeout
//! while the followers commit new entries. It first tries a transfer to the most up-to-date voter.
//! If the transfer fails, it steps down after another election timeout, and does not campaign until
//! its disk works again. A leader stays in place if the followers' disks are as slow as its own.

use super::tick::Ticks;
use crate::LogIndex;

/// What a leader has to do because its disk stalls.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum StallAction {
    TransferLeadership,
    StepDown,
}

/// Logs stalls of this member's disk, and tells a leader when to give up its leadership.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct DiskWatchdog {
    is_stalled: bool,
    /// Set while this member is the leader, and its disk has not stored all committed entries.
    behind: Option<BehindCommit>,
}

/// The state of a leader's disk that has not stored all the entries that the followers have
/// committed.
#[derive(Clone, Copy, Debug)]
struct BehindCommit {
    /// The leader's last durable index.
    persisted: LogIndex,
    /// How long the disk has been behind without `persisted` advancing.
    duration: Ticks,
}

impl DiskWatchdog {
    /// Checks the disk, and returns what a leader must do about a stall. Call it once per tick.
    ///
    /// - `lag` is how long the oldest unfinished WAL append has been waiting.
    /// - `lagging_index` is the leader's last durable index, if that index is below the commit
    ///   index. It is `None` otherwise, and on a member that is not the leader.
    pub(super) fn check(
        &mut self,
        lag: Ticks,
        election_timeout: Ticks,
        lagging_index: Option<LogIndex>,
    ) -> Option<StallAction> {
        let was_stalled = self.is_stalled;
        self.is_stalled = lag >= election_timeout;
        if was_stalled && !self.is_stalled {
            tracing::info!("the disk answers again");
        } else if !was_stalled && self.is_stalled {
            tracing::warn!(
                ticks = lag.get(),
                "the disk has not stored an append for a whole election timeout"
            );
        }

        let Some(persisted) = lagging_index else {
            self.behind = None;
            return None;
        };
        let duration = match self.behind {
            Some(behind) if behind.persisted == persisted => behind.duration + Ticks::ONE,
            _ => Ticks::ONE,
        };
        self.behind = Some(BehindCommit { persisted, duration });
        if duration == election_timeout {
            Some(StallAction::TransferLeadership)
        } else if duration == 2 * election_timeout {
            Some(StallAction::StepDown)
        } else {
            None
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Runs a watchdog for 30 ticks of a disk stall. Returns each action with the tick at which it
    /// was requested.
    fn actions(lagging_index: impl Fn(u64) -> Option<u64>) -> Vec<(u64, StallAction)> {
        let mut watchdog = DiskWatchdog::default();
        let mut actions = Vec::new();
        for tick in 1..=30 {
            let persisted = lagging_index(tick).map(LogIndex::new);
            if let Some(action) = watchdog.check(Ticks::new(tick), Ticks::new(10), persisted) {
                actions.push((tick, action));
            }
        }
        actions
    }

    #[test]
    fn leader_transfers_then_steps_down_once_while_disk_stalls() {
        let expected = [(10, StallAction::TransferLeadership), (20, StallAction::StepDown)];
        assert_eq!(actions(|_| Some(7)), expected);
    }

    #[test]
    fn leader_stays_when_no_disk_is_faster_or_its_own_makes_progress() {
        assert_eq!(actions(|_| None), []);
        assert_eq!(actions(|tick| Some(tick / 8)), []);
    }
}
