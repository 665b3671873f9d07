//! The number of client connections that a server accepts. It follows from the open files, and from
//! the memory.
//!
//! What a connection takes depends on its streams, and the keys need memory too. So the limit
//! follows the memory that the process uses, and is lower when less is free.

use std::fmt;
use std::time::Duration;

use super::options::{ConnectionLimits, Endpoint, ServerOptions};
use crate::memory;
use crate::metrics::Memory;

/// The most memory of a server without connections and keys. More than that at its start may be
/// freed again.
const PROGRAM_BYTES_MAX: u64 = 20 << 20;
/// The least memory of a connection with one stream. A client that has not opened its stream yet
/// counts as much.
const CONNECTION_BYTES: u64 = 26 << 10;
/// What the proxy needs beyond that, for its queues.
const PROXY_BYTES: u64 = 6 << 10;
/// What TLS adds.
const TLS_BYTES: u64 = 6 << 10;
/// The kernel's memory for a socket, which a control group counts too.
const SOCKET_BYTES: u64 = 4 << 10;
/// The memory limit divided by this number stays free for requests and events.
const RESERVE_DIVISOR: u64 = 7;
/// Connections may always take the memory limit divided by this number. So a member whose memory is
/// full of keys still accepts the client that deletes them.
const GUARANTEED_DIVISOR: u64 = 8;
/// When less than the memory limit divided by this number is free, slow clients are disconnected.
const SLOW_CLIENTS_DIVISOR: u64 = 11;

/// The time between two checks of the memory.
const CHECK_PAUSE_MIN: Duration = Duration::from_millis(5);
pub(super) const CHECK_PAUSE_MAX: Duration = Duration::from_millis(100);
/// How fast events for clients that do not read can fill the memory.
const GROWTH_BYTES_PER_MS: u64 = 4 << 20;

/// What limits the client connections.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum LimitCause {
    OpenFiles,
    Memory,
    /// [`ConnectionLimits::MAX`]
    Maximum,
}

impl fmt::Display for LimitCause {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::OpenFiles => "open files",
            Self::Memory => "memory",
            Self::Maximum => "castd's maximum",
        })
    }
}

/// The limit at one moment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct CurrentLimit {
    pub(crate) connections: usize,
    pub(crate) cause: LimitCause,
}

impl fmt::Display for CurrentLimit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "at most {} clients, limited by {}", self.connections, self.cause)
    }
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct ClientLimit {
    by_files: usize,
    memory_bytes: u64,
    program_bytes: u64,
    /// The least memory of a connection, with its socket.
    connection_bytes: u64,
}

impl ClientLimit {
    /// The least memory of a connection to the proxy.
    pub(crate) const PROXY_CONNECTION_BYTES: u64 = CONNECTION_BYTES + PROXY_BYTES + SOCKET_BYTES;

    /// `by_files` is the limit that follows from the open files.
    fn new(by_files: usize, is_tls: bool) -> Self {
        let tls_bytes = if is_tls { TLS_BYTES } else { 0 };
        Self {
            by_files,
            memory_bytes: memory::limit_bytes().unwrap_or(u64::MAX),
            program_bytes: process_bytes().min(PROGRAM_BYTES_MAX),
            connection_bytes: CONNECTION_BYTES + tls_bytes + SOCKET_BYTES,
        }
    }

    pub(crate) fn of_proxy(options: &ServerOptions, is_tls: bool) -> Self {
        let limit = Self::new(options.max_connections.clients, is_tls);
        Self { connection_bytes: limit.connection_bytes + PROXY_BYTES, ..limit }
    }

    pub(crate) fn of_member(options: &ServerOptions) -> Self {
        let is_tls = !options.client.is_empty() && options.client.iter().all(Endpoint::is_tls);
        Self::new(options.max_connections.clients, is_tls)
    }

    /// The limit of a server without keys and connections. It is never higher.
    pub(crate) fn at_start(self) -> CurrentLimit {
        self.with_usage(0, 0)
    }

    /// The limit while `open` connections are open.
    pub(super) fn now(self, open: usize) -> CurrentLimit {
        self.with_usage(open, process_bytes())
    }

    /// The limit is never below this number, unless the open files allow fewer.
    pub(super) fn guaranteed(self) -> usize {
        (self.memory_bytes / GUARANTEED_DIVISOR / self.connection_bytes) as usize
    }

    /// The time until the memory must be checked again.
    pub(super) fn check_pause(self, open: usize, process_bytes: u64) -> Duration {
        if open < self.guaranteed() / 2 {
            return CHECK_PAUSE_MAX;
        }
        let until_full_ms = self.memory_bytes.saturating_sub(process_bytes) / GROWTH_BYTES_PER_MS;
        Duration::from_millis(until_full_ms).clamp(CHECK_PAUSE_MIN, CHECK_PAUSE_MAX)
    }

    pub(super) fn with_usage(self, open: usize, process_bytes: u64) -> CurrentLimit {
        let open = open as u64;
        // The memory that is used beyond the least memory of the open connections.
        let other_bytes = (process_bytes + open * SOCKET_BYTES)
            .saturating_sub(open * self.connection_bytes)
            .max(self.program_bytes);
        let usable_bytes = self.memory_bytes - self.memory_bytes / RESERVE_DIVISOR;
        let fitting = usable_bytes.saturating_sub(other_bytes) / self.connection_bytes;
        let by_memory = (fitting as usize).max(self.guaranteed());
        let cause = if by_memory < self.by_files {
            LimitCause::Memory
        } else if self.by_files == ConnectionLimits::MAX.clients {
            LimitCause::Maximum
        } else {
            LimitCause::OpenFiles
        };
        CurrentLimit { connections: by_memory.min(self.by_files), cause }
    }
}

/// Decides how many slow clients are disconnected. Only growth counts, because freed memory may stay
/// with the process, and is then used again.
pub(super) struct Overload {
    limit: ClientLimit,
    /// The part of the excess for which connections were closed already.
    relieved_bytes: u64,
}

impl Overload {
    pub(super) fn new(limit: ClientLimit) -> Self {
        Self { limit, relieved_bytes: 0 }
    }

    /// Returns the number of slow connections to close. `closed` is the number of slow connections
    /// that were closed since the last call.
    pub(super) fn excess_connections(
        &mut self,
        open: usize,
        process_bytes: u64,
        closed: usize,
    ) -> usize {
        let ClientLimit { memory_bytes, connection_bytes, .. } = self.limit;
        let free_bytes = memory_bytes.saturating_sub(process_bytes + open as u64 * SOCKET_BYTES);
        let excess_bytes = (memory_bytes / SLOW_CLIENTS_DIVISOR).saturating_sub(free_bytes);
        // The remaining slow clients go on growing, so a connection counts only for a part.
        let relief_bytes = connection_bytes / 3;
        self.relieved_bytes = excess_bytes.min(self.relieved_bytes + closed as u64 * relief_bytes);
        let needed = ((excess_bytes - self.relieved_bytes) / relief_bytes) as usize;
        needed.min(open.saturating_sub(self.limit.guaranteed()))
    }
}

pub(super) fn process_bytes() -> u64 {
    Memory::now().map_or(0, |memory| memory.anonymous)
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;
    const PROGRAM_BYTES: u64 = 16 * MIB;

    fn limit(by_files: usize, memory_mib: u64) -> ClientLimit {
        ClientLimit {
            memory_bytes: memory_mib * MIB,
            program_bytes: PROGRAM_BYTES,
            ..ClientLimit::new(by_files, false)
        }
    }

    #[test]
    fn lowest_limit_names_its_cause() {
        let cause = |by_files, memory_mib| limit(by_files, memory_mib).at_start().cause;
        assert_eq!(cause(874, 64), LimitCause::OpenFiles);
        assert_eq!(cause(4000, 64), LimitCause::Memory);
        assert_eq!(cause(60_000, 8192), LimitCause::Maximum);
    }

    #[test]
    fn fleet_that_leaves_a_fifth_of_the_memory_is_accepted() {
        for memory_mib in [64, 256, 1024] {
            for (keys_share, connection_kib) in [(0.0, 31), (0.0, 56), (0.4, 31), (0.4, 100)] {
                let fleet_bytes = ((0.8 - keys_share) * (memory_mib * MIB) as f64) as u64;
                let fleet = (fleet_bytes - PROGRAM_BYTES) as usize / (connection_kib << 10);
                let process_bytes = memory_mib * MIB / 5 * 4 - fleet as u64 * SOCKET_BYTES;
                let current = limit(60_000, memory_mib).with_usage(fleet, process_bytes);
                assert!(current.connections > fleet, "{fleet} in {memory_mib} MiB: {current}");
            }
        }
    }

    #[test]
    fn clients_are_disconnected_only_from_a_crowd_whose_full_memory_grows() {
        let mut overload = Overload::new(limit(60_000, 256));
        let mut closed = 0;
        let mut closes = |open, used_mib| {
            closed = overload.excess_connections(open, used_mib * MIB, closed);
            closed > 0
        };
        assert!(!closes(500, 250), "the keys fill the memory");
        assert!(!closes(6000, 207), "a fleet above its limit");
        assert!(closes(6000, 212));
        assert!(!closes(6000, 212), "the freed memory has stayed with the process");
        assert!(closes(6000, 213));
    }

    #[test]
    fn full_memory_stops_a_crowd_but_not_a_few_clients() {
        let limit = limit(60_000, 256);
        assert!(limit.with_usage(4000, 230 * MIB).connections <= 4000);
        assert!(limit.with_usage(100, 250 * MIB).connections > 1000);
    }
}
