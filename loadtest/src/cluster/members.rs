//! The members of a cluster: their flags, and the start and end of their processes.

use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::{Duration, Instant};

use castd_check::Problem;
use rustix::process::Signal;

use super::free_port::FreePort;
use super::host::{HostConfig, MemberHost, MemberThread, no_permission};
use super::network::{self, Network};
use super::process::{free_port, log_tail};
use super::program::{Program, run_command};
use super::relay::Relay;
use super::security::{ServerSecurity, add_user, root_user};
use crate::client::{Endpoint, Security};
use crate::error::LoadError;
use crate::load::recorded::MemberProcesses;

const READY_POLL: Duration = Duration::from_millis(3);
/// The reason for an exit is among the last lines of the log, before the stack traces.
const EXIT_REASON_LINES: usize = 100;

#[derive(Debug, Clone, Default)]
pub(crate) struct ClusterConfig {
    /// The first program of each member.
    pub(crate) founders: Vec<Program>,
    /// This many of the last members join as read replicas instead.
    pub(crate) replicas: usize,
    /// Without a network: the delay of the messages to the last member, instead of `round_trip`.
    pub(crate) last_member_delay: Option<Duration>,
    pub(crate) security: ServerSecurity,
    /// Whether members without certificates use TLS between them.
    pub(crate) has_auto_tls: bool,
    /// Whether HTTP has a port of its own, so that the client port has only gRPC.
    pub(crate) has_http_port: bool,
    /// Whether each member has its own network namespace.
    pub(crate) has_network: bool,
    /// Whether each member has its own file system.
    pub(crate) has_disks: bool,
    /// Without a network: the delay of a relay in front of each peer port.
    pub(crate) round_trip: Option<Duration>,
    /// Environment variables of the members.
    pub(crate) variables: &'static [(&'static str, &'static str)],
    /// It gets a directory and a log for each member.
    pub(crate) dir: PathBuf,
    /// Seeds the random choice of the packets that the network loses.
    pub(crate) seed: u64,
}

/// When a member's process may exit by itself.
#[derive(Debug, Clone, Copy)]
enum MayExit {
    Never,
    /// During a fault that a member may answer by exiting.
    Always,
    /// After a disk fault: etcd reports a failed reservation only when it needs the file.
    ForLackOfSpace,
}

#[derive(Debug)]
struct Member {
    thread: MemberThread,
    program: Program,
    /// Client, peer and HTTP port; empty when the member has a network of its own.
    ports: Vec<FreePort>,
    relay: Option<Relay>,
    name: String,
    client_url: String,
    http_url: String,
    listen_peer_url: String,
    /// The URL that the other members call.
    peer_url: String,
    /// `None` unless a process should be running.
    process: Option<Process>,
    may_exit: MayExit,
    /// How often the member has exited without a reason while it ran etcd.
    etcd_exits: usize,
    entry: Entry,
}

/// How a member without data enters its cluster.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Entry {
    Founding,
    /// It was added by a request.
    Added,
    /// With `castd join`.
    Joining,
}

#[derive(Debug, Clone, Copy)]
struct Process {
    pid: u32,
    started: Instant,
    /// From its start to its first response.
    ready: Option<Duration>,
}

/// Members may be down. Dropping the cluster kills all others.
#[derive(Debug)]
pub(crate) struct Cluster {
    config: ClusterConfig,
    members: Vec<Member>,
    network: Option<Network>,
    /// For the load.
    endpoints: Vec<Endpoint>,
    /// For the requests of the cluster itself.
    root_endpoints: Vec<Endpoint>,
    processes: MemberProcesses,
    /// Exits without a reason that were not reported yet.
    exits: Vec<Problem>,
}

impl Member {
    /// Returns also the device of its network namespace.
    fn create(
        config: &ClusterConfig,
        number: usize,
    ) -> Result<(Self, Option<std::fs::File>), LoadError> {
        let address = config.has_network.then(|| network::address(number));
        let ports = (0..3).filter(|_| address.is_none()).map(|_| free_port());
        let ports: Vec<FreePort> = ports.collect::<Result<_, _>>()?;
        let [client_url, peer_url, http_url] = [0, 1, 2].map(|port: usize| match address {
            Some(address) => format!("http://{address}:{}", 2379 + port),
            None => ports[port].url(),
        });
        let delay = config.last_member_delay.filter(|_| number + 1 == config.founders.len());
        let relay = ports.get(1).zip(delay.map(|one_way| 2 * one_way).or(config.round_trip));
        let relay = relay.map(|(port, time)| Relay::start(port.address(), time)).transpose();
        let relay = relay.map_err(LoadError::Runtime)?;
        let for_peers = |url: &str| {
            if config.has_auto_tls {
                url.replace("http://", "https://")
            } else {
                config.security.url(url)
            }
        };
        let name = format!("m{}", number + 1);
        let dir = config.dir.clone();
        let has_disk = config.has_disks;
        let (thread, device) =
            MemberThread::start(HostConfig { name: name.clone(), dir, address, has_disk })?;
        let member = Self {
            thread,
            program: config.founders[number].clone(),
            name,
            client_url: config.security.url(&client_url),
            http_url: config.security.url(&http_url),
            listen_peer_url: for_peers(&peer_url),
            peer_url: for_peers(&relay.as_ref().map_or(peer_url.clone(), Relay::url)),
            ports,
            relay,
            process: None,
            may_exit: MayExit::Never,
            etcd_exits: 0,
            entry: Entry::Founding,
        };
        Ok((member, device))
    }
}

impl Cluster {
    /// Creates the members' namespaces and the network, and starts nothing. With a network, the
    /// calling thread moves into a namespace of its own, for the clients.
    pub(crate) fn create(config: ClusterConfig) -> Result<Self, LoadError> {
        let size = config.founders.len();
        let created = (0..size).map(|number| Member::create(&config, number));
        let (members, devices): (Vec<Member>, Vec<_>) = created.collect::<Result<_, _>>()?;
        let mut network = None;
        if config.has_network {
            let device = network::enter_namespace(network::address(size));
            let device = device.map_err(|error| no_permission("a network namespace", error))?;
            let devices = devices.into_iter().flatten().chain([device]).collect();
            network = Some(Network::connect(devices, config.seed)?);
        }
        let endpoints: Result<Vec<Endpoint>, String> =
            members.iter().map(|member| member.client_url.parse()).collect();
        let endpoints =
            secured(&endpoints.map_err(LoadError::Usage)?, &config.security.of_clients());
        let root_endpoints = endpoints.clone();
        let exits = Vec::new();
        let processes = MemberProcesses::new(size);
        Ok(Self { config, members, network, endpoints, root_endpoints, processes, exits })
    }

    /// Enables authentication if the configuration has users, and waits until they can log in everywhere.
    pub(crate) async fn add_users(&mut self, time_max: Duration) -> Result<(), LoadError> {
        if !self.has_users() {
            return Ok(());
        }
        let user = add_user(&self.root_session(0, time_max)).await;
        let user = user.map_err(|error| self.error(0, &format!("cannot add users: {error}")))?;
        let security = |user| Security { user: Some(user), ..self.config.security.of_clients() };
        self.root_endpoints = secured(&self.endpoints, &security(root_user()));
        self.endpoints = secured(&self.endpoints, &security(user));
        self.wait_serving(time_max).await
    }

    pub(crate) fn has_users(&self) -> bool {
        self.config.security.has_users
    }

    pub(crate) fn len(&self) -> usize {
        self.members.len()
    }

    /// The number of voters, which come before the replicas.
    pub(crate) fn voters(&self) -> usize {
        self.len() - self.config.replicas
    }

    /// Of all members, also those that are down.
    pub(crate) fn endpoints(&self) -> &[Endpoint] {
        &self.endpoints
    }

    pub(crate) fn root_endpoints(&self) -> &[Endpoint] {
        &self.root_endpoints
    }

    /// The members whose processes should be running.
    pub(crate) fn running(&self) -> impl Iterator<Item = usize> {
        (0..self.len()).filter(|member| self.members[*member].process.is_some())
    }

    pub(crate) fn pids(&self) -> Vec<u32> {
        self.members.iter().filter_map(|member| Some(member.process?.pid)).collect()
    }

    pub(crate) fn pid(&self, member: usize) -> Result<u32, LoadError> {
        self.members[member].process.map(|it| it.pid).ok_or_else(|| self.error(member, "is down"))
    }

    /// The time from the last start of a member until [`Cluster::wait_serving`] found it serving.
    pub(crate) fn ready_time(&self, member: usize) -> Duration {
        self.members[member].process.and_then(|process| process.ready).unwrap_or_default()
    }

    pub(crate) fn processes(&self) -> &MemberProcesses {
        &self.processes
    }

    pub(crate) fn packets(&self) -> Option<(u64, u64)> {
        self.network().map(|network| network.links().packets())
    }

    pub(super) fn network(&self) -> Option<&Network> {
        self.network.as_ref()
    }

    pub(super) fn name(&self, member: usize) -> &str {
        &self.members[member].name
    }

    pub(super) fn peer_url(&self, member: usize) -> &str {
        &self.members[member].peer_url
    }

    /// On the machine's network.
    pub(crate) fn peer_ports(&self) -> Vec<u16> {
        self.members.iter().filter_map(|it| Some(it.ports.get(1)?.address().port())).collect()
    }

    /// Runs `prepare` while the relays between the members add no delay.
    pub(crate) fn without_distance<T>(&self, prepare: impl FnOnce() -> T) -> T {
        let relays = || self.members.iter().flat_map(|member| &member.relay);
        relays().for_each(|relay| relay.set_delaying(false));
        let result = prepare();
        relays().for_each(|relay| relay.set_delaying(true));
        result
    }

    pub(crate) fn program(&self, member: usize) -> &Program {
        &self.members[member].program
    }

    /// Hands the data of a stopped member over to the program of its next start.
    pub(crate) async fn set_program(
        &mut self,
        member: usize,
        program: &Program,
    ) -> Result<(), LoadError> {
        let last = self.program(member).clone();
        let next = program.clone();
        self.on(member, move |host| last.hand_over(&host.data_dir(), &next)).await?;
        self.members[member].program = program.clone();
        Ok(())
    }

    /// Runs a job on a member's thread.
    pub(super) async fn on<T: Send + 'static>(
        &self,
        member: usize,
        job: impl FnOnce(&mut MemberHost) -> std::io::Result<T> + Send + 'static,
    ) -> Result<T, LoadError> {
        let result = self.members[member].thread.run(job).await?;
        result.map_err(|error| self.error(member, &error.to_string()))
    }

    /// Starts a member that is down, and does not wait for it.
    pub(crate) async fn start(&mut self, member: usize) -> Result<(), LoadError> {
        let command = self.command(member);
        self.processes.record_start(member, self.program(member).is_etcd());
        let started = Instant::now();
        let pid = self.on(member, move |host| host.start(command)).await?;
        self.members[member].process = Some(Process { pid, started, ready: None });
        self.members[member].may_exit = MayExit::Never;
        Ok(())
    }

    /// Starts every member that is not running.
    pub(crate) async fn start_all(&mut self) -> Result<(), LoadError> {
        for member in 0..self.len() {
            if !self.is_up(member).await? {
                self.start(member).await?;
            }
        }
        Ok(())
    }

    /// Sends SIGTERM or SIGKILL to a member that may have exited by itself just before.
    pub(crate) async fn signal_end(
        &mut self,
        member: usize,
        signal: Signal,
    ) -> Result<(), LoadError> {
        if self.is_up(member).await? {
            self.on(member, move |host| host.signal(signal)).await?;
        }
        self.members[member].process = None;
        Ok(())
    }

    /// Stops a member's process with SIGSTOP, or continues it.
    pub(crate) async fn set_paused(&self, member: usize, is_paused: bool) -> Result<(), LoadError> {
        self.on(member, move |host| {
            host.signal(if is_paused { Signal::STOP } else { Signal::CONT })
        })
        .await
    }

    /// Waits for the end of a member after its signal.
    pub(crate) async fn wait_exit(&self, member: usize) -> Result<(), LoadError> {
        let has_exited = self.on(member, MemberHost::wait_exit).await?;
        if has_exited { Ok(()) } else { Err(self.error(member, "does not exit after SIGTERM")) }
    }

    /// Ends members with a signal. Returns how long that took.
    pub(crate) async fn stop(
        &mut self,
        members: &[usize],
        signal: Signal,
    ) -> Result<Duration, LoadError> {
        let start = Instant::now();
        for member in members {
            self.signal_end(*member, signal).await?;
        }
        for member in members {
            self.wait_exit(*member).await?;
        }
        Ok(start.elapsed())
    }

    pub(crate) async fn stop_all(&mut self, signal: Signal) -> Result<Duration, LoadError> {
        self.stop(&Vec::from_iter(0..self.len()), signal).await
    }

    /// Removes the data of a member that is down.
    pub(crate) async fn wipe(&self, member: usize) -> Result<(), LoadError> {
        self.on(member, |host| host.wipe()).await
    }

    /// Creates the data of a member from a snapshot.
    pub(crate) async fn restore(&self, member: usize, snapshot: &Path) -> Result<(), LoadError> {
        let mut command = Command::new(self.program(member).utl());
        command.args(["snapshot", "restore"]).arg(snapshot).args(self.identity(member));
        self.on(member, move |host| run_command(command.arg("--data-dir").arg(host.data_dir())))
            .await
    }

    /// Called before a fault that a member may answer by exiting.
    pub(super) fn allow_exit(&mut self, member: usize) {
        self.members[member].may_exit = MayExit::Always;
    }

    /// Called when a member has outlived a disk fault.
    pub(super) fn end_disk_fault(&mut self, member: usize) {
        self.members[member].may_exit = MayExit::ForLackOfSpace;
    }

    /// Has no effect on a replica, which always joins.
    pub(super) fn set_entry(&mut self, member: usize, entry: Entry) {
        self.members[member].entry = entry;
    }

    /// Returns a problem for each member that exited without a reason.
    pub(crate) async fn check_processes(&mut self) -> Result<Vec<Problem>, LoadError> {
        for member in 0..self.len() {
            self.is_up(member).await?;
        }
        Ok(std::mem::take(&mut self.exits))
    }

    /// Whether a member's process runs. Records an exit without a reason.
    pub(crate) async fn is_up(&mut self, member: usize) -> Result<bool, LoadError> {
        if let Some(status) = self.on(member, MemberHost::exit_status).await?
            && self.members[member].process.take().is_some()
            && !self.is_exit_allowed(member)
        {
            self.members[member].etcd_exits += usize::from(self.program(member).is_etcd());
            let text = format!("exited by itself, {status}");
            self.exits.push(Problem::new("members stay up", self.error(member, &text).to_string()));
        }
        Ok(self.members[member].process.is_some())
    }

    /// How often a member has exited without a reason while it ran etcd.
    pub(crate) fn etcd_exits(&self, member: usize) -> usize {
        self.members[member].etcd_exits
    }

    fn is_exit_allowed(&self, member: usize) -> bool {
        match self.members[member].may_exit {
            MayExit::Never => false,
            MayExit::Always => true,
            MayExit::ForLackOfSpace => {
                let log = self.log(member);
                let mut last_lines = log.lines().rev().take(EXIT_REASON_LINES);
                last_lines.any(|line| line.contains("space left on device"))
            }
        }
    }

    /// Waits until all members have caught up. Fails as soon as one has exited.
    pub(crate) async fn wait_serving(&mut self, time_max: Duration) -> Result<(), LoadError> {
        let deadline = Instant::now() + time_max;
        for waiting in 0..self.len() {
            while self.revision(waiting).await.is_err() {
                for member in 0..self.len() {
                    let has_served =
                        self.members[member].process.is_some_and(|it| it.ready.is_some());
                    if !self.is_up(member).await? {
                        let problem =
                            if has_served { "exited by itself" } else { "exited at start" };
                        return Err(self.error(member, problem));
                    }
                }
                if Instant::now() > deadline {
                    return Err(self.error(waiting, "does not serve"));
                }
                tokio::time::sleep(READY_POLL).await;
            }
            if let Some(process) = &mut self.members[waiting].process {
                process.ready.get_or_insert(process.started.elapsed());
            }
        }
        Ok(())
    }

    /// An error of a member with the end of its log.
    pub(crate) fn error(&self, member: usize, problem: &str) -> LoadError {
        let name = format!("{} ({})", self.name(member), self.program(member).name());
        let log = log_tail(&self.log_path(member));
        LoadError::server(&name, format!("{problem}; the end of its log:{log}"))
    }

    pub(crate) fn log(&self, member: usize) -> String {
        std::fs::read_to_string(self.log_path(member)).unwrap_or_default()
    }

    fn log_path(&self, member: usize) -> PathBuf {
        self.config.dir.join(format!("{}.log", self.name(member)))
    }

    /// The flags that a start and a restore have in common.
    fn identity(&self, member: usize) -> [String; 3] {
        let count =
            if self.members[member].entry == Entry::Founding { self.voters() } else { self.len() };
        let members =
            self.members[..count].iter().map(|one| format!("{}={}", one.name, one.peer_url));
        [
            format!("--name={}", self.name(member)),
            format!("--initial-advertise-peer-urls={}", self.peer_url(member)),
            format!("--initial-cluster={}", members.collect::<Vec<_>>().join(",")),
        ]
    }

    fn command(&self, member: usize) -> Command {
        let Member { program, listen_peer_url, client_url, http_url, entry, .. } =
            &self.members[member];
        let config = &self.config;
        let mut command = Command::new(&program.path);
        let is_replica = member >= self.voters();
        if is_replica || *entry == Entry::Joining {
            let urls: Vec<&str> =
                self.members[..self.voters()].iter().map(|it| &*it.client_url).collect();
            command
                .args(["join", "--endpoints", &urls.join(",")])
                .envs(config.security.root_variables());
        }
        command.args(is_replica.then_some("--serve-as-learner"));
        command
            .args((config.replicas > 0).then(|| format!("--max-learners={}", config.replicas + 1)));
        let initial_state = if *entry == Entry::Founding { "new" } else { "existing" };
        command.args(self.identity(member)).envs(config.variables.iter().copied()).args([
            format!("--listen-peer-urls={listen_peer_url}"),
            format!("--listen-client-urls={client_url}"),
            format!("--advertise-client-urls={client_url}"),
            format!("--initial-cluster-state={initial_state}"),
        ]);
        command.args(config.has_http_port.then(|| format!("--listen-client-http-urls={http_url}")));
        command.args(config.has_auto_tls.then_some("--peer-auto-tls"));
        command.args(config.security.flags()).args(&program.flags);
        command
    }
}

fn secured(endpoints: &[Endpoint], security: &Security) -> Vec<Endpoint> {
    endpoints.iter().map(|endpoint| endpoint.clone().with_security(security)).collect()
}
