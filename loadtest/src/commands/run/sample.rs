//! What happened in a member between two readings of its metrics.

use std::collections::BTreeMap;
use std::time::Instant;

use super::outages::CPU_TIME;
use super::resources::Connections;
use crate::client::Scrape;
use crate::report::MemberSample;

pub(super) const SIZE: &str = "etcd_mvcc_db_total_size_in_bytes";
const FSYNCS: &str = "etcd_disk_wal_fsync_duration_seconds";
/// castd and etcd 3.7 have this histogram.
const REQUESTS: &str = "etcd_server_request_duration_seconds";
const READS: [&str; 2] = ["\"Range\"", "\"ReadonlyTxn\""];
const WRITES: [&str; 5] =
    ["\"Put\"", "\"Txn\"", "\"DeleteRange\"", "\"LeaseGrant\"", "\"LeaseRevoke\""];

/// The time of the sample counts from `begin`.
pub(super) fn sample(before: &Scrape, now: &Scrape, begin: Instant) -> MemberSample {
    let histogram = |name, labels| Histogram { before, now, name, labels };
    let fsyncs = histogram(FSYNCS, &[""]);
    let reads = histogram(REQUESTS, &READS);
    // A write takes at least an fsync.
    let writes =
        if now.names(REQUESTS).next().is_some() { histogram(REQUESTS, &WRITES) } else { fsyncs };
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

/// The growth of the series of a histogram that have one of the labels.
#[derive(Clone, Copy)]
struct Histogram<'a> {
    before: &'a Scrape,
    now: &'a Scrape,
    name: &'a str,
    labels: &'a [&'a str],
}

impl Histogram<'_> {
    fn growth(&self, part: &str) -> impl Iterator<Item = (&str, f64)> {
        let is_wanted = move |name: &&str| {
            name[self.name.len()..].starts_with(part)
                && self.labels.iter().any(|it| name.contains(it))
        };
        // etcd begins a series with its first value.
        let growth =
            |name| Some((name, self.now.get(name)? - self.before.get(name).unwrap_or(0.0)));
        self.now.names(self.name).filter(is_wanted).filter_map(growth)
    }

    fn total(&self, part: &str) -> Option<f64> {
        Some(self.growth(part).map(|(_, growth)| growth).sum()).filter(|total| *total > 0.0)
    }

    fn mean_ms(&self) -> Option<f64> {
        Some(self.total("_sum")? / self.total("_count")? * 1e3)
    }

    /// The middle of the highest bucket with a value. Each bucket ends at twice its start.
    fn max_ms(&self) -> Option<f64> {
        let count = self.total("_count")?;
        let mut by_limit_us = BTreeMap::<u64, f64>::new();
        for (name, growth) in self.growth("_bucket") {
            let limit: f64 = name.split_once("le=\"")?.1.split('"').next()?.parse().ok()?;
            *by_limit_us.entry((limit * 1e6) as u64).or_default() += growth;
        }
        by_limit_us.remove(&u64::MAX);
        let exceeded = by_limit_us.into_iter().rfind(|(_, within)| *within < count);
        exceeded.map(|(limit_us, _)| 1.5 * limit_us as f64 / 1e3).or(self.mean_ms())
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
        Scrape::parse(&lines.concat(), Instant::now())
    };
    let found = sample(&scrape([5.0, 9.0, 1.0]), &scrape([14.0, 19.0, 1.25]), Instant::now());
    assert_eq!(
        (found.write_mean_ms, found.write_max_ms, found.read_mean_ms),
        (Some(25.0), Some(150.0), None)
    );
}
