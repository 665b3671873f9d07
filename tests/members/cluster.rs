//! A cluster of castd processes on loopback.

use std::path::Path;
use std::process::Command;

use castd_launcher::{MemberConfig, ServerProcess, initial_cluster};
use castd_proto::etcdserverpb::cluster_client::ClusterClient;
use castd_proto::etcdserverpb::{Member, MemberListRequest};
use tempfile::TempDir;
use tonic::transport::{Channel, Endpoint};

const PROGRAM: &str = env!("CARGO_BIN_EXE_castd");

/// Members that can be started, and the directory of their data.
pub struct TestCluster {
    pub dir: TempDir,
    pub members: Vec<MemberConfig>,
}

impl TestCluster {
    pub fn new(members: usize) -> Self {
        Self {
            dir: tempfile::tempdir().expect("a directory"),
            members: (0..members).map(|n| MemberConfig::new(format!("m{n}"))).collect(),
        }
    }

    /// Starts member `n` with `members` as the initial cluster.
    pub fn start(&self, n: usize, members: &[usize], flags: &[&str]) -> ServerProcess {
        let data = self.dir.path().join(&self.members[n].name);
        self.start_with_data(n, members, &data, flags)
    }

    pub fn start_with_data(
        &self,
        n: usize,
        members: &[usize],
        data: &Path,
        flags: &[&str],
    ) -> ServerProcess {
        self.spawn(Command::new(PROGRAM), n, members, data, flags)
    }

    /// Starts a member with a limit of open files.
    pub fn start_with_file_limit(
        &self,
        n: usize,
        members: &[usize],
        descriptors: u32,
        flags: &[&str],
    ) -> ServerProcess {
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
    ) -> ServerProcess {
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
    ) -> ServerProcess {
        let cluster = initial_cluster(members.iter().map(|n| &self.members[*n]));
        self.members[n].add_flags(&mut program, data, &cluster);
        program.arg("--strict-reconfig-check=false").args(flags);
        ServerProcess::spawn(&mut program)
    }

    /// Starts a gRPC proxy for member `target`, at the client URL of the unused member `n`.
    pub fn start_proxy(&self, n: usize, target: usize) -> ServerProcess {
        let address = self.members[n].client_url.trim_start_matches("http://");
        let endpoint = &self.members[target].client_url;
        let args = ["grpc-proxy", "start", "--listen-addr", address, "--endpoints", endpoint];
        let mut proxy = ServerProcess::spawn(Command::new(PROGRAM).args(args));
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

/// Starts a cluster of these members, and waits until they are ready.
pub fn start_members(cluster: &TestCluster, members: &[usize]) -> Vec<ServerProcess> {
    let mut started: Vec<ServerProcess> =
        members.iter().map(|n| cluster.start(*n, members, &[])).collect();
    started.iter_mut().for_each(ServerProcess::wait_until_ready);
    started
}
