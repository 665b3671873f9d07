//! Long transactions stay encoded until they are applied: a decoded operation takes up to twenty
//! times the memory that raft has accounted for.

use bytes::Bytes;
use castd_proto::etcdserverpb::request_op::Request;
use castd_proto::etcdserverpb::{RequestOp, TxnRequest};
use prost::Message;

use super::flat_txn::NESTING_MAX;
use super::lenient::decode_txn;

/// Transactions with more comparisons and operations than this are packed, and so is each
/// transaction with flattened parts.
const PARTS_MAX: usize = NESTING_MAX;

/// An encoded transaction.
#[derive(Debug)]
pub struct PackedTxn(Bytes);

impl PackedTxn {
    pub(crate) fn pack_if_long(txn: &TxnRequest) -> Option<Self> {
        (count_parts(txn) > PARTS_MAX).then(|| Self(txn.encode_to_vec().into()))
    }

    /// Decodes the transaction.
    pub fn unpack(&self) -> TxnRequest {
        // The nesting depth was limited when the log entry was decoded.
        decode_txn(self.0.clone(), usize::MAX)
    }
}

fn count_parts(txn: &TxnRequest) -> usize {
    let count = |op: &RequestOp| match &op.request {
        Some(Request::RequestTxn(nested)) => 1 + count_parts(nested),
        _ => 1,
    };
    txn.compare.len() + txn.success.iter().chain(&txn.failure).map(count).sum::<usize>()
}
