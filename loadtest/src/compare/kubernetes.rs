//! The largest number of Kubernetes nodes whose requests a server carries.

use std::time::Duration;

use super::binary::Binary;
use super::cluster::Cluster;
use super::metrics::{CARRIES, FAILS_AT, Metrics, P99, RATE, Row};
use super::settings::{Settings, new_dir};
use crate::error::LoadError;
use crate::profile::{Profile, Time};
use crate::results::Bottleneck;
use crate::run::{self, DEFAULT_PREFIX, find_limit};

/// Of each resource. All pods of 20,000 nodes would exceed the default quota.
const DATA_BYTES_MAX: u64 = 32_000_000;
/// The search may take this long, and [`WINDOWS_MAX`] measured windows.
const SETUP_TIME_MAX: Duration = Duration::from_secs(50);
const WINDOWS_MAX: u32 = 9;

pub(super) fn run(
    name: &str,
    first_nodes: u64,
    binary: &Binary,
    settings: &Settings<'_>,
) -> Result<Row, LoadError> {
    let mut profile = Profile::load("kubernetes")?;
    (profile.duration, profile.warmup) = (Some(Time(settings.seconds)), settings.warmup);
    let time_max = SETUP_TIME_MAX + settings.seconds * WINDOWS_MAX;
    let report = find_limit(first_nodes, Some(time_max), |nodes| {
        let dir = new_dir(settings.dir)?;
        let cluster = Cluster::start(binary, false, dir.path(), settings)?;
        let target = run::Settings {
            endpoints: cluster.endpoints(),
            prefix: DEFAULT_PREFIX.into(),
            data_bytes_max: Some(DATA_BYTES_MAX),
            ..run::Settings::default()
        };
        run::run(&profile, nodes, &target)
    })?;
    if !report.verdict.passed {
        let errors = [(report.verdict.line(), 1)].into();
        return Ok(Row { failures: 1, errors, ..Row::new(name, &binary.name, Metrics::new()) });
    }
    let mut metrics = Metrics::from([
        (CARRIES, report.scale as f64),
        (RATE, report.rate()),
        (P99, report.latency().p99_ms),
    ]);
    if report.verdict.limited_by == Some(Bottleneck::Server) {
        metrics.extend(report.limit.and_then(|limit| Some((FAILS_AT, limit.failed? as f64))));
    }
    Ok(Row::new(name, &binary.name, metrics))
}
