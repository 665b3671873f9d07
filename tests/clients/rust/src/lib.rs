//! Starts the server under test and connects clients of the `etcd-client` crate.
//!
//! Owns: the processes of the server's members and their temporary directories.
//! Never: uses anything but the public ports of a server. `CASTD_BIN` is the path of any
//! etcd-compatible binary.
//!
//! With `CASTD_MEMBERS=3` a server has three members, and clients use all of them.

use std::env;
use std::process::Command;

use castd_launcher::{MemberConfig, ServerProcess, initial_cluster};
use etcd_client::{Client, ConnectOptions};
use tempfile::TempDir;

/// A server with one or more members. Drop kills its processes and removes their
/// directories.
pub struct Server {
    /// Comes first, so that the processes end before their directories are removed.
    processes: Vec<ServerProcess>,
    members: Vec<MemberConfig>,
    directory: TempDir,
}

impl Server {
    /// Starts the server with empty directories and waits until every member is ready.
    pub async fn start() -> Self {
        let members = (1..=member_count()).map(|n| MemberConfig::new(format!("m{n}"))).collect();
        let directory = TempDir::new().expect("a temporary directory");
        let mut server = Self { processes: Vec::new(), members, directory };
        let starting: Vec<ServerProcess> =
            server.members.iter().map(|member| server.launch(member)).collect();
        for process in starting {
            server.processes.push(ready(process).await);
        }
        server
    }

    /// Number of members.
    #[must_use]
    pub fn member_count(&self) -> usize {
        self.members.len()
    }

    /// The client URLs of all members.
    #[must_use]
    pub fn urls(&self) -> Vec<String> {
        self.members.iter().map(|member| member.client_url.clone()).collect()
    }

    /// Kills a member with SIGKILL and restarts it with the same directory.
    pub async fn kill_and_restart(&mut self) {
        self.processes[0].kill();
        self.processes[0] = ready(self.launch(&self.members[0])).await;
    }

    /// Connects a new client to all members.
    pub async fn client(&self) -> Client {
        self.connect(None).await
    }

    /// Connects a new client that logs in.
    pub async fn client_of(&self, user: &str, password: &str) -> Client {
        self.connect(Some(ConnectOptions::new().with_user(user, password))).await
    }

    async fn connect(&self, options: Option<ConnectOptions>) -> Client {
        Client::connect(self.urls(), options).await.expect("a connection")
    }

    fn launch(&self, member: &MemberConfig) -> ServerProcess {
        let binary =
            env::var_os("CASTD_BIN").expect("CASTD_BIN must name the server binary to test");
        let mut command = Command::new(binary);
        let data_dir = self.directory.path().join(&member.name);
        member.add_flags(&mut command, &data_dir, &initial_cluster(&self.members));
        ServerProcess::spawn(&mut command)
    }
}

/// Waits on another thread, so that the tasks of the clients keep running.
async fn ready(mut process: ServerProcess) -> ServerProcess {
    let waiting = tokio::task::spawn_blocking(move || {
        process.wait_until_ready();
        process
    });
    waiting.await.expect("the member starts")
}

/// `CASTD_MEMBERS`, or 1.
fn member_count() -> usize {
    env::var("CASTD_MEMBERS").ok().and_then(|n| n.parse().ok()).filter(|n| *n > 0).unwrap_or(1)
}
