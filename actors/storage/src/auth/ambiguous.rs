//! Finds roles for which castd cannot predict how etcd would apply a repeated permission grant.
//!
//! In etcd, a grant updates an existing permission only if that permission is the first in the
//! role's list with that start key. Otherwise the grant adds a duplicate. So the result depends on
//! the order of permissions with equal keys. etcd sorts the list with Go's unstable sort, which
//! preserves that order only in short lists.

use castd_proto::authpb;

use super::{AuthState, Permission};

/// If a role has at most this many permissions, etcd keeps permissions with the same start key in
/// the order in which they were granted.
pub const ORDERED_PERMISSIONS_MAX: usize = 12;

impl AuthState {
    /// Returns the role's permissions whose order in etcd may differ from their order in castd. A
    /// permission is affected if it has the same start key as another permission, and the role has
    /// more than [`ORDERED_PERMISSIONS_MAX`] permissions.
    pub fn ambiguous_permissions(&self, role: &str) -> Vec<authpb::Permission> {
        let Some(permissions) = self.config.roles.get(role) else { return Vec::new() };
        if permissions.len() <= ORDERED_PERMISSIONS_MAX {
            return Vec::new();
        }
        let mut ambiguous = Vec::new();
        for same_key in permissions.chunk_by(|a, b| a.key == b.key) {
            if same_key.len() > 1 {
                ambiguous.extend(same_key.iter().map(Permission::to_message));
            }
        }
        ambiguous
    }

    /// The names of the roles whose permissions may be in a different order in etcd than in castd;
    /// see [`Self::ambiguous_permissions`].
    pub fn ambiguous_roles(&self) -> impl Iterator<Item = &String> {
        self.role_names().filter(|role| !self.ambiguous_permissions(role).is_empty())
    }
}
