//! Users, roles and permissions: the part of the state machine that decides who may do what.
//!
//! [`AuthState`] changes only when raft log entries are applied. It follows the rules of etcd 3.7,
//! and returns the same errors. For each caller it computes an [`Access`], which the store requires
//! to read or write keys.

mod access;
mod ambiguous;
mod caller;
mod database;
mod inverted_range;
mod key_set;
mod name;
mod secret;

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::sync::{Arc, OnceLock};

use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use castd_proto::authpb;
use castd_proto::authpb::permission::Type;
use castd_proto::etcdserverpb::{
    AuthRoleGrantPermissionRequest, AuthRoleRevokePermissionRequest, AuthUserAddRequest,
    AuthUserChangePasswordRequest,
};

pub use access::Access;
pub use ambiguous::ORDERED_PERMISSIONS_MAX;
pub use caller::Caller;
pub(crate) use database::DatabaseUser;
use key_set::KeySet;
pub(crate) use name::name_from_bytes;
pub use secret::Secret;

use crate::rules::Rules;
use crate::{Error, InjectedFault, is_injected};

/// The name of the root user and of the root role. The user must exist to enable auth, and cannot
/// be deleted while auth is enabled. The role permits everything.
const ROOT: &str = "root";

/// A user.
#[derive(Clone, Default, PartialEq, Eq, bincode::Encode, bincode::Decode)]
pub struct User {
    /// The bcrypt hash of the password. Empty if the user has no password, in which case every
    /// password is rejected.
    pub password_hash: Vec<u8>,
    /// Whether the user authenticates only by certificate.
    pub no_password: bool,
    /// The names of the user's roles.
    pub roles: BTreeSet<String>,
}

impl fmt::Debug for User {
    /// Omits the password's hash.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("User").field("roles", &self.roles).finish_non_exhaustive()
    }
}

/// A role's permission for a key or a range, as in [`authpb::Permission`].
#[derive(Clone, Debug, PartialEq, Eq, bincode::Encode, bincode::Decode)]
struct Permission {
    /// Read, write or both: a [`Type`] as its protobuf number.
    kind: i32,
    key: Vec<u8>,
    range_end: Vec<u8>,
}

impl Permission {
    fn to_message(&self) -> authpb::Permission {
        authpb::Permission {
            perm_type: self.kind,
            key: self.key.clone().into(),
            range_end: self.range_end.clone().into(),
        }
    }
}

/// The replicated part of [`AuthState`].
#[derive(Clone, Debug, PartialEq, Eq, bincode::Encode, bincode::Decode)]
struct Config {
    enabled: bool,
    revision: u64,
    users: BTreeMap<String, User>,
    /// The permissions of each role, sorted by their start key.
    roles: BTreeMap<String, Vec<Permission>>,
}

/// The keys that a user may read and write.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct KeyPermissions {
    read: KeySet,
    write: KeySet,
}

/// The merged permissions of all roles of a user. They are computed on first use, so that changing
/// a role does not have to recompute them for every user.
type LazyPermissions = Arc<OnceLock<Arc<KeyPermissions>>>;

/// Users, roles and permissions.
#[derive(Clone)]
pub struct AuthState {
    config: Config,
    /// A cache derived from `config`: for each user, the merged permissions of the user's roles.
    permissions: BTreeMap<String, LazyPermissions>,
}

impl fmt::Debug for AuthState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("AuthState").field("config", &self.config).finish_non_exhaustive()
    }
}

impl PartialEq for AuthState {
    fn eq(&self, other: &Self) -> bool {
        self.config == other.config
    }
}

impl Eq for AuthState {}

impl Default for AuthState {
    fn default() -> Self {
        Self::from(Config {
            enabled: false,
            revision: 1,
            users: BTreeMap::new(),
            roles: BTreeMap::new(),
        })
    }
}

impl From<Config> for AuthState {
    fn from(config: Config) -> Self {
        let mut state = Self { config, permissions: BTreeMap::new() };
        state.reset_permission_cache();
        state
    }
}

impl bincode::Encode for AuthState {
    fn encode<E: bincode::enc::Encoder>(
        &self,
        encoder: &mut E,
    ) -> Result<(), bincode::error::EncodeError> {
        self.config.encode(encoder)
    }
}

impl<C> bincode::Decode<C> for AuthState {
    fn decode<D: bincode::de::Decoder<Context = C>>(
        decoder: &mut D,
    ) -> Result<Self, bincode::error::DecodeError> {
        Config::decode(decoder).map(Self::from)
    }
}
bincode::impl_borrow_decode!(AuthState);

impl AuthState {
    /// Whether auth is enabled, so that callers need permissions.
    pub fn is_enabled(&self) -> bool {
        self.config.enabled
    }

    /// The auth revision, which every change of users, roles or permissions increments.
    pub fn revision(&self) -> u64 {
        self.config.revision
    }

    /// Returns the user with this name, if there is one.
    pub fn user(&self, name: &str) -> Option<&User> {
        self.config.users.get(name)
    }

    /// The names of all users, in order.
    pub fn user_names(&self) -> impl Iterator<Item = &String> {
        self.config.users.keys()
    }

    /// The names of all roles, in order.
    pub fn role_names(&self) -> impl Iterator<Item = &String> {
        self.config.roles.keys()
    }

    /// Returns a role's permissions. For the role `root`, the result is always read and write
    /// access to all keys.
    ///
    /// # Errors
    /// [`Error::RoleNotFound`] if the role does not exist.
    pub fn role(&self, name: &str) -> Result<Vec<authpb::Permission>, Error> {
        let permissions = self.config.roles.get(name).ok_or(Error::RoleNotFound)?;
        if name == ROOT {
            let everything = authpb::Permission {
                perm_type: Type::Readwrite.into(),
                // An empty key with a `range_end` of `[0]` selects all keys.
                range_end: vec![0].into(),
                ..authpb::Permission::default()
            };
            return Ok(vec![everything]);
        }
        Ok(permissions.iter().map(Permission::to_message).collect())
    }

    /// Returns the caller's permissions: whether the caller may administer the cluster, and which
    /// keys the caller may read and write.
    pub fn access(&self, caller: &Caller) -> Access {
        if !self.config.enabled {
            return Access::unrestricted();
        }
        let Caller { username, revision } = caller;
        let user = self.config.users.get(&**username);
        let is_root = user.is_some_and(|user| user.roles.contains(ROOT));
        let admin = if username.is_empty() {
            Err(Error::UserEmpty)
        } else if user.is_none() {
            Err(Error::UserNotFound)
        } else if is_root {
            Ok(())
        } else {
            Err(Error::PermissionDenied)
        };
        let keys = if *revision == 0 {
            // The caller has presented no credentials.
            Err(Error::UserEmpty)
        } else if *revision < self.config.revision {
            Err(Error::AuthOldRevision)
        } else if is_root {
            // `None` permits all keys.
            Ok(None)
        } else {
            self.permissions_of(username).map(Some).ok_or(Error::PermissionDenied)
        };
        Access::new(admin, keys)
    }

    /// Enables auth.
    ///
    /// # Errors
    /// [`Error::RootUserNotExist`] if there is no user `root`, and [`Error::RootRoleNotExist`] if
    /// that user lacks the role `root`.
    pub fn enable(&mut self) -> Result<(), Error> {
        if self.config.enabled {
            return Ok(());
        }
        let root = self.config.users.get(ROOT).ok_or(Error::RootUserNotExist)?;
        if !root.roles.contains(ROOT) {
            return Err(Error::RootRoleNotExist);
        }
        self.config.enabled = true;
        Ok(())
    }

    /// Disables auth. Users and roles are kept.
    pub fn disable(&mut self) {
        if self.config.enabled {
            self.config.enabled = false;
            self.config.revision += 1;
        }
    }

    /// Checks that the user may log in with a password. The password itself is not checked here,
    /// and must have been verified already.
    ///
    /// # Errors
    /// [`Error::AuthNotEnabled`] while auth is disabled. [`Error::AuthFailed`] if the user does not
    /// exist, or was created with `no_password`.
    pub fn authenticate(&self, username: &str) -> Result<(), Error> {
        if !self.config.enabled {
            return Err(Error::AuthNotEnabled);
        }
        match self.config.users.get(username) {
            Some(user) if !user.no_password => Ok(()),
            _ => Err(Error::AuthFailed),
        }
    }

    /// Adds a user without roles.
    ///
    /// # Errors
    /// [`Error::UserEmpty`] if the name is empty, [`Error::UserExists`] if it is taken, and
    /// [`Error::NoPasswordUser`] if the password hash is not valid base64.
    pub fn add_user(&mut self, request: &AuthUserAddRequest) -> Result<(), Error> {
        if request.name.is_empty() {
            return Err(Error::UserEmpty);
        }
        if self.config.users.contains_key(&request.name) {
            return Err(Error::UserExists);
        }
        let no_password = request.options.is_some_and(|options| options.no_password);
        let password_hash =
            if no_password { Vec::new() } else { decode_hash(&request.hashed_password)? };
        let user = User { password_hash, no_password, roles: BTreeSet::new() };
        self.config.users.insert(request.name.clone(), user);
        self.record_change();
        Ok(())
    }

    /// Deletes a user.
    ///
    /// # Errors
    /// [`Error::InvalidAuthManagement`] if the user is `root` and auth is enabled.
    /// [`Error::UserNotFound`] if the user does not exist.
    pub fn delete_user(&mut self, name: &str) -> Result<(), Error> {
        if self.config.enabled && name == ROOT {
            return Err(Error::InvalidAuthManagement);
        }
        self.config.users.remove(name).ok_or(Error::UserNotFound)?;
        self.record_change();
        Ok(())
    }

    /// Sets a user's password.
    ///
    /// # Errors
    /// [`Error::UserNotFound`] if the user does not exist, and [`Error::NoPasswordUser`] if the
    /// password hash is not valid base64.
    pub fn change_password(
        &mut self,
        request: &AuthUserChangePasswordRequest,
    ) -> Result<(), Error> {
        let user = self.config.users.get_mut(&request.name).ok_or(Error::UserNotFound)?;
        if !user.no_password {
            user.password_hash = decode_hash(&request.hashed_password)?;
        }
        self.record_change();
        Ok(())
    }

    /// Grants a role to a user. The role `root` can be granted even if it was never added.
    ///
    /// # Errors
    /// [`Error::UserNotFound`] or [`Error::RoleNotFound`] if the user or the role does not exist.
    pub fn grant_role(&mut self, username: &str, role: &str) -> Result<(), Error> {
        let user = self.config.users.get_mut(username).ok_or(Error::UserNotFound)?;
        if role != ROOT && !self.config.roles.contains_key(role) {
            return Err(Error::RoleNotFound);
        }
        if user.roles.insert(role.to_owned()) {
            self.record_change();
        }
        Ok(())
    }

    /// Revokes a role from a user.
    ///
    /// # Errors
    /// [`Error::InvalidAuthManagement`] if the role `root` is revoked from the user `root` while
    /// auth is enabled. [`Error::UserNotFound`] if the user does not exist, and
    /// [`Error::RoleNotGranted`] if the user does not have the role.
    pub fn revoke_role(&mut self, username: &str, role: &str) -> Result<(), Error> {
        if self.config.enabled && username == ROOT && role == ROOT {
            return Err(Error::InvalidAuthManagement);
        }
        let user = self.config.users.get_mut(username).ok_or(Error::UserNotFound)?;
        if !user.roles.remove(role) {
            return Err(Error::RoleNotGranted);
        }
        self.record_change();
        Ok(())
    }

    /// Adds a role without permissions.
    ///
    /// # Errors
    /// [`Error::RoleEmpty`] if the name is empty, and [`Error::RoleExists`] if it is taken.
    pub fn add_role(&mut self, name: &str) -> Result<(), Error> {
        if name.is_empty() {
            return Err(Error::RoleEmpty);
        }
        if self.config.roles.contains_key(name) {
            return Err(Error::RoleExists);
        }
        self.config.roles.insert(name.to_owned(), Vec::new());
        self.record_change();
        Ok(())
    }

    /// Deletes a role, and revokes it from its users.
    ///
    /// # Errors
    /// [`Error::InvalidAuthManagement`] if the role is `root` and auth is enabled.
    /// [`Error::RoleNotFound`] if the role does not exist.
    pub fn delete_role(&mut self, name: &str) -> Result<(), Error> {
        if self.config.enabled && name == ROOT {
            return Err(Error::InvalidAuthManagement);
        }
        self.config.roles.remove(name).ok_or(Error::RoleNotFound)?;
        for user in self.config.users.values_mut() {
            user.roles.remove(name);
        }
        self.record_change();
        Ok(())
    }

    /// Grants a permission to a role. If the role already has a permission for the same range, only
    /// that permission's type changes.
    ///
    /// With `Rules::Etcd`, the range is compared only with the role's first permission that starts
    /// at the same key, as etcd does. If that permission has another range end, a new permission is
    /// added, even if it is a duplicate.
    ///
    /// # Errors
    /// [`Error::PermissionNotGiven`] if the request has no permission,
    /// [`Error::InvalidAuthManagement`] if its key or range is empty, and [`Error::RoleNotFound`]
    /// if the role does not exist.
    pub fn grant_permission(
        &mut self,
        rules: Rules,
        request: &AuthRoleGrantPermissionRequest,
    ) -> Result<(), Error> {
        let granted = request.perm.as_ref().ok_or(Error::PermissionNotGiven)?;
        let key = &granted.key;
        let range_end = &granted.range_end;
        // An empty `range_end` means a single key, and `[0]` means all keys from `key` on.
        let is_valid_range = range_end.is_empty() || range_end[..] == [0] || key < range_end;
        if key.is_empty() || !is_valid_range {
            return Err(Error::InvalidAuthManagement);
        }
        let permissions = self.config.roles.get_mut(&request.name).ok_or(Error::RoleNotFound)?;
        let with_same_key = permissions.iter_mut().filter(|permission| permission.key == *key);
        let candidates_max = if rules == Rules::Etcd { 1 } else { usize::MAX };
        let mut candidates = with_same_key.take(candidates_max);
        match candidates.find(|permission| permission.range_end == *range_end) {
            Some(permission) => permission.kind = granted.perm_type,
            None => {
                // Keep the list sorted by start key.
                let at = permissions.partition_point(|permission| permission.key <= *key);
                let key = key.to_vec();
                let range_end = range_end.to_vec();
                permissions.insert(at, Permission { kind: granted.perm_type, key, range_end });
            }
        }
        self.record_change();
        Ok(())
    }

    /// Revokes the permission for exactly this range from a role.
    ///
    /// # Errors
    /// [`Error::RoleNotFound`] if the role does not exist, and [`Error::PermissionNotGranted`] if
    /// it has no permission for this range.
    pub fn revoke_permission(
        &mut self,
        request: &AuthRoleRevokePermissionRequest,
    ) -> Result<(), Error> {
        let permissions = self.config.roles.get_mut(&request.role).ok_or(Error::RoleNotFound)?;
        let before = permissions.len();
        permissions.retain(|permission| {
            let is_revoked =
                permission.key == request.key && permission.range_end == request.range_end;
            !is_revoked
        });
        if permissions.len() == before {
            return Err(Error::PermissionNotGranted);
        }
        self.record_change();
        Ok(())
    }

    /// Increments the auth revision, and discards the cached permissions.
    fn record_change(&mut self) {
        self.config.revision += 1;
        if !is_injected(InjectedFault::PermissionsKept) {
            self.reset_permission_cache();
        }
    }

    /// Gives each user an empty cache entry, which [`Self::permissions_of`] fills on first use.
    fn reset_permission_cache(&mut self) {
        // Users with the same roles share one cache entry.
        let mut by_roles: BTreeMap<&BTreeSet<String>, LazyPermissions> = BTreeMap::new();
        let mut permissions = BTreeMap::new();
        for (name, user) in &self.config.users {
            let shared = by_roles.entry(&user.roles).or_default();
            permissions.insert(name.clone(), Arc::clone(shared));
        }
        self.permissions = permissions;
    }

    /// Returns the merged permissions of all the user's roles, or `None` if the user does not
    /// exist. The result is cached.
    fn permissions_of(&self, username: &str) -> Option<Arc<KeyPermissions>> {
        let cached = self.permissions.get(username)?;
        let merged = cached.get_or_init(|| {
            let read = self.permitted_keys(username, Type::Read);
            let write = self.permitted_keys(username, Type::Write);
            Arc::new(KeyPermissions { read, write })
        });
        Some(Arc::clone(merged))
    }

    /// Returns the keys that the user's roles allow to be read, or to be written, depending on
    /// `kind`. A `Readwrite` permission counts for both.
    fn permitted_keys(&self, username: &str, kind: Type) -> KeySet {
        let Some(user) = self.config.users.get(username) else { return KeySet::default() };
        let kinds = [kind as i32, Type::Readwrite as i32];
        let permissions_by_role = user.roles.iter().filter_map(|role| self.config.roles.get(role));
        let included =
            permissions_by_role.flatten().filter(|permission| kinds.contains(&permission.kind));
        included.map(|permission| (&permission.key[..], &permission.range_end[..])).collect()
    }
}

/// Decodes the base64 password hash of a request.
fn decode_hash(hashed_password: &str) -> Result<Vec<u8>, Error> {
    BASE64_STANDARD.decode(hashed_password).map_err(|_| Error::NoPasswordUser)
}

#[cfg(test)]
mod tests;
