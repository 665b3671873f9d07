//! The flags of a member on loopback.

use std::path::Path;
use std::process::Command;

use crate::FreePort;

/// The name and URLs of a member. Its ports stay reserved as long as this value lives.
#[derive(Debug)]
pub struct MemberConfig {
    /// The value of `--name`.
    pub name: String,
    /// The URL for other members.
    pub peer_url: String,
    /// The URL for clients.
    pub client_url: String,
    _ports: [FreePort; 2],
}

impl MemberConfig {
    /// A member with two free ports.
    pub fn new(name: impl Into<String>) -> Self {
        let peer = FreePort::find().expect("a free port");
        let client = FreePort::find().expect("a free port");
        Self {
            name: name.into(),
            peer_url: peer.url(),
            client_url: client.url(),
            _ports: [peer, client],
        }
    }

    /// Adds the flags that start this member to `command`.
    pub fn add_flags(&self, command: &mut Command, data_dir: &Path, initial_cluster: &str) {
        let Self { name, peer_url, client_url, .. } = self;
        command
            .args(["--name", name, "--data-dir"])
            .arg(data_dir)
            .args(["--listen-client-urls", client_url, "--advertise-client-urls", client_url])
            .args(["--listen-peer-urls", peer_url, "--initial-advertise-peer-urls", peer_url])
            .args(["--initial-cluster", initial_cluster]);
    }
}

/// The value of `--initial-cluster` for these members.
pub fn initial_cluster<'a>(members: impl IntoIterator<Item = &'a MemberConfig>) -> String {
    let entry = |member: &MemberConfig| format!("{}={}", member.name, member.peer_url);
    let entries: Vec<String> = members.into_iter().map(entry).collect();
    entries.join(",")
}
