//! Decides when each periodic check runs.

use std::collections::BTreeMap;
use std::time::Duration;

use super::MonitorSettings;

/// How often the leader asks all members for their versions.
const VERSION_INTERVAL: Duration = Duration::from_secs(4);
/// The pause between two runs of [`Check::Divergence`], in seconds, is the store's size divided by
/// this number. A large store is checked less often, because etcd peers delay writes while they
/// hash their stores.
const BYTES_PER_PAUSE_SECOND: u64 = 500_000;
/// The shortest pause between two runs of [`Check::Divergence`]. The pause before a retry may be
/// shorter. The check is retried if no majority of the voters agreed on the data.
const DIVERGENCE_PAUSE_MIN: Duration = Duration::from_secs(5);
/// The longest pause between two runs of [`Check::Divergence`].
const DIVERGENCE_PAUSE_MAX: Duration = Duration::from_secs(3600);
/// The pause before the first retry of [`Check::Divergence`], after no majority of the voters
/// agreed on the data. The pause doubles with each further retry.
const DIVERGENCE_RETRY_PAUSE: Duration = Duration::from_secs(1);

/// A periodic check.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Check {
    /// The leader updates the cluster version.
    ClusterVersion,
    /// The leader checks whether all members run the target version of a downgrade, and if so ends
    /// the downgrade.
    Downgrade,
    /// The leader compares the hashes of all members' stores at the leader's newest revision.
    NewestHashes,
    /// The leader compares the hashes that the members computed for their recent compactions.
    CompactionHashes,
    /// A member compares its store with the stores of its peers. This check is mainly for clusters
    /// in which a peer runs etcd.
    Divergence,
    /// A member checks that the `PeerRules` still match the versions of its etcd peers, and
    /// otherwise proposes new rules. The rules say which version-specific etcd behavior castd
    /// imitates.
    PeerRules,
}

/// The time at which each check is due. The next run of a check is scheduled only when its current
/// run has ended, so two runs of one check never overlap.
#[derive(Debug)]
pub(super) struct Schedule {
    settings: MonitorSettings,
    /// When each check is due. A check that is running or disabled has no entry.
    due_ms: BTreeMap<Check, u64>,
    was_leader: bool,
    /// The pause before [`Check::Divergence`] is retried. `Some` only if no majority of the voters
    /// agreed on the data in the last run.
    retry_pause: Option<Duration>,
}

impl Schedule {
    /// A schedule in which nothing is due until [`Self::begin`].
    pub(super) fn new(settings: MonitorSettings) -> Self {
        Self { settings, due_ms: BTreeMap::new(), was_leader: false, retry_pause: None }
    }

    /// Begins the periodic checks.
    pub(super) fn begin(&mut self, now_ms: u64, store_bytes: u64) {
        use Check::{CompactionHashes, Divergence, Downgrade, NewestHashes};
        // These two checks are due at once.
        self.due_ms.insert(Check::ClusterVersion, now_ms);
        self.due_ms.insert(Check::PeerRules, now_ms);
        // These checks first run after one pause, as if they had just finished.
        for check in [Downgrade, NewestHashes, CompactionHashes, Divergence] {
            self.finish(check, now_ms, store_bytes);
        }
    }

    /// Removes and returns the checks that are due. The caller must call [`Self::finish`] for each
    /// of them, which schedules its next run.
    pub(super) fn take_due(&mut self, now_ms: u64, is_leader: bool) -> Vec<Check> {
        let is_new_leader = is_leader && !self.was_leader;
        self.was_leader = is_leader;
        // A new leader checks the cluster version at once.
        let is_due = |check: &Check, due_ms: &mut u64| {
            *due_ms <= now_ms || (is_new_leader && *check == Check::ClusterVersion)
        };
        let due_entries = self.due_ms.extract_if(.., is_due);
        due_entries.map(|(check, _due_ms)| check).collect()
    }

    /// Schedules the next run of a check that has ended.
    pub(super) fn finish(&mut self, check: Check, now_ms: u64, store_bytes: u64) {
        let Some(pause) = self.pause(check, store_bytes) else { return };
        let pause_ms = u64::try_from(pause.as_millis()).unwrap_or(u64::MAX);
        let previous = self.due_ms.insert(check, now_ms.saturating_add(pause_ms));
        debug_assert!(previous.is_none(), "{check:?} has ended, but was not running");
    }

    /// Records whether a majority of the voters agreed in the last divergence check. If not, the
    /// check is retried after a shorter pause. Call this before [`Self::finish`], which uses that
    /// pause.
    pub(super) fn set_decided(&mut self, is_decided: bool) {
        if is_decided {
            self.retry_pause = None;
            return;
        }
        self.retry_pause = match self.retry_pause {
            None => Some(DIVERGENCE_RETRY_PAUSE),
            Some(pause) => Some(pause.saturating_mul(2)),
        };
    }

    /// Makes the divergence check due at once, unless it is running. Also resets the pause between
    /// retries to its initial value.
    pub(super) fn hurry_divergence(&mut self) {
        if self.is_retrying() {
            self.retry_pause = Some(DIVERGENCE_RETRY_PAUSE);
        }
        if let Some(due_ms) = self.due_ms.get_mut(&Check::Divergence) {
            *due_ms = 0;
        }
    }

    /// Whether [`Check::Divergence`] is being retried, because no majority of the voters agreed on
    /// the data in its last run.
    pub(super) fn is_retrying(&self) -> bool {
        self.retry_pause.is_some()
    }

    /// The pause after a check; `None` if the check is disabled.
    pub(super) fn pause(&self, check: Check, store_bytes: u64) -> Option<Duration> {
        match check {
            Check::ClusterVersion => Some(VERSION_INTERVAL),
            Check::Downgrade => self.settings.downgrade_interval,
            Check::NewestHashes => self.settings.newest_hashes_interval,
            Check::CompactionHashes => self.settings.compaction_hashes_interval,
            Check::Divergence => {
                let pause_for_size = Duration::from_secs(store_bytes / BYTES_PER_PAUSE_SECOND);
                let regular_pause =
                    pause_for_size.clamp(DIVERGENCE_PAUSE_MIN, DIVERGENCE_PAUSE_MAX);
                match self.retry_pause {
                    Some(retry_pause) => Some(retry_pause.min(regular_pause)),
                    None => Some(regular_pause),
                }
            }
            // No pause: this check runs at every tick of ClusterMonitor's timer.
            Check::PeerRules => Some(Duration::ZERO),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn begun(store_bytes: u64) -> Schedule {
        let downgrade_interval = Some(Duration::from_secs(1));
        let mut schedule = Schedule::new(MonitorSettings { downgrade_interval, ..<_>::default() });
        assert_eq!(schedule.take_due(u64::MAX, false), [], "nothing is due before the beginning");
        schedule.begin(0, store_bytes);
        assert_eq!(schedule.take_due(0, false), [Check::ClusterVersion, Check::PeerRules]);
        schedule
    }

    #[test]
    fn running_and_disabled_checks_are_not_due() {
        let mut schedule = begun(0);
        assert_eq!(schedule.take_due(u64::MAX, true), [Check::Downgrade, Check::Divergence]);
        assert_eq!(schedule.take_due(u64::MAX, true), []);
    }

    #[test]
    fn new_leader_checks_versions_at_once() {
        let mut schedule = begun(0);
        schedule.finish(Check::ClusterVersion, 0, 0);
        assert_eq!(schedule.take_due(100, false), []);
        assert_eq!(schedule.take_due(200, true), [Check::ClusterVersion]);
        schedule.finish(Check::ClusterVersion, 200, 0);
        assert_eq!(schedule.take_due(300, true), []);
    }

    #[test]
    fn large_store_is_compared_less_often() {
        let mut schedule = begun(50_000_000);
        assert_eq!(schedule.take_due(99_999, false), [Check::Downgrade]);
        assert_eq!(schedule.take_due(100_000, false), [Check::Divergence]);
    }

    #[test]
    fn undecided_comparison_is_repeated_after_growing_pauses() {
        let mut schedule = begun(2_500_000);
        let pauses = [false, false, false, false, true, false].map(|is_decided| {
            schedule.set_decided(is_decided);
            schedule.pause(Check::Divergence, 2_500_000).unwrap().as_secs()
        });
        assert_eq!(pauses, [1, 2, 4, 5, 5, 1]);
        schedule.hurry_divergence();
        assert_eq!(schedule.take_due(1, false), [Check::Divergence]);
        schedule.hurry_divergence();
        assert_eq!(schedule.take_due(2, false), [], "it is running");
    }
}
