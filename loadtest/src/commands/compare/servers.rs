//! The cluster of one row of a comparison. Its steps block: the workloads have threads of their own.

use std::path::Path;
use std::time::{Duration, Instant};

use rustix::process::Signal;

use super::binary::Binary;
use super::replicas::{REPLICAS, ReplicaWork};
use super::settings::Settings;
use crate::client::Endpoint;
use crate::cluster::{Cluster, ClusterConfig};
use crate::error::LoadError;
use crate::load::usage::Memory;
use crate::runtime::{POLL, block_on};

/// For a start: a million keys may have to be replayed.
const READY_TIMEOUT: Duration = Duration::from_secs(300);
const ELECTION_TIMEOUT: Duration = Duration::from_secs(60);
/// Covers the `Authenticate` call before `Status`, which can take many seconds on a busy member.
const STATUS_TIMEOUT: Duration = Duration::from_secs(60);

#[derive(Debug)]
pub(super) struct Servers {
    pub(super) cluster: Cluster,
    binary: Binary,
}

impl Servers {
    /// Starts the members on new directories in `dir` and waits until all are ready. With
    /// `is_before_swap` all run the binary's predecessor.
    pub(super) fn start(
        binary: &Binary,
        is_before_swap: bool,
        replica_work: Option<ReplicaWork>,
        dir: &Path,
        settings: &Settings<'_>,
    ) -> Result<Self, LoadError> {
        // castd and etcd cannot found a cluster together.
        let has_swaps = is_before_swap || binary.swapped.is_some();
        let founder = if has_swaps { &binary.predecessor } else { &binary.program };
        let replicas = replica_work.map_or(0, |_| REPLICAS);
        let cluster = Cluster::create(ClusterConfig {
            founders: vec![founder.clone(); settings.members + replicas],
            replicas,
            last_member_delay: replica_work.and_then(ReplicaWork::delay),
            security: settings.security.clone(),
            has_http_port: binary.has_http_port,
            round_trip: settings.round_trip,
            dir: dir.to_owned(),
            ..ClusterConfig::default()
        })?;
        let mut servers = Self { cluster, binary: binary.clone() };
        servers.start_all()?;
        if has_swaps && let Some(release) = founder.etcd_release() {
            // A new cluster of etcd has version 3.0 at first. gRPC does not tell, but logs do.
            let field = format!(r#""cluster-version":"{release}""#);
            let is_set = async || servers.cluster.log(0).contains(&field).then_some(());
            servers.wait_for(&format!("does not log cluster version {release}"), is_set)?;
        }
        if !is_before_swap && let Some(swapped) = binary.swapped {
            (0..swapped).try_for_each(|member| servers.restart(member))?;
            // The castds come first, so the middle member runs the majority's program.
            let leader = servers.leader()?;
            let cluster = &servers.cluster;
            let moved =
                block_on(async { Ok(cluster.move_leader(leader, cluster.len() / 2).await) })?;
            moved.map_err(|error| servers.error(&format!("cannot move the leader: {error}")))?;
        }
        block_on(servers.cluster.add_users(READY_TIMEOUT))?;
        Ok(servers)
    }

    /// Starts the members that are down, and waits until all have caught up.
    pub(super) fn start_all(&mut self) -> Result<(), LoadError> {
        block_on(self.cluster.start_all())?;
        self.sync()
    }

    /// Waits until every member has applied what was written before.
    pub(super) fn sync(&mut self) -> Result<(), LoadError> {
        block_on(self.cluster.wait_serving(READY_TIMEOUT))
    }

    /// Stops a member when all have caught up, and starts it with the program that the binary has for it.
    pub(super) fn restart(&mut self, member: usize) -> Result<(), LoadError> {
        self.sync()?;
        block_on(self.cluster.stop(&[member], Signal::TERM))?;
        if self.binary.swapped.is_none_or(|swapped| member < swapped) {
            block_on(self.cluster.set_program(member, &self.binary.program))?;
        }
        self.start_all()
    }

    pub(super) fn stop(&mut self, signal: Signal) -> Result<(), LoadError> {
        block_on(self.cluster.stop_all(signal)).map(|_| ())
    }

    /// Of the members that are running.
    pub(super) fn endpoints(&self) -> Vec<Endpoint> {
        self.cluster.running().map(|member| self.endpoint(member)).collect()
    }

    pub(super) fn endpoint(&self, member: usize) -> Endpoint {
        self.cluster.endpoints()[member].clone()
    }

    /// The longest time that a member took to become ready.
    pub(super) fn ready_time(&self) -> Duration {
        self.cluster.running().map(|it| self.cluster.ready_time(it)).max().unwrap_or_default()
    }

    pub(super) fn memory(&self) -> Result<Memory, LoadError> {
        Memory::of(&self.cluster.pids())
    }

    /// Waits for a leader.
    pub(super) fn leader(&self) -> Result<usize, LoadError> {
        self.wait_for("no leader", async || self.cluster.leader().await)
    }

    /// The leader, and one of its followers.
    pub(super) fn roles(&self) -> Result<(usize, usize), LoadError> {
        self.leader().map(|leader| (leader, (leader + 1) % self.cluster.len()))
    }

    pub(super) fn term(&self, member: usize) -> Result<u64, LoadError> {
        let status =
            block_on(async { Ok(self.cluster.status_within(member, STATUS_TIMEOUT).await) })?;
        status.map(|status| status.raft_term).map_err(|error| self.error(&error.to_string()))
    }

    pub(super) fn error(&self, problem: &str) -> LoadError {
        LoadError::server(&self.binary.name, problem)
    }

    fn wait_for<T>(
        &self,
        problem: &str,
        find: impl AsyncFn() -> Option<T>,
    ) -> Result<T, LoadError> {
        let deadline = Instant::now() + ELECTION_TIMEOUT;
        block_on(async {
            while Instant::now() < deadline {
                if let Some(found) = find().await {
                    return Ok(found);
                }
                tokio::time::sleep(POLL).await;
            }
            Err(self.error(problem))
        })
    }
}
