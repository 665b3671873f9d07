//! Some details of how etcd applies an entry depend on the release that a member runs, and not on
//! the cluster version. [`PeerRules`] tell castd which behavior to follow.
//!
//! How castd applies an entry must depend on the log alone, so the rules are stored in the log too.
//! When the current rules do not match the releases that the peers run, a member proposes new
//! rules, which hold from that entry on. The entry is disguised as a range request, so that etcd
//! ignores it. A log without such entries replays as it did before the rules existed.

use castd_proto::etcdserverpb::RangeRequest;
use castd_proto::etcdserverpb::internal_raft_request::Op;

use super::Program;
use crate::EtcdVersion;

/// A change of the [`PeerRules`] is logged as a range request for this key. The request's field
/// `limit` holds the new rules, as the bit flags below.
const KEY: &[u8] = b"castd: peer rules";
const CHECKS_OUTER_RANGES: i64 = 1;
const BESIDE_3_5: i64 = 2;

/// Switches that make castd apply log entries with the same results as its current etcd peers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PeerRules {
    /// Whether a failing *outer range* (a range request that is not in a nested transaction) makes
    /// castd refuse a transaction that an etcd member has proposed.
    ///
    /// etcd 3.7 always refuses such a transaction. An older etcd refuses it only if it has proposed
    /// the transaction itself. So this rule matters only below cluster version 3.7.
    pub checks_outer_ranges: bool,
    /// Whether castd imitates two quirks of etcd 3.5:
    ///
    /// - An update of a v2 directory is refused.
    /// - Alarms of one type (NOSPACE or CORRUPT) can *lift* the alarms of the other type. Lifted
    ///   alarms stay listed, but no longer block writes. This happens when the first alarm of a
    ///   type is raised, or the last alarm of a type is disarmed.
    pub is_beside_3_5: bool,
}

impl PeerRules {
    /// The rules for a state that was imported from etcd. `version` is the state's cluster version.
    pub(crate) fn of_etcd(version: Option<EtcdVersion>) -> Self {
        Self { checks_outer_ranges: false, is_beside_3_5: version == Some(EtcdVersion::V3_5) }
    }

    /// Computes new rules from the programs (castd or an etcd release) that the peers run. `None`
    /// in `peers` stands for a peer that is not connected. If a rule would depend on such a peer,
    /// it keeps its value from `self`.
    pub fn for_peers(self, peers: &[Option<Program>]) -> Self {
        let etcds: Vec<EtcdVersion> =
            peers.iter().flatten().filter_map(|peer| peer.etcd_version()).collect();
        let are_all_known = !peers.contains(&None);
        let checks_outer_ranges = if etcds.contains(&EtcdVersion::V3_7) {
            true
        } else if are_all_known && !etcds.is_empty() {
            // An older etcd checks outer ranges only in its own proposals. If there is only one
            // etcd member, all transactions from etcd are its own, so it checks all of them.
            etcds.len() == 1
        } else {
            self.checks_outer_ranges
        };
        let is_beside_3_5 = match etcds.iter().max() {
            Some(newest) => *newest == EtcdVersion::V3_5,
            None => self.is_beside_3_5 && !are_all_known,
        };
        Self { checks_outer_ranges, is_beside_3_5 }
    }

    /// Encodes these rules as an operation for the raft log: a range request for a reserved key,
    /// with the rules as bit flags in `limit`.
    pub fn to_op(self) -> Op {
        let mut limit = 0;
        if self.checks_outer_ranges {
            limit |= CHECKS_OUTER_RANGES;
        }
        if self.is_beside_3_5 {
            limit |= BESIDE_3_5;
        }
        Op::Range(RangeRequest { key: KEY.into(), limit, ..RangeRequest::default() })
    }

    /// Decodes the rules from an operation in the raft log. Returns `None` unless `op` is the
    /// special range request that [`Self::to_op`] builds, with the rules as bit flags in `limit`.
    pub fn from_op(op: &Op) -> Option<Self> {
        let Op::Range(range) = op else { return None };
        (range.key == KEY).then_some(Self {
            checks_outer_ranges: range.limit & CHECKS_OUTER_RANGES != 0,
            is_beside_3_5: range.limit & BESIDE_3_5 != 0,
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::mixed::EtcdRelease;

    #[test]
    fn rules_follow_the_known_peers() {
        let rules =
            |checks_outer_ranges, is_beside_3_5| PeerRules { checks_outer_ranges, is_beside_3_5 };
        let peer = |name| match name {
            "castd" => Some(Program::Castd),
            name => EtcdRelease::parse(name).map(Program::Etcd),
        };
        for (before, peers, after) in [
            (rules(false, false), ["castd", "castd"], rules(false, false)),
            (rules(false, false), ["3.6.4", "3.7.1"], rules(true, false)),
            (rules(false, false), ["unknown", "3.7.1"], rules(true, false)),
            (rules(true, false), ["3.6.4", "3.6.4"], rules(false, false)),
            (rules(true, false), ["3.6.4", "unknown"], rules(true, false)),
            (rules(false, false), ["3.5.21", "castd"], rules(true, true)),
            (rules(false, true), ["3.5.21", "3.6.4"], rules(false, false)),
            (rules(false, true), ["castd", "unknown"], rules(false, true)),
            (rules(true, true), ["castd", "castd"], rules(true, false)),
        ] {
            assert_eq!(before.for_peers(&peers.map(peer)), after, "{peers:?}");
            assert_eq!(PeerRules::from_op(&after.to_op()), Some(after));
        }
    }
}
