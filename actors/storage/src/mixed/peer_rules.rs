//! Rules that in etcd depend on the release that each member runs, not on the cluster version.
//!
//! How castd applies an entry must depend on the log alone. So when the current rules do not fit
//! the programs that the peers run, a member proposes new rules, which hold from that entry on. The
//! entry is a range request, which etcd and castd 0.1 ignore. Logs without such entries replay as
//! they always did.

use castd_proto::etcdserverpb::RangeRequest;
use castd_proto::etcdserverpb::internal_raft_request::Op;

use super::Program;
use crate::EtcdVersion;

/// The key of the range request. Its limit has a bit for each rule.
const KEY: &[u8] = b"castd: peer rules";
const CHECKS_OUTER_RANGES: i64 = 1;
const BESIDE_3_5: i64 = 2;

/// How entries are applied, so that the results match the current etcd peers.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PeerRules {
    /// Whether a transaction that etcd has proposed is refused if one of its outer ranges fails,
    /// even below cluster version 3.7. Every etcd 3.7 refuses such a transaction. Among older
    /// members, only the proposer refuses it.
    pub checks_outer_ranges: bool,
    /// Whether two rules of etcd 3.5 apply. The update of a v2 directory is refused. Raising the
    /// first alarm of a type, or disarming the last, *lifts* the alarms of the other type: they
    /// stay listed, but no longer block writes.
    pub is_beside_3_5: bool,
}

impl PeerRules {
    /// The rules of a state that comes from an etcd with this cluster version.
    pub(crate) fn of_etcd(version: Option<EtcdVersion>) -> Self {
        Self { checks_outer_ranges: false, is_beside_3_5: version == Some(EtcdVersion::V3_5) }
    }

    /// The rules for these peers. A peer that is not connected is `None`; a rule that depends on
    /// such a peer stays as it is.
    pub fn for_peers(self, peers: &[Option<Program>]) -> Self {
        let etcds: Vec<EtcdVersion> =
            peers.iter().flatten().filter_map(|peer| peer.etcd_version()).collect();
        let are_all_known = !peers.contains(&None);
        let checks_outer_ranges = match etcds[..] {
            _ if etcds.contains(&EtcdVersion::V3_7) => true,
            [_, _, ..] if are_all_known => false,
            // The only etcd is the proposer.
            [_] if are_all_known => true,
            _ => self.checks_outer_ranges,
        };
        let is_beside_3_5 = match etcds.iter().max() {
            Some(newest) => *newest == EtcdVersion::V3_5,
            None => self.is_beside_3_5 && !are_all_known,
        };
        Self { checks_outer_ranges, is_beside_3_5 }
    }

    /// The operation that sets these rules.
    pub fn to_op(self) -> Op {
        let limit = i64::from(self.checks_outer_ranges) * CHECKS_OUTER_RANGES
            + i64::from(self.is_beside_3_5) * BESIDE_3_5;
        Op::Range(RangeRequest { key: KEY.into(), limit, ..RangeRequest::default() })
    }

    /// The rules that an operation sets.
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
