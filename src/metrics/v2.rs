//! Metrics of the v2 API's key store.

use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

use castd_actors::actor_system::ActorSystem;
use prometheus::core::{Collector, Desc};
use prometheus::proto::MetricFamily;

use super::families::{Family, MetricDesc};

const READS: MetricDesc =
    MetricDesc::counter("etcd_debugging_store_reads_total", "Reads of v2 keys on this member.");
const WRITES: MetricDesc = MetricDesc::counter(
    "etcd_debugging_store_writes_total",
    "Changes of v2 keys, also failed ones.",
);
const EXPIRES: MetricDesc =
    MetricDesc::counter("etcd_debugging_store_expires_total", "Expired v2 keys.");
const WATCH_REQUESTS: MetricDesc = MetricDesc::counter(
    "etcd_debugging_store_watch_requests_total",
    "Watches of v2 keys that were started on this member.",
);
const WATCHERS: MetricDesc =
    MetricDesc::gauge("etcd_debugging_store_watchers", "Open watches of v2 keys on this member.");

/// Counts the reads and watches of the v2 API on this member. Writes are replicated, so the v2
/// store counts them itself.
#[derive(Debug, Default)]
pub(crate) struct V2Reads {
    pub(crate) succeeded: AtomicU64,
    pub(crate) failed: AtomicU64,
    /// Number of recursive reads, successful or not.
    pub(crate) recursive: AtomicU64,
    pub(crate) started_watches: AtomicU64,
    /// Number of watches that are open now.
    pub(crate) watches: AtomicU64,
}

/// Collects the metrics on each scrape.
pub(crate) struct V2Collector {
    actors: ActorSystem,
    reads: Arc<V2Reads>,
    descs: Vec<Desc>,
}

impl V2Collector {
    pub(crate) fn new(actors: ActorSystem, reads: Arc<V2Reads>) -> prometheus::Result<Self> {
        let all = [READS, WRITES, EXPIRES, WATCH_REQUESTS, WATCHERS];
        let descs = all.iter().map(MetricDesc::desc).collect::<prometheus::Result<_>>()?;
        Ok(Self { actors, reads, descs })
    }
}

impl Collector for V2Collector {
    fn desc(&self) -> Vec<&Desc> {
        self.descs.iter().collect()
    }

    fn collect(&self) -> Vec<MetricFamily> {
        let store = self.actors.v2_store().borrow().counters().clone();
        let load = |counter: &AtomicU64| counter.load(Relaxed) as f64;
        let recursive = load(&self.reads.recursive);
        let all_reads = load(&self.reads.succeeded) + load(&self.reads.failed);
        let non_recursive = (all_reads - recursive).max(0.0);
        let reads = Family::new(READS)
            .with(&[("action", "get")], non_recursive)
            .with(&[("action", "getRecursive")], recursive);
        let actions = [
            ("set", store.set),
            ("delete", store.delete),
            ("update", store.update),
            ("create", store.create),
            ("compareAndSwap", store.compare_and_swap),
            ("compareAndDelete", store.compare_and_delete),
        ];
        let mut writes = Family::new(WRITES);
        for (action, counter) in actions {
            let total = counter.succeeded + counter.failed;
            writes = writes.with(&[("action", action)], total as f64);
        }
        vec![
            reads.build(),
            writes.build(),
            EXPIRES.with_value(store.expired as f64),
            WATCH_REQUESTS.with_value(load(&self.reads.started_watches)),
            WATCHERS.with_value(load(&self.reads.watches)),
        ]
    }
}
