//! The cost of one command of `castctl` or `etcdctl`, as scripts and probes run them.

use std::process::Command;
use std::time::Instant;

use super::binary::Binary;
use super::metrics::{COMMAND_CPU, Metrics, P50, Row};
use super::servers::Servers;
use super::settings::Settings;
use crate::cluster::program::run_command;
use crate::error::LoadError;
use crate::load::latency::Latencies;
use crate::load::usage::{children_cpu_time, us_per};

/// Runs `put` this number of times, one command after the other.
pub(super) fn put(
    name: &str,
    commands: u64,
    binary: &Binary,
    settings: &Settings<'_>,
    servers: &Servers,
) -> Result<Row, LoadError> {
    let endpoint = servers.endpoint(0);
    let mut command = Command::new(binary.program.ctl());
    command.env_clear().arg(format!("--endpoints={endpoint}"));
    command.args(settings.security.ctl_flags()).args(["put", "key", "value"]);
    let mut latencies = Latencies::default();
    let cpu_before = children_cpu_time();
    for _ in 0..commands {
        let started = Instant::now();
        run_command(&mut command).map_err(|error| LoadError::server(&binary.name, error))?;
        latencies.record(started.elapsed());
    }
    let cpu_us = us_per(children_cpu_time().saturating_sub(cpu_before), commands);
    let metrics = Metrics::from([(P50, latencies.summary().p50_ms), (COMMAND_CPU, cpu_us / 1e3)]);
    Ok(Row::new(name, &binary.name, metrics))
}
