//! Applies changes of users, roles and permissions.

use std::borrow::Cow;
use std::sync::Arc;

use castd_proto::etcdserverpb::internal_raft_request::Op;
use castd_proto::etcdserverpb::{
    AuthRoleGrantPermissionRequest, AuthUserGrantRoleRequest, AuthUserRevokeRoleRequest,
};
use castd_storage::auth::{Access, Secret};
use castd_storage::cluster::ClusterState;
use castd_storage::log_entry::Rules;
use castd_storage::mvcc::Outcome;
use castd_storage::{Error, LogIndex};
use tracing::info;

use super::tokens::TokenChange;

/// Whether the operation is a login or changes the auth state. [`apply`] handles these operations.
pub(super) fn is_auth_operation(op: &Op) -> bool {
    matches!(op, Op::Authenticate(_)) || needs_admin(op)
}

/// Whether the operation requires the role `root`.
fn needs_admin(op: &Op) -> bool {
    matches!(
        op,
        Op::AuthEnable(_)
            | Op::AuthDisable(_)
            | Op::AuthUserAdd(_)
            | Op::AuthUserDelete(_)
            | Op::AuthUserChangePassword(_)
            | Op::AuthUserGrantRole(_)
            | Op::AuthUserRevokeRole(_)
            | Op::AuthRoleAdd(_)
            | Op::AuthRoleDelete(_)
            | Op::AuthRoleGrantPermission(_)
            | Op::AuthRoleRevokePermission(_)
    )
}

/// Finds the tokens to revoke when a snapshot replaces the state `old` with the state `new`. The
/// member never applies the log entries between these states, so it derives their revocations by
/// comparing the states.
///
/// Revoking all tokens instead would break open watch streams, which cannot switch to a new token.
pub(super) fn skipped_revocations(old: &ClusterState, new: &ClusterState) -> Vec<TokenChange> {
    if !new.auth.is_enabled() {
        return vec![TokenChange::Clear];
    }
    let mut changes = Vec::new();
    for name in old.auth.user_names() {
        let old_hash = old.auth.user(name).map(|user| &user.password_hash);
        let new_hash = new.auth.user(name).map(|user| &user.password_hash);
        // The hashes differ if the password was changed, or the user was deleted.
        if old_hash != new_hash {
            changes.push(TokenChange::Revoke { username: name.clone() });
        }
    }
    changes
}

/// Applies a login or a change of the auth state. `index` is the log index of the operation, and
/// `username` is the user who requested it.
///
/// Appends the resulting changes of simple tokens to `token_changes`. For example, deleting a user
/// or changing a password revokes the tokens of that user.
pub(super) fn apply(
    cluster: &mut Arc<ClusterState>,
    op: Op,
    index: LogIndex,
    rules: Rules,
    username: &str,
    access: &Access,
    token_changes: &mut Vec<TokenChange>,
) -> Result<Outcome, Error> {
    if needs_admin(&op) {
        access.check_admin()?;
    }
    if let Op::Authenticate(login) = op {
        cluster.auth.authenticate(&login.name)?;
        // The token ends with the index of this entry. A member that receives the token before it
        // has applied the login thus knows which entry to wait for.
        let token = Secret::from(format!("{}.{index}", login.simple_token));
        token_changes.push(TokenChange::Assign { token: token.clone(), username: login.name });
        return Ok(Outcome::Authenticate(token));
    }
    let state = &mut Arc::make_mut(cluster).auth;
    let was_enabled = state.is_enabled();
    let old_revision = state.revision();
    match &op {
        Op::AuthEnable(_) => state.enable()?,
        Op::AuthDisable(_) => {
            state.disable();
            token_changes.push(TokenChange::Clear);
        }
        Op::AuthUserAdd(request) => state.add_user(request)?,
        Op::AuthUserDelete(request) => {
            state.delete_user(&request.name)?;
            token_changes.push(TokenChange::Revoke { username: request.name.clone() });
        }
        Op::AuthUserChangePassword(request) => {
            state.change_password(request)?;
            token_changes.push(TokenChange::Revoke { username: request.name.clone() });
        }
        Op::AuthUserGrantRole(request) => state.grant_role(&request.user, &request.role)?,
        Op::AuthUserRevokeRole(request) => state.revoke_role(&request.name, &request.role)?,
        Op::AuthRoleAdd(request) => state.add_role(&request.name)?,
        Op::AuthRoleDelete(request) => state.delete_role(&request.role)?,
        Op::AuthRoleGrantPermission(request) => state.grant_permission(rules, request)?,
        Op::AuthRoleRevokePermission(request) => state.revoke_permission(request)?,
        _ => {}
    }
    let has_changed = state.is_enabled() != was_enabled || state.revision() != old_revision;
    if has_changed {
        log_change(&op, username);
    }
    Ok(Outcome::Done)
}

/// Logs a change of the auth state with etcd's messages and fields. The additional field
/// `changed-by` names the user who requested the change.
fn log_change(op: &Op, caller: &str) {
    match op {
        Op::AuthEnable(_) => info!({ "changed-by" = caller }, "enabled authentication"),
        Op::AuthDisable(_) => info!({ "changed-by" = caller }, "disabled authentication"),
        Op::AuthUserAdd(request) => {
            info!({ "user-name" = request.name, "changed-by" = caller }, "added a user");
        }
        Op::AuthUserDelete(request) => {
            info!({ "user-name" = request.name, "changed-by" = caller }, "deleted a user");
        }
        Op::AuthUserChangePassword(request) => {
            info!(
                { "user-name" = request.name, "changed-by" = caller },
                "changed a password of a user"
            );
        }
        Op::AuthUserGrantRole(AuthUserGrantRoleRequest { user, role }) => info!(
            { "user-name" = user, "added-role-name" = role, "changed-by" = caller },
            "granted a role to a user"
        ),
        Op::AuthUserRevokeRole(AuthUserRevokeRoleRequest { name, role }) => info!(
            { "user-name" = name, "revoked-role-name" = role, "changed-by" = caller },
            "revoked a role from a user"
        ),
        Op::AuthRoleAdd(request) => {
            info!({ "role-name" = request.name, "changed-by" = caller }, "created a role");
        }
        Op::AuthRoleDelete(request) => {
            info!({ "role-name" = request.role, "changed-by" = caller }, "deleted a role");
        }
        Op::AuthRoleGrantPermission(AuthRoleGrantPermissionRequest { name, perm: Some(perm) }) => {
            info!(
                // etcd logs the role's name as `user-name`.
                { "user-name" = name, "permission-name" = perm.perm_type().as_str_name(),
                  "key" = %text(&perm.key), "range-end" = %text(&perm.range_end),
                  "changed-by" = caller },
                "granted/updated a permission to a user"
            );
        }
        Op::AuthRoleRevokePermission(request) => info!(
            { "role-name" = request.role, "key" = %text(&request.key),
              "range-end" = %text(&request.range_end), "changed-by" = caller },
            "revoked a permission on range"
        ),
        _ => {}
    }
}

fn text(key: &[u8]) -> Cow<'_, str> {
    String::from_utf8_lossy(key)
}
