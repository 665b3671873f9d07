//! Computes the memory of a decoded request before the request is decoded. An item of a list can take
//! two bytes on the wire, and a hundred times as much in memory.

use bytes::Bytes;
use castd_actors::framework::Pool;
use castd_proto::etcdserverpb::{Compare, RequestOp};
use castd_storage::Error;
use prost::encoding::{DecodeContext, WireType, decode_key, decode_varint, skip_field};

use crate::methods::Method;
use crate::services::PREFIX_BYTES;

// Protobuf field numbers in `TxnRequest` and `RequestOp`.
const COMPARE: u32 = 1;
const SUCCESS: u32 = 2;
const FAILURE: u32 = 3;
const NESTED_TXN: u32 = 4;

/// prost refuses a request before it reaches transactions that are nested deeper.
const NESTING_MAX: usize = 100;

/// The memory that the lists of a request will take. `blocks` are its message with the prefix.
///
/// # Errors
/// When the request would exceed the whole `pool`.
pub(super) fn lists_bytes(
    method: Option<Method>,
    blocks: &[Bytes],
    pool: &Pool,
) -> Result<usize, Error> {
    let (measure, refusal): (fn(&[u8]) -> usize, Error) = match method {
        Some(Method::Txn) => (|txn| txn_bytes(txn, NESTING_MAX), Error::TooManyOps),
        Some(Method::MemberAdd | Method::MemberUpdate) => {
            (|urls| list_bytes::<String>(fields(urls).count()), Error::RequestTooLarge)
        }
        _ => return Ok(0),
    };
    let message = if let [only] = blocks { only.clone() } else { blocks.concat().into() };
    let bytes = measure(message.get(PREFIX_BYTES..).unwrap_or_default());
    if (bytes + message.len()) as u64 > pool.size() { Err(refusal) } else { Ok(bytes) }
}

/// The memory of the lists of an encoded transaction, and of its nested transactions.
fn txn_bytes(txn: &[u8], levels: usize) -> usize {
    let mut compares = 0;
    let mut successes = 0;
    let mut failures = 0;
    let mut nested_bytes = 0;
    for (number, content) in fields(txn) {
        match number {
            COMPARE => compares += 1,
            SUCCESS => successes += 1,
            FAILURE => failures += 1,
            _ => {}
        }
        if matches!(number, SUCCESS | FAILURE) && levels > 0 {
            for (_, nested) in fields(content).filter(|(number, _)| *number == NESTED_TXN) {
                nested_bytes += txn_bytes(nested, levels - 1);
            }
        }
    }
    let branches_bytes = list_bytes::<RequestOp>(successes) + list_bytes::<RequestOp>(failures);
    list_bytes::<Compare>(compares) + branches_bytes + nested_bytes
}

/// The memory of a `Vec` that has grown to this many items. Much spare capacity takes no pages.
fn list_bytes<T>(items: usize) -> usize {
    if items == 0 { 0 } else { items.next_power_of_two().clamp(4, items + 1024) * size_of::<T>() }
}

/// The number and the content of each field. Only a length-delimited field has content. Ends at the
/// first malformed field, as prost does.
fn fields(mut message: &[u8]) -> impl Iterator<Item = (u32, &[u8])> {
    std::iter::from_fn(move || {
        if message.is_empty() {
            return None;
        }
        let (number, wire_type) = decode_key(&mut message).ok()?;
        if wire_type != WireType::LengthDelimited {
            skip_field(wire_type, number, &mut message, DecodeContext::default()).ok()?;
            return Some((number, &[][..]));
        }
        let length = usize::try_from(decode_varint(&mut message).ok()?).ok()?;
        Some((number, message.split_off(..length)?))
    })
}

#[cfg(test)]
mod tests {
    use castd_proto::etcdserverpb::TxnRequest;
    use castd_proto::etcdserverpb::request_op::Request;
    use proptest::collection::vec;
    use proptest::prelude::*;
    use prost::Message;

    use super::*;

    fn txn() -> impl Strategy<Value = TxnRequest> {
        Just(TxnRequest::default()).prop_recursive(3, 64, 6, |nested| {
            let op = prop::option::of(nested.prop_map(Request::RequestTxn));
            let ops = vec(op.prop_map(|request| RequestOp { request }), 0..7);
            (0..20_usize, ops.clone(), ops).prop_map(|(compares, success, failure)| TxnRequest {
                compare: vec![Compare::default(); compares],
                success,
                failure,
            })
        })
    }

    fn allocated_bytes(txn: &TxnRequest) -> usize {
        let nested = txn.success.iter().chain(&txn.failure).map(|op| match &op.request {
            Some(Request::RequestTxn(nested)) => allocated_bytes(nested),
            _ => 0,
        });
        let ops = txn.success.capacity() + txn.failure.capacity();
        let own = txn.compare.capacity() * size_of::<Compare>() + ops * size_of::<RequestOp>();
        own + nested.sum::<usize>()
    }

    proptest! {
        #[test]
        fn counted_size_is_what_prost_allocates(txn in txn()) {
            let encoded = txn.encode_to_vec();
            let decoded = TxnRequest::decode(&encoded[..]).unwrap();
            prop_assert_eq!(txn_bytes(&encoded, NESTING_MAX), allocated_bytes(&decoded));
        }
    }
}
