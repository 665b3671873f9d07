//! What the workloads of a comparison have in common.

use std::path::Path;
use std::time::Duration;

use rustix::process::Signal;
use tempfile::TempDir;

use super::servers::Servers;
use crate::client::Endpoint;
use crate::cluster::security::ServerSecurity;
use crate::error::LoadError;
use crate::load::driver::{Meter, Plan, Workload, measure};
use crate::load::keys::KeySpace;
use crate::load::work::kv::{KvWorkload, Operation};
use crate::load::work::{Outcome, Values};
use crate::parse::size;
use crate::report::SingleReport;

pub(super) const VALUE_BYTES: usize = 256;
pub(super) const KEYS: u64 = 10_000;
pub(super) const FILL_CLIENTS: usize = 256;
/// How long responses and events are waited for at the end of a workload.
pub(super) const DRAIN: Duration = Duration::from_secs(30);

/// What all workloads of a comparison have in common.
#[derive(Debug)]
pub(super) struct Settings<'a> {
    /// Members of each server.
    pub(super) members: usize,
    /// The round-trip time between the members, if they are apart.
    pub(super) round_trip: Option<Duration>,
    /// Length of each measured window.
    pub(super) seconds: Duration,
    /// Load before each measured window.
    pub(super) warmup: Duration,
    pub(super) connections: usize,
    pub(super) threads: usize,
    /// Calls a second while a member restarts.
    pub(super) restart_rate: f64,
    /// The signal that ends the servers after a workload. SIGTERM is slow with several etcds: the leader
    /// tries to hand over to a member that is stopping too.
    pub(super) stop_signal: Signal,
    /// Where the data directories are created.
    pub(super) dir: &'a Path,
    pub(super) security: ServerSecurity,
}

/// A directory in `dir` that is removed when it is dropped.
pub(super) fn new_dir(dir: &Path) -> Result<TempDir, LoadError> {
    tempfile::Builder::new()
        .prefix("loadtest-")
        .tempdir_in(dir)
        .map_err(|error| LoadError::file("cannot create a directory in", dir, error))
}

impl Settings<'_> {
    /// A closed loop with the same number of connections to each endpoint.
    pub(super) fn plan(&self, endpoints: Vec<Endpoint>, pids: Vec<u32>, clients: usize) -> Plan {
        Plan {
            connections: self.connections,
            endpoints,
            clients,
            threads: self.threads,
            rate: None,
            warmup: self.warmup,
            duration: self.seconds,
            total: None,
            drain: DRAIN,
            pids,
            ..Plan::default()
        }
    }

    pub(super) fn cluster_plan(&self, servers: &Servers, clients: usize) -> Plan {
        self.plan(servers.endpoints(), servers.cluster.pids(), clients)
    }
}

/// The number after `prefix`, above 0.
pub(super) fn parse_count(name: &str, prefix: &str) -> Result<u64, LoadError> {
    match size(name.strip_prefix(prefix).unwrap_or_default()) {
        Ok(0) => Err(LoadError::Usage(format!("{name:?} does nothing"))),
        Ok(count) => Ok(count),
        Err(error) => Err(LoadError::Usage(format!("{name:?}: {error}"))),
    }
}

pub(super) fn values() -> Values {
    Values::new(VALUE_BYTES)
}

/// Puts of the usual size on the usual number of keys.
pub(super) fn puts(prefix: &str) -> Result<KvWorkload, LoadError> {
    Ok(KvWorkload::new(Operation::Put, KeySpace::new(prefix, KEYS)?, values()))
}

pub(super) fn report(
    workload: &impl Workload<Output = ()>,
    plan: &Plan,
) -> Result<SingleReport, LoadError> {
    let plan = Plan { meter: Meter::default(), ..plan.clone() };
    Ok(Outcome::from(measure(workload, &plan)?).into())
}

/// Counts the keys in one call, which fails unless all exist.
pub(super) fn count_once(
    keys: &KeySpace,
    settings: &Settings<'_>,
    servers: &Servers,
) -> Result<SingleReport, LoadError> {
    let plan = settings.plan(servers.endpoints(), Vec::new(), 1);
    let plan = Plan { total: Some(1), warmup: Duration::ZERO, duration: DRAIN, ..plan };
    report(&KvWorkload::new(Operation::Count, keys.clone(), Values::new(0)), &plan)
}
