//! Encodes the parts of [`ClusterState`] that have no field in version 3 of the `StoreMeta`
//! encoding.
//!
//! These parts are stored as *marks*. A mark is a fake id in the set of removed members: [`FIRST`]
//! plus a number from the table below. The reason is that castd 0.1 must be able to install the
//! snapshots of newer members, and the encoding has no other place for data that castd 0.1 ignores.
//!
//! | number | meaning |
//! |---|---|
//! | 4 to 7 | a downgrade to etcd 3.4 to 3.7 is in progress |
//! | 64 | [`PeerRules::checks_outer_ranges`] |
//! | 65 | [`PeerRules::is_beside_3_5`] |
//! | 96 + n | alarm type n is in [`ClusterState::lifted_alarms`] |
//! | 128 + n | the member at position n, in order of ids, is in [`ClusterState::unlisted_learners`]. It is encoded with `is_learner` set |

use std::collections::BTreeSet;

use crate::cluster::ClusterState;
use crate::mixed::PeerRules;
use crate::{EtcdVersion, MemberId};

/// The member id that stands for the mark with number 0.
const FIRST: u64 = u64::from_be_bytes(*b"down\0\0\0\0");
const CHECKS_OUTER_RANGES: u64 = 64;
const BESIDE_3_5: u64 = 65;
const LIFTED_ALARMS: u64 = 96;
const UNLISTED_LEARNERS: u64 = 128;
/// The numbers of all marks are below this.
const END: u64 = 256;

/// A copy of the state with its marks added; `None` if the state needs no marks.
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
    for member in marked.members.values_mut() {
        member.is_learner |= unlisted.contains(&member.id);
    }
    Some(marked)
}

/// Removes the marks from `cluster.removed`, and sets the fields that the marks stand for.
pub(crate) fn decode(cluster: &mut ClusterState) {
    let marks = cluster.removed.extract_if(mark(0)..mark(END), |_| true);
    let numbers: BTreeSet<u64> = marks.map(|id| id.get() - FIRST).collect();
    // The mark of a downgrade has the lowest number. No other mark is a valid minor version.
    cluster.downgrade.0 = numbers.first().and_then(|first| EtcdVersion::from_minor(*first as u32));
    cluster.peer_rules.0 = PeerRules {
        checks_outer_ranges: numbers.contains(&CHECKS_OUTER_RANGES),
        is_beside_3_5: numbers.contains(&BESIDE_3_5),
    };
    let lifted = numbers.range(LIFTED_ALARMS..UNLISTED_LEARNERS);
    cluster.lifted_alarms.0 = lifted.copied().map(alarm_type).collect();
    let ids: Vec<MemberId> = cluster.members.keys().copied().collect();
    for (number, id) in (UNLISTED_LEARNERS..END).zip(ids) {
        if numbers.contains(&number) {
            cluster.unlist_learner(id);
        }
    }
}

/// The fake member id of the mark with this number.
fn mark(number: u64) -> MemberId {
    MemberId::new(FIRST + number)
}

/// The alarm type that the mark with this number stands for.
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
