//! Metrics of the store, under etcd's names where etcd has them.

use std::time::{Duration, SystemTime, UNIX_EPOCH};

use castd_storage::Error;
use castd_storage::mvcc::{OperationName, Writes};
use prometheus::core::Collector;
use prometheus::local::LocalHistogram;
use prometheus::{
    Histogram, HistogramOpts, HistogramVec, IntCounter, IntGauge, Registry, exponential_buckets,
};

/// The metrics of Mvcc.
#[derive(Debug)]
pub struct MvccMetrics {
    puts: IntCounter,
    deletes: IntCounter,
    /// Counters that Mvcc shares with the code that serves read requests.
    pub counters: StoreCounters,
    /// Duration of committing a batch to the store.
    pub(super) commit_seconds: Histogram,
    put_bytes: IntGauge,
    /// 1 while a snapshot from another member is being installed, and otherwise 0.
    pub(super) installing: IntGauge,
    pub(super) applies: ApplyTimes,
    pub(super) compaction: CompactionMetrics,
    pub(super) defrag: DefragMetrics,
}

/// The counters that both writes and reads increase.
#[derive(Clone, Debug)]
pub struct StoreCounters {
    /// Number of key ranges that were read.
    pub ranges: IntCounter,
    /// Number of transactions, counted as etcd does; see [`Writes::txns`].
    pub txns: IntCounter,
    /// Requests that took longer than `--warning-apply-duration`.
    pub slow_applies: IntCounter,
}

impl MvccMetrics {
    /// Creates and registers the metrics.
    ///
    /// # Errors
    /// When a metric of the same name is registered already.
    pub fn new(registry: &Registry) -> Result<Self, prometheus::Error> {
        let put_bytes = IntGauge::new(
            "etcd_debugging_mvcc_total_put_size_in_bytes",
            "Bytes of keys and values put since the start.",
        )?;
        let installing = IntGauge::new(
            "etcd_server_snapshot_apply_in_progress_total",
            "1 while a snapshot from another member is installed.",
        )?;
        Ok(Self {
            installing: register(registry, installing)?,
            puts: counter(registry, "etcd_mvcc_put_total", "Puts applied by this member.")?,
            deletes: counter(
                registry,
                "etcd_mvcc_delete_total",
                "Deletions applied by this member.",
            )?,
            counters: StoreCounters {
                ranges: counter(
                    registry,
                    "etcd_mvcc_range_total",
                    "Ranges read by this member, including reads for comparisons and prev_kv.",
                )?,
                txns: counter(
                    registry,
                    "etcd_mvcc_txn_total",
                    "Transactions of the store with more than one read or write.",
                )?,
                slow_applies: counter(
                    registry,
                    "etcd_server_slow_apply_total",
                    "Reads and writes that took longer than --warning-apply-duration.",
                )?,
            },
            commit_seconds: histogram(
                registry,
                "etcd_disk_backend_commit_duration_seconds",
                "Seconds to commit a batch of writes to the store, with any wait for a checkpoint.",
                Buckets { first_bound: 0.001, count: 14 },
            )?,
            put_bytes: register(registry, put_bytes)?,
            applies: ApplyTimes::new(registry)?,
            compaction: CompactionMetrics::new(registry)?,
            defrag: DefragMetrics::new(registry)?,
        })
    }

    pub(super) fn add_writes(&self, writes: Writes) {
        self.put_bytes.add(i64::try_from(writes.put_bytes).unwrap_or(i64::MAX));
        self.puts.inc_by(writes.puts);
        self.deletes.inc_by(writes.deletes);
        self.counters.ranges.inc_by(writes.ranges);
        self.counters.txns.inc_by(writes.txns);
    }
}

/// The latency of applying operations, by operation type and success. Each latency is first
/// recorded in a local histogram, which takes only a few nanoseconds. At the end of a batch, the
/// local histograms are added to the registered histograms.
#[derive(Debug)]
pub(super) struct ApplyTimes {
    seconds: HistogramVec,
    /// The local histograms of the current batch, indexed by operation type and then by success (0
    /// for failure, 1 for success). Each histogram is created at its first observation.
    batch: [[Option<LocalHistogram>; 2]; OperationName::ALL.len()],
}

impl ApplyTimes {
    fn new(registry: &Registry) -> Result<Self, prometheus::Error> {
        let options = HistogramOpts::new(
            "etcd_server_apply_duration_seconds",
            "Seconds to apply an operation, by operation and success.",
        );
        let options = options.buckets(exponential_buckets(0.0001, 2.0, 20)?);
        let seconds = HistogramVec::new(options, &["version", "op", "success"])?;
        // Two empty slots (failure and success) for each operation type.
        let batch = [const { [const { None }; 2] }; OperationName::ALL.len()];
        Ok(Self { seconds: register(registry, seconds)?, batch })
    }

    /// Observes one operation. As in etcd, [`Error::Compacted`] counts as success.
    pub(super) fn observe<T>(
        &mut self,
        name: OperationName,
        outcome: &Result<T, Error>,
        took: Duration,
    ) {
        let success = matches!(outcome, Ok(_) | Err(Error::Compacted));
        let seconds = &self.seconds;
        let slot = &mut self.batch[name as usize][usize::from(success)];
        let histogram = slot.get_or_insert_with(|| {
            let (_, op_label) = OperationName::ALL[name as usize];
            let success_label = if success { "true" } else { "false" };
            seconds.with_label_values(&["v3", op_label, success_label]).local()
        });
        histogram.observe(took.as_secs_f64());
    }

    /// Adds the observations since the last call to the registered metrics.
    pub(super) fn flush(&self) {
        for by_success in &self.batch {
            for histogram in by_success.iter().flatten() {
                histogram.flush();
            }
        }
    }
}

/// Metrics of compaction work.
#[derive(Debug)]
pub(super) struct CompactionMetrics {
    keys: IntCounter,
    last: IntGauge,
    pause_ms: Histogram,
    index_pause_ms: Histogram,
    total_ms: Histogram,
    /// Number of compactions whose hash was skipped. Both Mvcc and Compactor increase this counter.
    pub(super) dropped_hashes: IntCounter,
}

impl CompactionMetrics {
    fn new(registry: &Registry) -> Result<Self, prometheus::Error> {
        let last = IntGauge::new(
            "etcd_debugging_mvcc_db_compaction_last",
            "Unix time in seconds at which the last compaction finished; 0 when none did.",
        )?;
        Ok(Self {
            keys: counter(
                registry,
                "etcd_debugging_mvcc_db_compaction_keys_total",
                "Records that compactions superseded.",
            )?,
            last: register(registry, last)?,
            dropped_hashes: counter(
                registry,
                "castd_compaction_hashes_dropped_total",
                "Compactions whose hash was skipped, and so is never compared with other members.",
            )?,
            pause_ms: histogram(
                registry,
                "etcd_debugging_mvcc_db_compaction_pause_duration_milliseconds",
                "Milliseconds for which one batch of compaction work blocked writes.",
                Buckets { first_bound: 1.0, count: 13 },
            )?,
            index_pause_ms: histogram(
                registry,
                "etcd_debugging_mvcc_index_compaction_pause_duration_milliseconds",
                "Milliseconds for which one batch of index compaction blocked writes.",
                Buckets { first_bound: 0.5, count: 14 },
            )?,
            total_ms: histogram(
                registry,
                "etcd_debugging_mvcc_db_compaction_total_duration_milliseconds",
                "Milliseconds from a compaction request to the end of its work.",
                Buckets { first_bound: 100.0, count: 14 },
            )?,
        })
    }

    /// Records one step of compaction work, which blocked writes for the duration `took`.
    /// `changed_index` is whether the step changed the key index.
    pub(super) fn observe_pause(&self, changed_index: bool, took: Duration) {
        self.pause_ms.observe(millis(took));
        if changed_index {
            self.index_pause_ms.observe(millis(took));
        }
    }

    pub(super) fn add_dead_records(&self, records: u64) {
        self.keys.inc_by(records);
    }

    /// Records a finished compaction. `took` is the time from its request to the end of its work.
    pub(super) fn observe_total(&self, took: Duration) {
        self.total_ms.observe(millis(took));
        let unix_time = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
        self.last.set(i64::try_from(unix_time.as_secs()).unwrap_or(i64::MAX));
    }
}

/// Metrics of defragmentation.
#[derive(Clone, Debug)]
pub(super) struct DefragMetrics {
    pub(super) inflight: IntGauge,
    pub(super) seconds: Histogram,
}

impl DefragMetrics {
    fn new(registry: &Registry) -> Result<Self, prometheus::Error> {
        let inflight =
            IntGauge::new("etcd_disk_defrag_inflight", "1 while the store is defragmented.")?;
        Ok(Self {
            inflight: register(registry, inflight)?,
            seconds: histogram(
                registry,
                "etcd_disk_backend_defrag_duration_seconds",
                "Seconds to defragment the store.",
                Buckets { first_bound: 0.1, count: 13 },
            )?,
        })
    }
}

fn millis(took: Duration) -> f64 {
    took.as_secs_f64() * 1000.0
}

/// The buckets of a histogram. The upper bounds start at `first_bound`, and double from bucket to
/// bucket.
#[derive(Clone, Copy)]
struct Buckets {
    first_bound: f64,
    count: usize,
}

/// Creates and registers a histogram.
fn histogram(
    registry: &Registry,
    name: &str,
    help: &str,
    buckets: Buckets,
) -> Result<Histogram, prometheus::Error> {
    let bounds = exponential_buckets(buckets.first_bound, 2.0, buckets.count)?;
    let options = HistogramOpts::new(name, help).buckets(bounds);
    register(registry, Histogram::with_opts(options)?)
}

fn counter(registry: &Registry, name: &str, help: &str) -> Result<IntCounter, prometheus::Error> {
    register(registry, IntCounter::new(name, help)?)
}

/// Registers `collector`, and returns it for the caller to update.
fn register<C: Collector + Clone + 'static>(
    registry: &Registry,
    collector: C,
) -> Result<C, prometheus::Error> {
    registry.register(Box::new(collector.clone()))?;
    Ok(collector)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn latency_is_observed_by_operation_and_success() {
        let mut times = ApplyTimes::new(&Registry::new()).unwrap();
        let took = Duration::from_micros(150);
        times.observe(OperationName::Put, &Ok(()), took);
        times.observe(OperationName::Put, &Err::<(), _>(Error::NoSpace), took);
        times.observe(OperationName::Compaction, &Err::<(), _>(Error::Compacted), took);
        times.flush();
        let count =
            |op, success| times.seconds.with_label_values(&["v3", op, success]).get_sample_count();
        assert_eq!((count("Put", "true"), count("Put", "false")), (1, 1));
        assert_eq!((count("Compaction", "true"), count("Compaction", "false")), (1, 0));
    }
}
