//! Keeps long transactions in their protobuf encoding until they are applied. Raft limits its
//! memory by the encoded size of entries, but a decoded operation takes up to twenty times that
//! size.

use bytes::Bytes;
use castd_proto::etcdserverpb::request_op::Request;
use castd_proto::etcdserverpb::{RequestOp, TxnRequest};
use prost::Message;

use super::flat_txn::NESTING_MAX;
use super::lenient::decode_txn;

/// A transaction with more parts (comparisons and operations) than this stays encoded until it is
/// applied. The limit equals [`NESTING_MAX`], so a transaction that exceeds the nesting limit
/// always stays encoded too.
const PARTS_MAX: usize = NESTING_MAX;

/// A long transaction that is kept in its protobuf encoding to save memory.
#[derive(Debug)]
pub struct PackedTxn(Bytes);

impl PackedTxn {
    /// Encodes `txn` if it has more than `PARTS_MAX` comparisons and operations in total. Returns
    /// `None` for a shorter transaction.
    pub(crate) fn pack_if_long(txn: &TxnRequest) -> Option<Self> {
        (count_parts(txn) > PARTS_MAX).then(|| Self(txn.encode_to_vec().into()))
    }

    /// Decodes the transaction.
    pub fn unpack(&self) -> TxnRequest {
        // Pass no depth limit. The depth was already limited when the log entry was first decoded.
        decode_txn(self.0.clone(), usize::MAX)
    }
}

/// The number of comparisons and operations in `txn` and in its nested transactions.
fn count_parts(txn: &TxnRequest) -> usize {
    let count = |op: &RequestOp| match &op.request {
        Some(Request::RequestTxn(nested)) => 1 + count_parts(nested),
        _ => 1,
    };
    let ops = txn.success.iter().chain(&txn.failure);
    let parts_in_ops: usize = ops.map(count).sum();
    txn.compare.len() + parts_in_ops
}
