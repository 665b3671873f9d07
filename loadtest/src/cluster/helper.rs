//! A server that is no member: a proxy, or the server of empty calls.

use std::path::Path;
use std::process::Command;
use std::time::{Duration, Instant};

use tonic::Code;

use super::process::{ServerProcess, free_port, log_tail};
use super::requests::{READ_KEY, READ_TIMEOUT};
use crate::client::{Endpoint, Session};
use crate::error::LoadError;
use crate::runtime::POLL;

const READY_TIMEOUT: Duration = Duration::from_secs(60);

/// Dropping it kills the server.
#[derive(Debug)]
pub(crate) struct Helper {
    pub(crate) process: ServerProcess,
    pub(crate) endpoint: Endpoint,
}

impl Helper {
    /// Appends a free address to `command`, starts it, and waits until it serves. Its log is in `dir`.
    pub(crate) async fn start(
        name: &str,
        mut command: Command,
        dir: &Path,
    ) -> Result<Self, LoadError> {
        let port = free_port()?;
        let log = dir.join("helper.log");
        let failed = |problem: &dyn std::fmt::Display| {
            LoadError::server(name, format!("{problem}; the end of its log:{}", log_tail(&log)))
        };
        let endpoint: Endpoint = port.url().parse().map_err(LoadError::Usage)?;
        command.arg(port.address().to_string());
        let mut process = ServerProcess::start(command, &log).map_err(|error| failed(&error))?;
        let session = Session::new(std::slice::from_ref(&endpoint), 0, READ_TIMEOUT);
        let deadline = Instant::now() + READY_TIMEOUT;
        while session.revision(READ_KEY).await.is_err_and(|it| !it.has_code(Code::Unimplemented)) {
            if process.exit_status().map_err(|error| failed(&error))?.is_some() {
                return Err(failed(&"exited at start"));
            } else if Instant::now() > deadline {
                return Err(failed(&"does not serve"));
            }
            tokio::time::sleep(POLL).await;
        }
        Ok(Self { process, endpoint })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn server_that_exits_at_start_is_an_error_with_its_log() {
        let dir = tempfile::tempdir().unwrap();
        let mut command = Command::new("sh");
        command.args(["-c", "echo no such flag; exit 1"]);
        let error =
            crate::runtime::block_on(Helper::start("test", command, dir.path())).unwrap_err();
        assert!(error.to_string().contains("no such flag"), "{error}");
    }
}
