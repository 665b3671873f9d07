//! A cluster of castd processes on loopback.

use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Child, ChildStderr, Command, ExitStatus, Stdio};
use std::time::Duration;

use castd_proto::etcdserverpb::cluster_client::ClusterClient;
use castd_proto::etcdserverpb::{Member, MemberListRequest};
use rustix::process::{Pid, Signal, kill_process};
use tempfile::TempDir;
use tonic::transport::{Channel, Endpoint};

#[path = "../../loadtest/src/cluster/free_port.rs"]
mod free_port;

pub(crate) use free_port::FreePort;

const PROGRAM: &str = env!("CARGO_BIN_EXE_castd");
const READY: &str = "ready to serve client requests";

/// Ends a test whose member does not exit.
const EXIT_TIMEOUT: Duration = Duration::from_secs(120);

/// The name and URLs of a member.
pub struct MemberConfig {
    pub name: String,
    pub peer_url: String,
    pub client_url: String,
    _ports: [FreePort; 2],
}

/// Members that can be started, and the directory of their data.
pub struct TestCluster {
    pub dir: TempDir,
    pub members: Vec<MemberConfig>,
}

impl TestCluster {
    pub fn new(members: usize) -> Self {
        let member = |n| {
            let ports = [(); 2].map(|()| FreePort::find().expect("a free port"));
            let [peer_url, client_url] = ports.each_ref().map(FreePort::url);
            MemberConfig { name: format!("m{n}"), peer_url, client_url, _ports: ports }
        };
        Self {
            dir: tempfile::tempdir().expect("a directory"),
            members: (0..members).map(member).collect(),
        }
    }

    /// Starts member `n` with `members` as the initial cluster.
    pub fn start(&self, n: usize, members: &[usize], flags: &[&str]) -> MemberProcess {
        let data = self.dir.path().join(&self.members[n].name);
        self.start_with_data(n, members, &data, flags)
    }

    pub fn start_with_data(
        &self,
        n: usize,
        members: &[usize],
        data: &Path,
        flags: &[&str],
    ) -> MemberProcess {
        self.spawn(Command::new(PROGRAM), n, members, data, flags)
    }

    /// Starts a member with a limit of open files.
    pub fn start_with_file_limit(
        &self,
        n: usize,
        members: &[usize],
        descriptors: u32,
        flags: &[&str],
    ) -> MemberProcess {
        let mut shell = Command::new("bash");
        let script = format!("ulimit -n {descriptors}; exec \"$0\" \"$@\"");
        shell.args(["-c", &script]);
        self.start_with_launcher(shell, n, members, flags)
    }

    /// Starts a member with a launcher, which gets the program and its arguments.
    pub fn start_with_launcher(
        &self,
        mut launcher: Command,
        n: usize,
        members: &[usize],
        flags: &[&str],
    ) -> MemberProcess {
        let data = self.dir.path().join(&self.members[n].name);
        launcher.arg(PROGRAM);
        self.spawn(launcher, n, members, &data, flags)
    }

    fn spawn(
        &self,
        mut program: Command,
        n: usize,
        members: &[usize],
        data: &Path,
        flags: &[&str],
    ) -> MemberProcess {
        let MemberConfig { name, peer_url, client_url, .. } = &self.members[n];
        let name_and_url =
            |n: &usize| format!("{}={}", self.members[*n].name, self.members[*n].peer_url);
        let initial_cluster: Vec<String> = members.iter().map(name_and_url).collect();
        program
            .args(["--name", name, "--data-dir"])
            .arg(data)
            .args(["--listen-client-urls", client_url, "--advertise-client-urls", client_url])
            .args(["--listen-peer-urls", peer_url, "--initial-advertise-peer-urls", peer_url])
            .args([
                "--initial-cluster",
                &initial_cluster.join(","),
                "--strict-reconfig-check=false",
            ])
            .args(flags);
        MemberProcess::spawn(&mut program)
    }

    /// Starts a gRPC proxy for member `target`, at the client URL of the unused member `n`.
    pub fn start_proxy(&self, n: usize, target: usize) -> MemberProcess {
        let address = self.members[n].client_url.trim_start_matches("http://");
        let endpoint = &self.members[target].client_url;
        let args = ["grpc-proxy", "start", "--listen-addr", address, "--endpoints", endpoint];
        let mut proxy = MemberProcess::spawn(Command::new(PROGRAM).args(args));
        proxy.wait_for_log("started gRPC proxy");
        proxy
    }

    pub async fn cluster_client(&self, n: usize) -> ClusterClient<Channel> {
        ClusterClient::new(self.channel(n).await)
    }

    pub async fn channel(&self, n: usize) -> Channel {
        let endpoint = Endpoint::from_shared(self.members[n].client_url.clone()).expect("a URL");
        endpoint.connect().await.expect("the member listens")
    }

    pub async fn member_list(&self, n: usize) -> Vec<Member> {
        let request = MemberListRequest { linearizable: true };
        let listed = self.cluster_client(n).await.member_list(request).await;
        listed.expect("members are listed").into_inner().members
    }

    /// The id of member `n`, according to member `asked`.
    pub async fn member_id(&self, asked: usize, n: usize) -> u64 {
        let members = self.member_list(asked).await;
        let found =
            members.iter().find(|member| member.peer_urls == [self.members[n].peer_url.clone()]);
        found.expect("it is a member").id
    }
}

/// A member's process, killed when dropped.
pub struct MemberProcess {
    child: Child,
    log: Option<BufReader<ChildStderr>>,
}

impl MemberProcess {
    fn spawn(program: &mut Command) -> Self {
        let mut child = program.stderr(Stdio::piped()).spawn().expect("the program was built");
        let log = BufReader::new(child.stderr.take().expect("it is piped"));
        Self { child, log: Some(log) }
    }

    /// Reads the log until the member is ready, and the rest on a thread, so that the member never
    /// blocks on a full pipe.
    pub fn wait_until_ready(&mut self) {
        self.wait_for_log(READY);
        let mut log = self.log.take().expect("called once");
        std::thread::spawn(move || std::io::copy(&mut log, &mut std::io::sink()));
    }

    /// Reads the log up to a line with this text.
    pub fn wait_for_log(&mut self, text: &str) {
        let log = self.log.as_mut().expect("the member is not ready yet");
        let mut text_read = String::new();
        loop {
            let line_start = text_read.len();
            let bytes = log.read_line(&mut text_read).expect("the log is text");
            assert!(bytes > 0, "the member ended:\n{text_read}");
            if text_read[line_start..].contains(text) {
                return;
            }
        }
    }

    /// Sends SIGTERM.
    pub fn terminate(&self) {
        self.signal(Signal::TERM);
    }

    pub fn signal(&self, signal: Signal) {
        kill_process(Pid::from_child(&self.child), signal).expect("it runs");
    }

    /// The id of the member's process, if it was started with a launcher that is still running.
    pub fn child_pid(&self) -> Pid {
        let id = self.child.id();
        let children = std::fs::read_to_string(format!("/proc/{id}/task/{id}/children"));
        let child = children.expect("/proc is mounted").trim().parse().expect("it has one child");
        Pid::from_raw(child).expect("no process has the number 0")
    }

    /// Waits until the member has ended. Returns the rest of its log, and its exit status.
    pub fn wait_for_exit(mut self) -> (String, ExitStatus) {
        let mut rest = String::new();
        if let Some(mut log) = self.log.take() {
            let (sender, read) = std::sync::mpsc::sync_channel(1);
            std::thread::spawn(move || sender.send(std::io::read_to_string(&mut log)));
            let read = read.recv_timeout(EXIT_TIMEOUT).expect("the member ends");
            rest = read.expect("the log is text");
        }
        let status = self.child.wait().expect("it is our child");
        (rest, status)
    }
}

impl Drop for MemberProcess {
    fn drop(&mut self) {
        // Fails if the process has ended.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Starts a cluster of these members, and waits until they are ready.
pub fn start_members(cluster: &TestCluster, members: &[usize]) -> Vec<MemberProcess> {
    let mut started: Vec<MemberProcess> =
        members.iter().map(|n| cluster.start(*n, members, &[])).collect();
    started.iter_mut().for_each(MemberProcess::wait_until_ready);
    started
}
