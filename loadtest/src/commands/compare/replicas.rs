//! What read replicas cost the leader and its clients: the same puts are measured before and during a condition.

use std::time::Duration;

use super::metrics::{
    LEADER_CPU, LEADER_CPU_BEFORE, LEADER_CPU_GROWTH, Metrics, P99, P99_BEFORE, P99_GROWTH, PUTS,
    REPLICA_CPU, Row,
};
use super::servers::Servers;
use super::settings::{DRAIN, KEYS, Settings, parse_count, values};
use crate::error::LoadError;
use crate::load::driver::Plan;
use crate::load::work::watch::{Scenario, WatchOptions, Watchers};
use crate::report::SingleReport;
use crate::runtime::block_on;

pub(super) const REPLICAS: usize = 2;
const CLIENTS: usize = 16;
const FAR_DELAY: Duration = Duration::from_millis(200);

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum ReplicaWork {
    /// This many connections to the replicas each watch a key of their own.
    Watch(u64),
    /// One replica is stopped by a signal.
    Paused,
    /// The network delays the traffic of one replica.
    Far,
}

impl ReplicaWork {
    /// Parses a name in `--work`. Returns `None` if it is not of this kind.
    pub(super) fn parse(name: &str) -> Result<Option<Self>, LoadError> {
        Ok(match name {
            "replica-paused" => Some(Self::Paused),
            "replica-far" => Some(Self::Far),
            _ if name.starts_with("replica-watch-") => {
                Some(Self::Watch(parse_count(name, "replica-watch-")?))
            }
            _ => None,
        })
    }

    /// The delay of the messages to the last replica.
    pub(super) fn delay(self) -> Option<Duration> {
        (self == Self::Far).then_some(FAR_DELAY)
    }

    pub(super) fn run(
        self,
        name: &str,
        server: &str,
        settings: &Settings<'_>,
        servers: &Servers,
    ) -> Result<Row, LoadError> {
        let cluster = &servers.cluster;
        let leader = servers.leader()?;
        let replicas = cluster.voters()..cluster.len();
        let last = cluster.len() - 1;
        let (watchers, keys) =
            if let Self::Watch(count) = self { (count, count) } else { (0, KEYS) };
        let measure = |watchers: u64| {
            let plan = settings.plan(vec![servers.endpoint(leader)], cluster.pids(), CLIENTS);
            let plan = Plan {
                rate: Some(settings.restart_rate),
                connections: CLIENTS.max(watchers as usize),
                ..plan
            };
            let options = WatchOptions {
                scenario: Scenario::OwnKeys,
                watchers,
                streams: watchers.max(1) as usize,
                keys: Some(keys),
                grace: DRAIN,
                ..WatchOptions::default()
            };
            let watched =
                if watchers > 0 { &cluster.endpoints()[replicas.clone()] } else { &plan.endpoints };
            let watchers =
                Watchers::of_puts(&options, &Plan { endpoints: watched.to_vec(), ..plan.clone() })?;
            watchers.run(values(), &plan).map(SingleReport::from)
        };
        // A new cluster is still preparing its log segments, and is no baseline.
        let warmup = cluster.without_distance(|| measure(0))?;
        let before = cluster.without_distance(|| measure(0))?;
        block_on(cluster.set_paused(last, self == Self::Paused))?;
        let during = measure(watchers)?;
        block_on(cluster.set_paused(last, false))?;

        let leader = cluster.pid(leader)?;
        let replica = cluster.pid(replicas.start)?;
        let metrics = Metrics::from([
            (PUTS, during.calls_per_second),
            (P99, during.latency.p99_ms),
            (P99_BEFORE, before.latency.p99_ms),
            (P99_GROWTH, during.latency.p99_ms / before.latency.p99_ms.max(1e-3)),
            (LEADER_CPU, cpu_us(&during, leader)),
            (LEADER_CPU_BEFORE, cpu_us(&before, leader)),
            (LEADER_CPU_GROWTH, cpu_us(&during, leader) / cpu_us(&before, leader).max(1e-3)),
            (REPLICA_CPU, cpu_us(&during, replica)),
        ]);
        Ok(Row {
            metrics,
            failures: warmup.failures() + before.failures() + during.failures(),
            ..Row::from_report(name, server, &during)
        })
    }
}

fn cpu_us(report: &SingleReport, pid: u32) -> f64 {
    let processes = report.server.iter().flat_map(|server| &server.processes);
    processes.filter(|process| process.pid == pid).map(|process| process.cpu_us_per_call).sum()
}
