//! A follower restarts after it missed many entries: how long it takes to catch up, and how the
//! latencies of the leader's clients change meanwhile.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use rustix::process::Signal;

use super::binary::Binary;
use super::metrics::{CAUGHT_UP, Metrics, P50, P99, P99_BEFORE, P99_GROWTH, PEAK_RSS, Row};
use super::servers::Servers;
use super::settings::{FILL_CLIENTS, KEYS, Settings, report, values};
use crate::client::CallError;
use crate::cluster::Cluster;
use crate::error::LoadError;
use crate::load::driver::Plan;
use crate::load::keys::KeySpace;
use crate::load::work::kv::{KvWorkload, Operation, fill, prefill};
use crate::runtime::block_on;

/// A member has caught up when it has applied all but this many of the leader's entries.
const LAG_MAX: u64 = 1000;
const CATCH_UP_TIMEOUT: Duration = Duration::from_secs(600);
const LAG_POLL: Duration = Duration::from_millis(20);
/// Fewer calls have no meaningful 99th percentile.
const LOAD_TIME_MIN: Duration = Duration::from_secs(2);
const CLIENTS: usize = 64;

pub(super) fn run(
    name: &str,
    entries: u64,
    binary: &Binary,
    settings: &Settings<'_>,
    servers: &mut Servers,
) -> Result<Row, LoadError> {
    let (leader, follower) = servers.roles()?;
    let keys = KeySpace::new("", KEYS)?;
    let plan = settings.plan(vec![servers.endpoint(leader)], Vec::new(), CLIENTS);
    let plan = Plan { rate: Some(settings.restart_rate), ..plan };
    servers.cluster.without_distance(|| prefill(&keys, &values(), &plan))?;
    block_on(servers.cluster.stop(&[follower], Signal::TERM))?;
    // One entry for each key.
    let missed = KeySpace::new("", entries)?;
    let fill_plan = settings.plan(servers.endpoints(), Vec::new(), FILL_CLIENTS);
    servers.cluster.without_distance(|| fill(&missed, &values(), &fill_plan))?;

    let workload = KvWorkload::new(Operation::Mixed { reads: 0.5 }, keys, values());
    let before = report(&workload, &plan)?;
    block_on(servers.cluster.start(follower))?;
    let started = Instant::now();
    let stop = Arc::new(AtomicBool::new(false));
    let plan = Plan {
        warmup: Duration::ZERO,
        duration: CATCH_UP_TIMEOUT * 2,
        stop: Some(Arc::clone(&stop)),
        ..plan
    };
    let (during, caught_up) = std::thread::scope(|scope| {
        let load = scope.spawn(|| report(&workload, &plan));
        let caught_up = block_on(async {
            while started.elapsed() < CATCH_UP_TIMEOUT {
                // A member that is still starting does not answer.
                if lag(&servers.cluster, leader, follower).await.is_ok_and(|lag| lag <= LAG_MAX) {
                    return Ok(started.elapsed());
                }
                tokio::time::sleep(LAG_POLL).await;
            }
            Err(servers.error("a member does not catch up"))
        });
        std::thread::sleep(LOAD_TIME_MIN.saturating_sub(started.elapsed()));
        stop.store(true, Ordering::Relaxed);
        let during = load.join().map_err(|_| LoadError::Thread)??;
        Ok::<_, LoadError>((during, caught_up?))
    })?;
    servers.sync()?;
    let metrics = Metrics::from([
        (P50, during.latency.p50_ms),
        (P99, during.latency.p99_ms),
        (P99_BEFORE, before.latency.p99_ms),
        (P99_GROWTH, during.latency.p99_ms / before.latency.p99_ms.max(1e-3)),
        (PEAK_RSS, servers.memory()?.rss_peak_bytes as f64),
        (CAUGHT_UP, caught_up.as_secs_f64()),
    ]);
    let failures = before.failures() + during.failures() + before.unsent + during.unsent;
    Ok(Row { metrics, failures, ..Row::from_report(name, &binary.name, &during) })
}

/// Number of entries that the leader has applied and the follower has not.
async fn lag(cluster: &Cluster, leader: usize, follower: usize) -> Result<u64, CallError> {
    let follower = cluster.status(follower).await?.raft_applied_index;
    let leader = cluster.status(leader).await?.raft_applied_index;
    Ok(leader.saturating_sub(follower))
}
