//! Rules for *mixed clusters*, which have both castd and etcd members. This module has all such
//! rules that depend on the version of etcd.
//!
//! How castd *applies* an entry depends only on the cluster version and on the [`PeerRules`], which
//! are both recorded in the log. What castd *proposes* may also depend on which etcd release each
//! peer runs.
//!
//! The *outer ranges* of a transaction are the range requests directly in its branches, as opposed
//! to the range requests in its nested transactions.
//!
//! | etcd version | behavior of that version | handled by |
//! |---|---|---|
//! | before 3.7 | only the proposer checks the outer ranges of a transaction | [`remove_outer_ranges`], [`add_range_guards`] |
//! | from 3.6 | has no v2 API | [`check_proposal`], [`check_snapshot`] |
//! | 3.5 | allows one learner | [`max_learners`] |
//! | 3.5 | checks no permissions under an alarm, and cannot take part in a downgrade to 3.4 | [`check_proposal`] |
//! | 3.5 | refuses to update a v2 directory; an alarm of one type can stop the other type from blocking writes | [`PeerRules::is_beside_3_5`] |
//! | older patch releases | each [`Difference`] | [`check_proposal`], [`check_update`], [`check_permissions`] |

mod peer_rules;
mod release;

use std::cell::RefCell;
use std::collections::BTreeMap;

use castd_proto::etcdserverpb::internal_raft_request::Op;
use castd_proto::etcdserverpb::request_op::Request;
use castd_proto::etcdserverpb::{AlarmType, PutRequest, RangeRequest, RequestOp, TxnRequest};

use crate::auth::{Access, Caller};
use crate::cluster::ClusterState;
use crate::log_entry::introduced_in;
use crate::mvcc::check_txn_access;
use crate::rules::{has_put, puts_deleted_key};
use crate::{Error, EtcdVersion, MemberId};

pub use peer_rules::PeerRules;
pub use release::{Difference, EtcdRelease, Program};

/// Maximum number of learners in the given etcd version. `configured` is the value of
/// `--max-learners`, which applies only from 3.6 on.
pub fn max_learners(etcd: EtcdVersion, configured: u32) -> u32 {
    if etcd < EtcdVersion::V3_6 { 1 } else { configured }
}

/// Checks that all members support an operation, and would apply it with the same result as this
/// member. `programs` says which peers run castd, and which a release of etcd.
///
/// # Errors
/// [`Error::NotCapable`] if the operation is newer than the cluster, and the errors of
/// [`check_proposal`].
pub fn check_members_can_apply(
    own_id: MemberId,
    cluster: &ClusterState,
    programs: &BTreeMap<MemberId, Program>,
    caller: &Caller,
    op: &Op,
) -> Result<(), Error> {
    // Refuse an operation that is newer than the cluster version, because a member exits when it
    // finds an unknown operation in the log.
    if introduced_in(op).is_some_and(|version| !cluster.is_at_least(version)) {
        return Err(Error::NotCapable);
    }
    for id in cluster.members.keys() {
        if *id != own_id {
            let program = programs.get(id).copied();
            check_proposal(op, caller, cluster, program)?;
        }
    }
    Ok(())
}

/// Checks that a peer would apply `op` with the same result as castd. `peer` is `None` if castd has
/// never been connected to the peer. The peer is then assumed to run etcd at the cluster version.
///
/// # Errors
/// When the results could differ. The operation must not be proposed, and the client gets this
/// error.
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
        // etcd has no v2 API from 3.6 on, so refuse v2 requests. The exception is an unknown peer
        // in a cluster that has v2 keys: etcd 3.6 and later cannot be members of such a cluster.
        Op::V2(_) if etcd >= EtcdVersion::V3_6 && (peer.is_some() || !cluster.v2.0.has_keys()) => {
            Err(Error::NotCapable)
        }
        // An etcd member cannot take part in a downgrade of a mixed cluster to 3.4.
        Op::DowngradeInfoSet(downgrade) if is_3_4(&downgrade.ver) => Err(Error::NotCapable),
        Op::ClusterVersionSet(version) if is_3_4(&version.ver) => Err(Error::NotCapable),
        // A branch deletes an open-ended key range, and then puts a key in that range. etcd's own
        // check for duplicate keys misses this case.
        Op::Txn(txn)
            if [&txn.success, &txn.failure].iter().any(|ops| puts_deleted_key(ops, |_| true)) =>
        {
            Err(Error::DuplicateKey)
        }
        // castd would refuse this transaction because of the alarm, but the peer would apply it.
        Op::Txn(txn)
            if cluster.enforces_alarm(AlarmType::Nospace)
                && peer.is_none_or(|peer| peer.has(Difference::NestedPutWithoutSpace))
                && has_only_nested_puts(txn) =>
        {
            Err(Error::NoSpace)
        }
        // etcd 3.5 checks no permissions under an alarm. So accept these operations only from an
        // administrator, who passes the checks on every member.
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

/// Whether `txn` has puts, and all of them are in nested transactions.
fn has_only_nested_puts(txn: &TxnRequest) -> bool {
    has_put(txn) && !outer_requests(txn).any(|request| matches!(request, Request::RequestPut(_)))
}

/// The requests directly in the two branches of `txn`. Does not descend into nested transactions.
fn outer_requests(txn: &TxnRequest) -> impl Iterator<Item = &Request> {
    txn.success.iter().chain(&txn.failure).filter_map(|op| op.request.as_ref())
}

/// Checks that `peer` would apply an update of the member `id` with the same result as castd.
///
/// # Errors
/// [`Error::LearnerUpdateUnsafe`] if the member is a learner, and the peer would clear its
/// `is_learner` flag.
pub fn check_update(id: MemberId, cluster: &ClusterState, peer: Program) -> Result<(), Error> {
    let is_learner = cluster.members.get(&id).is_some_and(|member| member.is_learner);
    if is_learner && peer.has(Difference::LearnerUpdate) {
        Err(Error::LearnerUpdateUnsafe)
    } else {
        Ok(())
    }
}

/// Checks the permissions for a transaction before it is proposed. This is needed if a peer has
/// [`Difference::TxnPermissions`], and so would skip some checks when it applies the transaction.
///
/// Returns the ids of the leases that the transaction's puts use. The caller must still check that
/// the user may write all keys that are attached to these leases.
///
/// # Errors
/// When `access` does not permit a part of the transaction.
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
    /// The peer's etcd version is older than the cluster version. Holds the cluster version.
    #[error("the peer is older than the cluster version {0}: downgrade the cluster first")]
    ClusterVersion(EtcdVersion),
    /// The cluster has keys of the v2 API, and the peer's etcd version lacks that API.
    #[error("the cluster has keys of the v2 API, which etcd has only before 3.6")]
    V2Keys,
}

/// Checks that a peer with the version `etcd` can install a snapshot of `cluster`. Returns the etcd
/// version whose format the snapshot must have.
///
/// # Errors
/// When the peer is older than the cluster version, or cannot store the cluster's v2 keys.
pub fn check_snapshot(
    cluster: &ClusterState,
    etcd: EtcdVersion,
) -> Result<EtcdVersion, Incompatible> {
    let version = cluster.minor_version().unwrap_or(etcd);
    if version > etcd {
        return Err(Incompatible::ClusterVersion(version));
    }
    if etcd >= EtcdVersion::V3_6 && cluster.v2.0.has_visible_keys() {
        return Err(Incompatible::V2Keys);
    }
    Ok(version)
}

/// Whether the cluster may have an etcd member older than 3.7. When such a member applies another
/// member's transaction, it skips the *outer ranges*: the range requests that are not in a nested
/// transaction.
fn skips_outer_ranges(cluster: &ClusterState) -> bool {
    cluster.minor_version().is_some_and(|version| version < EtcdVersion::V3_7)
}

/// Whether castd checks the *outer ranges* of a transaction that an etcd member has proposed. These
/// are the range requests that are not in a nested transaction. If castd checks them, a failing
/// range request makes the whole transaction fail.
pub fn checks_outer_ranges(cluster: &ClusterState) -> bool {
    !skips_outer_ranges(cluster) || cluster.peer_rules.0.checks_outer_ranges
}

/// Removes the *outer ranges* from a transaction that an etcd member has proposed. These are the
/// range requests that are not in a nested transaction.
///
/// They are removed only if the other etcd members skip them, so that castd gets the same result as
/// these members.
pub fn remove_outer_ranges(txn: &mut TxnRequest, cluster: &ClusterState) {
    if !checks_outer_ranges(cluster) {
        for ops in [&mut txn.success, &mut txn.failure] {
            ops.retain(|op| !matches!(op.request, Some(Request::RequestRange(_))));
        }
    }
}

/// Extends a transaction so that all members refuse it if one of its range requests fails. A range
/// fails if it is not permitted, or if its revision is compacted or in the future.
///
/// Before 3.7, an etcd that has not proposed the transaction skips the ranges directly in its
/// branches. But every version checks ranges in nested transactions. So this function appends a
/// *guard* to each branch: a nested transaction that repeats the branch's ranges.
///
/// Returns whether guards were added. If so, the caller must remove their results from the
/// response.
pub fn add_range_guards(txn: &mut TxnRequest, cluster: &ClusterState) -> bool {
    if !skips_outer_ranges(cluster) {
        return false;
    }
    let has_auth = cluster.auth.is_enabled();
    let guards = [guard(&txn.success, has_auth), guard(&txn.failure, has_auth)];
    let are_guards_empty = guards.iter().all(|guard| *guard == TxnRequest::default());
    if are_guards_empty {
        return false;
    }
    for (ops, guard) in [&mut txn.success, &mut txn.failure].into_iter().zip(guards) {
        ops.push(RequestOp { request: Some(Request::RequestTxn(guard)) });
    }
    true
}

/// Builds the guard for the branch `ops`: a transaction that fails exactly when a range in `ops`
/// would fail. The guard reads no values.
fn guard(ops: &[RequestOp], has_auth: bool) -> TxnRequest {
    let mut guard = TxnRequest::default();
    for op in ops {
        let Some(Request::RequestRange(range)) = &op.request else { continue };
        // Check the revision with a cheap request that only counts one key. Like `range`, it fails
        // if the revision is compacted or in the future.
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
            // Check the permission by putting the request into the failure branch. That branch
            // never runs, because the guard has no comparisons, but its permissions are checked.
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
