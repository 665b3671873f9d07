//! Encodes the parts of [`ClusterState`] that have no field in version 3 of the `StoreMeta`
//! encoding.
//!
//! Stored checkpoints and the snapshots of the last release have these parts in the set of removed
//! members. Each part is a fake member id, called a *mark*: [`FIRST`] plus a number from the table
//! below.
//!
//! | number | meaning |
//! |---|---|
//! | 4 to 7 | a downgrade to etcd 3.4 to 3.7 is in progress |
//! | 64 | [`PeerRules::checks_outer_ranges`] |
//! | 65 | [`PeerRules::is_beside_3_5`] |
//! | 96 + n | alarm type n is in [`ClusterState::lifted_alarms`] |
//! | 128 + n | the member at position n, in order of ids, is in [`ClusterState::unlisted_learners`]. It is encoded with `is_learner` set |
//!
//! **Add no further kind of mark.** Add the next field in this way:
//!
//! 1. Define `META_VERSION` 5: today's fields, followed by one protobuf message. Put the new field,
//!    the five marks and the v2 keys into that message. A later field that old members may ignore
//!    then needs only a new tag.
//! 2. Keep reading versions 2 to 4.
//! 3. Send version 5 only to a peer that says that it reads it, because a cluster upgrades member
//!    by member.
//! 4. Raise the manifest's `FORMAT`, so that an older castd refuses the directory clearly. Add a
//!    fixture to `tests/go/releaseddata/testdata`, and a line to CHANGELOG.md.

use std::collections::BTreeSet;

use crate::cluster::ClusterState;
use crate::mixed::PeerRules;
use crate::{EtcdVersion, MemberId};

/// The first of the fake member ids (*marks*) that store extra state in the set of removed members.
/// Each mark is this id plus the mark's number.
const FIRST: u64 = u64::from_be_bytes(*b"down\0\0\0\0");
const CHECKS_OUTER_RANGES: u64 = 64;
const BESIDE_3_5: u64 = 65;
const LIFTED_ALARMS: u64 = 96;
const UNLISTED_LEARNERS: u64 = 128;
/// The fake member ids (marks) range from `FIRST` up to, but not including, `FIRST + END`.
const END: u64 = 256;

/// Returns a copy of `cluster` in which fake ids in `removed` (marks) represent the fields that
/// bincode skips. Returns `None` if none of these fields is set.
pub(crate) fn encode(cluster: &ClusterState) -> Option<ClusterState> {
    let PeerRules { checks_outer_ranges, is_beside_3_5 } = cluster.peer_rules.0;
    let mut numbers: Vec<u64> = Vec::new();
    if let Some(target) = cluster.downgrade.0 {
        numbers.push(u64::from(target.minor()));
    }
    if checks_outer_ranges {
        numbers.push(CHECKS_OUTER_RANGES);
    }
    if is_beside_3_5 {
        numbers.push(BESIDE_3_5);
    }
    for number in LIFTED_ALARMS..UNLISTED_LEARNERS {
        if cluster.lifted_alarms.0.contains(&alarm_type(number)) {
            numbers.push(number);
        }
    }
    // The number for an unlisted learner is `UNLISTED_LEARNERS` plus its position in `members`.
    let unlisted = &cluster.unlisted_learners.0;
    for (number, id) in (UNLISTED_LEARNERS..END).zip(cluster.members.keys()) {
        if unlisted.contains(id) {
            numbers.push(number);
        }
    }
    if numbers.is_empty() {
        return None;
    }
    let mut marked = cluster.clone();
    marked.removed.extend(numbers.into_iter().map(mark));
    // Store unlisted learners as ordinary learners. `decode` clears their flag again.
    for member in marked.members.values_mut() {
        member.is_learner |= unlisted.contains(&member.id);
    }
    Some(marked)
}

/// Removes the fake member ids (marks) from `cluster.removed`, and restores the fields of `cluster`
/// that these ids represent.
pub(crate) fn decode(cluster: &mut ClusterState) {
    let marks = cluster.removed.extract_if(mark(0)..mark(END), |_| true);
    let numbers: BTreeSet<u64> = marks.map(|id| id.get() - FIRST).collect();
    // During a downgrade, the lowest number is the target's minor version. All other marks have
    // numbers that are too high for a minor version, so `from_minor` returns `None` for them.
    cluster.downgrade.0 = numbers.first().and_then(|first| EtcdVersion::from_minor(*first as u32));
    cluster.peer_rules.0 = PeerRules {
        checks_outer_ranges: numbers.contains(&CHECKS_OUTER_RANGES),
        is_beside_3_5: numbers.contains(&BESIDE_3_5),
    };
    let lifted = numbers.range(LIFTED_ALARMS..UNLISTED_LEARNERS);
    cluster.lifted_alarms.0 = lifted.copied().map(alarm_type).collect();
    // The number for an unlisted learner is `UNLISTED_LEARNERS` plus its position in `members`.
    let ids: Vec<MemberId> = cluster.members.keys().copied().collect();
    for (number, id) in (UNLISTED_LEARNERS..END).zip(ids) {
        if numbers.contains(&number) {
            cluster.unlist_learner(id);
        }
    }
}

/// Converts a number from this module's table into the fake member id that stores it.
fn mark(number: u64) -> MemberId {
    MemberId::new(FIRST + number)
}

/// Converts a number from the range that starts at [`LIFTED_ALARMS`] into its alarm type.
fn alarm_type(number: u64) -> i32 {
    (number - LIFTED_ALARMS) as i32
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cluster::{Alarm, MemberInfo};
    use crate::mvcc::StoreMeta;

    #[test]
    fn marked_state_survives_encoding() {
        let member = |number| {
            let id = MemberId::new(number);
            (id, MemberInfo { id, is_learner: number > 1, ..MemberInfo::default() })
        };
        let mut cluster =
            ClusterState { members: (1..=3).map(member).collect(), ..Default::default() };
        cluster.removed.insert(MemberId::new(9));
        cluster.unlist_learner(MemberId::new(3));
        cluster.downgrade.0 = Some(EtcdVersion::V3_6);
        cluster.set_peer_rules(PeerRules { checks_outer_ranges: true, is_beside_3_5: true });
        cluster.set_alarm(Alarm { kind: 1, member_id: MemberId::new(7) }, true);
        cluster.set_alarm(Alarm { kind: 2, member_id: MemberId::new(7) }, true);
        assert_eq!(cluster.lifted_alarms.0, [1].into());
        assert_eq!(cluster.conf_state().learners, [2, 3]);
        let meta = StoreMeta { cluster, ..StoreMeta::default() };
        assert_eq!(StoreMeta::from_bytes(&meta.to_bytes()), Ok(meta));
    }
}
