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
/// The same at the proxy, which has a queue for each client.
pub(crate) const PROXY_CONNECTION_BYTES: u64 = CONNECTION_BYTES + (6 << 10);
/// What TLS adds.
const TLS_BYTES: u64 = 6 << 10;
/// Connections may always take the memory limit divided by this number. So a member whose memory is
/// full of keys still accepts probes, and the client that deletes the keys.
const GUARANTEED_DIVISOR: u64 = 8;

/// What a server knows about its client connections at its start.
#[derive(Clone, Copy, Debug)]
pub(crate) struct ClientBudget {
    by_files: u64,
    program_bytes: u64,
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
    pub(crate) fn new(by_files: usize, connection_bytes: u64, is_tls: bool) -> Self {
        let tls_bytes = if is_tls { TLS_BYTES } else { 0 };
        Self {
            by_files: by_files as u64,
            program_bytes: system::anonymous_bytes().min(PROGRAM_BYTES_MAX),
            connection_bytes: connection_bytes + tls_bytes,
        }
    }

    /// The limit while `open` connections are open.
    pub(super) fn limit(self, open: u64, usage: Usage) -> ClientLimit {
        let other_bytes =
            usage.used_bytes.saturating_sub(open * self.connection_bytes).max(self.program_bytes);
        let fitting = usage.admitting_bytes().saturating_sub(other_bytes) / self.connection_bytes;
        let by_memory = fitting.max(usage.limit_bytes / GUARANTEED_DIVISOR / self.connection_bytes);
        ClientLimit {
            connections: by_memory.min(self.by_files),
            is_by_memory: by_memory < self.by_files,
        }
    }
}
