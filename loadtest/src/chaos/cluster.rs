//! The cluster under test: its members, and requests to them outside the recorded history.

use std::net::Ipv4Addr;
use std::path::PathBuf;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use castd_check::{Key, Problem, Value};
use castd_proto::etcdserverpb::{
    HashKvRequest, HashKvResponse, MemberAddRequest, MemberAddResponse, MemberListRequest,
    MemberListResponse, MemberPromoteRequest, MemberPromoteResponse, MemberRemoveRequest,
    MemberRemoveResponse, MoveLeaderRequest, MoveLeaderResponse, PutRequest, PutResponse,
    RangeRequest, RangeResponse, StatusRequest, StatusResponse,
};
use tokio::time::Instant;

use super::encoding::{encode_key, encode_value};
use super::history::ProcessCounts;
use super::member::{MemberConfig, MemberHost, MemberThread, no_permission};
use super::network::{self, Network};
use super::session::{Failure, Session};
use super::tuning::Tuning;
use crate::error::LoadError;
use crate::free_port::FreePort;
use crate::grpc::{Endpoint, Security, methods};
use crate::program::Program;
use crate::server::{free_port, is_leader, log_tail};
use crate::server_security::{ServerSecurity, add_user, root_user};

const READ_TIMEOUT: Duration = Duration::from_secs(2);
/// For changes of the cluster.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(8);
/// Below the 1.5 MiB that a request may have.
const LARGE_VALUE_BYTES: usize = 1 << 20;
const RETRY_PAUSE: Duration = Duration::from_millis(100);
/// The reason for an exit is among the last lines of the log, before the stack traces.
const EXIT_REASON_LINES: usize = 100;

#[derive(Debug, Clone)]
pub(crate) struct ClusterConfig {
    /// The first program of each member.
    pub(crate) founders: Vec<Program>,
    /// Whether members and clients verify each other's certificates.
    pub(crate) has_tls: bool,
    pub(crate) has_users: bool,
    /// Whether each member has its own network namespace.
    pub(crate) has_network: bool,
    /// Whether each member has its own file system.
    pub(crate) has_disks: bool,
    /// The directory of the round.
    pub(crate) dir: PathBuf,
    pub(crate) seed: u64,
    pub(crate) tuning: Tuning,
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
    /// Empty when the member has a network of its own.
    _ports: Vec<FreePort>,
    name: String,
    peer_url: String,
    client_url: String,
    /// Whether its process should be running.
    is_up: bool,
    may_exit: MayExit,
    /// For `--initial-cluster-state`.
    initial_state: &'static str,
}

#[derive(Debug)]
pub(crate) struct Cluster {
    config: ClusterConfig,
    members: Vec<Member>,
    network: Option<Network>,
    security: ServerSecurity,
    /// For the clients whose history is recorded.
    endpoints: Rc<[Endpoint]>,
    /// For the requests of this module.
    root_endpoints: Rc<[Endpoint]>,
    processes: ProcessCounts,
    /// Exits without a reason that were not reported yet.
    exits: Vec<Problem>,
}

impl Cluster {
    /// Creates the members' namespaces and the network, and starts nothing. With a network, the
    /// calling thread moves into a namespace of its own, for the clients.
    pub(crate) fn create(config: ClusterConfig) -> Result<Self, LoadError> {
        let size = config.founders.len();
        let hosts: Vec<_> = (0..size).map(network::address).chain([Ipv4Addr::LOCALHOST]).collect();
        let security = ServerSecurity::new(config.has_tls, config.has_users, &hosts, &config.dir)?;
        let (mut members, mut devices) = (Vec::new(), Vec::new());
        for (number, program) in config.founders.iter().enumerate() {
            let address = config.has_network.then(|| network::address(number));
            let mut ports = Vec::new();
            let urls = match address {
                Some(address) => [2379, 2380].map(|port| format!("http://{address}:{port}")),
                None => {
                    ports = vec![free_port()?, free_port()?];
                    [0, 1].map(|index: usize| ports[index].url())
                }
            };
            let name = format!("m{}", number + 1);
            let (dir, has_disk) = (config.dir.clone(), config.has_disks);
            let (thread, device) =
                MemberThread::start(MemberConfig { name: name.clone(), dir, address, has_disk })?;
            devices.extend(device);
            members.push(Member {
                thread,
                program: program.clone(),
                _ports: ports,
                name,
                client_url: security.url(&urls[0]),
                peer_url: urls[1].replace("http://", "https://"),
                is_up: false,
                may_exit: MayExit::Never,
                initial_state: "new",
            });
        }
        let mut network = None;
        if config.has_network {
            let device = network::enter_namespace(network::address(size));
            devices.push(device.map_err(|error| no_permission("a network namespace", error))?);
            network = Some(Network::connect(devices, config.seed)?);
        }
        let endpoints: Result<Vec<Endpoint>, String> =
            members.iter().map(|member| member.client_url.parse()).collect();
        let endpoints = secured(&endpoints.map_err(LoadError::Usage)?, &security.of_clients());
        let (root_endpoints, exits) = (Rc::clone(&endpoints), Vec::new());
        let processes = ProcessCounts::new(size);
        Ok(Self { config, members, network, security, endpoints, root_endpoints, processes, exits })
    }

    /// Enables authentication. From now on all sessions log in.
    pub(crate) async fn add_users(&mut self) -> Result<(), LoadError> {
        let user = add_user(&self.endpoints[0]).await;
        let user = user.map_err(|status| self.error(0, &format!("cannot add users: {status}")))?;
        let security = |user| Security { user: Some(user), ..self.security.of_clients() };
        self.root_endpoints = secured(&self.endpoints, &security(root_user()));
        self.endpoints = secured(&self.endpoints, &security(user));
        Ok(())
    }

    pub(crate) fn has_users(&self) -> bool {
        self.security.has_users
    }

    pub(crate) fn len(&self) -> usize {
        self.members.len()
    }

    pub(crate) fn endpoints(&self) -> &Rc<[Endpoint]> {
        &self.endpoints
    }

    pub(crate) fn processes(&self) -> &ProcessCounts {
        &self.processes
    }

    pub(crate) fn network(&self) -> Option<&Network> {
        self.network.as_ref()
    }

    pub(crate) fn name(&self, member: usize) -> &str {
        &self.members[member].name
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
        let (last, next) = (self.program(member).clone(), program.clone());
        self.on(member, move |host| last.hand_over(&host.data_dir(), &next)).await?;
        self.members[member].program = program.clone();
        Ok(())
    }

    /// Runs a job on a member's thread.
    pub(crate) async fn on<T: Send + 'static>(
        &self,
        member: usize,
        job: impl FnOnce(&mut MemberHost) -> std::io::Result<T> + Send + 'static,
    ) -> Result<T, LoadError> {
        let result = self.members[member].thread.run(job).await?;
        result.map_err(|error| self.error(member, &error.to_string()))
    }

    pub(crate) async fn start(&mut self, member: usize) -> Result<(), LoadError> {
        let (binary, args) = (self.program(member).path.clone(), self.args(member));
        self.processes.increment(member);
        self.on(member, move |host| host.start(&binary, &args)).await?;
        self.members[member].is_up = true;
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

    /// Called before a member's process is ended.
    pub(crate) async fn expect_down(&mut self, member: usize) -> Result<(), LoadError> {
        self.is_up(member).await?;
        self.members[member].is_up = false;
        Ok(())
    }

    /// Ends a member with SIGTERM. Returns how long that took.
    pub(crate) async fn terminate(&mut self, member: usize) -> Result<Duration, LoadError> {
        self.expect_down(member).await?;
        let time = self.on(member, MemberHost::terminate).await?;
        time.ok_or_else(|| self.error(member, "does not exit after SIGTERM"))
    }

    /// Called before a fault that a member may answer by exiting.
    pub(crate) fn allow_exit(&mut self, member: usize) {
        self.members[member].may_exit = MayExit::Always;
    }

    /// Called when a member has outlived a disk fault.
    pub(crate) fn end_disk_fault(&mut self, member: usize) {
        self.members[member].may_exit = MayExit::ForLackOfSpace;
    }

    /// From now on the member starts as a new one of an existing cluster.
    pub(crate) fn join_existing(&mut self, member: usize) {
        self.members[member].initial_state = "existing";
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
            && std::mem::take(&mut self.members[member].is_up)
            && !self.is_exit_allowed(member)
        {
            let text = format!("{} exited by itself, {status}", self.program(member).name());
            self.exits.push(Problem::new("members stay up", self.error(member, &text).to_string()));
        }
        Ok(self.members[member].is_up)
    }

    fn is_exit_allowed(&self, member: usize) -> bool {
        match self.members[member].may_exit {
            MayExit::Never => false,
            MayExit::Always => true,
            MayExit::ForLackOfSpace => {
                let log = std::fs::read_to_string(self.log(member)).unwrap_or_default();
                let mut last_lines = log.lines().rev().take(EXIT_REASON_LINES);
                last_lines.any(|line| line.contains("space left on device"))
            }
        }
    }

    /// Waits until all members have caught up. Fails as soon as one has exited.
    pub(crate) async fn wait_serving(&mut self, time_max: Duration) -> Result<(), LoadError> {
        let deadline = Instant::now() + time_max;
        while let Some(waiting) = self.wait_ready(RETRY_PAUSE).await.pop() {
            for member in 0..self.len() {
                if !self.is_up(member).await? {
                    return Err(self.error(member, "exited by itself"));
                }
            }
            if Instant::now() > deadline {
                return Err(self.error(waiting, "does not serve"));
            }
        }
        Ok(())
    }

    /// Waits until every member answers a linearizable read. Returns those that do not in time.
    pub(crate) async fn wait_ready(&self, time_max: Duration) -> Vec<usize> {
        let deadline = Instant::now() + time_max;
        let mut waiting: Vec<usize> = (0..self.len()).collect();
        while !waiting.is_empty() && Instant::now() < deadline {
            let mut unready = Vec::new();
            for member in waiting {
                if self.revision(member).await.is_err() {
                    unready.push(member);
                }
            }
            waiting = unready;
            if !waiting.is_empty() {
                tokio::time::sleep(RETRY_PAUSE).await;
            }
        }
        waiting
    }

    /// The store's revision, from a linearizable read.
    pub(crate) async fn revision(&self, member: usize) -> Result<i64, Failure> {
        read_revision(&mut Session::new(&self.root_endpoints, member, READ_TIMEOUT)).await
    }

    /// Logs in at `issuer`, and reads with that token at every member.
    pub(crate) async fn use_token_everywhere(&self, issuer: usize) -> Result<(), Failure> {
        let mut session = Session::new(&self.endpoints, issuer, READ_TIMEOUT);
        session.connect().await?;
        for member in 0..self.len() {
            // The member has to apply the login first.
            self.revision(member).await?;
            session.switch_to(member);
            read_revision(&mut session).await?;
        }
        Ok(())
    }

    /// Puts a key of the round through any member and returns its revision: a watcher that has
    /// reached it has received everything before.
    pub(crate) async fn put_marker(&self, key: Key, value: Value) -> Result<i64, Failure> {
        let (key, value) = (encode_key(key), encode_value(value));
        let request = PutRequest { key, value, ..PutRequest::default() };
        let mut last = Failure::NotConnected;
        for member in 0..self.len() {
            match self.call(member, CHANGE_TIMEOUT, methods::PUT, &request).await {
                Ok(PutResponse { header: Some(header), .. }) => return Ok(header.revision),
                Ok(_) => last = Failure::Invalid("no header".into()),
                Err(failure) => last = failure,
            }
        }
        Err(last)
    }

    /// Puts a large value, to a key without watchers.
    pub(crate) async fn put_large(&self, member: usize) -> Result<(), Failure> {
        let (key, value) = (Bytes::from_static(b"large"), vec![b'x'; LARGE_VALUE_BYTES].into());
        let request = PutRequest { key, value, ..PutRequest::default() };
        let response = self.call(member, READ_TIMEOUT, methods::PUT, &request).await;
        response.map(|_: PutResponse| ())
    }

    pub(crate) async fn hash(&self, member: usize, revision: i64) -> Result<u32, Failure> {
        let request = HashKvRequest { revision };
        let response: HashKvResponse =
            self.call(member, CHANGE_TIMEOUT, methods::HASH_KV, &request).await?;
        Ok(response.hash)
    }

    /// The current revision, and the hash of every member at it.
    pub(crate) async fn current_hashes(&self) -> Result<(i64, Vec<u32>), Failure> {
        let (revision, mut hashes) = (self.revision(0).await?, Vec::new());
        for member in 0..self.len() {
            // The member has to reach the revision first.
            self.revision(member).await?;
            hashes.push(self.hash(member, revision).await?);
        }
        Ok((revision, hashes))
    }

    /// The member that reports itself as the leader of the highest term.
    pub(crate) async fn leader(&self) -> Option<usize> {
        let mut leaders = Vec::new();
        for member in (0..self.len()).filter(|member| self.members[*member].is_up) {
            if let Ok(status) = self.status(member).await
                && is_leader(&status)
            {
                leaders.push((status.raft_term, member));
            }
        }
        leaders.into_iter().max_by_key(|(term, _)| *term).map(|(_, member)| member)
    }

    pub(crate) async fn id(&self, member: usize) -> Result<u64, Failure> {
        let header = self.status(member).await?.header;
        Ok(header.ok_or_else(|| Failure::Invalid("no header".into()))?.member_id)
    }

    async fn status(&self, member: usize) -> Result<StatusResponse, Failure> {
        self.call(member, READ_TIMEOUT, methods::STATUS, &StatusRequest {}).await
    }

    pub(crate) async fn move_leader(&self, from: usize, target_id: u64) -> Result<(), Failure> {
        let request = MoveLeaderRequest { target_id };
        let response = self.call(from, CHANGE_TIMEOUT, methods::MOVE_LEADER, &request).await;
        response.map(|_: MoveLeaderResponse| ())
    }

    /// Removes the member with an id, through member `via`.
    pub(crate) async fn remove(&self, via: usize, id: u64) -> Result<(), Failure> {
        let request = MemberRemoveRequest { id };
        let response = self.call(via, CHANGE_TIMEOUT, methods::MEMBER_REMOVE, &request).await;
        response.map(|_: MemberRemoveResponse| ())
    }

    /// Adds a learner with the URL of `member`. Returns its id.
    pub(crate) async fn add_learner(&self, via: usize, member: usize) -> Result<u64, Failure> {
        let peer_urls = vec![self.members[member].peer_url.clone()];
        let request = MemberAddRequest { peer_urls, is_learner: true };
        let response: MemberAddResponse =
            self.call(via, CHANGE_TIMEOUT, methods::MEMBER_ADD, &request).await?;
        response.member.map(|member| member.id).ok_or_else(|| Failure::Invalid("no member".into()))
    }

    /// The id of the member with the URL of `member`.
    pub(crate) async fn find(&self, via: usize, member: usize) -> Result<u64, Failure> {
        let request = MemberListRequest { linearizable: true };
        let response: MemberListResponse =
            self.call(via, READ_TIMEOUT, methods::MEMBER_LIST, &request).await?;
        let peer_url = &self.members[member].peer_url;
        let found = response.members.iter().find(|other| other.peer_urls.contains(peer_url));
        found.map(|found| found.id).ok_or_else(|| Failure::Unknown("no such member".into()))
    }

    /// Promotes a learner, which is refused until it has caught up.
    pub(crate) async fn promote(&self, via: usize, id: u64) -> Result<(), Failure> {
        let request = MemberPromoteRequest { id };
        let response = self.call(via, CHANGE_TIMEOUT, methods::MEMBER_PROMOTE, &request).await;
        response.map(|_: MemberPromoteResponse| ())
    }

    pub(super) fn root_session(&self, member: usize, call_timeout: Duration) -> Session {
        Session::new(&self.root_endpoints, member, call_timeout)
    }

    pub(super) async fn call<Q: prost::Message, A: prost::Message + Default>(
        &self,
        member: usize,
        call_timeout: Duration,
        path: &'static str,
        request: &Q,
    ) -> Result<A, Failure> {
        self.root_session(member, call_timeout).call(path, request).await
    }

    /// An error of a member with the end of its log.
    pub(crate) fn error(&self, member: usize, problem: &str) -> LoadError {
        let name = &self.members[member].name;
        let log = log_tail(&self.log(member));
        LoadError::server(name, format!("{problem}; the end of its log:{log}"))
    }

    fn log(&self, member: usize) -> PathBuf {
        self.config.dir.join(format!("{}.log", self.name(member)))
    }

    fn args(&self, member: usize) -> Vec<String> {
        let Member { peer_url, client_url, initial_state, .. } = &self.members[member];
        let members = self.members.iter().map(|one| format!("{}={}", one.name, one.peer_url));
        let initial_cluster = members.collect::<Vec<_>>().join(",");
        let mut args = vec![
            format!("--listen-peer-urls={peer_url}"),
            format!("--initial-advertise-peer-urls={peer_url}"),
            format!("--listen-client-urls={client_url}"),
            format!("--advertise-client-urls={client_url}"),
            format!("--initial-cluster={initial_cluster}"),
            "--initial-cluster-token=chaos".to_owned(),
            format!("--initial-cluster-state={initial_state}"),
        ];
        match self.config.has_tls {
            true => args.extend(self.security.flags()),
            false => args.push("--peer-auto-tls".to_owned()),
        }
        if self.has_users() {
            // At the default cost, logins would take most of the CPU time.
            args.push("--bcrypt-cost=4".to_owned());
        }
        args.extend(self.config.tuning.flags(self.program(member)));
        args
    }
}

fn secured(endpoints: &[Endpoint], security: &Security) -> Rc<[Endpoint]> {
    endpoints.iter().map(|endpoint| endpoint.clone().with_security(security)).collect()
}

async fn read_revision(session: &mut Session) -> Result<i64, Failure> {
    let request = RangeRequest { key: Bytes::from_static(b"ready?"), ..RangeRequest::default() };
    let response: RangeResponse = session.call(methods::RANGE, &request).await?;
    let header = response.header.ok_or_else(|| Failure::Invalid("no header".into()))?;
    Ok(header.revision)
}
