//! Roles in which a repeated grant has an effect that castd cannot predict.
//!
//! In etcd a grant changes a permission only if it is the role's first permission with that key,
//! and otherwise adds a second permission. etcd orders permissions with Go's unstable sort, which
//! keeps the order of equal keys only in short lists.

use castd_proto::authpb;

use super::{AuthState, Permission};

/// Up to this number of permissions, etcd keeps permissions with the same key in the order of their
/// grants.
pub const ORDERED_PERMISSIONS_MAX: usize = 12;

impl AuthState {
    /// A role's permissions whose order in etcd is unknown: the role has more than
    /// [`ORDERED_PERMISSIONS_MAX`] permissions, and these share their key with another permission.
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

    /// The roles that have [`Self::ambiguous_permissions`].
    pub fn ambiguous_roles(&self) -> impl Iterator<Item = &String> {
        self.role_names().filter(|role| !self.ambiguous_permissions(role).is_empty())
    }
}
