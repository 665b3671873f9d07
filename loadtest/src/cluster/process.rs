//! Servers that loadtest starts itself: their processes, ports and versions.

use std::fs::File;
use std::io;
use std::os::unix::process::CommandExt;
use std::path::Path;
use std::process::{Child, Command, ExitStatus, Stdio};
use std::time::{Duration, Instant};

use rustix::process::{Pid, Signal, kill_process, set_parent_process_death_signal};

use super::free_port::FreePort;
use crate::error::LoadError;

const EXIT_POLL: Duration = Duration::from_millis(5);
/// How much of a log is shown when its server fails.
const LOG_TAIL_LINES: usize = 6;
const LOG_LINE_CHARS: usize = 400;

/// A server's process. Dropping it kills the process.
#[derive(Debug)]
pub(crate) struct ServerProcess {
    child: Child,
}

impl ServerProcess {
    /// Starts a server and appends its output to the file `log`. The kernel kills it when the
    /// calling thread ends.
    pub(crate) fn start(mut command: Command, log: &Path) -> io::Result<Self> {
        let log = File::options().create(true).append(true).open(log)?;
        command.stdin(Stdio::null()).stdout(log.try_clone()?).stderr(log);
        // Settings of this shell must not reach the server.
        for (name, _) in std::env::vars_os() {
            let text = name.to_string_lossy();
            let is_own = command.get_envs().any(|(own, _)| own == name);
            if ["ETCD_", "ETCDCTL_", "CASTD_"].iter().any(|it| text.starts_with(it)) && !is_own {
                command.env_remove(&name);
            }
        }
        // Ctrl-c must reach loadtest only, which then ends its servers.
        command.process_group(0);
        // SAFETY: only one system call is made between fork and exec.
        unsafe { command.pre_exec(|| Ok(set_parent_process_death_signal(Some(Signal::KILL))?)) };
        Ok(Self { child: command.spawn()? })
    }

    pub(crate) fn pid(&self) -> u32 {
        self.child.id()
    }

    pub(crate) fn signal(&self, signal: Signal) -> io::Result<()> {
        let pid = i32::try_from(self.child.id()).ok().and_then(Pid::from_raw);
        let pid = pid.ok_or_else(|| io::Error::other("invalid process id"))?;
        Ok(kill_process(pid, signal)?)
    }

    /// The exit status, or `None` while the process runs.
    pub(crate) fn exit_status(&mut self) -> io::Result<Option<ExitStatus>> {
        self.child.try_wait()
    }

    /// Waits until the process has exited. Returns false on timeout.
    pub(crate) fn wait(&mut self, timeout: Duration) -> io::Result<bool> {
        let start = Instant::now();
        while start.elapsed() < timeout {
            if self.exit_status()?.is_some() {
                return Ok(true);
            }
            std::thread::sleep(EXIT_POLL);
        }
        Ok(false)
    }
}

impl Drop for ServerProcess {
    fn drop(&mut self) {
        // The process may have exited already.
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// The last lines of a log file, indented.
pub(crate) fn log_tail(log: &Path) -> String {
    let log = std::fs::read(log).unwrap_or_default();
    let log = String::from_utf8_lossy(&log);
    let skipped = log.lines().count().saturating_sub(LOG_TAIL_LINES);
    let mut tail = String::new();
    for line in log.lines().skip(skipped) {
        tail.push_str("\n    ");
        tail.extend(line.chars().take(LOG_LINE_CHARS));
    }
    tail
}

/// One line of the output of `--version`.
pub(super) fn version(binary: &Path) -> Result<String, LoadError> {
    let output = Command::new(binary).arg("--version").output();
    let output = output.map_err(|error| LoadError::file("cannot run", binary, error))?;
    let text = String::from_utf8_lossy(&output.stdout);
    // castd prints the compatible etcd version first.
    let castd = text.lines().find(|line| line.starts_with("castd Version:"));
    Ok(castd.or_else(|| text.lines().next()).unwrap_or_default().to_owned())
}

/// A free port for a new server.
pub(super) fn free_port() -> Result<FreePort, LoadError> {
    FreePort::find().map_err(|error| LoadError::Usage(format!("no free port on loopback: {error}")))
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use rustix::net::{Shutdown, shutdown};
    use tokio::net::TcpSocket;

    use super::*;

    #[test]
    fn process_ends_on_signal_and_its_output_is_logged() {
        let dir = tempfile::tempdir().unwrap();
        let log = dir.path().join("log");
        let mut command = Command::new("sh");
        command.args(["-c", "echo started; exec sleep 600"]);
        let mut server = ServerProcess::start(command, &log).unwrap();
        while !log_tail(&log).contains("started") {
            std::thread::sleep(EXIT_POLL);
        }
        assert_eq!(server.exit_status().unwrap(), None);
        server.signal(Signal::TERM).unwrap();
        assert!(server.wait(Duration::from_secs(60)).unwrap());
    }

    #[test]
    fn free_port_is_for_servers_and_not_for_others() {
        let port = free_port().unwrap();
        let address = port.url().replace("http://", "");
        let server = TcpListener::bind(&address).unwrap();
        assert!(TcpListener::bind(&address).is_err(), "the server has it");
        // A child of another test can hold a copy of the socket between fork and exec, so closing is not enough.
        shutdown(&server, Shutdown::Both).unwrap();
        drop(server);
        let other = TcpSocket::new_v4().unwrap();
        assert!(other.bind(address.parse().unwrap()).is_err(), "it remains reserved");
        TcpListener::bind(&address).unwrap();
    }
}
