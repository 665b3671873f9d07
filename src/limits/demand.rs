//! What a call counts as.

use castd_common::limits::Measure;
use castd_proto::LIMITS_KEY;
use castd_proto::etcdserverpb::request_op::Request;
use castd_proto::etcdserverpb::{PutRequest, RangeRequest, RequestOp, TxnRequest};

/// What a call counts as.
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
            Self::Write { bytes: bytes_of(request) }
        }
    }

    pub(crate) fn of_range(request: &RangeRequest) -> Self {
        if is_rules_key(&request.key, &request.range_end) { Self::Rules } else { Self::Read }
    }

    /// A transaction is one call. Its branch is not known yet, so the more expensive branch counts.
    pub(crate) fn of_txn(request: &TxnRequest) -> Self {
        let usage = Usage::of_txn(request);
        if !usage.has_other_keys {
            Self::Rules
        } else if usage.puts {
            Self::Write { bytes: usage.bytes }
        } else if usage.deletes {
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

fn bytes_of(request: &PutRequest) -> u64 {
    (request.key.len() + request.value.len()) as u64
}

/// What a transaction or a branch may do.
#[derive(Default)]
struct Usage {
    has_other_keys: bool,
    puts: bool,
    deletes: bool,
    bytes: u64,
}

impl Usage {
    fn of_txn(request: &TxnRequest) -> Self {
        let success = Self::of_branch(&request.success);
        let failure = Self::of_branch(&request.failure);
        let compares_others =
            request.compare.iter().any(|it| !is_rules_key(&it.key, &it.range_end));
        Self {
            has_other_keys: compares_others || success.has_other_keys || failure.has_other_keys,
            puts: success.puts || failure.puts,
            deletes: success.deletes || failure.deletes,
            bytes: success.bytes.max(failure.bytes),
        }
    }

    fn of_branch(ops: &[RequestOp]) -> Self {
        let mut usage = Self::default();
        for request in ops.iter().filter_map(|op| op.request.as_ref()) {
            match request {
                Request::RequestRange(range) => {
                    usage.has_other_keys |= !is_rules_key(&range.key, &range.range_end);
                }
                Request::RequestPut(put) => {
                    usage.has_other_keys |= put.key != LIMITS_KEY;
                    usage.puts = true;
                    usage.bytes += bytes_of(put);
                }
                Request::RequestDeleteRange(delete) => {
                    usage.has_other_keys |= !is_rules_key(&delete.key, &delete.range_end);
                    usage.deletes = true;
                }
                Request::RequestTxn(nested) => {
                    let nested = Self::of_txn(nested);
                    usage.has_other_keys |= nested.has_other_keys;
                    usage.puts |= nested.puts;
                    usage.deletes |= nested.deletes;
                    usage.bytes += nested.bytes;
                }
            }
        }
        usage
    }
}
