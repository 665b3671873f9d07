//! The Auth service: users, roles and logins.

use castd_actors::messages::apply_loop::split_token;
use castd_proto::etcdserverpb::internal_raft_request::Op;
use castd_proto::etcdserverpb::{
    AuthDisableRequest, AuthDisableResponse, AuthEnableRequest, AuthEnableResponse,
    AuthRoleAddRequest, AuthRoleAddResponse, AuthRoleDeleteRequest, AuthRoleDeleteResponse,
    AuthRoleGetRequest, AuthRoleGetResponse, AuthRoleGrantPermissionRequest,
    AuthRoleGrantPermissionResponse, AuthRoleListRequest, AuthRoleListResponse,
    AuthRoleRevokePermissionRequest, AuthRoleRevokePermissionResponse, AuthStatusRequest,
    AuthStatusResponse, AuthUserAddRequest, AuthUserAddResponse, AuthUserChangePasswordRequest,
    AuthUserChangePasswordResponse, AuthUserDeleteRequest, AuthUserDeleteResponse,
    AuthUserGetRequest, AuthUserGetResponse, AuthUserGrantRoleRequest, AuthUserGrantRoleResponse,
    AuthUserListRequest, AuthUserListResponse, AuthUserRevokeRoleRequest,
    AuthUserRevokeRoleResponse, AuthenticateRequest, AuthenticateResponse,
    InternalAuthenticateRequest, ResponseHeader,
};
use castd_storage::auth::{AuthState, ORDERED_PERMISSIONS_MAX, Secret};
use castd_storage::mvcc::Outcome;
use castd_storage::{Code, Error};
use rand::RngExt;

use super::kv::unexpected_outcome;
use super::{Call, ServiceError, ServiceResult, validate};
use crate::auth::{Passwords, Tokens};
use crate::metrics::RequestKind;

/// Number of random letters in a simple token, which has the form `<letters>.<log index>`.
const TOKEN_LETTERS: usize = 16;

/// Proposes a change to the users or roles, and waits until it is applied. Returns the response
/// header.
async fn change(call: &Call, kind: RequestKind, op: Op) -> Result<Option<ResponseHeader>, Error> {
    let applied = call.propose(kind, op).await?;
    Ok(call.header(applied.revision, applied.term))
}

/// Defines the handlers that propose their request unchanged, and whose response has only a header.
macro_rules! changes {
    ($($name:ident: $request:ident -> $response:ident, $op:ident;)*) => {
        $(pub(crate) async fn $name(call: Call, request: $request) -> ServiceResult<$response> {
            let header = change(&call, RequestKind::$op, Op::$op(request)).await?;
            Ok($response { header }.into())
        })*
    };
}

changes! {
    enable: AuthEnableRequest -> AuthEnableResponse, AuthEnable;
    disable: AuthDisableRequest -> AuthDisableResponse, AuthDisable;
    user_delete: AuthUserDeleteRequest -> AuthUserDeleteResponse, AuthUserDelete;
    user_grant_role: AuthUserGrantRoleRequest -> AuthUserGrantRoleResponse, AuthUserGrantRole;
    user_revoke_role: AuthUserRevokeRoleRequest -> AuthUserRevokeRoleResponse, AuthUserRevokeRole;
    role_delete: AuthRoleDeleteRequest -> AuthRoleDeleteResponse, AuthRoleDelete;
    role_revoke_permission: AuthRoleRevokePermissionRequest -> AuthRoleRevokePermissionResponse,
        AuthRoleRevokePermission;
}

pub(crate) async fn role_add(
    call: Call,
    request: AuthRoleAddRequest,
) -> ServiceResult<AuthRoleAddResponse> {
    validate::name(&request.name)?;
    let header = change(&call, RequestKind::AuthRoleAdd, Op::AuthRoleAdd(request)).await?;
    Ok(AuthRoleAddResponse { header }.into())
}

/// Grants a permission to a role.
///
/// If the role already has a permission for the same range, castd updates it, but etcd may add a
/// duplicate. Every log entry must have the same effect in etcd and castd, so in that case the old
/// permission is revoked first. See [`Rules`](castd_storage::log_entry::Rules).
pub(crate) async fn role_grant_permission(
    call: Call,
    request: AuthRoleGrantPermissionRequest,
) -> ServiceResult<AuthRoleGrantPermissionResponse> {
    let (header, mut existing) =
        read(&call, |auth| Ok(auth.role(&request.name).unwrap_or_default())).await?;
    let has_etcd_peer = call.services.actors.peers().oldest_etcd().is_some();
    // If a role has many permissions, etcd may reorder the permissions that have the same key.
    let is_order_known = !has_etcd_peer || existing.len() <= ORDERED_PERMISSIONS_MAX;
    let granted = request.perm.clone().unwrap_or_default();
    existing.retain(|permission| permission.key == granted.key);
    // etcd updates only the first permission with this key. If a later permission has the granted
    // range, etcd adds a duplicate. So check all permissions except the first, or all of them if it
    // is unknown which permission is first in etcd.
    let is_first_known = is_order_known || existing.len() == 1;
    let would_duplicate = existing
        .iter()
        .skip(if is_first_known { 1 } else { 0 })
        .any(|permission| permission.range_end == granted.range_end);
    if would_duplicate {
        existing.retain(|permission| permission.range_end == granted.range_end);
        if existing.iter().all(|permission| *permission == granted) {
            // The role already has exactly this permission. Do not revoke and grant it again,
            // because the role's requests would be denied between the two entries.
            return Ok(AuthRoleGrantPermissionResponse { header }.into());
        }
        let op = Op::AuthRoleRevokePermission(AuthRoleRevokePermissionRequest {
            role: request.name.clone(),
            key: granted.key,
            range_end: granted.range_end,
        });
        match change(&call, RequestKind::AuthRoleRevokePermission, op).await {
            Ok(_) | Err(Error::PermissionNotGranted) => {}
            Err(error) => return Err(error.into()),
        }
    }
    let op = Op::AuthRoleGrantPermission(request);
    let header = change(&call, RequestKind::AuthRoleGrantPermission, op).await?;
    Ok(AuthRoleGrantPermissionResponse { header }.into())
}

pub(crate) async fn user_add(
    call: Call,
    mut request: AuthUserAddRequest,
) -> ServiceResult<AuthUserAddResponse> {
    validate::name(&request.name)?;
    let password = Secret::from(std::mem::take(&mut request.password));
    let is_passwordless = request.options.is_some_and(|options| options.no_password);
    if !is_passwordless {
        request.hashed_password = call.services.options.passwords.hash(password).await?;
    }
    let header = change(&call, RequestKind::AuthUserAdd, Op::AuthUserAdd(request)).await?;
    Ok(AuthUserAddResponse { header }.into())
}

pub(crate) async fn user_change_password(
    call: Call,
    mut request: AuthUserChangePasswordRequest,
) -> ServiceResult<AuthUserChangePasswordResponse> {
    let password = Secret::from(std::mem::take(&mut request.password));
    // Without a plain-text password, `hashed_password` stays as the client has sent it.
    if !password.reveal().is_empty() {
        request.hashed_password = call.services.options.passwords.hash(password).await?;
    }
    let op = Op::AuthUserChangePassword(request);
    let header = change(&call, RequestKind::AuthUserChangePassword, op).await?;
    Ok(AuthUserChangePasswordResponse { header }.into())
}

/// Runs `read` on the users and roles, as a linearizable read. Returns the response header and the
/// result of `read`.
async fn read<T>(
    call: &Call,
    read: impl FnOnce(&AuthState) -> Result<T, Error>,
) -> Result<(Option<ResponseHeader>, T), Error> {
    call.read_index().await?;
    let view = call.services.actors.view();
    Ok((call.header(view.revision(), view.applied_term()), read(&view.cluster().auth)?))
}

pub(crate) async fn status(
    call: Call,
    _request: AuthStatusRequest,
) -> ServiceResult<AuthStatusResponse> {
    // This call needs no token, but an invalid token is an error.
    call.caller().await?;
    let (header, (enabled, auth_revision)) =
        read(&call, |auth| Ok((auth.is_enabled(), auth.revision()))).await?;
    Ok(AuthStatusResponse { header, enabled, auth_revision }.into())
}

/// Returns a user's roles. Administrators may query any user, and other users only themselves.
pub(crate) async fn user_get(
    call: Call,
    request: AuthUserGetRequest,
) -> ServiceResult<AuthUserGetResponse> {
    let caller = call.caller().await?;
    let (header, roles) = read(&call, |auth| {
        if *caller.username != *request.name {
            auth.access(&caller).check_admin()?;
        }
        let user = auth.user(&request.name).ok_or(Error::UserNotFound)?;
        Ok(user.roles.iter().cloned().collect())
    })
    .await?;
    Ok(AuthUserGetResponse { header, roles }.into())
}

pub(crate) async fn user_list(
    call: Call,
    _request: AuthUserListRequest,
) -> ServiceResult<AuthUserListResponse> {
    let caller = call.caller().await?;
    let (header, users) = read(&call, |auth| {
        auth.access(&caller).check_admin()?;
        Ok(auth.user_names().cloned().collect())
    })
    .await?;
    Ok(AuthUserListResponse { header, users }.into())
}

/// Returns a role's permissions. Administrators may query any role, and other users only their own
/// roles.
pub(crate) async fn role_get(
    call: Call,
    request: AuthRoleGetRequest,
) -> ServiceResult<AuthRoleGetResponse> {
    let caller = call.caller().await?;
    let (header, perm) = read(&call, |auth| {
        let user = auth.user(&caller.username);
        let is_own_role = user.is_some_and(|user| user.roles.contains(&request.role));
        if !is_own_role {
            auth.access(&caller).check_admin()?;
        }
        auth.role(&request.role)
    })
    .await?;
    Ok(AuthRoleGetResponse { header, perm }.into())
}

pub(crate) async fn role_list(
    call: Call,
    _request: AuthRoleListRequest,
) -> ServiceResult<AuthRoleListResponse> {
    let caller = call.caller().await?;
    let (header, roles) = read(&call, |auth| {
        auth.access(&caller).check_admin()?;
        Ok(auth.role_names().cloned().collect())
    })
    .await?;
    Ok(AuthRoleListResponse { header, roles }.into())
}

pub(crate) async fn authenticate(
    call: Call,
    request: AuthenticateRequest,
) -> ServiceResult<AuthenticateResponse> {
    let name = request.name;
    let password = Passwords::significant_part(request.password);
    // Report temporary failures with castd's own error texts instead of etcd's. The reason is
    // etcd's Go client: it logs in again for each stream that it opens, and cancels its watch
    // permanently if that login fails with one of etcd's error texts.
    log_in(&call, &name, &password).await.map_err(|error| match error {
        ServiceError::Etcd(Error::TooManyRequests) => {
            ServiceError::new(Code::Unavailable, "castd: too many requests wait for a login")
        }
        ServiceError::Etcd(
            cause @ (Error::Timeout
            | Error::TimeoutLeaderFailed
            | Error::TimeoutConnectionLost
            | Error::NeverProposed
            | Error::LeaderChanged
            | Error::Stopped),
        ) => ServiceError::retry_login(cause),
        error => error,
    })
}

/// Verifies the password and creates a token. Starts again if users or roles change meanwhile.
async fn log_in(call: &Call, name: &str, password: &Secret) -> ServiceResult<AuthenticateResponse> {
    call.read_index().await?;
    loop {
        let auth_revision = verify_password(call, name, password).await?;
        let (header, token) = create_token(call, name, auth_revision).await?;
        // Return the token only if users and roles are unchanged. Otherwise the user may have been
        // deleted, or have a new password, since the password was verified.
        if call.services.actors.view().cluster().auth.revision() == auth_revision {
            return Ok(AuthenticateResponse { header, token }.into());
        }
        tracing::info!("revision when password checked became stale; retrying");
    }
}

/// Verifies a user's password. Returns the auth revision at which the password was valid.
async fn verify_password(call: &Call, name: &str, password: &Secret) -> Result<u64, ServiceError> {
    let view = call.services.actors.view();
    let auth = &view.cluster().auth;
    if !auth.is_enabled() {
        return Err(Error::AuthNotEnabled.into());
    }
    let error = match auth.user(name) {
        Some(user) if user.no_password => Error::NoPasswordUser,
        Some(user) => {
            let hash = user.password_hash.clone();
            let revision = auth.revision();
            // Verifying can take long, and the view would keep old values in memory meanwhile.
            drop(view);
            let is_valid = call.services.options.passwords.verify(password.clone(), &hash).await?;
            if is_valid {
                return Ok(revision);
            }
            Error::AuthFailed
        }
        None => Error::AuthFailed,
    };
    let remote = call.services.observer.remote_address();
    tracing::warn!(
        { user = name, "remote-addr" = remote, %error },
        "invalid authentication was requested"
    );
    Err(error.into())
}

/// Creates a token for the user `name`, and returns it with the response header. A simple token
/// must be known to all members, so it is proposed through raft.
async fn create_token(
    call: &Call,
    name: &str,
    auth_revision: u64,
) -> Result<(Option<ResponseHeader>, String), ServiceError> {
    let simple_token = match &*call.services.options.tokens {
        Tokens::Jwt(key) => return Ok((call.current_header(), key.sign(name, auth_revision)?)),
        Tokens::Disabled => return Ok((call.current_header(), String::new())),
        Tokens::Simple => random_letters(),
    };
    let login =
        InternalAuthenticateRequest { name: name.to_owned(), simple_token, ..Default::default() };
    let applied = call.propose(RequestKind::Authenticate, Op::Authenticate(login)).await?;
    let Outcome::Authenticate(token) = applied.outcome else { return Err(unexpected_outcome()) };
    // A simple token ends with the index of the login's log entry. etcd expects that index minus
    // one, so subtract one if any peer runs etcd.
    let has_etcd_peer = call.services.actors.peers().oldest_etcd().is_some();
    let token = match split_token(token.reveal()) {
        Some((letters, index)) if has_etcd_peer => format!("{letters}.{}", index - 1),
        _ => token.reveal().to_owned(),
    };
    Ok((call.header(applied.revision, applied.term), token))
}

fn random_letters() -> String {
    let mut random = rand::rng();
    let mut letters = String::with_capacity(TOKEN_LETTERS);
    for _ in 0..TOKEN_LETTERS {
        let letter = char::from(random.random_range(b'a'..=b'z'));
        letters.push(if random.random() { letter.to_ascii_uppercase() } else { letter });
    }
    letters
}
