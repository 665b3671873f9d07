//! A server's process and its log.

use std::io::{BufRead, BufReader};
use std::process::{Child, ChildStdout, Command, ExitStatus, Stdio};
use std::sync::mpsc::{Receiver, RecvTimeoutError, sync_channel};
use std::time::{Duration, Instant};

/// castd and etcd log this text once they serve.
const READY: &str = "ready to serve client requests";

/// The longest wait for a line of the log, or for the exit. Much longer than a start takes.
const WAIT_MAX: Duration = Duration::from_secs(120);

/// Lines that the server can log before the test reads them. Further lines block the server.
const UNREAD_LINES_MAX: usize = 4096;

/// A running server. Dropping it kills the process.
#[derive(Debug)]
pub struct ServerProcess {
    child: Child,
    /// The unread lines of standard error. `None` once the server is ready: then they are
    /// discarded.
    log: Option<Receiver<String>>,
}

impl ServerProcess {
    /// Starts the command, without waiting for the server.
    pub fn spawn(command: &mut Command) -> Self {
        let mut child = command.stderr(Stdio::piped()).spawn().expect("the program starts");
        let stderr = child.stderr.take().expect("standard error is piped");
        let (sender, log) = sync_channel(UNREAD_LINES_MAX);
        std::thread::spawn(move || {
            // Reads to the end even without a receiver, so that the pipe never fills.
            for line in BufReader::new(stderr).split(b'\n').map_while(Result::ok) {
                let _ = sender.send(String::from_utf8_lossy(&line).into_owned());
            }
        });
        Self { child, log: Some(log) }
    }

    /// The process id.
    pub fn id(&self) -> u32 {
        self.child.id()
    }

    /// The standard output, if the command has piped it.
    pub fn take_stdout(&mut self) -> Option<ChildStdout> {
        self.child.stdout.take()
    }

    /// Waits until the server is ready, and discards its further log.
    pub fn wait_until_ready(&mut self) {
        if let Err(log) = self.try_wait_until_ready(|_| {}) {
            panic!("the server did not start:\n{log}");
        }
    }

    /// Like [`Self::wait_until_ready`], and passes each line of the log to `on_line` meanwhile.
    ///
    /// # Errors
    /// The log and the exit status of a server that has ended, or was killed for being too slow.
    pub fn try_wait_until_ready(&mut self, on_line: impl FnMut(&str)) -> Result<(), String> {
        self.read_log_until(READY, on_line)?;
        self.log = None;
        Ok(())
    }

    /// Reads the log up to a line with this text.
    pub fn wait_for_log(&mut self, text: &str) {
        if let Err(log) = self.read_log_until(text, |_| {}) {
            panic!("the server did not log '{text}':\n{log}");
        }
    }

    /// Waits until the server has ended. Returns the unread part of its log, and its exit status.
    pub fn wait_for_exit(mut self) -> (String, ExitStatus) {
        let deadline = Instant::now() + WAIT_MAX;
        let mut log = String::new();
        loop {
            match self.next_line(deadline) {
                Ok(line) => log = log + &line + "\n",
                Err(RecvTimeoutError::Timeout) => panic!("the server does not end:\n{log}"),
                Err(RecvTimeoutError::Disconnected) => break,
            }
        }
        (log, self.child.wait().expect("the server is our child"))
    }

    /// Sends SIGKILL, as in a crash, and waits for the end of the process.
    pub fn kill(&mut self) -> ExitStatus {
        // Fails only if the process has ended already.
        let _ = self.child.kill();
        self.child.wait().expect("the server is our child")
    }

    fn read_log_until(&mut self, text: &str, mut on_line: impl FnMut(&str)) -> Result<(), String> {
        assert!(self.log.is_some(), "the log is discarded once the server is ready");
        let deadline = Instant::now() + WAIT_MAX;
        let mut log = String::new();
        while let Ok(line) = self.next_line(deadline) {
            if line.contains(text) {
                return Ok(());
            }
            on_line(&line);
            log = log + &line + "\n";
        }
        Err(format!("{log}{}", self.kill()))
    }

    fn next_line(&self, deadline: Instant) -> Result<String, RecvTimeoutError> {
        let log = self.log.as_ref().ok_or(RecvTimeoutError::Disconnected)?;
        log.recv_timeout(deadline.saturating_duration_since(Instant::now()))
    }
}

impl Drop for ServerProcess {
    fn drop(&mut self) {
        self.kill();
    }
}
