//! The hub's metrics. A metric that etcd also exports has the same name as in etcd.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use prometheus::{IntCounter, IntGauge, IntGaugeVec, Opts, Registry};

/// The metrics of all shards.
#[derive(Clone, Debug)]
pub struct HubMetrics {
    streams: IntGauge,
    watchers: IntGauge,
    slow_watchers: IntGauge,
    pending_revisions: IntGauge,
    events: IntCounter,
    lag_revisions: IntGaugeVec,
    lag_ms: IntGaugeVec,
}

impl HubMetrics {
    /// Creates and registers the metrics.
    ///
    /// # Errors
    /// When a name is already registered.
    pub fn new(registry: &Registry) -> Result<Self, prometheus::Error> {
        let gauge = |name: &str, help: &str| -> Result<IntGauge, prometheus::Error> {
            let gauge = IntGauge::new(name, help)?;
            registry.register(Box::new(gauge.clone()))?;
            Ok(gauge)
        };
        let by_shard = |name: &str, help: &str| -> Result<IntGaugeVec, prometheus::Error> {
            let gauges = IntGaugeVec::new(Opts::new(name, help), &["shard"])?;
            registry.register(Box::new(gauges.clone()))?;
            Ok(gauges)
        };
        let events = IntCounter::new(
            "etcd_debugging_mvcc_events_total",
            "Number of events sent by this member.",
        )?;
        registry.register(Box::new(events.clone()))?;
        Ok(Self {
            streams: gauge("etcd_debugging_mvcc_watch_stream_total", "Number of watch streams.")?,
            watchers: gauge("etcd_debugging_mvcc_watcher_total", "Number of watchers.")?,
            slow_watchers: gauge(
                "etcd_debugging_mvcc_slow_watcher_total",
                "Number of watchers that have events to be sent.",
            )?,
            pending_revisions: gauge(
                "etcd_debugging_mvcc_pending_events_total",
                "Revisions that slow watchers have yet to process, summed over all slow watchers.",
            )?,
            events,
            lag_revisions: by_shard(
                "castd_watch_lag_revisions",
                "Number of revisions that the slowest watcher is behind.",
            )?,
            lag_ms: by_shard(
                "castd_watch_lag_milliseconds",
                "Age of the oldest revision that the slowest watcher has not been sent.",
            )?,
        })
    }

    /// The numbers of slow watchers and of pending revisions.
    #[cfg(test)]
    pub(super) fn lagging(&self) -> (i64, i64) {
        (self.slow_watchers.get(), self.pending_revisions.get())
    }

    /// Publishes how far the slowest watcher of a shard is behind.
    pub(super) fn set_lag(&self, shard: &str, revisions: i64, age: Duration) {
        let age_ms = i64::try_from(age.as_millis()).unwrap_or(i64::MAX);
        self.lag_revisions.with_label_values(&[shard]).set(revisions);
        self.lag_ms.with_label_values(&[shard]).set(age_ms);
    }
}

/// One shard's contribution to the gauges that all shards share. The counts are updated at every
/// change, because counting on demand would have to visit all watchers. Dropping this struct
/// subtracts the contribution from the gauges.
#[derive(Debug)]
pub(super) struct ShardMetrics {
    metrics: HubMetrics,
    streams: i64,
    watchers: i64,
    /// Number of watchers that have unsent events. etcd calls them slow watchers.
    slow_watchers: i64,
    /// Sum of the next revisions of all slow watchers. `publish` derives the total number of
    /// pending revisions from this sum.
    next_revision_sum: i64,
    /// The latest revision.
    revision: i64,
    /// Number of events sent since the last call of `publish`.
    events: u64,
    /// The last published numbers of streams, watchers, slow watchers and pending revisions.
    published: [i64; 4],
}

impl ShardMetrics {
    pub(super) fn new(metrics: HubMetrics, revision: i64) -> Self {
        Self {
            metrics,
            streams: 0,
            watchers: 0,
            slow_watchers: 0,
            next_revision_sum: 0,
            revision,
            events: 0,
            published: [0; 4],
        }
    }

    pub(super) fn add_streams(&mut self, change: i64) {
        self.streams += change;
    }

    pub(super) fn add_watchers(&mut self, change: i64) {
        self.watchers += change;
    }

    pub(super) fn add_sent_events(&mut self, events: usize) {
        self.events += events as u64;
    }

    pub(super) fn set_revision(&mut self, revision: i64) {
        self.revision = revision;
    }

    /// Records that `count` watchers have become slow, meaning that they have unsent events.
    /// `next_revision` is their first unsent revision.
    pub(super) fn add_slow(&mut self, count: usize, next_revision: i64) {
        self.slow_watchers += count as i64;
        self.next_revision_sum += next_revision * count as i64;
    }

    /// Records that `count` watchers are no longer slow. `next_revision` is the next revision that
    /// was last recorded for them.
    pub(super) fn remove_slow(&mut self, count: usize, next_revision: i64) {
        self.slow_watchers -= count as i64;
        self.next_revision_sum -= next_revision * count as i64;
    }

    /// Records that the next revision of `count` slow watchers has advanced from `from` to `to`.
    pub(super) fn advance_slow(&mut self, count: usize, from: i64, to: i64) {
        self.next_revision_sum += (to - from) * count as i64;
    }

    /// Updates the metrics that all shards share with this shard's current counts.
    pub(super) fn publish(&mut self) {
        // The sum of `revision + 1 - next_revision` over all slow watchers.
        let pending = self.slow_watchers * (self.revision + 1) - self.next_revision_sum;
        self.set_gauges([self.streams, self.watchers, self.slow_watchers, pending]);
        if self.events > 0 {
            self.metrics.events.inc_by(std::mem::take(&mut self.events));
        }
    }

    /// Sets this shard's contribution to the gauges. `values` are the numbers of streams, watchers,
    /// slow watchers and pending revisions. Other shards use the same gauges, so only the change
    /// since the last call is added.
    fn set_gauges(&mut self, values: [i64; 4]) {
        let HubMetrics { streams, watchers, slow_watchers, pending_revisions, .. } = &self.metrics;
        let gauges = [streams, watchers, slow_watchers, pending_revisions];
        for (index, gauge) in gauges.into_iter().enumerate() {
            if values[index] != self.published[index] {
                gauge.add(values[index] - self.published[index]);
            }
        }
        self.published = values;
    }
}

impl Drop for ShardMetrics {
    fn drop(&mut self) {
        self.set_gauges([0; 4]);
    }
}

/// Maximum number of entries in [`RevisionTimes`].
const TIMES_MAX: usize = 4096;

/// The times at which revisions arrived at the shard. When the list is full, every second entry is
/// removed, so the times of old revisions become less exact.
#[derive(Debug, Default)]
pub(super) struct RevisionTimes {
    /// The last revision of each batch, and the time at which the batch arrived. Oldest first.
    arrivals: VecDeque<(i64, Instant)>,
}

impl RevisionTimes {
    /// Records that all revisions up to `revision` have arrived.
    pub(super) fn record(&mut self, revision: i64, now: Instant) {
        if self.arrivals.back().is_some_and(|(last, _)| *last >= revision) {
            return;
        }
        if self.arrivals.len() == TIMES_MAX {
            // Keep every second entry, starting with the oldest.
            let mut keep = false;
            self.arrivals.retain(|_| {
                keep = !keep;
                keep
            });
        }
        self.arrivals.push_back((revision, now));
    }

    /// Removes the arrival times of all revisions before `revision`.
    pub(super) fn remove_before(&mut self, revision: i64) {
        let unneeded = self.arrivals.partition_point(|(recorded, _)| *recorded < revision);
        self.arrivals.drain(..unneeded);
    }

    /// The time since `revision` arrived, or zero if it has not arrived yet. If no arrival time is
    /// stored for `revision`, the time of the next newer stored revision is used.
    pub(super) fn age(&self, revision: i64, now: Instant) -> Duration {
        let at = self.arrivals.partition_point(|(recorded, _)| *recorded < revision);
        let Some((_, arrival)) = self.arrivals.get(at) else { return Duration::ZERO };
        now.saturating_duration_since(*arrival)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn revision_times_give_the_age_of_the_covering_entry() {
        let mut times = RevisionTimes::default();
        let begin = Instant::now();
        let at = |ms| begin + Duration::from_millis(ms);
        times.record(5, at(0));
        times.record(5, at(1));
        times.record(9, at(10));
        assert_eq!(times.age(4, at(20)), Duration::from_millis(20));
        assert_eq!(times.age(6, at(20)), Duration::from_millis(10));
        assert_eq!(times.age(10, at(20)), Duration::ZERO, "has not arrived");
        times.remove_before(6);
        assert_eq!(times.age(4, at(20)), Duration::from_millis(10), "the oldest entry left");
    }

    #[test]
    fn revision_times_when_full_keep_the_oldest_entry() {
        let mut times = RevisionTimes::default();
        let begin = Instant::now();
        for revision in 0..3 * TIMES_MAX as i64 {
            times.record(revision, begin);
        }
        assert!(times.arrivals.len() <= TIMES_MAX);
        assert_eq!(times.arrivals.front().map(|(revision, _)| *revision), Some(0));
    }

    #[test]
    fn shard_metrics_are_withdrawn_on_drop() {
        let metrics = HubMetrics::new(&Registry::new()).unwrap();
        let mut shards = [1, 2].map(|_| ShardMetrics::new(metrics.clone(), 10));
        for shard in &mut shards {
            shard.add_watchers(3);
            shard.add_slow(2, 5);
            shard.publish();
        }
        assert_eq!((metrics.watchers.get(), metrics.lagging()), (6, (4, 24)));
        drop(shards);
        assert_eq!((metrics.watchers.get(), metrics.lagging()), (0, (0, 0)));
    }
}
