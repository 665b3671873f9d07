//! A fallback decoder for log entries that etcd can commit, but that prost refuses to decode.
//!
//! There are three kinds of such entries:
//!
//! - Deeply nested transactions. prost decodes at most 100 levels of nested messages, but etcd
//!   accepts as many levels as `--max-txn-ops` allows.
//! - Names of users or roles that are not UTF-8. etcd up to 3.6 accepts any bytes in a name.
//! - Requests with unknown fields that prost cannot skip. etcd accepts these fields, and writes
//!   them to the log after the known fields.

use bytes::{Buf, Bytes};
use castd_proto::etcdserverpb::internal_raft_request::Op;
use castd_proto::etcdserverpb::request_op::Request;
use castd_proto::etcdserverpb::{
    Compare, InternalRaftRequest, RangeRequest, RequestOp, TxnRequest,
};
use prost::encoding::{self, DecodeContext, WireType};
use prost::{DecodeError, Message};

use super::flat_txn::{ELSE_OR_END, NESTING_MAX};
use crate::auth::name_from_bytes;

// Protobuf field numbers in `InternalRaftRequest`.
const TXN: u32 = 6;
const HEADER: u32 = 100;
const USER_ADD: u32 = 1100;
const GRANT_PERMISSION: u32 = 1203;
const REVOKE_PERMISSION: u32 = 1204;
const MEMBER_ATTRIBUTES: u32 = 1301;
/// An operation that only etcd's own tests use. It has no effect, so it is decoded as an empty
/// range request.
const DOWNGRADE_TEST: u32 = 9900;

// Protobuf field numbers in `TxnRequest` and `RequestOp`.
const COMPARE: u32 = 1;
const SUCCESS: u32 = 2;
const FAILURE: u32 = 3;
const NESTED_TXN: u32 = 4;

/// One field of an encoded message.
struct Field {
    number: u32,
    /// The payload of a length-delimited field (a string or a message); `None` for other fields.
    content: Option<Bytes>,
    /// The whole encoded field, including its protobuf tag.
    encoded: Bytes,
}

/// Removes the first field from `message` and returns it; `None` if `message` is empty.
fn next_field(message: &mut Bytes) -> Result<Option<Field>, DecodeError> {
    if message.is_empty() {
        return Ok(None);
    }
    let mut rest = message.clone();
    let (number, wire_type) = encoding::decode_key(&mut rest)?;
    let context = DecodeContext::default();
    let content = if wire_type == WireType::LengthDelimited {
        let mut content = Bytes::new();
        encoding::bytes::merge(wire_type, &mut content, &mut rest, context)?;
        Some(content)
    } else {
        encoding::skip_field(wire_type, number, &mut rest, context)?;
        None
    };
    let field_bytes = message.len() - rest.remaining();
    let encoded = message.split_to(field_bytes);
    Ok(Some(Field { number, content, encoded }))
}

/// Iterates over the fields of a message. Stops at the first field that cannot be parsed.
fn fields(mut message: Bytes) -> impl Iterator<Item = Field> {
    std::iter::from_fn(move || next_field(&mut message).ok()?)
}

/// Encodes `content` as the length-delimited protobuf field `number`.
fn encode_field(number: u32, content: &[u8]) -> Vec<u8> {
    let mut encoded = Vec::with_capacity(content.len() + 8);
    encoding::encode_key(number, WireType::LengthDelimited, &mut encoded);
    encoding::encode_varint(content.len() as u64, &mut encoded);
    encoded.extend_from_slice(content);
    encoded
}

/// Decodes a request field by field, and repairs the fields that prost would refuse.
pub(super) fn decode(mut data: Bytes) -> Result<InternalRaftRequest, DecodeError> {
    let mut request = InternalRaftRequest::default();
    while let Some(field) = next_field(&mut data)? {
        match (field.number, &field.content) {
            (TXN, Some(txn)) => request.op = Some(Op::Txn(decode_txn(txn.clone(), NESTING_MAX))),
            (DOWNGRADE_TEST, _) => request.op = Some(Op::Range(RangeRequest::default())),
            _ => {
                let repaired = repair(field, &[]);
                request.merge(&repaired[..])?;
            }
        }
    }
    Ok(request)
}

/// Re-encodes a field so that prost can decode it. Escapes the bytes of names that are not UTF-8,
/// and drops the unknown fields that prost refuses. `parent` has the field numbers that lead from
/// the `InternalRaftRequest` to the message that contains `field`.
fn repair(field: Field, parent: &[u32]) -> Vec<u8> {
    let path = [parent, &[field.number]].concat();
    // Whether prost accepts `inner` as a field of the message at `path`. To test that, wrap `inner`
    // in all enclosing messages, and decode the result as a request.
    let is_valid = |inner: &Vec<u8>| {
        let mut entry = inner.clone();
        for number in path.iter().rev() {
            entry = encode_field(*number, &entry);
        }
        InternalRaftRequest::decode(&entry[..]).is_ok()
    };
    let content: Vec<u8> = match (&path[..], field.content) {
        // The field is a message: repair its fields, and stop at the first that is still invalid.
        // The patterns match these messages:
        // - `[_]`: the header or any operation
        // - `[USER_ADD, 3]`: the options of a new user
        // - `[GRANT_PERMISSION | MEMBER_ATTRIBUTES, 2]`: a permission or a member's attributes
        // - `[TXN, _]`: a comparison or an operation of a transaction
        // - `[TXN, SUCCESS | FAILURE, _]`: the request in such an operation
        (
            [_]
            | [USER_ADD, 3]
            | [GRANT_PERMISSION | MEMBER_ATTRIBUTES, 2]
            | [TXN, _]
            | [TXN, SUCCESS | FAILURE, _],
            Some(message),
        ) => fields(message)
            .map(|inner| repair(inner, &path))
            .take_while(is_valid)
            .flatten()
            .collect(),
        // The key and the range end of a permission may be any bytes, and are not escaped.
        ([GRANT_PERMISSION, 2, _] | [REVOKE_PERMISSION, 2 | 3], _) => return field.encoded.into(),
        // Any other string in the header, in an auth request (fields from 1000 on) or in a request
        // about the cluster is escaped like a name.
        ([HEADER | 1000..=MEMBER_ATTRIBUTES, ..], Some(name)) => {
            name_from_bytes(&name).into_bytes()
        }
        _ => return field.encoded.into(),
    };
    encode_field(field.number, &content)
}

/// An operation in a transaction's branch: either a decoded plain operation, or a nested
/// transaction that is still encoded.
enum Part {
    Plain(RequestOp),
    Nested(Bytes),
}

/// Decodes a transaction without decoding its nested transactions. Returns the comparisons, and the
/// success and failure branches in that order.
fn decode_level(data: Bytes) -> (Vec<Compare>, [Vec<Part>; 2]) {
    let mut compare = Vec::new();
    let mut branches = [Vec::new(), Vec::new()];
    for field in fields(data) {
        let is_known_field = matches!(field.number, COMPARE | SUCCESS | FAILURE);
        if !is_known_field {
            break;
        }
        let [success, failure] = &mut branches;
        let branch = if field.number == FAILURE { failure } else { success };
        if field.number != COMPARE
            && let Some(op) = &field.content
            && let Some(Field { number: NESTED_TXN, content: Some(nested), .. }) =
                fields(op.clone()).next()
        {
            branch.push(Part::Nested(nested));
            continue;
        }
        // The field is one comparison or one plain operation. Decode it as a transaction that has
        // only this field, and repair the field if that fails.
        let decoded = TxnRequest::decode(field.encoded.clone()).or_else(|_| {
            let repaired = repair(field, &[TXN]);
            TxnRequest::decode(&repaired[..])
        });
        let Ok(txn) = decoded else { break };
        compare.extend(txn.compare);
        let ops = txn.success.into_iter().chain(txn.failure);
        branch.extend(ops.map(Part::Plain));
    }
    (compare, branches)
}

/// Decodes a transaction, keeping at most `levels` levels of nested transactions. The operations of
/// deeper transactions are inlined into the branch that contains them; see the module `flat_txn`.
pub(super) fn decode_txn(data: Bytes, levels: usize) -> TxnRequest {
    let (compare, branches) = decode_level(data);
    let mut txn = TxnRequest { compare, ..TxnRequest::default() };
    for (ops, parts) in [&mut txn.success, &mut txn.failure].into_iter().zip(branches) {
        for part in parts {
            match part {
                Part::Nested(data) if levels > 0 => {
                    let inner = decode_txn(data, levels - 1);
                    ops.push(nested(inner));
                }
                part => flatten(part, ops),
            }
        }
    }
    txn
}

/// Appends `part` to `ops`. A nested transaction is appended as a flat sequence: its comparisons,
/// its success branch, [`ELSE_OR_END`], its failure branch, and `ELSE_OR_END` again.
///
/// Uses an explicit stack instead of recursion, because the depth is not limited.
fn flatten(part: Part, ops: &mut Vec<RequestOp>) {
    let mut stack = vec![part];
    while let Some(part) = stack.pop() {
        match part {
            Part::Plain(op) => ops.push(op),
            Part::Nested(data) => {
                let (compare, branches) = decode_level(data);
                ops.push(nested(TxnRequest { compare, ..TxnRequest::default() }));
                // Push in reverse order, so that the success branch is popped first.
                for parts in branches.into_iter().rev() {
                    stack.push(Part::Plain(ELSE_OR_END));
                    stack.extend(parts.into_iter().rev());
                }
            }
        }
    }
}

fn nested(txn: TxnRequest) -> RequestOp {
    RequestOp { request: Some(Request::RequestTxn(txn)) }
}

#[cfg(test)]
mod tests {
    use castd_proto::etcdserverpb::{AuthRoleRevokePermissionRequest, PutRequest, RequestHeader};

    use super::encode_field as field;
    use super::*;
    use crate::auth::Access;
    use crate::log_entry::{decode_request, encode_request};
    use crate::mvcc::{OperationKind, Store};
    use crate::{LogIndex, Term};

    #[test]
    fn transactions_beyond_the_limit_of_prost_are_decoded() {
        let op = |request| RequestOp { request: Some(request) };
        let put = op(Request::RequestPut(PutRequest { key: "k".into(), ..Default::default() }));
        let mut txn = TxnRequest::default();
        for depth in 1..=128 {
            let ops = vec![put.clone(), op(Request::RequestTxn(txn)), put.clone()];
            txn = match depth % 2 {
                0 => TxnRequest { success: ops, ..Default::default() },
                _ => TxnRequest { failure: ops, ..Default::default() },
            };
            let entry = encode_request(&RequestHeader::default(), Op::Txn(txn.clone()));
            assert!(decode_request(entry).unwrap().1 == Op::Txn(txn.clone()), "depth {depth}");
        }
    }

    #[test]
    fn transaction_of_any_depth_applies_the_chosen_branches() {
        let put = |key: String| field(2, &field(1, key.as_bytes()));
        // A comparison that is always false: the version of a missing key is greater than 0.
        let never = field(COMPARE, &[&[0x08, 1][..], &field(3, b"missing")].concat());
        let nest = |inner: Vec<u8>, level: usize| {
            let is_even = level.is_multiple_of(2);
            let (taken, other) = if is_even { (SUCCESS, FAILURE) } else { (FAILURE, SUCCESS) };
            let skipped = field(NESTED_TXN, &field(SUCCESS, &put("skipped".to_owned())));
            [
                if is_even { Vec::new() } else { never.clone() },
                field(taken, &field(NESTED_TXN, &inner)),
                field(taken, &put(level.to_string())),
                field(other, &skipped),
            ]
            .concat()
        };
        for depth in [NESTING_MAX - 1, NESTING_MAX, NESTING_MAX + 1, NESTING_MAX + 2, 10_000] {
            let entry = field(TXN, &(0..depth).fold(Vec::new(), nest));
            let Ok((_, Op::Txn(txn))) = decode_request(entry.into()) else {
                panic!("depth {depth}")
            };
            let mut store = Store::default();
            store
                .apply(OperationKind::of_txn(txn), &Access::unrestricted(), None, &mut Vec::new())
                .unwrap()
                .unwrap();
            store.finish_batch();
            assert_eq!(
                store.view(LogIndex::new(1), Term::new(1), Default::default()).keys(),
                depth as u64
            );
        }
    }

    #[test]
    fn names_are_escaped_and_keys_are_kept() {
        let revoke = field(REVOKE_PERMISSION, &[field(1, b"r\xff"), field(2, b"\xfe")].concat());
        let entry = [revoke, field(HEADER, &field(2, b"\x80"))].concat();
        let (header, op) = decode_request(entry.into()).unwrap();
        assert_eq!(header.username, name_from_bytes(b"\x80"));
        let role = name_from_bytes(b"r\xff");
        let key = Bytes::from_static(b"\xfe");
        let expected = AuthRoleRevokePermissionRequest { role, key, ..Default::default() };
        assert_eq!(op, Op::AuthRoleRevokePermission(expected));
    }

    #[test]
    fn downgrade_test_request_is_decoded_as_a_range() {
        let decoded = decode_request(field(DOWNGRADE_TEST, b"").into());
        assert!(matches!(decoded, Ok((_, Op::Range(_)))));
    }
}
