//! The advice of `castd check` on requests that etcd and castd would apply differently.

use std::collections::BTreeMap;

use bytes::Bytes;
use castd_proto::authpb::permission::Type;
use castd_storage::auth::{AuthState, ORDERED_PERMISSIONS_MAX};
use castd_storage::mixed::{Difference, EtcdRelease};

/// For each difference between older etcd releases and castd, what to avoid while a peer runs such
/// a release.
const TO_AVOID: [(Difference, &str); 3] = [
    (Difference::TxnPermissions, "do not enable authentication"),
    (Difference::LearnerUpdate, "do not run 'member update' for a learner"),
    (
        Difference::NestedPutWithoutSpace,
        "send no transaction whose puts are all in nested transactions while NOSPACE is raised",
    ),
];

/// The note about calls for which castd requires a login. Older etcd releases serve these calls to
/// anyone, even while authentication is enabled.
pub(super) const CALLS_THAT_NEED_A_LOGIN: &str = "authentication is enabled. Like current releases of etcd, \
    castd refuses calls that older releases serve without a login.\n    \
    These need a login: MemberList, Status, Alarm, LeaseGrant, LeaseRevoke, LeaseKeepAlive, LeaseTimeToLive, LeaseLeases.\n    \
    These need the role root: Compact, MoveLeader, Downgrade, and raising or disarming an alarm.\n    \
    Update Patroni to 4.1.1 or newer first: older versions list the members without a login, and lose their primary.\n    \
    eetcd, the client of RabbitMQ and EMQX, asks for the status before its login in some versions, such as 0.3.6, and cannot connect";

/// Returns one line of advice for each operation that must be avoided while a peer runs the etcd
/// `release`.
pub(super) fn operations_to_avoid(release: EtcdRelease) -> impl Iterator<Item = String> {
    TO_AVOID.into_iter().filter_map(move |(difference, advice)| {
        let fix = release.fix_for(difference)?;
        Some(format!("beside etcd {release}, {advice} (fixed in {fix})"))
    })
}

/// Returns `etcdctl` commands that split `role`. They move the permissions that etcd and castd may
/// order differently into new roles. Each new role is small enough that etcd and castd order its
/// permissions in the same way. The commands grant before they revoke, so no user loses a
/// permission at any step.
pub(super) fn commands_to_split(auth: &AuthState, role: &str) -> Vec<String> {
    // Merge the permissions on each key range. If their types differ, the result is read-write.
    let mut ranges: BTreeMap<(Bytes, Bytes), Type> = BTreeMap::new();
    for permission in auth.ambiguous_permissions(role) {
        let kind = permission.perm_type();
        let merged = ranges.entry((permission.key, permission.range_end)).or_insert(kind);
        if *merged != kind {
            *merged = Type::Readwrite;
        }
    }
    let ranges = Vec::from_iter(ranges);
    let role_names = (2..).map(|number| format!("{role}-{number}"));
    let unused_names =
        role_names.filter(|name| auth.role(name).is_err()).map(|name| quote(name.as_bytes()));
    let has_role = |name: &&String| auth.user(name).is_some_and(|user| user.roles.contains(role));
    let mut commands = Vec::new();
    for (chunk, new_role) in ranges.chunks(ORDERED_PERMISSIONS_MAX).zip(unused_names) {
        commands.push(format!("role add -- {new_role}"));
        for (range, kind) in chunk {
            let role_and_type = format!("{new_role} {}", kind.as_str_name().to_lowercase());
            commands.push(format!("role grant-permission {}", arguments(&role_and_type, range)));
        }
        for user in auth.user_names().filter(has_role) {
            commands.push(format!("user grant-role -- {} {new_role}", quote(user.as_bytes())));
        }
    }
    for (range, _) in &ranges {
        let quoted_role = quote(role.as_bytes());
        commands.push(format!("role revoke-permission {}", arguments(&quoted_role, range)));
    }
    commands.into_iter().map(|command| format!("etcdctl {command}")).collect()
}

/// Formats the arguments of `role grant-permission` or `role revoke-permission` for a key range.
/// `before_key` holds the arguments that precede the key: the role name and, for a grant, the
/// permission type. A range end of `\0` becomes `--from-key`, because a command line cannot contain
/// a NUL byte.
fn arguments(before_key: &str, (key, end): &(Bytes, Bytes)) -> String {
    match (&key[..], &end[..]) {
        ([0], [0]) => format!("--from-key -- {before_key} ''"),
        (key, [0]) => format!("--from-key -- {before_key} {}", quote(key)),
        (key, []) => format!("-- {before_key} {}", quote(key)),
        (key, end) => format!("-- {before_key} {} {}", quote(key), quote(end)),
    }
}

/// Quotes `bytes` as one word for bash, with control characters escaped.
fn quote(bytes: &[u8]) -> String {
    let is_plain = bytes.iter().all(|byte| byte.is_ascii_alphanumeric() || b"/-_.".contains(byte));
    let text = bytes.escape_ascii();
    if is_plain && !bytes.is_empty() { text.to_string() } else { format!("$'{text}'") }
}
