//! Sends log lines to journald in its native protocol, with the fields that etcd sends.

use std::io;
use std::os::unix::net::UnixDatagram;
use std::path::PathBuf;

use super::Level;
use super::sink::Line;

pub(super) const SOCKET: &str = "/run/systemd/journal/socket";

pub(super) struct Journal {
    /// Not connected, so that it outlives a restart of journald.
    socket: UnixDatagram,
    /// The name under which the program was started: `journalctl -t` selects by it.
    identifier: Vec<u8>,
}

impl Journal {
    pub(super) fn open() -> io::Result<Self> {
        let program = PathBuf::from(std::env::args_os().next().unwrap_or_default());
        let identifier = program.file_name().unwrap_or_default().as_encoded_bytes().to_vec();
        Ok(Self { socket: UnixDatagram::unbound()?, identifier })
    }

    /// Fails if journald does not run, or if the line does not fit into a datagram.
    pub(super) fn send(&self, line: &Line) -> io::Result<()> {
        let package = line.file.rsplit('/').nth(1).unwrap_or_default();
        let mut entry = Vec::new();
        for (name, value) in [
            ("PRIORITY", syslog_priority(line.level).as_bytes()),
            ("MESSAGE", &line.text),
            ("PACKAGE", package.as_bytes()),
            ("SYSLOG_IDENTIFIER", &self.identifier),
        ] {
            entry.extend(name.as_bytes());
            if value.contains(&b'\n') {
                entry.push(b'\n');
                entry.extend((value.len() as u64).to_le_bytes());
            } else {
                entry.push(b'=');
            }
            entry.extend(value);
            entry.push(b'\n');
        }
        self.socket.send_to(&entry, SOCKET).map(drop)
    }
}

fn syslog_priority(level: Level) -> &'static str {
    match level {
        Level::Debug => "7",
        Level::Info => "6",
        Level::Warn => "4",
        Level::Error => "3",
        Level::Dpanic | Level::Panic | Level::Fatal => "2",
    }
}
