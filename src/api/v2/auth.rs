//! Users and roles of the v2 API, which are independent of v3's users and roles. They are JSON
//! documents in the v2 store, beside the keys, so that each change has an index, as in etcd.

use std::collections::BTreeSet;

use axum::response::Response;
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use castd_actors::Error;
use castd_actors::auth::Secret;
use castd_actors::v2::{ErrorCode, V2Store};
use castd_proto::etcdserverpb::V2Request;
use http::header::AUTHORIZATION;
use http::{HeaderValue, Method, StatusCode};
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::{Call, empty, json, json_line, message};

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

/// Keys, or prefixes that end in `*`.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
struct Patterns {
    read: Option<Vec<String>>,
    write: Option<Vec<String>>,
}

impl Permissions {
    fn everything() -> Self {
        let all = || Some(vec!["/*".to_owned()]);
        Self { kv: Patterns { read: all(), write: all() } }
    }

    fn is_empty(&self) -> bool {
        let is_empty = |patterns: &Option<Vec<String>>| patterns.iter().all(Vec::is_empty);
        is_empty(&self.kv.read) && is_empty(&self.kv.write)
    }

    /// Whether a key may be read or written. With `is_recursive`, this includes all keys below it.
    fn allows(&self, key: &[u8], is_recursive: bool, is_read: bool) -> bool {
        let patterns = if is_read { &self.kv.read } else { &self.kv.write };
        patterns.iter().flatten().any(|pattern| match pattern.strip_suffix('*') {
            Some(prefix) => key.starts_with(prefix.as_bytes()),
            None => !is_recursive && key == pattern.as_bytes(),
        })
    }
}

/// Why a request about users or roles failed.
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
    message(StatusCode::UNAUTHORIZED, "Insufficient credentials")
}

/// Reads a user or a role, and the index of its last modification; `None` if it does not exist.
fn read<T: DeserializeOwned>(store: &V2Store, directory: &str, name: &str) -> Option<(T, u64)> {
    let path = format!("{directory}{name}");
    let node = store.get(path.as_bytes()).ok()?;
    Some((serde_json::from_slice(node.value()?).ok()?, node.modified()))
}

fn user(store: &V2Store, name: &str) -> Option<(User, u64)> {
    let (mut user, index): (User, u64) = read(store, USERS, name)?;
    if name == ROOT {
        let roles = user.roles.get_or_insert_default();
        if !roles.iter().any(|role| role == ROOT) {
            roles.push(ROOT.to_owned());
            roles.sort();
        }
    }
    Some((user, index))
}

fn role(store: &V2Store, name: &str) -> Option<(Role, u64)> {
    if name == ROOT {
        let role = name.to_owned();
        return Some((Role { role, permissions: Permissions::everything(), ..Role::default() }, 0));
    }
    read(store, ROLES, name)
}

/// The names of all documents in a directory.
fn names(store: &V2Store, directory: &str) -> Vec<String> {
    let Ok(node) = store.get(directory.as_bytes()) else { return Vec::new() };
    let names = node.children().map(|(name, _)| name);
    let visible = names.filter(|name| !name.starts_with(b"_"));
    visible.map(|name| String::from_utf8_lossy(name).into_owned()).collect()
}

fn is_enabled(store: &V2Store) -> bool {
    store.get(ENABLED.as_bytes()).is_ok_and(|node| node.value() == Some(b"true"))
}

/// The user that the request authenticates, by password or by client certificate. `None` if the
/// request has neither.
///
/// # Errors
/// When the name or the password is wrong.
async fn caller(call: &Call, store: &V2Store) -> Result<Option<User>, ()> {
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

/// Whether the caller has the role root, or v2 auth is disabled.
pub(super) async fn is_admin(call: &Call) -> bool {
    let store = call.store();
    if !is_enabled(&store) {
        return true;
    }
    let caller = caller(call, &store).await.ok().flatten();
    caller.is_some_and(|user| user.roles.iter().flatten().any(|role| role == ROOT))
}

/// Whether the caller may use a key, and all keys below it if `is_recursive`.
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
    let roles = match caller(call, &store).await {
        Ok(Some(user)) => user.roles.unwrap_or_default(),
        Ok(None) => vec![GUEST.to_owned()],
        Err(()) => return false,
    };
    roles.iter().any(|name| {
        name == ROOT
            || role(&store, name)
                .is_some_and(|(role, _)| role.permissions.allows(key, is_recursive, is_read))
    })
}

/// Proposes a change of a user or a role. The first change also creates the auth directories and
/// the `enabled` key.
async fn change(call: &Call, request: V2Request) -> Result<Result<(), ErrorCode>, AuthError> {
    if call.store().get(ENABLED.as_bytes()).is_err() {
        let create = |path: &str, value: &'static str| V2Request {
            prev_exist: Some(false),
            dir: value.is_empty(),
            ..put(path, value)
        };
        let settings = DIRECTORIES.iter().map(|path| create(path, ""));
        for request in settings.chain([create(ENABLED, "false")]) {
            // Another request may have created the directory or key.
            let _ = call.propose(request).await?;
        }
    }
    match call.propose(request).await? {
        Ok(_) => Ok(Ok(())),
        Err(refusal) => Ok(Err(refusal.code)),
    }
}

fn put(path: &str, value: impl Into<bytes::Bytes>) -> V2Request {
    V2Request {
        method: "PUT".to_owned(),
        path: path.to_owned().into(),
        value: value.into(),
        ..V2Request::default()
    }
}

async fn delete(
    call: &Call,
    directory: &str,
    name: &str,
) -> Result<Result<(), ErrorCode>, AuthError> {
    let method = "DELETE".to_owned();
    change(call, V2Request { method, ..put(&format!("{directory}{name}"), "") }).await
}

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
    let _ = change(call, put(ENABLED, "true")).await?;
    Ok(())
}

async fn disable(call: &Call) -> Result<(), AuthError> {
    if !is_enabled(&call.store()) {
        return Err(AuthError::conflict("auth: already disabled".to_owned()));
    }
    let _ = change(call, put(ENABLED, "false")).await?;
    Ok(())
}

fn respond(call: &Call, result: Result<Response, AuthError>) -> Response {
    call.identified(result.unwrap_or_else(|AuthError(status, text)| message(status, &text)))
}

pub(super) async fn serve_enable(call: &Call) -> Response {
    let result = match call.parts.method {
        Method::GET => {
            let enabled = is_enabled(&call.store());
            Ok(json_line(StatusCode::OK, &format!("{{\"enabled\":{enabled}}}")))
        }
        _ if !is_admin(call).await => return unauthorized(),
        Method::PUT => enable(call).await.map(|()| empty()),
        _ => disable(call).await.map(|()| empty()),
    };
    respond(call, result)
}

/// The name of the user or role in the path; `None` if the name contains a slash.
fn name_in_path(call: &Call, directory: &str) -> Option<String> {
    let name = call.path.get(directory.len()..).unwrap_or_default();
    let name = String::from_utf8_lossy(name).into_owned();
    (!name.contains('/')).then_some(name)
}

/// Parses the first JSON document in the body, and ignores the rest.
fn body<T: DeserializeOwned>(call: &Call) -> Result<T, AuthError> {
    let body = call.body.as_deref().unwrap_or_default();
    let mut documents = serde_json::Deserializer::from_slice(body).into_iter();
    let invalid = || AuthError::invalid("Invalid JSON in request body.");
    documents.next().and_then(Result::ok).ok_or_else(invalid)
}

pub(super) async fn serve_users(call: &Call) -> Response {
    let Some(name) = name_in_path(call, "/v2/auth/users/") else {
        return message(StatusCode::BAD_REQUEST, "Invalid path");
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

fn list_users(store: &V2Store) -> Response {
    let with_roles = |name: String| {
        let (user, _) = user(store, &name)?;
        let roles = user.roles.unwrap_or_default();
        let roles = roles.iter().filter_map(|name| role(store, name)).map(|(role, _)| role);
        Some(UserWithRoles { user: name, roles: roles.collect() })
    };
    let users: Vec<_> = names(store, USERS).into_iter().filter_map(with_roles).collect();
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

async fn put_user(call: &Call, name: &str) -> Result<Response, AuthError> {
    let given: User = body(call)?;
    if given.user != name {
        return Err(AuthError::invalid("User JSON name does not match the name in the URL"));
    }
    let has = |names: &Option<Vec<String>>| names.iter().any(|names| !names.is_empty());
    let has_roles = has(&given.roles);
    let has_changes = has(&given.grant) || has(&given.revoke);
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
    let user = User { password: String::new(), ..user };
    Ok(json_line(status, &json::serialize(&user)))
}

async fn hash(call: &Call, password: String) -> Result<String, AuthError> {
    let hashed = call.services.options.passwords.hash(Secret::from(password)).await;
    let hashed = hashed.map_err(|error| AuthError::invalid(&error.to_string()))?;
    let hashed = BASE64_STANDARD.decode(hashed).ok().and_then(|hash| String::from_utf8(hash).ok());
    hashed.ok_or(AuthError::invalid("auth: the password cannot be hashed"))
}

async fn create_user(call: &Call, given: User) -> Result<User, AuthError> {
    let name = given.user.clone();
    let exists = || AuthError::conflict(format!("auth: User {name} already exists."));
    if user(&call.store(), &name).is_some() {
        return Err(exists());
    }
    if given.password.is_empty() {
        let text = format!("auth: Cannot create user {name} with an empty password");
        return Err(AuthError::invalid(&text));
    }
    let password = hash(call, given.password.clone()).await?;
    let document = json::serialize(&User { password, ..given.clone() });
    let request = V2Request { prev_exist: Some(false), ..put(&format!("{USERS}{name}"), document) };
    change(call, request).await?.map_err(|_| exists())?;
    Ok(user(&call.store(), &name).map_or(given, |(user, _)| user))
}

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
        let is_same = old.roles.iter().flatten().eq(&roles);
        if is_same && password.is_none() {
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
        let request = V2Request { prev_index: index, ..put(&path, json::serialize(&new)) };
        match change(call, request).await? {
            Ok(()) => return Ok(user(&call.store(), &name).map_or(new, |(user, _)| user)),
            // Another request has changed the user.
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

pub(super) async fn serve_roles(call: &Call) -> Response {
    let Some(name) = name_in_path(call, "/v2/auth/roles/") else {
        return message(StatusCode::BAD_REQUEST, "Invalid path");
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

fn list_roles(store: &V2Store) -> Response {
    let mut names = names(store, ROLES);
    names.push(ROOT.to_owned());
    names.sort();
    let roles: Vec<Role> =
        names.iter().filter_map(|name| role(store, name)).map(|(role, _)| role).collect();
    json_line(StatusCode::OK, &format!("{{\"roles\":{}}}", json::serialize(&roles)))
}

fn check_not_root(name: &str) -> Result<(), AuthError> {
    if name == ROOT {
        let text = "auth: Cannot modify role root: is root role.";
        return Err(AuthError(StatusCode::FORBIDDEN, text.to_owned()));
    }
    Ok(())
}

async fn put_role(call: &Call, name: &str) -> Result<Response, AuthError> {
    let given: Role = body(call)?;
    if given.role != name {
        return Err(AuthError::invalid("Role JSON name does not match the name in the URL"));
    }
    let has = |change: &Option<Permissions>| change.iter().any(|change| !change.is_empty());
    let (role, status) = if !has(&given.grant) && !has(&given.revoke) {
        (create_role(call, given).await?, StatusCode::CREATED)
    } else if !given.permissions.is_empty() {
        return Err(AuthError::invalid("Role JSON contains both permissions and grant/revoke"));
    } else {
        (update_role(call, &given).await?, StatusCode::OK)
    };
    Ok(json_line(status, &json::serialize(&role)))
}

async fn create_role(call: &Call, given: Role) -> Result<Role, AuthError> {
    check_not_root(&given.role)?;
    let path = format!("{ROLES}{}", given.role);
    let request = V2Request { prev_exist: Some(false), ..put(&path, json::serialize(&given)) };
    let exists = |_| AuthError::conflict(format!("auth: Role {} already exists.", given.role));
    change(call, request).await?.map_err(exists)?;
    Ok(given)
}

async fn update_role(call: &Call, given: &Role) -> Result<Role, AuthError> {
    let name = &given.role;
    check_not_root(name)?;
    loop {
        let (old, index) = role(&call.store(), name).ok_or_else(|| missing_role(name))?;
        let change_patterns = |kind: &str, select: fn(&Patterns) -> &Option<Vec<String>>| {
            let of = |permissions: &Option<Permissions>| {
                let permissions = permissions.clone().unwrap_or_default();
                select(&permissions.kv).clone().unwrap_or_default()
            };
            let mut patterns: BTreeSet<String> =
                select(&old.permissions.kv).iter().flatten().cloned().collect();
            for pattern in of(&given.grant) {
                if !patterns.insert(pattern.clone()) {
                    let text = format!("auth: Granting duplicate {kind} permission {pattern}");
                    return Err(AuthError::conflict(text));
                }
            }
            let revoked = of(&given.revoke);
            patterns.retain(|pattern| !revoked.contains(pattern));
            Ok(Some(patterns.into_iter().collect::<Vec<_>>()))
        };
        let read = change_patterns("read", |patterns| &patterns.read)?;
        let write = change_patterns("write", |patterns| &patterns.write)?;
        let same = |old: &Option<Vec<String>>, new: &Option<Vec<String>>| {
            old.iter().flatten().eq(new.iter().flatten())
        };
        if same(&old.permissions.kv.read, &read) && same(&old.permissions.kv.write, &write) {
            let text = "auth: Role not updated. Use grant/revoke to update the role.";
            return Err(AuthError::invalid(text));
        }
        let permissions = Permissions { kv: Patterns { read, write } };
        let new = Role { role: name.clone(), permissions, ..Role::default() };
        let path = format!("{ROLES}{name}");
        let request = V2Request { prev_index: index, ..put(&path, json::serialize(&new)) };
        match change(call, request).await? {
            Ok(()) => return Ok(new),
            // Another request has changed the role.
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
