//! Users and roles of the v2 API, which are independent of the users and roles of v3.
//!
//! As in etcd, they are JSON documents in the same store as the v2 keys. So each change of a user
//! or a role advances the store's index.

use std::collections::BTreeSet;

use axum::response::Response;
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use castd_proto::etcdserverpb::V2Request;
use castd_storage::Error;
use castd_storage::auth::Secret;
use castd_storage::v2::{ErrorCode, V2Store};
use http::header::AUTHORIZATION;
use http::{HeaderValue, Method, StatusCode};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::{Call, empty, error_response, json, json_line};

// The paths of the auth data in the v2 store. They are the same as in etcd.
const DIRECTORIES: [&str; 3] = ["/2", "/2/users", "/2/roles"];
const USERS: &str = "/2/users/";
const ROLES: &str = "/2/roles/";
const ENABLED: &str = "/2/enabled";

const ROOT: &str = "root";
const GUEST: &str = "guest";

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
struct User {
    user: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    password: String,
    roles: Option<Vec<String>>,
    #[serde(skip_serializing)]
    grant: Option<Vec<String>>,
    #[serde(skip_serializing)]
    revoke: Option<Vec<String>>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
struct Role {
    role: String,
    permissions: Permissions,
    #[serde(skip_serializing)]
    grant: Option<Permissions>,
    #[serde(skip_serializing)]
    revoke: Option<Permissions>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
struct Permissions {
    kv: Patterns,
}

/// The keys that a role may read and write. Each pattern is a key, or a key prefix followed by `*`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
struct Patterns {
    read: Option<Vec<String>>,
    write: Option<Vec<String>>,
}

impl Permissions {
    /// Permissions to read and write all keys.
    fn everything() -> Self {
        let all = || Some(vec!["/*".to_owned()]);
        Self { kv: Patterns { read: all(), write: all() } }
    }

    fn is_empty(&self) -> bool {
        let has_none = |list: &Option<Vec<String>>| list.as_ref().is_none_or(Vec::is_empty);
        has_none(&self.kv.read) && has_none(&self.kv.write)
    }

    /// Whether these permissions allow reading `key` (if `is_read`) or writing it (otherwise). With
    /// `is_recursive`, all keys below `key` must be allowed too.
    fn allows(&self, key: &[u8], is_recursive: bool, is_read: bool) -> bool {
        let patterns = if is_read { &self.kv.read } else { &self.kv.write };
        patterns.iter().flatten().any(|pattern| match pattern.strip_suffix('*') {
            Some(prefix) => key.starts_with(prefix.as_bytes()),
            None => !is_recursive && key == pattern.as_bytes(),
        })
    }
}

/// The HTTP status and the message of a failed request about users or roles.
struct AuthError(StatusCode, String);

impl AuthError {
    fn conflict(text: String) -> Self {
        Self(StatusCode::CONFLICT, text)
    }

    fn invalid(text: &str) -> Self {
        Self(StatusCode::BAD_REQUEST, text.to_owned())
    }
}

impl From<Error> for AuthError {
    fn from(error: Error) -> Self {
        Self(StatusCode::INTERNAL_SERVER_ERROR, error.to_string())
    }
}

pub(super) fn unauthorized() -> Response {
    error_response(StatusCode::UNAUTHORIZED, "Insufficient credentials")
}

/// Reads the JSON document of a user or a role. Returns the document and the index of its last
/// modification, or `None` if it does not exist.
fn read_document<T: DeserializeOwned>(
    store: &V2Store,
    directory: &str,
    name: &str,
) -> Option<(T, u64)> {
    let path = format!("{directory}{name}");
    let node = store.get(path.as_bytes()).ok()?;
    let json = node.value()?;
    let document = serde_json::from_slice(json).ok()?;
    Some((document, node.modified()))
}

/// Reads a user and the index of its last modification. The user `root` always has the role `root`.
fn user(store: &V2Store, name: &str) -> Option<(User, u64)> {
    let (mut user, index): (User, u64) = read_document(store, USERS, name)?;
    if name == ROOT {
        let roles = user.roles.get_or_insert_default();
        if !roles.iter().any(|role| role == ROOT) {
            roles.push(ROOT.to_owned());
            roles.sort();
        }
    }
    Some((user, index))
}

/// Reads a role and the index of its last modification. The role `root` is built in and not stored,
/// so its index is 0.
fn role(store: &V2Store, name: &str) -> Option<(Role, u64)> {
    if name == ROOT {
        let role = name.to_owned();
        return Some((Role { role, permissions: Permissions::everything(), ..Role::default() }, 0));
    }
    read_document(store, ROLES, name)
}

/// Lists the names of the users or roles in `directory`. Skips names that begin with `_`, which are
/// hidden in the v2 store.
fn names(store: &V2Store, directory: &str) -> Vec<String> {
    let Ok(node) = store.get(directory.as_bytes()) else { return Vec::new() };
    let names = node.children().map(|(name, _)| name);
    let visible = names.filter(|name| !name.starts_with(b"_"));
    visible.map(|name| String::from_utf8_lossy(name).into_owned()).collect()
}

fn is_enabled(store: &V2Store) -> bool {
    store.get(ENABLED.as_bytes()).is_ok_and(|node| node.value() == Some(b"true"))
}

/// Authenticates the request by its password or, without an `Authorization` header, by the common
/// name of its client certificate. Returns `None` for an anonymous request.
///
/// # Errors
/// When the `Authorization` header is malformed, or has a wrong name or password.
async fn authenticate(call: &Call, store: &V2Store) -> Result<Option<User>, ()> {
    let header = call.headers().get(AUTHORIZATION).filter(|header| !header.is_empty());
    let Some(header) = header else {
        let name = call.services.common_name.as_deref();
        return Ok(name.and_then(|name| user(store, name)).map(|(user, _)| user));
    };
    let credentials = basic_credentials(header).ok_or(())?;
    let (name, password) = credentials.split_once(':').ok_or(())?;
    let (found, _) = user(store, name).ok_or(())?;
    let password = crate::auth::Passwords::significant_part(password.to_owned());
    let verified =
        call.services.options.passwords.verify(password, found.password.as_bytes()).await;
    if verified.unwrap_or(false) { Ok(Some(found)) } else { Err(()) }
}

/// Decodes `name:password` from an `Authorization` header with the scheme `Basic`.
fn basic_credentials(header: &HeaderValue) -> Option<String> {
    let (scheme, encoded) = header.to_str().ok()?.split_once(' ')?;
    if !scheme.eq_ignore_ascii_case("basic") {
        return None;
    }
    let decoded = BASE64_STANDARD.decode(encoded).ok()?;
    String::from_utf8(decoded).ok()
}

/// Whether the caller may manage users, roles and members. This requires the role `root`, unless v2
/// auth is disabled.
pub(super) async fn is_admin(call: &Call) -> bool {
    let store = call.store();
    if !is_enabled(&store) {
        return true;
    }
    let caller = authenticate(call, &store).await.ok().flatten();
    caller.is_some_and(|user| user.roles.iter().flatten().any(|role| role == ROOT))
}

/// Whether the caller may read `key` (if `is_read`) or write it (otherwise). With `is_recursive`,
/// the caller needs the same permission for all keys below `key`.
pub(super) async fn may_use_key(
    call: &Call,
    key: &[u8],
    is_recursive: bool,
    is_read: bool,
) -> bool {
    let store = call.store();
    if !is_enabled(&store) {
        return true;
    }
    let roles = match authenticate(call, &store).await {
        Ok(Some(user)) => user.roles.unwrap_or_default(),
        // An anonymous caller has the role `guest`.
        Ok(None) => vec![GUEST.to_owned()],
        Err(()) => return false,
    };
    roles.iter().any(|name| {
        if name == ROOT {
            return true;
        }
        let Some((role, _index)) = role(&store, name) else { return false };
        role.permissions.allows(key, is_recursive, is_read)
    })
}

/// Proposes a request that changes a user or a role, or that enables or disables authentication. On
/// first use, also creates the auth directories, and the key `ENABLED` with the value `false`.
///
/// # Errors
/// The outer error means that the cluster could not apply the request. The inner error means that
/// the store refused it.
async fn propose_change(
    call: &Call,
    request: V2Request,
) -> Result<Result<(), ErrorCode>, AuthError> {
    if call.store().get(ENABLED.as_bytes()).is_err() {
        // An empty `value` creates a directory.
        let create = |path: &str, value: &'static str| V2Request {
            prev_exist: Some(false),
            dir: value.is_empty(),
            ..put_request(path, value)
        };
        let directories = DIRECTORIES.iter().map(|path| create(path, ""));
        for request in directories.chain([create(ENABLED, "false")]) {
            // A refusal is ignored, because a concurrent request may have created the same path.
            let _ = call.propose(request).await?;
        }
    }
    match call.propose(request).await? {
        Ok(_) => Ok(Ok(())),
        Err(refusal) => Ok(Err(refusal.code)),
    }
}

/// Builds a v2 request that sets the key `path` to `value`.
fn put_request(path: &str, value: impl Into<bytes::Bytes>) -> V2Request {
    V2Request {
        method: "PUT".to_owned(),
        path: path.to_owned().into(),
        value: value.into(),
        ..V2Request::default()
    }
}

/// Deletes the user or role `name` from `directory`. The outer error means that the cluster could
/// not apply the request. The inner error means that the store refused it.
async fn delete(
    call: &Call,
    directory: &str,
    name: &str,
) -> Result<Result<(), ErrorCode>, AuthError> {
    let path = format!("{directory}{name}");
    let request = V2Request { method: "DELETE".to_owned(), ..put_request(&path, "") };
    propose_change(call, request).await
}

/// Enables v2 auth. If the role `guest` is missing, creates it with all permissions, as etcd does.
async fn enable(call: &Call) -> Result<(), AuthError> {
    let store = call.store();
    if is_enabled(&store) {
        return Err(AuthError::conflict("auth: already enabled".to_owned()));
    }
    if user(&store, ROOT).is_none() {
        let text = "auth: No root user available, please create one";
        return Err(AuthError::conflict(text.to_owned()));
    }
    if role(&store, GUEST).is_none() {
        let permissions = Permissions::everything();
        create_role(call, Role { role: GUEST.to_owned(), permissions, ..Role::default() }).await?;
    }
    let _ = propose_change(call, put_request(ENABLED, "true")).await?;
    Ok(())
}

async fn disable(call: &Call) -> Result<(), AuthError> {
    if !is_enabled(&call.store()) {
        return Err(AuthError::conflict("auth: already disabled".to_owned()));
    }
    let _ = propose_change(call, put_request(ENABLED, "false")).await?;
    Ok(())
}

/// Builds the final response for a success or an error, and adds the cluster ID header.
fn respond(call: &Call, result: Result<Response, AuthError>) -> Response {
    let response = result.unwrap_or_else(|AuthError(status, text)| error_response(status, &text));
    call.with_cluster_id(response)
}

/// Serves `/v2/auth/enable`. GET reports whether v2 auth is enabled, PUT enables it, and DELETE
/// disables it.
pub(super) async fn serve_enable(call: &Call) -> Response {
    if call.parts.method != Method::GET && !is_admin(call).await {
        return unauthorized();
    }
    let result = match call.parts.method {
        Method::GET => {
            let enabled = is_enabled(&call.store());
            Ok(json_line(StatusCode::OK, &format!("{{\"enabled\":{enabled}}}")))
        }
        Method::PUT => enable(call).await.map(|()| empty()),
        _ => disable(call).await.map(|()| empty()),
    };
    respond(call, result)
}

/// Returns the user name or role name that follows `directory` in the request path. Returns `None`
/// if the name contains a slash.
fn name_in_path(call: &Call, directory: &str) -> Option<String> {
    let name = call.path.get(directory.len()..).unwrap_or_default();
    let name = String::from_utf8_lossy(name).into_owned();
    (!name.contains('/')).then_some(name)
}

/// Parses the first JSON document in the body, and ignores the rest.
fn parse_body<T: DeserializeOwned>(call: &Call) -> Result<T, AuthError> {
    let body = call.body.as_deref().unwrap_or_default();
    let mut documents = serde_json::Deserializer::from_slice(body).into_iter();
    let invalid = || AuthError::invalid("Invalid JSON in request body.");
    documents.next().and_then(Result::ok).ok_or_else(invalid)
}

/// Serves `/v2/auth/users`: lists, gets, puts or deletes users. Only admins may call it.
pub(super) async fn serve_users(call: &Call) -> Response {
    let Some(name) = name_in_path(call, "/v2/auth/users/") else {
        return error_response(StatusCode::BAD_REQUEST, "Invalid path");
    };
    if !is_admin(call).await {
        return unauthorized();
    }
    let result = match call.parts.method {
        Method::GET if name.is_empty() => Ok(list_users(&call.store())),
        Method::GET => get_user(&call.store(), &name),
        Method::PUT => put_user(call, &name).await,
        _ => delete_user(call, &name).await.map(|()| empty()),
    };
    respond(call, result)
}

/// A user with the full definitions of its roles.
#[derive(Serialize)]
struct UserWithRoles {
    user: String,
    #[serde(skip_serializing_if = "Vec::is_empty")]
    roles: Vec<Role>,
}

/// Responds with all users, each with the full definitions of its roles.
fn list_users(store: &V2Store) -> Response {
    let with_roles = |name: String| {
        let (user, _) = user(store, &name)?;
        let mut roles = Vec::new();
        for role_name in user.roles.unwrap_or_default() {
            if let Some((role, _index)) = role(store, &role_name) {
                roles.push(role);
            }
        }
        Some(UserWithRoles { user: name, roles })
    };
    let users: Vec<_> = names(store, USERS).into_iter().filter_map(with_roles).collect();
    // Like etcd, write an empty list as `null`.
    let users = if users.is_empty() { "null".to_owned() } else { json::serialize(&users) };
    json_line(StatusCode::OK, &format!("{{\"users\":{users}}}"))
}

fn missing_user(name: &str) -> AuthError {
    AuthError(StatusCode::NOT_FOUND, format!("auth: User {name} does not exist."))
}

fn missing_role(name: &str) -> AuthError {
    AuthError(StatusCode::NOT_FOUND, format!("auth: Role {name} does not exist."))
}

fn get_user(store: &V2Store, name: &str) -> Result<Response, AuthError> {
    let (user, _) = user(store, name).ok_or_else(|| missing_user(name))?;
    let mut roles = Vec::new();
    for role_name in user.roles.unwrap_or_default() {
        let (role, _) = role(store, &role_name).ok_or_else(|| missing_role(&role_name))?;
        roles.push(role);
    }
    let user = UserWithRoles { user: name.to_owned(), roles };
    Ok(json_line(StatusCode::OK, &json::serialize(&user)))
}

/// Creates or updates a user, depending on the fields in the request body.
async fn put_user(call: &Call, name: &str) -> Result<Response, AuthError> {
    let given: User = parse_body(call)?;
    if given.user != name {
        return Err(AuthError::invalid("User JSON name does not match the name in the URL"));
    }
    let has_entries =
        |list: &Option<Vec<String>>| list.as_ref().is_some_and(|names| !names.is_empty());
    let has_roles = has_entries(&given.roles);
    let has_changes = has_entries(&given.grant) || has_entries(&given.revoke);
    let exists = user(&call.store(), name).is_some();
    if has_roles && has_changes {
        return Err(AuthError::invalid("User JSON contains both roles and grant/revoke"));
    }
    let (user, status) = if has_roles {
        (create_user(call, given).await?, StatusCode::OK)
    } else if has_changes || exists {
        (update_user(call, given).await?, StatusCode::OK)
    } else {
        (create_user(call, given).await?, StatusCode::CREATED)
    };
    // The response must not reveal the password hash.
    let user = User { password: String::new(), ..user };
    Ok(json_line(status, &json::serialize(&user)))
}

/// Returns the bcrypt hash of `password` as text. `Passwords::hash` encodes the hash in base64, but
/// the v2 store keeps it without that encoding.
async fn hash(call: &Call, password: String) -> Result<String, AuthError> {
    let result = call.services.options.passwords.hash(Secret::from(password)).await;
    let encoded = result.map_err(|error| AuthError::invalid(&error.to_string()))?;
    let text = BASE64_STANDARD.decode(encoded).ok().and_then(|hash| String::from_utf8(hash).ok());
    text.ok_or(AuthError::invalid("auth: the password cannot be hashed"))
}

/// Creates the user `given`, with its password hashed. Returns the stored user.
async fn create_user(call: &Call, given: User) -> Result<User, AuthError> {
    let name = given.user.clone();
    let already_exists = || AuthError::conflict(format!("auth: User {name} already exists."));
    if user(&call.store(), &name).is_some() {
        return Err(already_exists());
    }
    if given.password.is_empty() {
        let text = format!("auth: Cannot create user {name} with an empty password");
        return Err(AuthError::invalid(&text));
    }
    let password = hash(call, given.password.clone()).await?;
    let document = json::serialize(&User { password, ..given.clone() });
    let request =
        V2Request { prev_exist: Some(false), ..put_request(&format!("{USERS}{name}"), document) };
    propose_change(call, request).await?.map_err(|_| already_exists())?;
    // Read the user back, because reading adds the role `root` to the user `root`.
    Ok(user(&call.store(), &name).map_or(given, |(user, _)| user))
}

/// Applies the password, grants and revocations in `given` to the stored user. Retries if a
/// concurrent request changes the user.
async fn update_user(call: &Call, given: User) -> Result<User, AuthError> {
    let name = given.user;
    let password =
        if given.password.is_empty() { None } else { Some(hash(call, given.password).await?) };
    loop {
        let (old, index) = user(&call.store(), &name).ok_or_else(|| missing_user(&name))?;
        let mut roles: BTreeSet<String> = old.roles.iter().flatten().cloned().collect();
        for role in given.grant.iter().flatten() {
            if !roles.insert(role.clone()) {
                let text = format!("auth: Granting duplicate role {role} for user {name}");
                return Err(AuthError::conflict(text));
            }
        }
        for role in given.revoke.iter().flatten() {
            if !roles.remove(role) {
                let text = format!("auth: Revoking ungranted role {role} for user {name}");
                return Err(AuthError::conflict(text));
            }
        }
        let roles: Vec<String> = roles.into_iter().collect();
        let has_same_roles = old.roles.iter().flatten().eq(&roles);
        if has_same_roles && password.is_none() {
            return Err(AuthError::invalid(
                "auth: User not updated. Use grant/revoke/password to update the user.",
            ));
        }
        let new = User {
            password: password.clone().unwrap_or(old.password),
            roles: Some(roles),
            user: name.clone(),
            ..User::default()
        };
        let path = format!("{USERS}{name}");
        let request = V2Request { prev_index: index, ..put_request(&path, json::serialize(&new)) };
        match propose_change(call, request).await? {
            // Read the user back, because reading adds the role `root` to the user `root`.
            Ok(()) => return Ok(user(&call.store(), &name).map_or(new, |(user, _)| user)),
            // A concurrent request has changed the user. Read it again and retry.
            Err(ErrorCode::CompareFailed) => {}
            Err(_) => return Err(missing_user(&name)),
        }
    }
}

async fn delete_user(call: &Call, name: &str) -> Result<(), AuthError> {
    if name == ROOT && is_enabled(&call.store()) {
        let text = "auth: Cannot delete root user while auth is enabled.";
        return Err(AuthError(StatusCode::FORBIDDEN, text.to_owned()));
    }
    let missing = |_| AuthError(StatusCode::NOT_FOUND, format!("auth: User {name} does not exist"));
    delete(call, USERS, name).await?.map_err(missing)
}

/// Serves `/v2/auth/roles`: lists, gets, puts or deletes roles. Only admins may call it.
pub(super) async fn serve_roles(call: &Call) -> Response {
    let Some(name) = name_in_path(call, "/v2/auth/roles/") else {
        return error_response(StatusCode::BAD_REQUEST, "Invalid path");
    };
    if !is_admin(call).await {
        return unauthorized();
    }
    let result = match call.parts.method {
        Method::GET if name.is_empty() => Ok(list_roles(&call.store())),
        Method::GET => match role(&call.store(), &name) {
            Some((role, _)) => Ok(json_line(StatusCode::OK, &json::serialize(&role))),
            None => Err(missing_role(&name)),
        },
        Method::PUT => put_role(call, &name).await,
        _ => delete_role(call, &name).await.map(|()| empty()),
    };
    respond(call, result)
}

/// Responds with all roles, sorted by name, including the built-in role `root`.
fn list_roles(store: &V2Store) -> Response {
    let mut names = names(store, ROLES);
    names.push(ROOT.to_owned());
    names.sort();
    let roles: Vec<Role> =
        names.iter().filter_map(|name| role(store, name)).map(|(role, _)| role).collect();
    json_line(StatusCode::OK, &format!("{{\"roles\":{}}}", json::serialize(&roles)))
}

/// Fails for the built-in role `root`, which cannot be modified.
fn check_not_root(name: &str) -> Result<(), AuthError> {
    if name == ROOT {
        let text = "auth: Cannot modify role root: is root role.";
        return Err(AuthError(StatusCode::FORBIDDEN, text.to_owned()));
    }
    Ok(())
}

/// Updates a role if the request body grants or revokes permissions. Otherwise creates the role.
async fn put_role(call: &Call, name: &str) -> Result<Response, AuthError> {
    let given: Role = parse_body(call)?;
    if given.role != name {
        return Err(AuthError::invalid("Role JSON name does not match the name in the URL"));
    }
    let has_entries =
        |field: &Option<Permissions>| field.as_ref().is_some_and(|change| !change.is_empty());
    let has_changes = has_entries(&given.grant) || has_entries(&given.revoke);
    let (role, status) = if !has_changes {
        (create_role(call, given).await?, StatusCode::CREATED)
    } else if !given.permissions.is_empty() {
        return Err(AuthError::invalid("Role JSON contains both permissions and grant/revoke"));
    } else {
        (update_role(call, &given).await?, StatusCode::OK)
    };
    Ok(json_line(status, &json::serialize(&role)))
}

/// Creates the role `given`. Fails if the role already exists.
async fn create_role(call: &Call, given: Role) -> Result<Role, AuthError> {
    check_not_root(&given.role)?;
    let path = format!("{ROLES}{}", given.role);
    let request =
        V2Request { prev_exist: Some(false), ..put_request(&path, json::serialize(&given)) };
    let already_exists =
        |_| AuthError::conflict(format!("auth: Role {} already exists.", given.role));
    propose_change(call, request).await?.map_err(already_exists)?;
    Ok(given)
}

/// Applies the grants and revocations in `given` to the stored role. Retries if a concurrent
/// request changes the role.
async fn update_role(call: &Call, given: &Role) -> Result<Role, AuthError> {
    let name = &given.role;
    check_not_root(name)?;
    loop {
        let (old, index) = role(&call.store(), name).ok_or_else(|| missing_role(name))?;
        // Computes the role's new patterns for one `kind` of access, read or write. `select` picks
        // the list of patterns for that kind.
        let change_patterns = |kind: &str, select: fn(&Patterns) -> &Option<Vec<String>>| {
            let patterns_in = |permissions: &Option<Permissions>| {
                let permissions = permissions.clone().unwrap_or_default();
                select(&permissions.kv).clone().unwrap_or_default()
            };
            let old_patterns = select(&old.permissions.kv);
            let mut patterns: BTreeSet<String> = old_patterns.iter().flatten().cloned().collect();
            for pattern in patterns_in(&given.grant) {
                if !patterns.insert(pattern.clone()) {
                    let text = format!("auth: Granting duplicate {kind} permission {pattern}");
                    return Err(AuthError::conflict(text));
                }
            }
            let revoked = patterns_in(&given.revoke);
            patterns.retain(|pattern| !revoked.contains(pattern));
            Ok(Some(patterns.into_iter().collect::<Vec<_>>()))
        };
        let read = change_patterns("read", |patterns| &patterns.read)?;
        let write = change_patterns("write", |patterns| &patterns.write)?;
        let is_same = |old: &Option<Vec<String>>, new: &Option<Vec<String>>| {
            old.iter().flatten().eq(new.iter().flatten())
        };
        if is_same(&old.permissions.kv.read, &read) && is_same(&old.permissions.kv.write, &write) {
            let text = "auth: Role not updated. Use grant/revoke to update the role.";
            return Err(AuthError::invalid(text));
        }
        let permissions = Permissions { kv: Patterns { read, write } };
        let new = Role { role: name.clone(), permissions, ..Role::default() };
        let path = format!("{ROLES}{name}");
        let request = V2Request { prev_index: index, ..put_request(&path, json::serialize(&new)) };
        match propose_change(call, request).await? {
            Ok(()) => return Ok(new),
            // A concurrent request has changed the role. Read it again and retry.
            Err(ErrorCode::CompareFailed) => {}
            Err(_) => return Err(missing_role(name)),
        }
    }
}

async fn delete_role(call: &Call, name: &str) -> Result<(), AuthError> {
    check_not_root(name)?;
    let missing = |_| AuthError(StatusCode::NOT_FOUND, format!("auth: Role {name} doesn't exist."));
    delete(call, ROLES, name).await?.map_err(missing)
}
