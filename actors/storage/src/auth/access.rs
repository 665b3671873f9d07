//! The permissions of a request's caller.

use std::sync::Arc;

use super::KeyPermissions;
use crate::Error;

/// The permissions of a caller. Every function that reads or writes keys for a client takes an
/// `Access` as a parameter.
#[derive(Clone, Debug)]
pub struct Access {
    /// Whether the caller may administrate the cluster.
    admin: Result<(), Error>,
    /// The keys that the caller may use; `None` means all keys.
    keys: Result<Option<Arc<KeyPermissions>>, Error>,
}

impl Access {
    pub(super) fn new(
        admin: Result<(), Error>,
        keys: Result<Option<Arc<KeyPermissions>>, Error>,
    ) -> Self {
        Self { admin, keys }
    }

    /// Permits everything: for requests of the member itself, and for all requests while auth is
    /// disabled.
    pub const fn unrestricted() -> Self {
        Self { admin: Ok(()), keys: Ok(None) }
    }

    /// Permits nothing. Every check fails with `reason`.
    pub const fn denied(reason: Error) -> Self {
        Self { admin: Err(reason), keys: Err(reason) }
    }

    /// Checks that the caller may administrate the cluster.
    ///
    /// # Errors
    /// [`Error::UserEmpty`], [`Error::UserNotFound`], [`Error::PermissionDenied`].
    pub fn check_admin(&self) -> Result<(), Error> {
        self.admin
    }

    /// Checks that the caller may read the key, or all keys up to `range_end` as in a range
    /// request.
    ///
    /// # Errors
    /// [`Error::PermissionDenied`]; [`Error::UserEmpty`] for an unknown caller;
    /// [`Error::AuthOldRevision`] for a caller who was authenticated before the last change of
    /// users or roles.
    pub fn check_read(&self, key: &[u8], range_end: &[u8]) -> Result<(), Error> {
        self.check(|permissions| permissions.read.contains(key, range_end))
    }

    /// As [`Self::check_read`], for writes.
    ///
    /// # Errors
    /// As [`Self::check_read`].
    pub fn check_write(&self, key: &[u8], range_end: &[u8]) -> Result<(), Error> {
        self.check(|permissions| permissions.write.contains(key, range_end))
    }

    fn check(&self, contains: impl FnOnce(&KeyPermissions) -> bool) -> Result<(), Error> {
        match &self.keys {
            Ok(None) => Ok(()),
            Ok(Some(permissions)) if contains(permissions) => Ok(()),
            Ok(Some(_)) => Err(Error::PermissionDenied),
            Err(error) => Err(*error),
        }
    }
}
