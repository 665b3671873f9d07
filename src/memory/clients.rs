//! The number of client connections that a server accepts.
//!
//! What a connection takes depends on its streams, and the keys need memory too. So the limit
//! follows the measured use, and is lower when less is free.

use std::fmt;

use super::monitor::Usage;
use super::system;

/// The most memory of a server without connections and keys. More than that at its start may be
/// freed again.
const PROGRAM_BYTES_MAX: u64 = 20 << 20;
/// The kernel's own memory for a socket. A control group is charged for it, but not as `sock`.
pub(super) const SOCKET_BYTES: u64 = 4 << 10;
/// The least memory of a connection with one stream. A client that has not opened its stream yet
/// counts as much.
pub(crate) const CONNECTION_BYTES: u64 = (26 << 10) + SOCKET_BYTES;
/// What a proxy adds, because it may have a stream to its member for each client. Without it, a
/// proxy in 64 MiB disconnects watchers of distinct ranges in two of ten runs.
const PROXY_EXTRA_BYTES: u64 = 6 << 10;
/// A proxy's connections leave this much for its smallest pools.
const PROXY_RESERVED_BYTES: u64 = 6 << 20;
/// What TLS adds. Without it, a server in 64 MiB admits watchers that it must then disconnect.
const TLS_BYTES: u64 = 6 << 10;
/// Connections may always take the memory limit divided by this number. So a member whose memory is
/// full of keys still accepts probes, and the client that deletes the keys.
const GUARANTEED_DIVISOR: u64 = 8;

/// What a server knows about its client connections at its start.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ClientBudget {
    by_files: u64,
    program_bytes: u64,
    reserved_bytes: u64,
    connection_bytes: u64,
}

/// The limit of client connections at one moment.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ClientLimit {
    pub(crate) connections: u64,
    pub(super) is_by_memory: bool,
}

impl ClientLimit {
    pub(crate) fn cause(self) -> &'static str {
        if self.is_by_memory { "memory" } else { "open files" }
    }
}

impl fmt::Display for ClientLimit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "at most {} clients, limited by {}", self.connections, self.cause())
    }
}

impl ClientBudget {
    /// `by_files` is the limit that follows from the open files.
    pub(crate) fn new(by_files: usize, is_tls: bool) -> Self {
        let tls_bytes = if is_tls { TLS_BYTES } else { 0 };
        Self {
            by_files: by_files as u64,
            program_bytes: system::anonymous_bytes().min(PROGRAM_BYTES_MAX),
            reserved_bytes: 0,
            connection_bytes: CONNECTION_BYTES + tls_bytes,
        }
    }

    pub(crate) fn of_proxy(by_files: usize, is_tls: bool) -> Self {
        let member = Self::new(by_files, is_tls);
        Self {
            reserved_bytes: PROXY_RESERVED_BYTES,
            connection_bytes: member.connection_bytes + PROXY_EXTRA_BYTES,
            ..member
        }
    }

    #[cfg(test)]
    pub(super) fn with_program(self, program_bytes: u64) -> Self {
        Self { program_bytes, ..self }
    }

    /// The least memory of the program with `open` connections.
    pub(super) fn bytes(self, open: u64) -> u64 {
        self.program_bytes + open * self.connection_bytes
    }

    /// The limit while `open` connections are open.
    pub(super) fn limit(self, open: u64, usage: Usage) -> ClientLimit {
        let other_bytes = usage
            .used_bytes
            .saturating_sub(open * self.connection_bytes)
            .max(self.program_bytes + self.reserved_bytes);
        let fitting = usage.admitting_bytes().saturating_sub(other_bytes) / self.connection_bytes;
        let by_memory = fitting.max(usage.limit_bytes / GUARANTEED_DIVISOR / self.connection_bytes);
        ClientLimit {
            connections: by_memory.min(self.by_files),
            is_by_memory: by_memory < self.by_files,
        }
    }
}
