//! The advice of `castd check` on requests that etcd and castd would apply differently.

use std::collections::BTreeMap;

use bytes::Bytes;
use castd_actors::auth::{AuthState, ORDERED_PERMISSIONS_MAX};
use castd_actors::mixed::{Difference, EtcdRelease};
use castd_proto::authpb::permission::Type;

const TO_AVOID: [(Difference, &str); 3] = [
    (Difference::TxnPermissions, "do not enable authentication"),
    (Difference::LearnerUpdate, "do not run 'member update' for a learner"),
    (
        Difference::NestedPutWithoutSpace,
        "send no transaction whose puts are all in nested transactions while NOSPACE is raised",
    ),
];

/// The calls that older releases of etcd serve to anyone while authentication is enabled.
pub(super) const CALLS_THAT_NEED_A_LOGIN: &str = "authentication is enabled. Like current releases of etcd, \
    castd refuses calls that older releases serve without a login.\n    \
    These need a login: MemberList, Status, Alarm, LeaseGrant, LeaseRevoke, LeaseKeepAlive, LeaseTimeToLive, LeaseLeases.\n    \
    These need the role root: Compact, MoveLeader, Downgrade, and raising or disarming an alarm.\n    \
    Update Patroni to 4.1.1 or newer first: older versions list the members without a login, and lose their primary.\n    \
    eetcd, the client of RabbitMQ and EMQX, asks for the status before its login in some versions, such as 0.3.6, and cannot connect";

/// The operations to avoid while a peer runs this release.
pub(super) fn operations_to_avoid(release: EtcdRelease) -> impl Iterator<Item = String> {
    TO_AVOID.into_iter().filter_map(move |(difference, advice)| {
        let fix = release.fix_for(difference)?;
        Some(format!("beside etcd {release}, {advice} (fixed in {fix})"))
    })
}

/// Commands that move the ambiguous permissions of a role into new, small roles. No user loses a
/// permission at any step.
pub(super) fn commands_to_split(auth: &AuthState, role: &str) -> Vec<String> {
    let mut ranges: BTreeMap<(Bytes, Bytes), Type> = BTreeMap::new();
    for permission in auth.ambiguous_permissions(role) {
        let kind = permission.perm_type();
        let merged = ranges.entry((permission.key, permission.range_end)).or_insert(kind);
        if *merged != kind {
            *merged = Type::Readwrite;
        }
    }
    let ranges = Vec::from_iter(ranges);
    let names = (2..).map(|number| format!("{role}-{number}"));
    let unused = names.filter(|name| auth.role(name).is_err()).map(|name| quote(name.as_bytes()));
    let has_role = |name: &&String| auth.user(name).is_some_and(|user| user.roles.contains(role));
    let mut commands = Vec::new();
    for (ranges, new) in ranges.chunks(ORDERED_PERMISSIONS_MAX).zip(unused) {
        commands.push(format!("role add -- {new}"));
        for (range, kind) in ranges {
            let names = format!("{new} {}", kind.as_str_name().to_lowercase());
            commands.push(format!("role grant-permission {}", arguments(&names, range)));
        }
        for user in auth.user_names().filter(has_role) {
            commands.push(format!("user grant-role -- {} {new}", quote(user.as_bytes())));
        }
    }
    for (range, _) in &ranges {
        commands
            .push(format!("role revoke-permission {}", arguments(&quote(role.as_bytes()), range)));
    }
    commands.into_iter().map(|command| format!("etcdctl {command}")).collect()
}

/// The arguments of a command for a permission. A range end of `\0` becomes `--from-key`, because a
/// command line cannot contain a zero byte.
fn arguments(names: &str, (key, end): &(Bytes, Bytes)) -> String {
    match (&key[..], &end[..]) {
        ([0], [0]) => format!("--from-key -- {names} ''"),
        (key, [0]) => format!("--from-key -- {names} {}", quote(key)),
        (key, []) => format!("-- {names} {}", quote(key)),
        (key, end) => format!("-- {names} {} {}", quote(key), quote(end)),
    }
}

/// Quotes `bytes` as one word for bash, with control characters escaped.
fn quote(bytes: &[u8]) -> String {
    let is_plain = bytes.iter().all(|byte| byte.is_ascii_alphanumeric() || b"/-_.".contains(byte));
    let text = bytes.escape_ascii();
    if is_plain && !bytes.is_empty() { text.to_string() } else { format!("$'{text}'") }
}
