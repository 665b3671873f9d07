//! Requests for which an entry of castd has another effect than an entry of etcd.
//!
//! A raft log entry must have the same effect on every member and on every replay, so the rules for
//! castd's stored entries cannot change. Therefore:
//! - An entry that castd has proposed is applied by castd's rules.
//! - An entry that etcd has proposed is applied by etcd's rules.
//! - castd proposes only entries that have the same effect under both sets of rules.
//!
//! | request | etcd's rules | castd's rules | proposed instead |
//! |---|---|---|---|
//! | negative revision in a transaction | refused below the compact revision | reads the newest revision | revision 0, or a revision that both refuse |
//! | grant of a permission that is not the first with its key | adds a second permission | replaces the permission | a revocation, then the grant |
//! | range in a transaction whose `range_end` sorts before its `key` | permitted for some sets of permissions; see `auth/inverted_range.rs` | permitted if access to `key` is permitted | the empty range at that key |

use bytes::Bytes;
use castd_proto::etcdserverpb::request_op::Request;
use castd_proto::etcdserverpb::{PutRequest, RequestHeader, RequestOp, TxnRequest};

/// A placeholder in proposals for a negative revision that etcd would refuse. castd's rules refuse
/// the placeholder too, because it is a future revision.
const REFUSED_REVISION: i64 = i64::MAX;

/// Whether a raft log entry is applied by castd's rules or by etcd's rules.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rules {
    /// castd has proposed the entry.
    Castd,
    /// etcd has proposed the entry.
    Etcd,
}

impl Rules {
    /// Returns the rules for an entry, given its request header. Only castd sets `proposer`, so 0
    /// means that etcd proposed the entry.
    pub fn of(header: &RequestHeader) -> Self {
        if header.proposer == 0 { Self::Etcd } else { Self::Castd }
    }

    /// Rewrites a committed transaction for the store, which implements only etcd's rules. If castd
    /// proposed the transaction, negative revisions mean 'the newest revision', so they become 0.
    pub fn translate_txn(self, txn: &mut TxnRequest) {
        if self == Self::Castd {
            replace_revisions(txn, &|revision| match revision {
                // `prepare_txn` put this placeholder in place of a negative revision. Make it
                // negative again, so that the client gets the same error as from etcd.
                REFUSED_REVISION => i64::MIN,
                _ => revision.max(0),
            });
        }
    }
}

/// Rewrites a client's transaction before it is proposed, so that it has the same effect under the
/// rules of etcd and of castd.
pub fn prepare_txn(txn: &mut TxnRequest, compact_revision: i64) {
    replace_revisions(txn, &|revision| {
        // etcd refuses a negative revision if it is below the compact revision.
        let is_refused_negative_revision = revision < compact_revision.min(0);
        if is_refused_negative_revision {
            REFUSED_REVISION
        } else {
            // Other negative revisions become 0 (the newest revision). The upper bound keeps a
            // client's revision from being mistaken for `REFUSED_REVISION`.
            revision.clamp(0, REFUSED_REVISION - 1)
        }
    });
    replace_inverted_ranges(txn);
}

/// Whether a range ends before it starts.
pub(crate) fn is_inverted(key: &[u8], range_end: &[u8]) -> bool {
    // An empty end selects a single key, and `\0` selects all keys from `key` on.
    let is_special_end = matches!(range_end, [] | [0]);
    !is_special_end && range_end < key
}

/// If a range's `range_end` sorts before its `key`, sets `range_end` to `key`. This gives an empty
/// range.
fn replace_inverted_ranges(txn: &mut TxnRequest) {
    let replace = |key: &Bytes, end: &mut Bytes| {
        if is_inverted(key, end) {
            end.clone_from(key);
        }
    };
    for compare in &mut txn.compare {
        replace(&compare.key, &mut compare.range_end);
    }
    for op in txn.success.iter_mut().chain(&mut txn.failure) {
        match &mut op.request {
            Some(Request::RequestRange(range)) => replace(&range.key, &mut range.range_end),
            Some(Request::RequestDeleteRange(range)) => replace(&range.key, &mut range.range_end),
            Some(Request::RequestTxn(nested)) => replace_inverted_ranges(nested),
            _ => {}
        }
    }
}

/// Whether any branch of a transaction has a put.
pub fn has_put(txn: &TxnRequest) -> bool {
    let is_put = |op: &RequestOp| match &op.request {
        Some(Request::RequestPut(_)) => true,
        Some(Request::RequestTxn(inner)) => has_put(inner),
        _ => false,
    };
    txn.success.iter().chain(&txn.failure).any(is_put)
}

/// Whether `ops` puts a key that an earlier open-ended deletion (`range_end` is `\0`) covers.
/// etcd's check for duplicate keys misses this case. Puts for which `matches` returns false are
/// ignored.
pub fn puts_deleted_key(ops: &[RequestOp], matches: fn(&PutRequest) -> bool) -> bool {
    find_deleted_put(ops, matches, &mut None)
}

/// Whether `ops`, or a transaction nested in them, puts a key that an earlier open-ended deletion
/// covers. Only puts that satisfy `matches` count. `deleted_from` tracks the lowest start key of
/// the open-ended deletions seen so far.
fn find_deleted_put<'a>(
    ops: &'a [RequestOp],
    matches: fn(&PutRequest) -> bool,
    deleted_from: &mut Option<&'a Bytes>,
) -> bool {
    for op in ops {
        match &op.request {
            Some(Request::RequestDeleteRange(delete)) if delete.range_end[..] == [0] => {
                *deleted_from = lowest_key(*deleted_from, Some(&delete.key));
            }
            Some(Request::RequestPut(put))
                if matches(put) && deleted_from.is_some_and(|first| *first <= put.key) =>
            {
                return true;
            }
            Some(Request::RequestTxn(nested)) => {
                // Only one branch runs, so each branch is checked without the other's deletions.
                // Later operations are checked against the deletions of both branches.
                let mut failure_deleted_from = *deleted_from;
                if find_deleted_put(&nested.success, matches, deleted_from)
                    || find_deleted_put(&nested.failure, matches, &mut failure_deleted_from)
                {
                    return true;
                }
                *deleted_from = lowest_key(*deleted_from, failure_deleted_from);
            }
            _ => {}
        }
    }
    false
}

/// The lower of two optional keys. Returns `None` only if both are `None`.
fn lowest_key<'a>(one: Option<&'a Bytes>, other: Option<&'a Bytes>) -> Option<&'a Bytes> {
    match (one, other) {
        (Some(one), Some(other)) => Some(one.min(other)),
        _ => one.or(other),
    }
}

/// Applies `replace` to the revision of each range request, including those in nested transactions.
fn replace_revisions(txn: &mut TxnRequest, replace: &impl Fn(i64) -> i64) {
    for op in txn.success.iter_mut().chain(&mut txn.failure) {
        match &mut op.request {
            Some(Request::RequestRange(range)) => range.revision = replace(range.revision),
            Some(Request::RequestTxn(nested)) => replace_revisions(nested, replace),
            _ => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use castd_proto::etcdserverpb::RangeRequest;

    use super::*;

    fn txn_of(request: Request) -> TxnRequest {
        TxnRequest { success: vec![RequestOp { request: Some(request) }], ..Default::default() }
    }

    fn read_at(revision: i64) -> TxnRequest {
        txn_of(Request::RequestRange(RangeRequest { revision, ..Default::default() }))
    }

    #[test]
    fn negative_revision_in_an_old_log_still_reads_the_newest_revision() {
        for (rules, expected) in [(Rules::Castd, 0), (Rules::Etcd, -5)] {
            let mut txn = read_at(-5);
            rules.translate_txn(&mut txn);
            assert_eq!(txn, read_at(expected));
        }
    }
}
