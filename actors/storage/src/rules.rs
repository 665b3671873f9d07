//! Requests that castd 0.1 applies differently from etcd.
//!
//! An entry keeps its meaning forever, and during an upgrade both old and new versions of castd
//! apply it. So an entry of castd follows the rules of 0.1, an entry of etcd follows etcd's rules,
//! and castd proposes only entries that have the same effect under both sets of rules.
//!
//! | request | etcd | castd 0.1 | proposed instead |
//! |---|---|---|---|
//! | negative revision in a transaction | refused below the compact revision | reads the newest revision | 0, or a revision that both refuse |
//! | grant of a permission that is not the first with its key | adds a second permission | replaces the permission | a revocation, then the grant |
//! | range in a transaction that ends before its key | permitted for some sets of permissions | permitted if its key is | the empty range at that key |
//! | transaction nested deeper than 100 protobuf messages | applied | stops the member | nothing: the request is refused |

use bytes::Bytes;
use castd_proto::etcdserverpb::request_op::Request;
use castd_proto::etcdserverpb::{PutRequest, RequestHeader, RequestOp, TxnRequest};

/// Stands for a negative revision that etcd refuses. For castd 0.1 it is a future revision.
const REFUSED_REVISION: i64 = i64::MAX;

/// Maximum nesting depth of protobuf messages in an entry that castd 0.1 can decode.
const MESSAGE_LEVELS_MAX: usize = 100;

/// The rules by which an entry is applied.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Rules {
    /// castd has proposed the entry.
    Castd,
    /// etcd has proposed the entry.
    Etcd,
}

impl Rules {
    /// The rules of the entry with this header.
    pub fn of(header: &RequestHeader) -> Self {
        if header.proposer == 0 { Self::Etcd } else { Self::Castd }
    }

    /// Translates a committed transaction for the store, which applies etcd's rules.
    pub fn translate_txn(self, txn: &mut TxnRequest) {
        if self == Self::Castd {
            replace_revisions(txn, &|revision| match revision {
                REFUSED_REVISION => i64::MIN,
                _ => revision.max(0),
            });
        }
    }
}

/// Prepares the transaction of a client for a proposal.
pub fn prepare_txn(txn: &mut TxnRequest, compact_revision: i64) {
    replace_revisions(txn, &|revision| {
        if revision < compact_revision.min(0) {
            REFUSED_REVISION
        } else {
            revision.clamp(0, REFUSED_REVISION - 1)
        }
    });
    replace_inverted_ranges(txn);
}

fn replace_inverted_ranges(txn: &mut TxnRequest) {
    let replace = |key: &Bytes, end: &mut Bytes| {
        if !matches!(end[..], [] | [0]) && *end < *key {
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

/// Whether a branch has a put that satisfies `matches` and whose key an earlier open-ended deletion
/// (`range_end` is `\0`) covers. The check for duplicate keys does not cover such deletions.
pub fn puts_deleted_key(ops: &[RequestOp], matches: fn(&PutRequest) -> bool) -> bool {
    find_deleted_put(ops, matches, &mut None)
}

/// `deleted_from` is the lowest start key of the open-ended deletions seen so far.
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
                let mut in_failure = *deleted_from;
                if find_deleted_put(&nested.success, matches, deleted_from)
                    || find_deleted_put(&nested.failure, matches, &mut in_failure)
                {
                    return true;
                }
                *deleted_from = lowest_key(*deleted_from, in_failure);
            }
            _ => {}
        }
    }
    false
}

fn lowest_key<'a>(one: Option<&'a Bytes>, other: Option<&'a Bytes>) -> Option<&'a Bytes> {
    match (one, other) {
        (Some(one), Some(other)) => Some(one.min(other)),
        _ => one.or(other),
    }
}

/// Whether every version of castd can decode an entry with this transaction.
pub fn is_shallow(txn: &TxnRequest) -> bool {
    message_levels(txn) <= MESSAGE_LEVELS_MAX
}

fn message_levels(txn: &TxnRequest) -> usize {
    let levels = |op: &RequestOp| match &op.request {
        Some(Request::RequestTxn(nested)) => 1 + message_levels(nested),
        _ => 2,
    };
    let deepest = txn.success.iter().chain(&txn.failure).map(levels).max();
    1 + deepest.unwrap_or(usize::from(!txn.compare.is_empty()))
}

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
    use castd_proto::etcdserverpb::internal_raft_request::Op;
    use castd_proto::etcdserverpb::{Compare, InternalRaftRequest, RangeRequest};
    use prost::Message;

    use super::*;
    use crate::log_entry::encode_request;

    fn txn_of(request: Request) -> TxnRequest {
        TxnRequest { success: vec![RequestOp { request: Some(request) }], ..Default::default() }
    }

    fn read_at(revision: i64) -> TxnRequest {
        txn_of(Request::RequestRange(RangeRequest { revision, ..Default::default() }))
    }

    #[test]
    fn txn_is_shallow_exactly_if_prost_decodes_it() {
        let compare = vec![Compare { key: "k".into(), ..Default::default() }];
        for mut txn in
            [TxnRequest::default(), read_at(1), TxnRequest { compare, ..Default::default() }]
        {
            for depth in 0..55 {
                let entry = encode_request(&RequestHeader::default(), Op::Txn(txn.clone()));
                assert_eq!(is_shallow(&txn), InternalRaftRequest::decode(entry).is_ok(), "{depth}");
                txn = txn_of(Request::RequestTxn(txn));
            }
        }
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
