//! The servers under comparison: castd and etcd, with one or several members.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use bytes::Bytes;
use castd_proto::etcdserverpb::{
    MoveLeaderRequest, RangeRequest, RangeResponse, StatusRequest, StatusResponse,
};
use rustix::process::Signal;
use tonic::{Code, Status};
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::{HealthCheckRequest, HealthCheckResponse};

use super::binary::Binary;
use super::distance::Relay;
use super::settings::Settings;
use crate::error::LoadError;
use crate::free_port::FreePort;
use crate::grpc::{CallError, Connection, Endpoint, GrpcClient, Security, methods};
use crate::process::Memory;
use crate::program::{Program, run_command};
use crate::runtime::block_on;
use crate::server::{ServerProcess, free_port, is_leader, log_tail};
use crate::server_security::{ServerSecurity, add_user};

/// For a start: a million keys may have to be replayed.
const READY_TIMEOUT: Duration = Duration::from_secs(300);
const READY_POLL: Duration = Duration::from_millis(2);
const STOP_TIMEOUT: Duration = Duration::from_secs(60);
const ELECTION_TIMEOUT: Duration = Duration::from_secs(60);
const ELECTION_POLL: Duration = Duration::from_millis(10);

/// Program, name, URLs and directory of a member: the same before and after a restart.
#[derive(Debug)]
struct MemberConfig {
    _ports: [FreePort; 3],
    program: Program,
    name: String,
    client_url: String,
    peer_url: String,
    /// The URL that the other members call: `peer_url`, or that of the relay.
    advertised_peer_url: String,
    peer_port: u16,
    relay: Option<Relay>,
    http_url: String,
    dir: PathBuf,
}

impl MemberConfig {
    fn data_dir(&self) -> PathBuf {
        self.dir.join("data")
    }
}

/// A running server process of a comparison.
#[derive(Debug)]
pub(super) struct Server {
    name: String,
    process: ServerProcess,
    log: PathBuf,
    started: Instant,
    pub(super) endpoint: Endpoint,
    /// From starting the process to its first response.
    pub(super) ready: Duration,
}

impl Server {
    fn start(
        name: &str,
        command: Command,
        url: &str,
        security: &Security,
        log: PathBuf,
    ) -> Result<Self, LoadError> {
        let endpoint = url.parse::<Endpoint>().map_err(|error| LoadError::server(name, error))?;
        let endpoint = endpoint.with_security(security);
        let started = Instant::now();
        let process = ServerProcess::start(command, &log);
        let process = process.map_err(|error| LoadError::server(name, error))?;
        let (name, ready) = (name.to_owned(), Duration::ZERO);
        Ok(Self { name, process, log, started, endpoint, ready })
    }

    /// Starts this program as the server of empty calls.
    pub(super) fn start_empty(name: &str, dir: &Path) -> Result<Self, LoadError> {
        let port = free_port()?;
        let url = port.url();
        let program = std::env::current_exe().map_err(|error| LoadError::server(name, error))?;
        let mut command = Command::new(program);
        command.args(["empty-server", "--listen", url.trim_start_matches("http://")]);
        let mut server = Self::start(name, command, &url, &Security::default(), dir.join("log"))?;
        server.wait_ready()?;
        Ok(server)
    }

    fn wait_ready(&mut self) -> Result<(), LoadError> {
        let deadline = self.started + READY_TIMEOUT;
        block_on(async {
            loop {
                let attempt = tokio::time::timeout_at(deadline.into(), check_ready(&self.endpoint));
                match attempt.await {
                    Ok(Ok(())) => return Ok(()),
                    Ok(Err(_)) if self.has_exited()? => return Err(self.error("exited at start")),
                    Ok(Err(_)) => tokio::time::sleep(READY_POLL).await,
                    Err(_) => return Err(self.error("is not ready in time")),
                }
            }
        })?;
        self.ready = self.started.elapsed();
        Ok(())
    }

    pub(super) fn pid(&self) -> u32 {
        self.process.pid()
    }

    pub(super) fn signal(&self, signal: Signal) -> Result<(), LoadError> {
        self.process.signal(signal).map_err(|error| LoadError::server(&self.name, error))
    }

    /// Waits until the process has exited after a signal.
    pub(super) fn wait_exit(mut self) -> Result<(), LoadError> {
        match self.process.wait(STOP_TIMEOUT) {
            Ok(Some(_)) => Ok(()),
            Ok(None) => Err(self.error("does not exit after a signal")),
            Err(error) => Err(LoadError::server(&self.name, error)),
        }
    }

    fn has_exited(&mut self) -> Result<bool, LoadError> {
        let status = self.process.exit_status();
        Ok(status.map_err(|error| LoadError::server(&self.name, error))?.is_some())
    }

    fn error(&self, problem: &str) -> LoadError {
        let log = log_tail(&self.log);
        LoadError::server(&self.name, format!("{problem}; the end of its log:{log}"))
    }
}

/// All members of one server; some may be down.
#[derive(Debug)]
pub(super) struct Cluster {
    binary: Binary,
    initial_cluster: String,
    configs: Vec<MemberConfig>,
    members: Vec<Option<Server>>,
    security: ServerSecurity,
    /// How clients connect.
    client_security: Security,
}

impl Cluster {
    /// Starts the members on new directories in `dir` and waits until all are ready. With
    /// `is_before_swap` all run the binary's predecessor.
    pub(super) fn start(
        binary: &Binary,
        is_before_swap: bool,
        dir: &Path,
        settings: &Settings<'_>,
    ) -> Result<Self, LoadError> {
        let (size, security) = (settings.members, &settings.security);
        // castd and etcd cannot found a cluster together.
        let has_swaps = is_before_swap || binary.swapped.is_some();
        let founder = if has_swaps { &binary.predecessor } else { &binary.program };
        let mut configs = Vec::with_capacity(size);
        for index in 0..size {
            let ports = [free_port()?, free_port()?, free_port()?];
            // A single member has the name that servers use by default.
            let name = if size == 1 { "default".into() } else { format!("m{}", index + 1) };
            let dir = dir.join(&name);
            std::fs::create_dir_all(&dir)
                .map_err(|error| LoadError::file("cannot create", &dir, error))?;
            let [client_url, peer_url, http_url] =
                ports.each_ref().map(|port| security.url(&port.url()));
            let relay = settings.round_trip.map(|time| Relay::start(ports[1].address(), time));
            let relay = relay.transpose().map_err(LoadError::Runtime)?;
            let relay_url = relay.as_ref().map(|relay| security.url(&relay.url()));
            configs.push(MemberConfig {
                advertised_peer_url: relay_url.unwrap_or_else(|| peer_url.clone()),
                peer_port: ports[1].address().port(),
                relay,
                _ports: ports,
                program: founder.clone(),
                name,
                client_url,
                peer_url,
                http_url,
                dir,
            });
        }
        let peers =
            configs.iter().map(|config| format!("{}={}", config.name, config.advertised_peer_url));
        let initial_cluster = peers.collect::<Vec<_>>().join(",");
        let members = configs.iter().map(|_| None).collect();
        let mut cluster = Self {
            binary: binary.clone(),
            initial_cluster,
            configs,
            members,
            security: security.clone(),
            client_security: security.of_clients(),
        };
        cluster.start_all()?;
        if has_swaps && let Some(release) = founder.etcd_release() {
            cluster.wait_cluster_version(release)?;
        }
        if !is_before_swap && let Some(swapped) = binary.swapped {
            (0..swapped).try_for_each(|index| cluster.restart(index))?;
            // The castds come first, so the middle member runs the majority's program.
            cluster.move_leader(size / 2)?;
        }
        if security.has_users {
            cluster.add_user()?;
        }
        Ok(cluster)
    }

    /// Waits until a new cluster of etcd has left version 3.0. gRPC does not tell, but logs do.
    fn wait_cluster_version(&self, release: &str) -> Result<(), LoadError> {
        let (member, field) = (self.member(0)?, format!(r#""cluster-version":"{release}""#));
        while !std::fs::read_to_string(&member.log).is_ok_and(|log| log.contains(&field)) {
            if member.started.elapsed() > ELECTION_TIMEOUT {
                return Err(member.error(&format!("does not log cluster version {release}")));
            }
            std::thread::sleep(ELECTION_POLL);
        }
        Ok(())
    }

    /// Stops a member when all have caught up, starts it with the program that the binary has
    /// for it, and waits until it is ready.
    pub(super) fn restart(&mut self, index: usize) -> Result<(), LoadError> {
        self.sync()?;
        self.member(index)?.signal(Signal::TERM)?;
        self.wait_exit(index)?;
        if self.binary.swapped.is_none_or(|swapped| index < swapped) {
            self.configs[index].program = self.binary.program.clone();
        }
        self.start_member(index)?;
        self.wait_ready(index)
    }

    fn move_leader(&self, to: usize) -> Result<(), LoadError> {
        let (leader, target) = (self.member(self.leader()?)?, self.member(to)?);
        let moved = async {
            let target_id = status(&target.endpoint).await?.header.unwrap_or_default().member_id;
            leader.endpoint.client()?.call(MoveLeaderRequest { target_id }).await
        };
        let failed = |status: Status| self.error(&format!("cannot move the leader: {status}"));
        block_on(async { moved.await.map(|_| ()).map_err(failed) })
    }

    /// Enables authentication, and waits until the new user can log in everywhere.
    fn add_user(&mut self) -> Result<(), LoadError> {
        let endpoint = self.member(0)?.endpoint.clone();
        let user = block_on(async { Ok(add_user(&endpoint).await) })?;
        self.client_security.user =
            Some(user.map_err(|error| LoadError::server(&self.binary.name, error))?);
        for member in self.members.iter_mut().flatten() {
            member.endpoint = member.endpoint.clone().with_security(&self.client_security);
        }
        (0..self.size()).try_for_each(|index| self.wait_ready(index))
    }

    /// Starts all members, which must be down, and waits until they are ready.
    pub(super) fn start_all(&mut self) -> Result<(), LoadError> {
        (0..self.size()).try_for_each(|index| self.start_member(index))?;
        (0..self.size()).try_for_each(|index| self.wait_ready(index))
    }

    /// Starts a member that is down and does not wait for it.
    pub(super) fn start_member(&mut self, index: usize) -> Result<(), LoadError> {
        let config = &self.configs[index];
        let mut command = Command::new(&config.program.path);
        self.add_identity(&mut command, config);
        command.args(["--listen-client-urls", &config.client_url]);
        command.args(["--advertise-client-urls", &config.client_url]);
        command.args(["--listen-peer-urls", &config.peer_url]);
        if self.binary.has_http_port {
            command.arg("--listen-client-http-urls").arg(&config.http_url);
        }
        command.args(self.security.flags()).args(&config.program.flags);
        let log = config.dir.join("log");
        let (name, url) = (&self.binary.name, &config.client_url);
        let server = Server::start(name, command, url, &self.client_security, log)?;
        self.members[index] = Some(server);
        Ok(())
    }

    /// Adds the flags that a start and a restore have in common.
    fn add_identity(&self, command: &mut Command, config: &MemberConfig) {
        command.arg("--data-dir").arg(config.data_dir());
        command.args(["--name", &config.name, "--initial-cluster", &self.initial_cluster]);
        command.args(["--initial-advertise-peer-urls", &config.advertised_peer_url]);
    }

    /// Removes the data of all members, which must be down.
    pub(super) fn remove_data(&self) -> Result<(), LoadError> {
        self.configs.iter().map(MemberConfig::data_dir).try_for_each(|dir| {
            std::fs::remove_dir_all(&dir)
                .map_err(|error| LoadError::file("cannot remove", &dir, error))
        })
    }

    /// Creates the data of all members from a snapshot, one after the other.
    pub(super) fn restore(&self, snapshot: &Path) -> Result<(), LoadError> {
        self.configs.iter().try_for_each(|config| {
            let mut command = Command::new(config.program.utl());
            self.add_identity(command.args(["snapshot", "restore"]).arg(snapshot), config);
            run_command(&mut command).map_err(|error| LoadError::server(&self.binary.name, error))
        })
    }

    /// Starts the program as a gRPC proxy of all members.
    pub(super) fn start_proxy(&self) -> Result<Server, LoadError> {
        let (port, config) = (free_port()?, &self.configs[0]);
        let url = port.url();
        let urls: Vec<&str> =
            self.configs.iter().map(|config| config.client_url.as_str()).collect();
        let mut command = Command::new(&config.program.path);
        command.args(["grpc-proxy", "start", "--endpoints", &urls.join(",")]);
        command.args(["--listen-addr", url.trim_start_matches("http://")]);
        let (name, log) =
            (format!("{} as a proxy", self.binary.name), config.dir.join("proxy.log"));
        let mut proxy = Server::start(&name, command, &url, &self.client_security, log)?;
        proxy.wait_ready()?;
        Ok(proxy)
    }

    /// Waits until a member answers a linearizable read.
    pub(super) fn wait_ready(&mut self, index: usize) -> Result<(), LoadError> {
        match &mut self.members[index] {
            Some(member) => member.wait_ready(),
            None => Err(self.error("a member is down")),
        }
    }

    pub(super) fn size(&self) -> usize {
        self.configs.len()
    }

    pub(super) fn peer_ports(&self) -> Vec<u16> {
        self.configs.iter().map(|config| config.peer_port).collect()
    }

    /// Runs `prepare` with the members next to each other, whatever `--round-trip` says.
    pub(super) fn without_distance<T>(&self, prepare: impl FnOnce() -> T) -> T {
        let relays = || self.configs.iter().flat_map(|config| &config.relay);
        relays().for_each(|relay| relay.set_delaying(false));
        let result = prepare();
        relays().for_each(|relay| relay.set_delaying(true));
        result
    }

    fn running(&self) -> impl Iterator<Item = &Server> {
        self.members.iter().flatten()
    }

    pub(super) fn endpoints(&self) -> Vec<Endpoint> {
        self.running().map(|member| member.endpoint.clone()).collect()
    }

    pub(super) fn pids(&self) -> Vec<u32> {
        self.running().map(Server::pid).collect()
    }

    pub(super) fn member(&self, index: usize) -> Result<&Server, LoadError> {
        self.members[index].as_ref().ok_or_else(|| self.error("a member is down"))
    }

    /// The longest time that a member took to become ready.
    pub(super) fn ready(&self) -> Duration {
        self.running().map(|member| member.ready).max().unwrap_or_default()
    }

    pub(super) fn memory(&self) -> Result<Memory, LoadError> {
        Memory::of(&self.pids())
    }

    /// Waits for a leader and returns its index.
    pub(super) fn leader(&self) -> Result<usize, LoadError> {
        let deadline = Instant::now() + ELECTION_TIMEOUT;
        while Instant::now() < deadline {
            for (index, member) in self.members.iter().enumerate() {
                let Some(member) = member else { continue };
                let status = block_on(async { Ok(status(&member.endpoint).await) })?;
                if status.is_ok_and(|status| is_leader(&status)) {
                    return Ok(index);
                }
            }
            std::thread::sleep(ELECTION_POLL);
        }
        Err(self.error("no leader"))
    }

    /// Waits until every running member has applied what was written before.
    pub(super) fn sync(&self) -> Result<(), LoadError> {
        block_on(async {
            for member in self.running() {
                let read = tokio::time::timeout(ELECTION_TIMEOUT, check_ready(&member.endpoint));
                let read = read.await.map_err(|_| self.error("a member does not catch up"))?;
                read.map_err(|error| LoadError::server(&self.binary.name, error))?;
            }
            Ok(())
        })
    }

    pub(super) fn error(&self, problem: &str) -> LoadError {
        LoadError::server(&self.binary.name, problem)
    }

    /// Waits until a member has exited after a signal.
    pub(super) fn wait_exit(&mut self, index: usize) -> Result<(), LoadError> {
        let member = self.members[index].take();
        member.ok_or_else(|| self.error("a member is down"))?.wait_exit()
    }

    /// Sends a signal to all members and waits until they have exited.
    pub(super) fn stop(&mut self, signal: Signal) -> Result<(), LoadError> {
        self.running().try_for_each(|member| member.signal(signal))?;
        self.members.iter_mut().filter_map(Option::take).try_for_each(Server::wait_exit)
    }
}

/// Succeeds if the member's health service says SERVING and it answers a linearizable read.
async fn check_ready(endpoint: &Endpoint) -> Result<(), CallError> {
    let mut grpc = GrpcClient::new(&Connection::open(endpoint.clone()).await?);
    let method = grpc.method(methods::HEALTH_CHECK);
    let health: Result<HealthCheckResponse, CallError> =
        grpc.unary(&method, &HealthCheckRequest::default()).await;
    if let Err(CallError::Status { code: Code::Unimplemented, .. }) = &health {
        // The server of empty calls has nothing else to check; etcd's proxy lacks this service.
        return Ok(());
    }
    let health = health?;
    if health.status() != ServingStatus::Serving {
        return Err(CallError::InvalidResponse(format!("health: {:?}", health.status())));
    }
    let read = RangeRequest { key: Bytes::from_static(b"ready?"), ..RangeRequest::default() };
    let method = grpc.method(methods::RANGE);
    grpc.unary::<_, RangeResponse>(&method, &read).await.map(|_| ())
}

pub(super) async fn status(endpoint: &Endpoint) -> Result<StatusResponse, Status> {
    endpoint.client()?.call(StatusRequest {}).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn server_that_exits_at_start_is_an_error_with_its_log() {
        let dir = tempfile::tempdir().unwrap();
        let mut command = Command::new("sh");
        command.args(["-c", "echo no such flag; exit 1"]);
        let url = free_port().unwrap().url();
        let mut server =
            Server::start("test", command, &url, &Security::default(), dir.path().join("log"))
                .unwrap();
        let error = server.wait_ready().unwrap_err().to_string();
        assert!(error.contains("no such flag"), "{error}");
    }
}
