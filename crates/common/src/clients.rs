//! The names of clients in reports, and which clients are suspected of a leak.

use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

/// Reports shorten user names to this number of characters.
pub const USER_CHARS_MAX: usize = 100;

/// Where a client's connections come from.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Source {
    /// One TCP connection.
    Connection(SocketAddr),
    /// All connections of a host.
    Host(IpAddr),
    /// All connections to Unix sockets.
    Unix,
    /// All hosts.
    Any,
}

/// A client or a group of clients: `user@host:port`, `user@host`, `user@unix` or `user@*`. `user@` is
/// omitted without a user. The group of all clients has the empty name.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct ClientName {
    /// Shortened, and with Rust's escapes.
    pub user: Option<Arc<str>>,
    /// Where the connections come from.
    pub source: Source,
}

impl ClientName {
    /// The client of a connection. `remote` is `None` for a Unix socket.
    pub fn new(remote: Option<SocketAddr>, user: Option<Arc<str>>) -> Self {
        let is_plain = |user: &str| user.chars().all(|it| it.escape_debug().len() == 1);
        let escaped = |user: Arc<str>| {
            if is_plain(&user) { user } else { user.escape_debug().to_string().into() }
        };
        Self { user: user.map(escaped), source: remote.map_or(Source::Unix, Source::Connection) }
    }

    /// Reads a name of a report.
    pub fn parse(name: &str) -> Self {
        let (user, address) = match name.rsplit_once('@') {
            Some((user, address)) => (Some(user.into()), address),
            None => (None, name),
        };
        let source = if let Ok(connection) = address.parse::<SocketAddr>() {
            Source::Connection(connection)
        } else if let Ok(host) = address.parse::<IpAddr>() {
            Source::Host(host)
        } else if address == "unix" {
            Source::Unix
        } else {
            Source::Any
        };
        Self { user, source }
    }

    /// The client's host, if it has a single one.
    pub fn host(&self) -> Option<IpAddr> {
        match self.source {
            Source::Connection(connection) => Some(connection.ip()),
            Source::Host(host) => Some(host),
            Source::Unix | Source::Any => None,
        }
    }

    /// The next larger group: a connection's host, a host's user, and then all clients.
    pub fn parent(&self) -> Option<Self> {
        let user = self.user.clone();
        match self.source {
            Source::Connection(from) => Some(Self { user, source: Source::Host(from.ip()) }),
            Source::Host(_) | Source::Unix => Some(Self { user, source: Source::Any }),
            Source::Any => user.map(|_| Self { user: None, source: Source::Any }),
        }
    }

    /// Whether many watchers may be a leak. Few watchers on each of many connections are a fan-out.
    pub fn may_leak_watchers(&self) -> bool {
        matches!(self.source, Source::Connection(_) | Source::Unix)
    }

    /// Whether many leases may be a leak. Leases outlast their connections, so a host is suspected too.
    /// A user with a lease on each of many hosts is a fleet.
    pub fn may_leak_leases(&self) -> bool {
        self.source != Source::Any
    }
}

impl fmt::Display for ClientName {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(user) = &self.user {
            write!(f, "{user}@")?;
        }
        match self.source {
            Source::Connection(connection) => connection.fmt(f),
            Source::Host(host) => host.fmt(f),
            Source::Unix => f.write_str("unix"),
            Source::Any if self.user.is_some() => f.write_str("*"),
            Source::Any => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn groups_lead_from_a_connection_to_all_clients() {
        let groups = |name| {
            let all = std::iter::successors(Some(ClientName::parse(name)), ClientName::parent);
            Vec::from_iter(all.map(|group| group.to_string()))
        };
        assert_eq!(groups("a@b@[::1]:7"), ["a@b@[::1]:7", "a@b@::1", "a@b@*", ""]);
        assert_eq!(groups("10.0.0.1:7"), ["10.0.0.1:7", "10.0.0.1", ""]);
        assert_eq!(groups("a@unix"), ["a@unix", "a@*", ""]);
    }

    #[test]
    fn connections_are_suspected_for_watchers_and_hosts_only_for_leases() {
        let names = ["10.0.0.1:1", "unix", "::1", "fleet@*", ""].map(ClientName::parse);
        let watchers = names.each_ref().map(ClientName::may_leak_watchers);
        assert_eq!(watchers, [true, true, false, false, false]);
        let leases = names.each_ref().map(ClientName::may_leak_leases);
        assert_eq!(leases, [true, true, true, false, false]);
    }
}
