//! What happened in a member between two readings of its metrics.

use std::time::Instant;

use castd_common::metrics::Labels;

use super::outages::CPU_TIME;
use super::resources::Connections;
use crate::client::Scrape;
use crate::report::MemberSample;

pub(super) const SIZE: &str = "etcd_mvcc_db_total_size_in_bytes";
const FSYNCS: &str = "etcd_disk_wal_fsync_duration_seconds";
/// castd and etcd 3.7 have this histogram.
const REQUESTS: &str = "etcd_server_request_duration_seconds";
const READS: [&str; 2] = ["Range", "ReadonlyTxn"];
const WRITES: [&str; 5] = ["Put", "Txn", "DeleteRange", "LeaseGrant", "LeaseRevoke"];

/// The time of the sample counts from `begin`.
pub(super) fn sample(before: &Scrape, now: &Scrape, begin: Instant) -> MemberSample {
    let histogram = |name, types| Histogram { before, now, name, types };
    let fsyncs = histogram(FSYNCS, &[]);
    let reads = histogram(REQUESTS, &READS);
    // A write takes at least an fsync.
    let writes =
        if now.metrics.has_prefix(REQUESTS) { histogram(REQUESTS, &WRITES) } else { fsyncs };
    MemberSample {
        second: (now.time - begin).as_secs_f64(),
        cpu_cores: now.rate_since(before, CPU_TIME),
        cpu_throttled: now.rate_since(before, "castd_cpu_throttled_seconds_total"),
        memory_bytes: now.get("process_resident_memory_bytes"),
        connections: Connections::of(now).map(|connections| connections.open),
        fsync_mean_ms: fsyncs.mean_ms(),
        read_mean_ms: reads.mean_ms(),
        read_max_ms: reads.max_ms(),
        write_mean_ms: writes.mean_ms(),
        write_max_ms: writes.max_ms(),
        size_bytes: now.get(SIZE),
        elections: now.growth_since(before, "etcd_server_leader_changes_seen_total"),
    }
}

/// The growth of the series of a histogram whose label `type` is one of `types`, or absent.
#[derive(Clone, Copy)]
struct Histogram<'a> {
    before: &'a Scrape,
    now: &'a Scrape,
    name: &'a str,
    types: &'a [&'a str],
}

impl Histogram<'_> {
    fn includes(&self, labels: &Labels) -> bool {
        labels.get("type").is_none_or(|found| self.types.contains(&found))
    }

    fn total(&self, part: &str) -> Option<f64> {
        let all = self.now.metrics.growth(&self.before.metrics, &format!("{}{part}", self.name));
        let included = all.into_iter().filter(|(labels, _)| self.includes(labels));
        Some(included.map(|(_, growth)| growth).sum()).filter(|total| *total > 0.0)
    }

    fn mean_ms(&self) -> Option<f64> {
        Some(self.total("_sum")? / self.total("_count")? * 1e3)
    }

    /// The middle of the highest bucket with a value. Each bucket ends at twice its start.
    fn max_ms(&self) -> Option<f64> {
        let count = self.total("_count")?;
        let includes = |labels: &Labels| self.includes(labels);
        let buckets = self.now.metrics.buckets(&self.before.metrics, self.name, includes);
        let exceeded = buckets.iter().rfind(|(limit, within)| limit.is_finite() && *within < count);
        exceeded.map(|(limit, _)| limit * 1e3 * 1.5).or(self.mean_ms())
    }
}

#[cfg(test)]
#[test]
fn times_are_those_of_the_interval_and_of_the_kind_of_request() {
    let scrape = |[quick, all, sum]: [f64; 3]| {
        let parts = [
            ("_bucket", ",le=\"0.1\"", quick),
            ("_bucket", ",le=\"0.2\"", all),
            ("_count", "", all),
            ("_sum", "", sum),
        ];
        let lines = parts
            .map(|(part, limit, it)| format!("{REQUESTS}{part}{{type=\"Put\"{limit}}} {it}\n"));
        let metrics = castd_common::metrics::Metrics::parse(&lines.concat());
        Scrape { time: Instant::now(), metrics }
    };
    let found = sample(&scrape([5.0, 9.0, 1.0]), &scrape([14.0, 19.0, 1.25]), Instant::now());
    assert_eq!(
        (found.write_mean_ms, found.write_max_ms, found.read_mean_ms),
        (Some(25.0), Some(150.0), None)
    );
}
