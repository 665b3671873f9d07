//! The authenticated user of a request.

use std::sync::Arc;

use super::ROOT;

/// A user who was authenticated by a token or a certificate. While auth is disabled, and for a
/// client without credentials, the name is empty and the revision is 0.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Caller {
    /// The user's name.
    pub username: Arc<str>,
    /// The newest auth revision at which the caller's credentials are valid. Every change of users,
    /// roles or permissions increments the auth revision.
    pub revision: u64,
}

impl Caller {
    /// A user whose credentials have just been checked, and so are valid at any auth revision.
    pub fn current(username: Arc<str>) -> Self {
        Self { username, revision: u64::MAX }
    }

    /// Returns the caller as it must be recorded in a raft log entry.
    ///
    /// A caller from [`Self::current`] is valid at any auth revision, but users and roles may
    /// change before the entry is applied. So the revision of such a caller is set to
    /// `auth_revision`. Other callers are returned unchanged.
    pub fn at(mut self, auth_revision: u64) -> Self {
        if self.revision == u64::MAX {
            self.revision = auth_revision;
        }
        self
    }

    /// The caller of requests that the member makes itself. Log entries record this caller as the
    /// user `root`, so that etcd would also permit these requests.
    pub fn internal() -> Self {
        Self::current(ROOT.into())
    }

    /// Whether the caller of a log entry is [`Self::internal`]. The entry of a client has a real auth
    /// revision.
    pub fn is_internal(&self) -> bool {
        self.revision == u64::MAX
    }
}
