//! The permissions of a request's caller.

use std::sync::Arc;

use super::KeyPermissions;
use super::inverted_range::{self, Ties};
use super::key_set::KeySet;
use crate::Error;
use crate::cluster::ClusterState;
use crate::rules::is_inverted;
use crate::version::EtcdVersion;

/// The permissions of a caller. Every function that reads or writes keys for a client takes an
/// `Access` as a parameter.
#[derive(Clone, Debug)]
pub struct Access {
    /// `Ok` if the caller may administer the cluster, and otherwise the error to report.
    admin: Result<(), Error>,
    /// The keys that the caller may read and write. `Ok(None)` permits all keys. With `Err`, every
    /// access to a key fails with that error.
    keys: Result<Option<Arc<KeyPermissions>>, Error>,
    /// Set if an [inverted range](inverted_range) is checked as in etcd. Otherwise such a range needs
    /// the permission for its `key`.
    etcd_ties: Option<Ties>,
}

impl Access {
    pub(super) fn new(
        admin: Result<(), Error>,
        keys: Result<Option<Arc<KeyPermissions>>, Error>,
    ) -> Self {
        Self { admin, keys, etcd_ties: None }
    }

    /// The same permissions, for a log entry that etcd has proposed in this cluster.
    #[must_use]
    pub fn by_etcd_rules(self, cluster: &ClusterState) -> Self {
        let ties = if cluster.is_at_least(EtcdVersion::V3_7) { Ties::ByEnd } else { Ties::ByGrant };
        Self { etcd_ties: Some(ties), ..self }
    }

    /// Permits everything. Used for the member's own requests, and for all requests while auth is
    /// disabled.
    pub const fn unrestricted() -> Self {
        Self { admin: Ok(()), keys: Ok(None), etcd_ties: None }
    }

    /// Permits nothing. Every check fails with `reason`.
    pub const fn denied(reason: Error) -> Self {
        Self { admin: Err(reason), keys: Err(reason), etcd_ties: None }
    }

    /// Checks that the caller may administer the cluster.
    ///
    /// # Errors
    /// [`Error::UserEmpty`] if the caller is not authenticated, [`Error::UserNotFound`] if the user
    /// does not exist, and [`Error::PermissionDenied`] if the user lacks the role `root`.
    pub fn check_admin(&self) -> Result<(), Error> {
        self.admin
    }

    /// Checks that the caller may read all keys that `key` and `range_end` select, as in a range
    /// request.
    ///
    /// # Errors
    /// [`Error::PermissionDenied`] if the caller's roles do not cover all these keys.
    /// [`Error::UserEmpty`] if the caller is not authenticated. [`Error::AuthOldRevision`] if the
    /// caller was authenticated before the last change of users or roles.
    pub fn check_read(&self, key: &[u8], range_end: &[u8]) -> Result<(), Error> {
        self.check(|permissions| self.covers(&permissions.read, key, range_end))
    }

    /// Checks that the caller may write all keys that `key` and `range_end` select.
    ///
    /// # Errors
    /// The same errors as [`Self::check_read`] returns.
    pub fn check_write(&self, key: &[u8], range_end: &[u8]) -> Result<(), Error> {
        self.check(|permissions| self.covers(&permissions.write, key, range_end))
    }

    fn covers(&self, keys: &KeySet, key: &[u8], range_end: &[u8]) -> bool {
        match self.etcd_ties {
            Some(ties) if is_inverted(key, range_end) => {
                inverted_range::is_permitted(&keys.granted, ties, key, range_end)
            }
            _ => keys.contains(key, range_end),
        }
    }

    fn check(&self, is_permitted: impl FnOnce(&KeyPermissions) -> bool) -> Result<(), Error> {
        match &self.keys {
            // `None` permits all keys.
            Ok(None) => Ok(()),
            Ok(Some(permissions)) if is_permitted(permissions) => Ok(()),
            Ok(Some(_)) => Err(Error::PermissionDenied),
            Err(error) => Err(*error),
        }
    }
}
