//! The requests of Kubernetes: for a given number of nodes, or for as many as a server carries.

use std::time::Duration;

use super::binary::Binary;
use super::metrics::{
    ANON, CARRIES, FAILS_AT, Metrics, P99, P999, PEAK_RSS, RATE, Row, SERVER_CPU,
};
use super::servers::Servers;
use super::settings::{Settings, new_dir};
use crate::commands::run::{self, DEFAULT_PREFIX, find_limit};
use crate::error::LoadError;
use crate::load::profile::{Profile, Time};
use crate::load::usage::Usage;
use crate::report::{Bottleneck, RunReport};

/// Of each resource. All pods of 20,000 nodes would exceed the default quota.
const DATA_BYTES_MAX: u64 = 32_000_000;
/// The search may take this long, and [`WINDOWS_MAX`] measured windows.
const SETUP_TIME_MAX: Duration = Duration::from_secs(50);
const WINDOWS_MAX: u32 = 9;
/// A run for a given number of nodes compacts this many times.
const COMPACTIONS: u32 = 5;

/// Measures the load of `nodes`. The server's CPU time and memory include putting and removing the objects.
pub(super) fn run_at(
    name: &str,
    nodes: u64,
    binary: &Binary,
    settings: &Settings<'_>,
    servers: &Servers,
) -> Result<Row, LoadError> {
    let mut profile = profile(settings)?;
    profile.compact_every = Some(Time(settings.seconds / COMPACTIONS));
    let before = Usage::sample(&servers.cluster.pids())?;
    let report = run::run(&profile, nodes, &run::Settings { compacts: true, ..target(servers) })?;
    let usage = Usage::sample(&servers.cluster.pids())?.since(&before);
    let (latency, memory) = (report.latency(), servers.memory()?);
    let mut metrics = Metrics::from([
        (RATE, report.rate()),
        (P99, latency.p99_ms),
        (P999, latency.p999_ms),
        (PEAK_RSS, memory.rss_peak_bytes as f64),
        (ANON, memory.anon_bytes as f64),
    ]);
    metrics.extend(usage.server_us_per(latency.count).map(|cpu| (SERVER_CPU, cpu)));
    Ok(judged_row(name, binary, &report, metrics))
}

/// Searches the largest number of nodes.
pub(super) fn run(
    name: &str,
    first_nodes: u64,
    binary: &Binary,
    settings: &Settings<'_>,
) -> Result<Row, LoadError> {
    let profile = profile(settings)?;
    let time_max = SETUP_TIME_MAX + settings.seconds * WINDOWS_MAX;
    let report = find_limit(&profile, first_nodes, Some(time_max), |profile, nodes| {
        let dir = new_dir(settings.dir)?;
        let servers = Servers::start(binary, false, dir.path(), settings)?;
        let target = run::Settings { data_bytes_max: Some(DATA_BYTES_MAX), ..target(&servers) };
        run::run(profile, nodes, &target)
    })?;
    if !report.verdict.passed {
        return Ok(judged_row(name, binary, &report, Metrics::new()));
    }
    let mut metrics = Metrics::from([
        (CARRIES, report.scale as f64),
        (RATE, report.rate()),
        (P99, report.latency().p99_ms),
    ]);
    if matches!(report.verdict.limited_by, Some(Bottleneck::Server | Bottleneck::Unknown)) {
        metrics.extend(report.limit.and_then(|limit| Some((FAILS_AT, limit.failed? as f64))));
    }
    Ok(Row::new(name, &binary.name, metrics))
}

fn profile(settings: &Settings<'_>) -> Result<Profile, LoadError> {
    let mut profile = Profile::load("kubernetes")?;
    (profile.duration, profile.warmup) = (Some(Time(settings.seconds)), settings.warmup);
    Ok(profile)
}

fn target(servers: &Servers) -> run::Settings {
    let (endpoints, prefix) = (servers.endpoints(), DEFAULT_PREFIX.into());
    run::Settings { endpoints, prefix, ..run::Settings::default() }
}

/// A row in which a failed verdict counts as a failure.
fn judged_row(name: &str, binary: &Binary, report: &RunReport, metrics: Metrics) -> Row {
    let row = Row::new(name, &binary.name, metrics);
    match report.verdict.passed {
        true => row,
        false => Row { failures: 1, errors: [(report.verdict.line(), 1)].into(), ..row },
    }
}
