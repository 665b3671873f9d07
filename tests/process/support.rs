//! Runs a castd process as a cluster of one member.

use std::io::{BufRead, BufReader};
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::sync::mpsc;
use std::time::Duration;

use castd_proto::etcdserverpb::kv_client::KvClient;
use tonic::transport::{Channel, Endpoint};

#[path = "../../loadtest/src/cluster/free_port.rs"]
mod free_port;

use free_port::FreePort;

const READY: &str = "ready to serve client requests";
/// Much longer than a start takes: a member that logs nothing for so long is broken.
const READY_WAIT: Duration = Duration::from_secs(120);

/// A running member, killed when dropped.
pub struct Member {
    child: Child,
    pub url: String,
    _ports: [FreePort; 2],
}

impl Member {
    /// Starts a member on `data_dir`, and waits until it is ready.
    ///
    /// # Panics
    /// When the member does not start. The message has its log.
    pub fn start(data_dir: &Path) -> Self {
        match Self::try_start(data_dir, &[]) {
            Ok(member) => member,
            Err(log) => panic!("the member did not start:\n{log}"),
        }
    }

    /// As [`Member::start`], with more flags.
    ///
    /// # Errors
    /// The log of a member that did not start.
    pub fn try_start(data_dir: &Path, flags: &[&str]) -> Result<Self, String> {
        Self::try_start_with_log(data_dir, flags, |_| {})
    }

    /// As [`Self::try_start`]; passes each line of the log to `on_line` until the member is ready.
    ///
    /// # Errors
    /// The log of a member that did not start.
    pub fn try_start_with_log(
        data_dir: &Path,
        flags: &[&str],
        mut on_line: impl FnMut(&str),
    ) -> Result<Self, String> {
        let ports = [(); 2].map(|()| FreePort::find().expect("a free port"));
        let [url, peer_url] = ports.each_ref().map(FreePort::url);
        let mut child = Command::new(env!("CARGO_BIN_EXE_castd"))
            .arg("--data-dir")
            .arg(data_dir)
            .args(["--listen-client-urls", &url, "--advertise-client-urls", &url])
            .args(["--listen-peer-urls", &peer_url, "--initial-advertise-peer-urls", &peer_url])
            .args(["--initial-cluster", &format!("default={peer_url}")])
            // So little that most values are read from disk.
            .env("ETCD_MEMORY_BUDGET", "1000000")
            .args(flags)
            .stderr(Stdio::piped())
            .spawn()
            .expect("the program was built");
        let stderr = child.stderr.take().expect("it is piped");
        let (sender, lines) = mpsc::sync_channel(1024);
        std::thread::spawn(move || {
            // Read to the end, so that the member never blocks on a full pipe.
            for line in BufReader::new(stderr).lines().map_while(Result::ok) {
                let _ = sender.try_send(line);
            }
        });
        let mut log = String::new();
        loop {
            match lines.recv_timeout(READY_WAIT) {
                Ok(line) if line.contains(READY) => {
                    return Ok(Self { child, url, _ports: ports });
                }
                Ok(line) => {
                    on_line(&line);
                    log = log + &line + "\n";
                }
                Err(_) => {
                    let _ = child.kill();
                    let status = child.wait();
                    return Err(format!("{log}{status:?}"));
                }
            }
        }
    }

    /// Sends SIGKILL, as in a crash.
    pub fn kill(mut self) {
        self.child.kill().expect("it runs");
        self.child.wait().expect("it was our child");
    }

    /// A client with a connection of its own.
    pub async fn kv(&self) -> KvClient<Channel> {
        let endpoint = Endpoint::from_shared(self.url.clone()).expect("a URL");
        KvClient::new(endpoint.connect().await.expect("it listens"))
    }
}

impl Drop for Member {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}
