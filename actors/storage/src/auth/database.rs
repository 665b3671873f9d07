//! Users and roles in the format of etcd's database.

use std::collections::{BTreeMap, BTreeSet};

use castd_proto::authpb;

use super::name::{name_from_bytes, name_to_bytes};
use super::{AuthState, Config, Permission, User};

/// A user as stored in etcd's database. It differs from [`authpb::User`] in that role names are
/// bytes, because they may be invalid UTF-8.
#[derive(Clone, PartialEq, prost::Message)]
#[prost(skip_debug)]
pub(crate) struct DatabaseUser {
    #[prost(bytes = "vec", tag = "1")]
    pub(crate) name: Vec<u8>,
    #[prost(bytes = "vec", tag = "2")]
    password: Vec<u8>,
    #[prost(bytes = "vec", repeated, tag = "3")]
    roles: Vec<Vec<u8>>,
    #[prost(message, optional, tag = "4")]
    options: Option<authpb::UserAddOptions>,
}

impl AuthState {
    /// Builds the state from the users and roles in an etcd database.
    ///
    /// # Errors
    /// When two users or two roles have the same name after [`name_from_bytes`] has escaped invalid
    /// UTF-8.
    pub(crate) fn from_database(
        enabled: bool,
        revision: u64,
        users: Vec<DatabaseUser>,
        roles: Vec<authpb::Role>,
    ) -> Result<Self, String> {
        let convert_user = |user: DatabaseUser| {
            let no_password = user.options.is_some_and(|options| options.no_password);
            let roles = user.roles.iter().map(|role| name_from_bytes(role)).collect();
            let name = name_from_bytes(&user.name);
            (name, User { password_hash: user.password, no_password, roles })
        };
        let convert_role = |role: authpb::Role| {
            let permissions = role.key_permission.into_iter().map(|permission| {
                let key = permission.key.to_vec();
                let range_end = permission.range_end.to_vec();
                Permission { kind: permission.perm_type, key, range_end }
            });
            (name_from_bytes(&role.name), permissions.collect())
        };
        let expected_count = users.len() + roles.len();
        let users: BTreeMap<_, _> = users.into_iter().map(convert_user).collect();
        let roles: BTreeMap<_, _> = roles.into_iter().map(convert_role).collect();
        // Entries with the same name have overwritten each other in the maps.
        if users.len() + roles.len() != expected_count {
            return Err("two users or roles have the same name".to_owned());
        }
        // etcd's database has no auth revision until the first auth change. The initial revision is
        // 1.
        Ok(Config { enabled, revision: revision.max(1), users, roles }.into())
    }

    /// The users in the format of etcd's database, sorted by name.
    pub(crate) fn database_users(&self) -> impl Iterator<Item = DatabaseUser> {
        self.config.users.iter().map(|(name, user)| {
            // etcd finds a user's role by binary search, so the names must be sorted by their
            // unescaped bytes.
            let roles: BTreeSet<Vec<u8>> =
                user.roles.iter().map(|role| name_to_bytes(role)).collect();
            DatabaseUser {
                name: name_to_bytes(name),
                password: user.password_hash.clone(),
                roles: roles.into_iter().collect(),
                options: Some(authpb::UserAddOptions { no_password: user.no_password }),
            }
        })
    }

    /// The roles in the format of etcd's database, sorted by name.
    pub(crate) fn database_roles(&self) -> impl Iterator<Item = authpb::Role> {
        self.config.roles.iter().map(|(name, permissions)| authpb::Role {
            name: name_to_bytes(name).into(),
            key_permission: permissions.iter().map(Permission::to_message).collect(),
        })
    }
}
