//! Detects that this member's disk stalls.
//!
//! In etcd, a leader with a stalled disk stays leader, since its followers can commit without it.
//! Requests that need the leader's own state then hang.
//!
//! In castd, the leader reacts when its disk stores nothing for an election timeout although the
//! followers commit new entries. It transfers its leadership to the most up-to-date voter. If the
//! transfer fails, the leader steps down after another election timeout, and does not campaign
//! until its disk works again. If the followers' disks are no faster than its own, the leader keeps
//! its leadership.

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
    /// Set while this member leads and the commit index is ahead of its own disk.
    outrun: Option<Outrun>,
}

/// A period in which the followers have committed entries that the leader's own disk has not
/// stored.
#[derive(Clone, Copy, Debug)]
struct Outrun {
    /// The leader's last durable index.
    persisted: LogIndex,
    /// How long `persisted` has stayed the same during this period.
    duration: Ticks,
}

impl DiskWatchdog {
    /// Checks the disk, and returns what a leader must do about a stall. Call it once per tick.
    ///
    /// `lag` is how long the oldest unfinished WAL append has been waiting. `outrun_at` is this
    /// member's last durable index. It is `Some` only while this member leads and the commit index
    /// is higher than that durable index.
    pub(super) fn check(
        &mut self,
        lag: Ticks,
        election_timeout: Ticks,
        outrun_at: Option<LogIndex>,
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

        let Some(persisted) = outrun_at else {
            self.outrun = None;
            return None;
        };
        let duration = match self.outrun {
            Some(outrun) if outrun.persisted == persisted => outrun.duration + Ticks::ONE,
            _ => Ticks::ONE,
        };
        self.outrun = Some(Outrun { persisted, duration });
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
    fn actions(outrun_at: impl Fn(u64) -> Option<u64>) -> Vec<(u64, StallAction)> {
        let mut watchdog = DiskWatchdog::default();
        let mut actions = Vec::new();
        for tick in 1..=30 {
            let persisted = outrun_at(tick).map(LogIndex::new);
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
