//! Servers under load, and the program that is tested.

use std::io::{BufRead, BufReader};
use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};

use castd_launcher::ServerProcess;
use serde_json::Value;

pub(crate) const LOADTEST: &str = env!("CARGO_BIN_EXE_loadtest");

/// A server's process, which is killed at the end of the test.
pub(crate) struct Server {
    process: ServerProcess,
    pub(crate) endpoint: String,
}

impl Server {
    pub(crate) fn pid(&self) -> String {
        self.process.id().to_string()
    }

    pub(crate) fn kill(&mut self) {
        self.process.kill();
    }
}

/// Starts the server of empty calls on a free port, which it prints.
pub(crate) fn empty_server() -> Server {
    let mut command = Command::new(LOADTEST);
    command.args(["empty-server", "--listen", "127.0.0.1:0"]).stdout(Stdio::piped());
    let mut process = ServerProcess::spawn(&mut command);
    let mut line = String::new();
    BufReader::new(process.take_stdout().unwrap()).read_line(&mut line).unwrap();
    let port = line.split([':', ',']).nth(1).unwrap();
    Server { process, endpoint: format!("127.0.0.1:{port}") }
}

/// The path of etcd.
pub(crate) fn reference_etcd() -> PathBuf {
    let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../target/reference/etcd-3.7");
    assert!(path.metadata().is_ok(), "no etcd at {}: run .ci/install-reference", path.display());
    path
}

pub(crate) fn loadtest(arguments: &str) -> Output {
    Command::new(LOADTEST).args(arguments.split_whitespace()).output().unwrap()
}

/// Runs the program against a server, expects success, and returns its JSON report.
pub(crate) fn report(server: &Server, arguments: &str) -> Value {
    let output = loadtest(&format!("{arguments} --endpoints {} --json", server.endpoint));
    let errors = String::from_utf8_lossy(&output.stderr);
    let text = String::from_utf8(output.stdout).unwrap();
    assert!(output.status.success(), "{arguments}: {}\n{errors}{text}", output.status);
    assert_eq!(text.lines().count(), 1, "{text}");
    serde_json::from_str(&text).unwrap()
}
