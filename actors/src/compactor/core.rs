//! Decides when to compact, and to which revision.

use std::collections::VecDeque;

/// The mode of automatic compaction: `--auto-compaction-mode` and `--auto-compaction-retention`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AutoCompaction {
    /// No automatic compaction.
    Off,
    /// Keeps the revisions of the last `retention_ms` milliseconds.
    Periodic {
        /// How long revisions are kept, in milliseconds.
        retention_ms: u64,
    },
    /// Keeps the newest `retention` revisions.
    Revision {
        /// Number of revisions to keep.
        retention: i64,
    },
}

const MINUTE_MS: u64 = 60_000;
const HOUR_MS: u64 = 60 * MINUTE_MS;
/// Interval of compactions in revision mode, as in etcd.
const REVISION_INTERVAL_MS: u64 = 5 * MINUTE_MS;
/// How many times per period the periodic mode records the store's revision. A period is one hour,
/// or the retention if that is shorter.
const SAMPLES_PER_PERIOD: u64 = 10;

/// The store's revision at a point in time.
#[derive(Clone, Copy, Debug)]
struct Sample {
    at_ms: u64,
    revision: i64,
}

/// The schedule of automatic compaction.
///
/// The periodic mode works as in etcd. A *period* is one hour, or the retention time if that is
/// shorter. Ten times per period, the schedule records the store's revision as a sample. The first
/// compaction is due when the retention time has passed, and then one is due in each period. It
/// compacts to the revision of the newest sample that is at least as old as the retention time.
#[derive(Debug)]
pub struct Schedule {
    mode: AutoCompaction,
    /// The revisions that the periodic mode has recorded, oldest first.
    samples: VecDeque<Sample>,
    next_sample_ms: u64,
    next_compaction_ms: u64,
    /// The target revision of the most recently scheduled compaction.
    last_target: i64,
    /// The target revision of a compaction that is due. A follower keeps it until it becomes the
    /// leader.
    due: Option<i64>,
}

impl Schedule {
    /// A schedule that starts at `now_ms`.
    pub fn new(mode: AutoCompaction, now_ms: u64) -> Self {
        let first_period_ms = match mode {
            AutoCompaction::Off => 0,
            AutoCompaction::Periodic { retention_ms } => retention_ms,
            AutoCompaction::Revision { .. } => REVISION_INTERVAL_MS,
        };
        Self {
            mode,
            samples: VecDeque::new(),
            next_sample_ms: now_ms,
            next_compaction_ms: now_ms.saturating_add(first_period_ms),
            last_target: 0,
            due: None,
        }
    }

    /// Whether automatic compaction is enabled.
    pub fn is_enabled(&self) -> bool {
        self.mode != AutoCompaction::Off
    }

    /// Returns the revision to compact to, if a compaction is due and this member is the leader.
    /// `revision` is the store's newest revision.
    ///
    /// Followers always get `None`, but must call this method too. It keeps their schedule current,
    /// so that a leader change does not delay compactions.
    pub fn due_revision(&mut self, now_ms: u64, revision: i64, is_leader: bool) -> Option<i64> {
        let target = match self.mode {
            AutoCompaction::Off => return None,
            AutoCompaction::Revision { retention } => {
                self.target_in_revision_mode(now_ms, revision, retention)
            }
            AutoCompaction::Periodic { retention_ms } => {
                self.target_in_periodic_mode(now_ms, revision, retention_ms)
            }
        };
        if let Some(target) = target
            && target > self.last_target
        {
            self.last_target = target;
            self.due = Some(target);
        }
        if is_leader { self.due.take() } else { None }
    }

    /// If a compaction is due, returns its target, which is `retention` revisions below the store's
    /// newest `revision`.
    fn target_in_revision_mode(
        &mut self,
        now_ms: u64,
        revision: i64,
        retention: i64,
    ) -> Option<i64> {
        if now_ms < self.next_compaction_ms {
            return None;
        }
        self.next_compaction_ms = now_ms + REVISION_INTERVAL_MS;
        Some(revision - retention)
    }

    /// Samples `revision` if a sample is due. If a compaction is due, returns the revision of the
    /// newest sample that is at least `retention_ms` old.
    fn target_in_periodic_mode(
        &mut self,
        now_ms: u64,
        revision: i64,
        retention_ms: u64,
    ) -> Option<i64> {
        let period_ms = retention_ms.min(HOUR_MS);
        if now_ms >= self.next_sample_ms {
            self.samples.push_back(Sample { at_ms: now_ms, revision });
            let sample_interval_ms = (period_ms / SAMPLES_PER_PERIOD).max(1);
            self.next_sample_ms = now_ms + sample_interval_ms;
        }
        if now_ms < self.next_compaction_ms {
            return None;
        }
        // Remove all samples that are old enough. The last sample removed is the target.
        let mut target = None;
        while let Some(sample) = self.samples.front()
            && sample.at_ms + retention_ms <= now_ms
        {
            target = Some(sample.revision);
            self.samples.pop_front();
            self.next_compaction_ms = now_ms + period_ms;
        }
        target
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Simulates `hours` hours. In each second, the store gains one revision and the schedule is
    /// checked. Returns each compaction as (time in seconds, target revision).
    fn compactions(mode: AutoCompaction, hours: u64) -> Vec<(u64, i64)> {
        let mut schedule = Schedule::new(mode, 0);
        let seconds = 0..=hours * 3600;
        let check =
            |s: u64| schedule.due_revision(s * 1000, s as i64, true).map(|target| (s, target));
        seconds.filter_map(check).collect()
    }

    #[test]
    fn short_retention_compacts_once_per_retention() {
        // The first sample has revision 0, which needs no compaction. So the first compaction comes
        // after twice the retention time.
        let done = compactions(AutoCompaction::Periodic { retention_ms: 300_000 }, 1);
        assert_eq!((done.len(), done[0].0), (11, 600));
        for (at, target) in done {
            assert!((300..=331).contains(&(at as i64 - target)), "at {at} to {target}");
        }
    }

    #[test]
    fn first_compaction_comes_one_retention_after_the_first_check() {
        let mut schedule = Schedule::new(AutoCompaction::Periodic { retention_ms: 20_000 }, 0);
        let is_due = |second: &u64| schedule.due_revision(second * 1000, 7, true).is_some();
        assert_eq!((1..100).find(is_due), Some(21));
    }

    #[test]
    fn long_retention_compacts_every_hour() {
        let done = compactions(AutoCompaction::Periodic { retention_ms: 3 * HOUR_MS }, 6);
        assert_eq!(done.iter().map(|(at, _)| at / 3600).collect::<Vec<_>>(), [4, 5, 6]);
    }

    #[test]
    fn revision_mode_keeps_number_of_revisions() {
        let done = compactions(AutoCompaction::Revision { retention: 1000 }, 1);
        assert_eq!(done[0], (1200, 200));
        assert_eq!(done[1], (1500, 500));
    }

    #[test]
    fn new_leader_makes_the_compaction_that_is_due() {
        let mut schedule = Schedule::new(AutoCompaction::Periodic { retention_ms: 60_000 }, 0);
        for second in 0..=600 {
            assert_eq!(schedule.due_revision(second * 1000, second as i64, false), None);
        }
        assert_eq!(schedule.due_revision(601_000, 601, true), Some(540));
        assert_eq!(schedule.due_revision(659_000, 659, true), None);
        assert_eq!(schedule.due_revision(660_000, 660, true), Some(600));
    }
}
