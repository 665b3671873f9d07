//! Detects that this member's disk stalls.
//!
//! In etcd, a leader whose disk does not answer stays leader, since its followers can commit
//! without it; clients then wait for whatever needs the leader's own state. Here, when the disk
//! stores nothing for an election timeout while the followers commit, the leader transfers its
//! leadership to the most up-to-date voter. It steps down after another timeout if that fails, and
//! does not campaign until the disk answers. If the disks of the followers are no faster, it stays.

/// What a leader has to do because its disk stalls.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum StallAction {
    TransferLeadership,
    StepDown,
}

#[derive(Clone, Copy, Debug, Default)]
pub(super) struct DiskWatchdog {
    is_stalled: bool,
    /// The last durable index of a leader whose followers have committed beyond it, and for how many ticks.
    outrun: Option<(u64, u64)>,
}

impl DiskWatchdog {
    /// Checks the disk once per tick. `lag` is the age in ticks of the oldest append that is not
    /// durable. `outrun_at` is the last durable index, if this member leads and more is committed.
    pub(super) fn check(
        &mut self,
        lag: u64,
        election_ticks: u64,
        outrun_at: Option<u64>,
    ) -> Option<StallAction> {
        match (std::mem::replace(&mut self.is_stalled, lag >= election_ticks), self.is_stalled) {
            (true, false) => tracing::info!("the disk answers again"),
            (false, true) => tracing::warn!(
                ticks = lag,
                "the disk has not stored an append for a whole election timeout"
            ),
            _ => {}
        }
        let unchanged = self.outrun.filter(|(index, _)| Some(*index) == outrun_at);
        let ticks = unchanged.map_or(0, |(_, ticks)| ticks) + 1;
        self.outrun = outrun_at.map(|index| (index, ticks));
        match self.outrun? {
            (_, ticks) if ticks == election_ticks => Some(StallAction::TransferLeadership),
            (_, ticks) if ticks == 2 * election_ticks => Some(StallAction::StepDown),
            _ => None,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The actions in 30 ticks of a stall, with their ticks.
    fn actions(outrun_at: impl Fn(u64) -> Option<u64>) -> Vec<(u64, StallAction)> {
        let mut watchdog = DiskWatchdog::default();
        (1..=30)
            .filter_map(|tick| Some((tick, watchdog.check(tick, 10, outrun_at(tick))?)))
            .collect()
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
