//! All rules of mixed clusters that depend on the version of etcd.
//!
//! How an entry is *applied* depends on the cluster version and on the [`PeerRules`], which are
//! both in the log. What is *proposed* may also depend on the programs that the peers run. The
//! *outer ranges* of a transaction are its range requests outside nested transactions.
//!
//! | etcd | its rule | castd |
//! |---|---|---|
//! | before 3.7 | only the proposer checks the outer ranges of a transaction | [`remove_outer_ranges`], [`add_range_guards`] |
//! | from 3.6 | has no v2 API | [`check_proposal`], [`check_snapshot`] |
//! | 3.5 | allows one learner | [`max_learners`] |
//! | 3.5 | checks no permissions under an alarm, and cannot take part in a downgrade to 3.4 | [`check_proposal`] |
//! | 3.5 | updates no v2 directory; one type of alarm lifts the other | [`PeerRules::is_beside_3_5`] |
//! | older patch releases | each [`Difference`] | [`check_proposal`], [`check_update`], [`check_permissions`] |

mod peer_rules;
mod release;

use std::cell::RefCell;

use castd_proto::etcdserverpb::internal_raft_request::Op;
use castd_proto::etcdserverpb::request_op::Request;
use castd_proto::etcdserverpb::{AlarmType, PutRequest, RangeRequest, RequestOp, TxnRequest};

pub use peer_rules::PeerRules;
pub use release::{Difference, EtcdRelease, Program};

use crate::auth::{Access, Caller};
use crate::cluster::ClusterState;
use crate::mvcc::check_txn_access;
use crate::rules::{has_put, puts_deleted_key};
use crate::{Error, EtcdVersion, MemberId};

/// The number of learners that this version allows with `--max-learners` set to `configured`.
pub fn max_learners(etcd: EtcdVersion, configured: u32) -> u32 {
    if etcd < EtcdVersion::V3_6 { 1 } else { configured }
}

/// Checks that a peer can apply an operation with the same result as castd. `peer` is `None` for a
/// peer that was never connected: such a peer may be an etcd of the cluster's version.
///
/// # Errors
/// The error for the client.
pub fn check_proposal(
    op: &Op,
    caller: &Caller,
    cluster: &ClusterState,
    peer: Option<Program>,
) -> Result<(), Error> {
    let etcd = match peer {
        Some(peer) => peer.etcd_version(),
        None => cluster.minor_version(),
    };
    let Some(etcd) = etcd else { return Ok(()) };
    let is_3_4 = |version: &str| version.parse() == Ok(EtcdVersion::V3_4);
    match op {
        // An unknown peer has the v2 API if the cluster has v2 keys: an etcd without that API
        // cannot be in such a cluster.
        Op::V2(_) if etcd >= EtcdVersion::V3_6 && (peer.is_some() || !cluster.v2.0.has_keys()) => {
            Err(Error::NotCapable)
        }
        Op::DowngradeInfoSet(downgrade) if is_3_4(&downgrade.ver) => Err(Error::NotCapable),
        Op::ClusterVersionSet(version) if is_3_4(&version.ver) => Err(Error::NotCapable),
        Op::Txn(txn)
            if [&txn.success, &txn.failure].iter().any(|ops| puts_deleted_key(ops, |_| true)) =>
        {
            Err(Error::DuplicateKey)
        }
        Op::Txn(txn)
            if cluster.enforces_alarm(AlarmType::Nospace)
                && peer.is_none_or(|peer| peer.has(Difference::NestedPutWithoutSpace))
                && has_only_nested_puts(txn) =>
        {
            Err(Error::NoSpace)
        }
        Op::Txn(_) | Op::DeleteRange(_) | Op::LeaseRevoke(_)
            if etcd == EtcdVersion::V3_5 && cluster.has_alarm(AlarmType::Nospace) =>
        {
            cluster.auth.access(caller).check_admin().map_err(|_| Error::NoSpace)
        }
        _ => Ok(()),
    }
}

/// Whether a transaction contains a nested transaction.
pub fn has_nested_txn(txn: &TxnRequest) -> bool {
    outer_requests(txn).any(|request| matches!(request, Request::RequestTxn(_)))
}

fn has_only_nested_puts(txn: &TxnRequest) -> bool {
    has_put(txn) && !outer_requests(txn).any(|request| matches!(request, Request::RequestPut(_)))
}

fn outer_requests(txn: &TxnRequest) -> impl Iterator<Item = &Request> {
    txn.success.iter().chain(&txn.failure).filter_map(|op| op.request.as_ref())
}

/// Checks that a peer applies the update of a member as castd does.
///
/// # Errors
/// [`Error::LearnerUpdateUnsafe`].
pub fn check_update(id: MemberId, cluster: &ClusterState, peer: Program) -> Result<(), Error> {
    let is_learner = cluster.members.get(&id).is_some_and(|member| member.is_learner);
    if is_learner && peer.has(Difference::LearnerUpdate) {
        Err(Error::LearnerUpdateUnsafe)
    } else {
        Ok(())
    }
}

/// Checks the permissions for a transaction before it is proposed, for peers with
/// [`Difference::TxnPermissions`]. Returns the leases of the transaction's puts: the caller must
/// also be allowed to write the keys attached to these leases.
///
/// # Errors
/// The errors of the checks in [`Access`].
pub fn check_permissions(txn: &TxnRequest, access: &Access) -> Result<Vec<i64>, Error> {
    let leases = RefCell::new(Vec::new());
    check_txn_access(txn, access, &|put: &PutRequest| {
        if put.lease != 0 {
            leases.borrow_mut().push(put.lease);
        }
        access.check_write(&put.key, b"")?;
        if put.prev_kv { access.check_read(&put.key, b"") } else { Ok(()) }
    })?;
    Ok(leases.into_inner())
}

/// Why an etcd peer cannot install a snapshot of the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Incompatible {
    /// The cluster version is newer than the etcd.
    #[error("the peer is older than the cluster version {0}: downgrade the cluster first")]
    ClusterVersion(EtcdVersion),
    /// The etcd has no v2 API.
    #[error("the cluster has keys of the v2 API, which etcd has only before 3.6")]
    V2Keys,
}

/// Checks that an etcd can install a snapshot. Returns the version in which to write the snapshot.
///
/// # Errors
/// [`Incompatible`].
pub fn check_snapshot(
    cluster: &ClusterState,
    etcd: EtcdVersion,
) -> Result<EtcdVersion, Incompatible> {
    match cluster.minor_version().unwrap_or(etcd) {
        version if version > etcd => Err(Incompatible::ClusterVersion(version)),
        _ if etcd >= EtcdVersion::V3_6 && cluster.v2.0.has_visible_keys() => {
            Err(Incompatible::V2Keys)
        }
        version => Ok(version),
    }
}

fn skips_outer_ranges(cluster: &ClusterState) -> bool {
    cluster.minor_version().is_some_and(|version| version < EtcdVersion::V3_7)
}

/// Whether a transaction that etcd has proposed is applied with its outer ranges.
pub fn checks_outer_ranges(cluster: &ClusterState) -> bool {
    !skips_outer_ranges(cluster) || cluster.peer_rules.0.checks_outer_ranges
}

/// Removes the outer ranges from a transaction that etcd has proposed, if the other etcd members
/// skip them too.
pub fn remove_outer_ranges(txn: &mut TxnRequest, cluster: &ClusterState) {
    if !checks_outer_ranges(cluster) {
        for ops in [&mut txn.success, &mut txn.failure] {
            ops.retain(|op| !matches!(op.request, Some(Request::RequestRange(_))));
        }
    }
}

/// Makes all members refuse a transaction if one of its outer ranges is not permitted, compacted or
/// in the future. Each branch gets a last operation that repeats its ranges in a nested
/// transaction, where every version checks them. Returns whether these guards were added: the
/// client must not see their responses.
pub fn add_range_guards(txn: &mut TxnRequest, cluster: &ClusterState) -> bool {
    if !skips_outer_ranges(cluster) {
        return false;
    }
    let guards = [&txn.success, &txn.failure].map(|ops| guard(ops, cluster.auth.is_enabled()));
    if guards.iter().all(|guard| *guard == TxnRequest::default()) {
        return false;
    }
    for (ops, guard) in [&mut txn.success, &mut txn.failure].into_iter().zip(guards) {
        ops.push(RequestOp { request: Some(Request::RequestTxn(guard)) });
    }
    true
}

/// A transaction that fails exactly when a range in `ops` fails, and reads no values.
fn guard(ops: &[RequestOp], has_auth: bool) -> TxnRequest {
    let mut guard = TxnRequest::default();
    for op in ops {
        let Some(Request::RequestRange(range)) = &op.request else { continue };
        if range.revision != 0 {
            let count = RangeRequest {
                key: range.key.clone(),
                revision: range.revision,
                count_only: true,
                ..RangeRequest::default()
            };
            guard.success.push(RequestOp { request: Some(Request::RequestRange(count)) });
        }
        if has_auth {
            // This branch never runs, but its permissions are checked.
            guard.failure.push(op.clone());
        }
    }
    guard
}

#[cfg(test)]
mod tests {
    use castd_proto::etcdserverpb::V2Request;

    use super::*;

    fn cluster(version: &str) -> ClusterState {
        ClusterState { version: Some(version.to_owned()), ..ClusterState::default() }
    }

    #[test]
    fn v2_request_needs_peers_with_that_api() {
        let etcd = |text| EtcdRelease::parse(text).map(Program::Etcd);
        for (version, peer, is_allowed) in [
            ("3.7.0", Some(Program::Castd), true),
            ("3.7.0", None, false),
            ("3.5.0", None, true),
            ("3.5.0", etcd("3.5.33"), true),
            ("3.5.0", etcd("3.6.14"), false),
        ] {
            let op = Op::V2(V2Request::default());
            let checked = check_proposal(&op, &Caller::internal(), &cluster(version), peer);
            assert_eq!(checked.is_ok(), is_allowed, "{version} {peer:?}");
        }
    }

    #[test]
    fn snapshot_has_the_cluster_version_unless_the_peer_is_older() {
        let check = |etcd| check_snapshot(&cluster("3.6.0"), etcd);
        assert_eq!(check(EtcdVersion::V3_7), Ok(EtcdVersion::V3_6));
        assert_eq!(check(EtcdVersion::V3_5), Err(Incompatible::ClusterVersion(EtcdVersion::V3_6)));
    }
}
