//! Predicts when uncompacted history will fill the quota.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use castd_storage::mvcc::View;

use crate::config::AutoCompaction;

/// The growth rate is measured over this period.
const WINDOW: Duration = Duration::from_secs(3600);
/// No prediction is made while the store is smaller than its quota divided by this number. A client
/// that runs the compactions, such as Kubernetes, may not have started them yet.
const SMALL_STORE_DIVISOR: u64 = 20;
/// The longest interval between periodic compactions. The first compaction runs once the retention
/// time has passed. Later compactions repeat at the retention time or at this interval, whichever
/// is shorter.
const PERIOD_MAX: Duration = Duration::from_secs(3600);
/// With `--auto-compaction-mode=revision`, the next compaction is expected within this time. It is
/// twice the interval at which that mode compacts.
const REVISION_MODE_WAIT: Duration = Duration::from_secs(600);
/// The minimum time after a compaction before the next compaction counts as overdue.
const COMPACTION_WAIT_MIN: Duration = Duration::from_secs(60);
/// How long a compaction is still expected while the interval between compactions is unknown. The
/// interval is unknown after a restart with already compacted data, until two compactions have been
/// seen. Meanwhile, a full quota is predicted only if it is less than [`REVISION_MODE_WAIT`] away.
const UNKNOWN_INTERVAL_MAX: Duration = Duration::from_secs(2 * 3600);
/// Clients are assumed to have stopped writing if the revision has not changed since the middle
/// sample, and that sample is at least this old.
const PAUSE_MAX: Duration = Duration::from_secs(60);

/// A sample of the store's size and revisions at one moment.
#[derive(Clone, Copy, Debug)]
pub(super) struct Size {
    at: Instant,
    bytes: u64,
    bytes_in_use: u64,
    keys: u64,
    revision: i64,
    compact_revision: i64,
}

impl Size {
    pub(super) fn of(view: &View) -> Self {
        let sizes = view.db_sizes();
        Self {
            at: Instant::now(),
            bytes: sizes.total_bytes,
            bytes_in_use: sizes.in_use_bytes,
            keys: view.keys(),
            revision: view.revision(),
            compact_revision: view.compact_revision(),
        }
    }

    /// Whether the store was substantially compacted since the sample `first`. That means that
    /// compactions have removed at least half as many revisions as were written. Smaller
    /// compactions are ignored, because they do not stop the growth.
    fn is_compacted_since(&self, first: &Self) -> bool {
        let removed = self.compact_revision - first.compact_revision;
        let written = self.revision - first.revision;
        removed > 0 && 2 * removed >= written
    }
}

/// The growth of a store since its last compaction.
#[derive(Clone, Debug)]
pub(super) struct History {
    quota_bytes: Option<u64>,
    /// The maximum time between two automatic compactions.
    auto_interval_max: Duration,
    /// When the last compaction was detected. Until the first compaction, this is the time of the
    /// first sample.
    last_compaction: Option<Instant>,
    /// The next compaction is expected within this time after the last compaction.
    expected_within: Duration,
    /// Number of further compactions that must be observed before the interval between compactions
    /// is known.
    compactions_to_learn: u8,
    /// The samples since the last compaction, oldest first.
    samples: VecDeque<Size>,
}

impl History {
    pub(super) fn new(quota_bytes: Option<u64>, mode: AutoCompaction) -> Self {
        let auto_interval_max = match mode {
            AutoCompaction::Off => Duration::ZERO,
            AutoCompaction::Periodic(retention) => {
                let period = retention.min(PERIOD_MAX);
                retention.saturating_add(period + COMPACTION_WAIT_MIN)
            }
            AutoCompaction::Revision(_) => REVISION_MODE_WAIT,
        };
        Self {
            quota_bytes,
            auto_interval_max,
            last_compaction: None,
            expected_within: auto_interval_max,
            compactions_to_learn: 0,
            samples: VecDeque::new(),
        }
    }

    /// Adds the sample `latest`, and drops samples older than [`WINDOW`]. If a compaction has
    /// happened, drops all earlier samples, and updates when the next compaction is expected.
    pub(super) fn record(&mut self, latest: Size) {
        let is_first_sample = self.last_compaction.is_none();
        if is_first_sample && latest.compact_revision > 0 {
            // The data was compacted before this start, at an unknown interval. Measuring that
            // interval takes two compactions.
            self.compactions_to_learn = 2;
        }
        let last_compaction = self.last_compaction.get_or_insert(latest.at);
        if self.samples.front().is_some_and(|first| latest.is_compacted_since(first)) {
            let interval = latest.at - *last_compaction;
            *last_compaction = latest.at;
            self.expected_within =
                (2 * interval).max(COMPACTION_WAIT_MIN).max(self.auto_interval_max);
            self.compactions_to_learn = self.compactions_to_learn.saturating_sub(1);
            self.samples.clear();
        }
        while self.samples.front().is_some_and(|first| latest.at - first.at > WINDOW) {
            self.samples.pop_front();
        }
        self.samples.push_back(latest);
    }

    /// Predicts the number of seconds until the quota is reached. Returns `None` if history is not
    /// growing, or if a compaction is expected before then.
    pub(super) fn seconds_to_quota(&self, latest: Size) -> Option<f64> {
        let quota = self.quota_bytes?;
        let first = self.samples.front()?;
        if latest.bytes_in_use <= first.bytes_in_use {
            return None;
        }
        let growth = latest.bytes_in_use - first.bytes_in_use;
        let new_keys = latest.keys.saturating_sub(first.keys);
        // The growth is mostly history if fewer than half of the new revisions have added a key.
        let is_mostly_history = latest.revision.abs_diff(first.revision) > 2 * new_keys;
        let middle = self.samples.get(self.samples.len() / 2)?;
        let has_writing_ended =
            middle.revision == latest.revision && latest.at - middle.at >= PAUSE_MAX;
        let is_small = latest.bytes < quota / SMALL_STORE_DIVISOR;
        if !is_mostly_history || has_writing_ended || is_small || latest.is_compacted_since(first) {
            return None;
        }
        let left_bytes = quota.saturating_sub(latest.bytes);
        let elapsed = latest.at - first.at;
        let seconds = elapsed.as_secs_f64() * left_bytes as f64 / growth as f64;
        let since_compaction = latest.at - self.last_compaction?;
        let is_interval_unknown = self.compactions_to_learn > 0;
        let until_compaction = if is_interval_unknown && since_compaction < UNKNOWN_INTERVAL_MAX {
            Some(REVISION_MODE_WAIT)
        } else {
            self.expected_within.checked_sub(since_compaction)
        };
        // `until_compaction` is `None` if the compaction is already overdue.
        let fills_first = until_compaction.is_none_or(|until| seconds < until.as_secs_f64());
        fills_first.then_some(seconds)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Simulates a store with a quota of 10,000 bytes that grows by one byte per second, and
    /// returns the prediction after `seconds`. `change` can alter each sample.
    fn predict(mode: AutoCompaction, seconds: u64, change: fn(u64, &mut Size)) -> Option<f64> {
        let start = Instant::now();
        let mut history = History::new(Some(10_000), mode);
        let size = |second| {
            let at = start + Duration::from_secs(second);
            let revision = second as i64;
            let mut size = Size {
                at,
                bytes: second,
                bytes_in_use: second,
                keys: 1,
                revision,
                compact_revision: 0,
            };
            change(second, &mut size);
            size
        };
        for second in 0..seconds {
            history.record(size(second));
        }
        history.seconds_to_quota(size(seconds))
    }

    #[test]
    fn quota_is_predicted_for_history_and_not_for_new_keys_or_small_stores() {
        assert_eq!(predict(AutoCompaction::Off, 5000, |_, _| ()), Some(5000.0));
        assert_eq!(predict(AutoCompaction::Off, 500, |_, _| ()), Some(9500.0));
        assert_eq!(
            predict(AutoCompaction::Off, 900, |_, it| it.revision = it.revision.min(9)),
            None
        );
        assert_eq!(predict(AutoCompaction::Off, 499, |_, _| ()), None);
        assert_eq!(predict(AutoCompaction::Off, 5000, |second, it| it.keys = second), None);
    }

    #[test]
    fn restarted_member_waits_to_learn_the_interval_of_compactions() {
        let earlier = |_, it: &mut Size| it.compact_revision = 1;
        let soon = |second, it: &mut Size| it.compact_revision = if second < 10 { 1 } else { 10 };
        assert_eq!(predict(AutoCompaction::Off, 4000, earlier), None);
        assert_eq!(predict(AutoCompaction::Off, 4000, soon), None);
        assert_eq!(predict(AutoCompaction::Off, 8000, earlier), Some(2000.0));
        let almost_full = |second, it: &mut Size| {
            it.compact_revision = 1;
            it.bytes = 9800 + second;
        };
        assert_eq!(predict(AutoCompaction::Off, 100, almost_full), Some(100.0));
    }

    #[test]
    fn nothing_is_predicted_while_compactions_come_in_time() {
        let periodic = |seconds| AutoCompaction::Periodic(Duration::from_secs(seconds));
        assert_eq!(predict(periodic(500), 1000, |_, _| ()), None);
        assert_eq!(predict(periodic(3600), 1000, |_, _| ()), None);
        assert_eq!(predict(periodic(36_000), 1000, |_, _| ()), Some(9000.0));
        let until_1500 =
            |second: u64, it: &mut Size| it.compact_revision = second.min(1500) as i64 / 300 * 300;
        let too_little = |second: u64, it: &mut Size| it.compact_revision = second as i64 / 10;
        assert_eq!(predict(AutoCompaction::Off, 2000, too_little), Some(8000.0));
        assert_eq!(predict(AutoCompaction::Off, 2000, until_1500), None);
        assert_eq!(predict(AutoCompaction::Off, 2200, until_1500), Some(7800.0));
    }
}
