//! Starts the server under test and connects clients of the `etcd-client` crate.
//!
//! Owns: the processes of the server's members and their temporary directories.
//! Never: uses anything but the public ports of a server. `CASTD_BIN` is the path of any
//! etcd-compatible binary.
//!
//! With `CASTD_MEMBERS=3` a server has three members, and clients use all of them.

use std::env;
use std::fs::{self, File};
use std::path::PathBuf;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use etcd_client::{Client, ConnectOptions, Error};
use tempfile::TempDir;

#[path = "../../../../loadtest/src/cluster/free_port.rs"]
mod free_port;

use free_port::FreePort;

/// Limit for the time from the start of a member to its first response.
const READY_TIMEOUT: Duration = Duration::from_secs(60);

/// A server with one or more members. Drop kills its processes and removes their
/// directories.
pub struct Server {
    members: Vec<Member>,
}

impl Server {
    /// Starts the server with empty directories and waits until every member is ready.
    pub async fn start() -> Self {
        let mut members: Vec<Member> = (1..=member_count()).map(Member::new).collect();
        let pairs: Vec<String> =
            members.iter().map(|m| format!("{}={}", m.name, m.peer.url())).collect();
        let initial_cluster = pairs.join(",");
        for member in &mut members {
            member.initial_cluster.clone_from(&initial_cluster);
            member.launch();
        }
        for member in &members {
            member.wait_until_ready().await;
        }
        Self { members }
    }

    /// Number of members.
    #[must_use]
    pub fn member_count(&self) -> usize {
        self.members.len()
    }

    /// The client URLs of all members.
    #[must_use]
    pub fn urls(&self) -> Vec<String> {
        self.members.iter().map(|member| member.client.url()).collect()
    }

    /// Kills a member with SIGKILL and restarts it with the same directory.
    pub async fn kill_and_restart(&mut self) {
        let member = &mut self.members[0];
        member.kill();
        member.launch();
        member.wait_until_ready().await;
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
}

struct Member {
    name: String,
    client: FreePort,
    peer: FreePort,
    initial_cluster: String,
    directory: TempDir,
    process: Option<Child>,
}

impl Member {
    fn new(number: usize) -> Self {
        Self {
            name: format!("m{number}"),
            client: FreePort::find().expect("a free port"),
            peer: FreePort::find().expect("a free port"),
            initial_cluster: String::new(),
            directory: TempDir::new().expect("a temporary directory"),
            process: None,
        }
    }

    fn launch(&mut self) {
        let binary =
            env::var_os("CASTD_BIN").expect("CASTD_BIN must name the server binary to test");
        let log = File::options()
            .create(true)
            .append(true)
            .open(self.log_path())
            .expect("a log file can be written");
        let Self { name, client, peer, initial_cluster, .. } = self;
        let (client, peer) = (client.url(), peer.url());
        let process = Command::new(binary)
            .arg(format!("--name={name}"))
            .arg("--data-dir")
            .arg(self.directory.path().join("data"))
            .arg(format!("--listen-client-urls={client}"))
            .arg(format!("--advertise-client-urls={client}"))
            .arg(format!("--listen-peer-urls={peer}"))
            .arg(format!("--initial-advertise-peer-urls={peer}"))
            .arg(format!("--initial-cluster={initial_cluster}"))
            .stdin(Stdio::null())
            .stdout(Stdio::null())
            .stderr(log)
            .spawn()
            .expect("the binary starts");
        self.process = Some(process);
    }

    /// Kills the process, if it is running.
    fn kill(&mut self) {
        if let Some(mut process) = self.process.take() {
            // Both fail only if the process has already exited.
            let _ = process.kill();
            let _ = process.wait();
        }
    }

    async fn wait_until_ready(&self) {
        let deadline = Instant::now() + READY_TIMEOUT;
        loop {
            match self.try_read().await {
                Ok(()) => return,
                Err(error) if Instant::now() > deadline => {
                    let log = fs::read_to_string(self.log_path()).unwrap_or_default();
                    panic!("not ready within {READY_TIMEOUT:?}: {error}\n{log}");
                }
                Err(_) => tokio::time::sleep(Duration::from_millis(20)).await,
            }
        }
    }

    async fn try_read(&self) -> Result<(), Error> {
        let mut client = Client::connect([self.client.url()], None).await?;
        client.get("ready", None).await.map(drop)
    }

    fn log_path(&self) -> PathBuf {
        self.directory.path().join("server.log")
    }
}

impl Drop for Member {
    fn drop(&mut self) {
        self.kill();
    }
}

/// `CASTD_MEMBERS`, or 1.
fn member_count() -> usize {
    env::var("CASTD_MEMBERS").ok().and_then(|n| n.parse().ok()).filter(|n| *n > 0).unwrap_or(1)
}
