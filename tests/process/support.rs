//! Runs a castd process as a cluster of one member.

use std::path::Path;
use std::process::Command;

use castd_launcher::{MemberConfig, ServerProcess, initial_cluster};
use castd_proto::etcdserverpb::kv_client::KvClient;
use tonic::transport::{Channel, Endpoint};

/// A running member, killed when dropped.
pub struct Member {
    process: ServerProcess,
    pub url: String,
    _config: MemberConfig,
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
        on_line: impl FnMut(&str),
    ) -> Result<Self, String> {
        let config = MemberConfig::new("default");
        let mut command = Command::new(env!("CARGO_BIN_EXE_castd"));
        config.add_flags(&mut command, data_dir, &initial_cluster([&config]));
        // So little that most values are read from disk.
        command.env("ETCD_MEMORY_BUDGET", "1000000").args(flags);
        let mut process = ServerProcess::spawn(&mut command);
        process.try_wait_until_ready(on_line)?;
        Ok(Self { process, url: config.client_url.clone(), _config: config })
    }

    /// Sends SIGKILL, as in a crash.
    pub fn kill(mut self) {
        self.process.kill();
    }

    /// A client with a connection of its own.
    pub async fn kv(&self) -> KvClient<Channel> {
        let endpoint = Endpoint::from_shared(self.url.clone()).expect("a URL");
        KvClient::new(endpoint.connect().await.expect("it listens"))
    }
}
