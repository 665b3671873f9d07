//! Tells which limits a call counts against.

use castd_common::limits::Measure;
use castd_proto::LIMITS_KEY;
use castd_proto::etcdserverpb::request_op::Request;
use castd_proto::etcdserverpb::{PutRequest, RangeRequest, TxnRequest};
use castd_storage::log_entry::has_put;
use castd_storage::quota::larger_branch_bytes;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Demand {
    /// A call that uses only the key of the rules. It is never limited.
    Rules,
    /// A transaction that deletes, and puts nothing. It is never limited, since it may release a lock.
    Deletion,
    Read,
    /// A write of keys and values of this size.
    Write {
        bytes: u64,
    },
}

impl Demand {
    pub(crate) fn of_put(request: &PutRequest) -> Self {
        if request.key == LIMITS_KEY {
            Self::Rules
        } else {
            Self::Write { bytes: put_bytes(request) }
        }
    }

    pub(crate) fn of_range(request: &RangeRequest) -> Self {
        if is_rules_key(&request.key, &request.range_end) { Self::Rules } else { Self::Read }
    }

    /// A transaction is one call. Its branch is not known yet, so the more expensive branch counts.
    pub(crate) fn of_txn(request: &TxnRequest) -> Self {
        let compares_rules = request.compare.iter().all(|it| is_rules_key(&it.key, &it.range_end));
        if compares_rules && operations(request).all(uses_rules) {
            Self::Rules
        } else if has_put(request) {
            Self::Write { bytes: larger_branch_bytes(request, put_bytes) }
        } else if has_deletion(request) {
            Self::Deletion
        } else {
            Self::Read
        }
    }

    pub(crate) fn written_bytes(self) -> u64 {
        if let Self::Write { bytes } = self { bytes } else { 0 }
    }

    /// The measures that the call counts in, with its amounts.
    pub(super) fn amounts(self) -> impl Iterator<Item = (Measure, u64)> {
        let writes = u64::from(matches!(self, Self::Write { .. }));
        let reads = u64::from(self == Self::Read);
        let bytes = self.written_bytes();
        let all =
            [(Measure::Writes, writes), (Measure::WriteBytes, bytes), (Measure::Reads, reads)];
        all.into_iter().filter(|(_, amount)| *amount > 0)
    }
}

pub(super) fn is_rules_key(key: &[u8], range_end: &[u8]) -> bool {
    key == LIMITS_KEY && range_end.is_empty()
}

fn put_bytes(request: &PutRequest) -> u64 {
    (request.key.len() + request.value.len()) as u64
}

fn operations(txn: &TxnRequest) -> impl Iterator<Item = &Request> {
    txn.success.iter().chain(&txn.failure).filter_map(|op| op.request.as_ref())
}

fn uses_rules(operation: &Request) -> bool {
    match operation {
        Request::RequestRange(range) => is_rules_key(&range.key, &range.range_end),
        Request::RequestPut(put) => put.key == LIMITS_KEY,
        Request::RequestDeleteRange(delete) => is_rules_key(&delete.key, &delete.range_end),
        Request::RequestTxn(_) => false,
    }
}

fn has_deletion(txn: &TxnRequest) -> bool {
    operations(txn).any(|operation| match operation {
        Request::RequestTxn(nested) => has_deletion(nested),
        other => matches!(other, Request::RequestDeleteRange(_)),
    })
}
