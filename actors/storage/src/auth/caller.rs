//! The authenticated user of a request.

use std::sync::Arc;

use super::ROOT;

/// A user who was authenticated by a token or a certificate. While auth is disabled, and for a
/// client without credentials, the name is empty and the revision is 0.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Caller {
    /// The user's name.
    pub username: Arc<str>,
    /// The auth revision up to which the authentication is valid.
    pub revision: u64,
}

impl Caller {
    /// A user whose credentials have just been checked, and so are valid at any auth revision.
    pub fn current(username: Arc<str>) -> Self {
        Self { username, revision: u64::MAX }
    }

    /// The caller to record in a log entry, which is applied later. A caller from [`Self::current`]
    /// becomes valid only up to `auth_revision`.
    pub fn at(mut self, auth_revision: u64) -> Self {
        if self.revision == u64::MAX {
            self.revision = auth_revision;
        }
        self
    }

    /// The member itself. In log entries the member appears as the user `root`, who has all
    /// permissions in etcd too.
    pub fn internal() -> Self {
        Self::current(ROOT.into())
    }
}
