//! Long transactions wait encoded until they are applied: a decoded operation takes up to twenty
//! times the memory that raft has accounted for.

use bytes::Bytes;
use castd_proto::etcdserverpb::request_op::Request;
use castd_proto::etcdserverpb::{RequestOp, TxnRequest};
use prost::Message;

use super::lenient::decode_txn;

/// Transactions with more comparisons and operations than this are packed.
const PARTS_MAX: usize = 256;

/// An encoded transaction.
#[derive(Debug)]
pub struct PackedTxn(Bytes);

impl PackedTxn {
    pub(crate) fn pack_if_long(txn: &TxnRequest) -> Option<Self> {
        (count_parts(txn) > PARTS_MAX).then(|| Self(txn.encode_to_vec().into()))
    }

    /// The transaction.
    ///
    /// # Panics
    /// Never: the transaction was decoded before.
    pub fn unpack(&self) -> TxnRequest {
        decode_txn(self.0.clone()).expect("the transaction was decoded from its entry")
    }
}

fn count_parts(txn: &TxnRequest) -> usize {
    let count = |op: &RequestOp| match &op.request {
        Some(Request::RequestTxn(nested)) => 1 + count_parts(nested),
        _ => 1,
    };
    txn.compare.len() + txn.success.iter().chain(&txn.failure).map(count).sum::<usize>()
}
