//! Servers under load, and the program that is tested.

use std::io::{BufRead, BufReader, Read};
use std::path::{Path, PathBuf};
use std::process::{Child, Command, Output, Stdio};

use serde_json::Value;

use crate::free_port::FreePort;

pub(crate) const LOADTEST: &str = env!("CARGO_BIN_EXE_loadtest");

/// A server's process, which is killed at the end of the test.
pub(crate) struct Server {
    child: Child,
    pub(crate) endpoint: String,
    _dir: Option<tempfile::TempDir>,
    _ports: Vec<FreePort>,
}

impl Server {
    pub(crate) fn pid(&self) -> String {
        self.child.id().to_string()
    }

    pub(crate) fn kill(&mut self) {
        self.child.kill().unwrap();
        self.child.wait().unwrap();
    }
}

impl Drop for Server {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

/// Starts the server of empty calls on a free port, which it prints.
pub(crate) fn empty_server() -> Server {
    let mut child = Command::new(LOADTEST)
        .args(["empty-server", "--listen", "127.0.0.1:0"])
        .stdout(Stdio::piped())
        .spawn()
        .unwrap();
    let mut line = String::new();
    BufReader::new(child.stdout.take().unwrap()).read_line(&mut line).unwrap();
    let port = line.split([':', ',']).nth(1).unwrap();
    Server { child, endpoint: format!("127.0.0.1:{port}"), _dir: None, _ports: Vec::new() }
}

/// The path of etcd.
pub(crate) fn reference_etcd() -> PathBuf {
    let path =
        std::env::var_os("CASTD_REFERENCE_ETCD").map_or("/usr/bin/etcd".into(), PathBuf::from);
    assert!(path.metadata().is_ok(), "no etcd at {}: set CASTD_REFERENCE_ETCD", path.display());
    path
}

/// Starts etcd and waits until its log says that it is ready.
pub(crate) fn etcd(binary: &Path) -> Server {
    let dir = tempfile::tempdir().unwrap();
    let ports = vec![FreePort::find().unwrap(), FreePort::find().unwrap()];
    let client = ports[0].url();
    let peer = ports[1].url();
    let mut child = Command::new(binary)
        .arg("--data-dir")
        .arg(dir.path().join("data"))
        .args(["--listen-client-urls", &client, "--advertise-client-urls", &client])
        .args(["--listen-peer-urls", &peer, "--initial-advertise-peer-urls", &peer])
        .args(["--initial-cluster", &format!("default={peer}")])
        .stdout(Stdio::null())
        .stderr(Stdio::piped())
        .spawn()
        .unwrap();
    let mut log = BufReader::new(child.stderr.take().unwrap());
    let mut line = String::new();
    while !line.contains("ready to serve client requests") {
        line.clear();
        assert_ne!(log.read_line(&mut line).unwrap(), 0, "etcd exited before it was ready");
    }
    // With a full pipe etcd would block.
    std::thread::spawn(move || log.read_to_end(&mut Vec::new()));
    Server { child, endpoint: client, _dir: Some(dir), _ports: ports }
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
