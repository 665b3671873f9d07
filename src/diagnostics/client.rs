//! Identifies clients in reports, by user, host and connection.

use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use castd_common::clients::USER_CHARS_MAX;

use super::tally::Group;

/// A client, or a group of clients.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(super) enum Client {
    /// One user on one TCP connection.
    Connection(SocketAddr, Option<Arc<str>>),
    /// All connections that one user has from one host. The host is `None` for Unix sockets.
    Host(Option<IpAddr>, Option<Arc<str>>),
    /// All connections of one user, from any host.
    User(Arc<str>),
    All,
}

impl Client {
    /// Identifies the client of a connection. `remote` is `None` for a Unix socket, so all such
    /// connections count as one host.
    pub(super) fn new(remote: Option<SocketAddr>, user: Option<Arc<str>>) -> Self {
        match remote {
            Some(remote) => Self::Connection(remote, user),
            None => Self::Host(None, user),
        }
    }
}

impl Group for Client {
    fn parent(&self) -> Option<Self> {
        match self {
            Self::Connection(remote, user) => Some(Self::Host(Some(remote.ip()), user.clone())),
            Self::Host(_, Some(user)) => Some(Self::User(Arc::clone(user))),
            Self::Host(_, None) | Self::User(_) => Some(Self::All),
            Self::All => None,
        }
    }

    fn depth(&self) -> usize {
        match self {
            Self::Connection(..) => 3,
            Self::Host(..) => 2,
            Self::User(_) => 1,
            Self::All => 0,
        }
    }
}

/// Formats a connection as `user@host:port`, a host as `user@host`, a user as `user@*`, and all
/// clients as an empty string. `user@` is omitted if there is no user.
impl fmt::Display for Client {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Self::Connection(_, Some(user)) | Self::Host(_, Some(user)) | Self::User(user) = self
        {
            write!(f, "{}@", user.escape_debug())?;
        }
        match self {
            Self::Connection(remote, _) => remote.fmt(f),
            Self::Host(Some(host), _) => host.fmt(f),
            Self::Host(None, _) => f.write_str("unix"),
            Self::User(_) => f.write_str("*"),
            Self::All => Ok(()),
        }
    }
}

/// Truncates a user name for reports. Returns `None` for an empty name, which means no user.
pub(super) fn user_name(name: &Arc<str>) -> Option<Arc<str>> {
    if name.is_empty() {
        return None;
    }
    if name.len() <= USER_CHARS_MAX {
        return Some(Arc::clone(name));
    }
    let truncated: String = name.chars().take(USER_CHARS_MAX).collect();
    Some(truncated.into())
}
