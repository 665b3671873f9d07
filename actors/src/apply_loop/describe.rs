//! Describes operations for the audit log. Only the fields that are listed here reach that log.

use std::collections::BTreeMap;
use std::sync::Arc;

use castd_proto::etcdserverpb::internal_raft_request::Op;
use castd_storage::auth::Caller;
use castd_storage::cluster::ClusterState;
use castd_storage::mvcc::{ChangedKeys, OperationKind, Outcome};
use castd_storage::v2::Action;
use castd_storage::{LogIndex, MemberId};

use crate::messages::audit_log::Description;

/// Longer names are shortened.
const NAME_BYTES_MAX: usize = 256;

/// Differs after each change of users, roles, alarms, or keys of the v2 API.
#[derive(PartialEq, Eq)]
struct ClusterFingerprint {
    is_auth_enabled: bool,
    auth_revision: u64,
    alarm_count: usize,
    v2_index: u64,
}

fn fingerprint(cluster: &ClusterState) -> ClusterFingerprint {
    ClusterFingerprint {
        is_auth_enabled: cluster.auth.is_enabled(),
        auth_revision: cluster.auth.revision(),
        alarm_count: cluster.alarms.len(),
        v2_index: cluster.v2.0.index(),
    }
}

/// The description of an operation that ApplyLoop has not applied yet.
pub(super) struct Draft {
    description: Box<Description>,
    before: ClusterFingerprint,
}

impl Draft {
    /// Returns `None` for an operation that the audit log leaves out.
    pub(super) fn new(
        op: &Op,
        index: LogIndex,
        caller: &Caller,
        proposer: MemberId,
        cluster: &ClusterState,
    ) -> Option<Self> {
        let is_expiry = match op {
            // A member revokes a lease by itself only when the lease has expired.
            Op::LeaseRevoke(_) => caller.is_internal(),
            Op::V2(request) => request.method == "SYNC",
            _ => false,
        };
        let user = if caller.is_internal() { Arc::default() } else { Arc::clone(&caller.username) };
        let targets = BTreeMap::from_iter(targets(op)?);
        let keys = ChangedKeys::default();
        let description = Box::new(Description { index, user, proposer, is_expiry, targets, keys });
        Some(Self { description, before: fingerprint(cluster) })
    }

    /// Returns `None` if ApplyLoop has decided the operation, and it has changed nothing.
    pub(super) fn finish(
        self,
        kind: &OperationKind,
        cluster: &ClusterState,
    ) -> Option<Box<Description>> {
        let Self { mut description, before } = self;
        let OperationKind::Decided(outcome) = kind else { return Some(description) };
        match outcome {
            Err(_) | Ok(Outcome::V2(Err(_))) => return None,
            Ok(Outcome::V2(Ok(Some(event)))) => {
                let is_deleted = matches!(event.action, Action::Delete | Action::CompareAndDelete);
                description.keys.add(&event.node.path, is_deleted);
            }
            Ok(_) => {}
        }
        (fingerprint(cluster) != before).then_some(description)
    }
}

/// The entry of a membership change names neither a user nor a proposer.
pub(super) fn of_membership_change(index: LogIndex, member_id: MemberId) -> Box<Description> {
    Box::new(Description {
        index,
        user: Arc::default(),
        proposer: MemberId::NONE,
        is_expiry: false,
        targets: BTreeMap::from([("member", member_id.to_string())]),
        keys: ChangedKeys::default(),
    })
}

fn targets(op: &Op) -> Option<Vec<(&'static str, String)>> {
    let shortened = |name: &str| name[..name.floor_char_boundary(NAME_BYTES_MAX)].to_owned();
    let user = |name: &str| ("user", shortened(name));
    let role = |name: &str| ("role", shortened(name));
    let text = |bytes: &[u8]| shortened(&String::from_utf8_lossy(bytes));
    let range = |key: &[u8], end: &[u8]| vec![("key", text(key)), ("range_end", text(end))];
    let lease = |id: i64| ("lease", format!("{id:016x}"));
    Some(match op {
        Op::DeleteRange(request) if !request.range_end.is_empty() => {
            range(&request.key, &request.range_end)
        }
        Op::Put(_) | Op::DeleteRange(_) | Op::Txn(_) | Op::V2(_) => Vec::new(),
        Op::AuthEnable(_) | Op::AuthDisable(_) => Vec::new(),
        Op::Compaction(request) => vec![("revision", request.revision.to_string())],
        Op::LeaseGrant(request) => vec![lease(request.id)],
        Op::LeaseRevoke(request) => vec![lease(request.id)],
        Op::Alarm(request) => vec![
            ("alarm", request.alarm().as_str_name().to_owned()),
            ("action", request.action().as_str_name().to_owned()),
            ("member", MemberId::new(request.member_id).to_string()),
        ],
        Op::AuthUserAdd(request) => vec![user(&request.name)],
        Op::AuthUserDelete(request) => vec![user(&request.name)],
        Op::AuthUserChangePassword(request) => vec![user(&request.name)],
        Op::AuthUserGrantRole(request) => vec![user(&request.user), role(&request.role)],
        Op::AuthUserRevokeRole(request) => vec![user(&request.name), role(&request.role)],
        Op::AuthRoleAdd(request) => vec![role(&request.name)],
        Op::AuthRoleDelete(request) => vec![role(&request.role)],
        Op::AuthRoleGrantPermission(request) => {
            let granted = request.perm.as_ref()?;
            let kind = ("permission", granted.perm_type().as_str_name().to_owned());
            [range(&granted.key, &granted.range_end), vec![role(&request.name), kind]].concat()
        }
        Op::AuthRoleRevokePermission(request) => {
            [range(&request.key, &request.range_end), vec![role(&request.role)]].concat()
        }
        // Reads, logins, and the members' own bookkeeping.
        Op::Range(_)
        | Op::AuthStatus(_)
        | Op::Authenticate(_)
        | Op::AuthUserGet(_)
        | Op::AuthUserList(_)
        | Op::AuthRoleGet(_)
        | Op::AuthRoleList(_)
        | Op::LeaseCheckpoint(_)
        | Op::ClusterVersionSet(_)
        | Op::ClusterMemberAttrSet(_)
        | Op::DowngradeInfoSet(_) => return None,
    })
}
