//! Roles in which a repeated grant has an effect that castd cannot predict.
//!
//! In etcd a grant changes a permission only if that is the role's first permission with its key, and
//! otherwise adds a second one. etcd orders permissions with Go's unstable sort, which keeps the order of
//! equal keys only in short lists.

use castd_proto::authpb;

use super::{AuthState, Permission};

/// Up to this number of permissions, etcd keeps those with the same key in the order of their grants.
pub const ORDERED_PERMISSIONS_MAX: usize = 12;

impl AuthState {
    /// The permissions of a role whose order in etcd is unknown: those that share their key with another
    /// permission, if the role is large.
    pub fn ambiguous_permissions(&self, role: &str) -> Vec<authpb::Permission> {
        let permissions = self.config.roles.get(role);
        let large = permissions.filter(|all| all.len() > ORDERED_PERMISSIONS_MAX);
        let by_key = large.into_iter().flat_map(|all| all.chunk_by(|a, b| a.key == b.key));
        by_key.filter(|same| same.len() > 1).flatten().map(Permission::to_message).collect()
    }

    /// The roles that have [`Self::ambiguous_permissions`].
    pub fn ambiguous_roles(&self) -> impl Iterator<Item = &String> {
        self.role_names().filter(|role| !self.ambiguous_permissions(role).is_empty())
    }
}
