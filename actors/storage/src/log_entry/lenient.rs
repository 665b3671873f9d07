//! Decodes the entries that prost refuses although they can be committed.
//!
//! prost follows 100 levels of messages and requires UTF-8 in strings. etcd nests transactions as
//! deeply as `--max-txn-ops` allows, and up to 3.6 it takes any bytes as the name of a user or role.

use bytes::{Buf, Bytes};
use castd_proto::etcdserverpb::internal_raft_request::Op;
use castd_proto::etcdserverpb::request_op::Request;
use castd_proto::etcdserverpb::{InternalRaftRequest, RangeRequest, RequestOp, TxnRequest};
use prost::encoding::{self, DecodeContext, WireType};
use prost::{DecodeError, Message};

use crate::auth::name_from_bytes;

/// Most transactions that enclose another one. Applying a transaction is recursive, so the stack
/// sets this limit.
const TXN_DEPTH_MAX: usize = 1024;

// Fields of `InternalRaftRequest`.
const TXN: u32 = 6;
const HEADER: u32 = 100;
const USER_ADD: u32 = 1100;
const GRANT_PERMISSION: u32 = 1203;
const REVOKE_PERMISSION: u32 = 1204;
const MEMBER_ATTRIBUTES: u32 = 1301;
/// Used by etcd's own tests; has no effect.
const DOWNGRADE_TEST: u32 = 9900;

// Fields of `TxnRequest` and `RequestOp`.
const SUCCESS: u32 = 2;
const FAILURE: u32 = 3;
const NESTED_TXN: u32 = 4;

/// Why an entry cannot be decoded.
#[derive(Debug, thiserror::Error)]
pub(super) enum EntryError {
    #[error(transparent)]
    Protobuf(#[from] DecodeError),
    #[error("it has a transaction that is nested more than {TXN_DEPTH_MAX} deep")]
    TooDeep,
}

/// One field of an encoded message.
struct Field {
    number: u32,
    /// The content of a string or message; `None` for a number.
    content: Option<Bytes>,
    /// The whole field, with its key.
    encoded: Bytes,
}

/// Removes the first field from `message`.
fn next_field(message: &mut Bytes) -> Result<Option<Field>, DecodeError> {
    if message.is_empty() {
        return Ok(None);
    }
    let mut rest = message.clone();
    let (number, wire_type) = encoding::decode_key(&mut rest)?;
    let (mut content, context) = (None, DecodeContext::default());
    match wire_type {
        WireType::LengthDelimited => {
            encoding::bytes::merge(wire_type, content.insert(Bytes::new()), &mut rest, context)?;
        }
        _ => encoding::skip_field(wire_type, number, &mut rest, context)?,
    }
    let encoded = message.split_to(message.len() - rest.remaining());
    Ok(Some(Field { number, content, encoded }))
}

pub(super) fn decode(mut data: Bytes) -> Result<InternalRaftRequest, EntryError> {
    let mut request = InternalRaftRequest::default();
    while let Some(field) = next_field(&mut data)? {
        match (field.number, field.content) {
            (TXN, Some(txn)) => request.op = Some(Op::Txn(decode_txn(txn)?)),
            (DOWNGRADE_TEST, _) => request.op = Some(Op::Range(RangeRequest::default())),
            _ => request.merge(&escape_names(field.encoded, &[])?[..])?,
        }
    }
    Ok(request)
}

/// Decodes a transaction without recursion.
pub(super) fn decode_txn(mut data: Bytes) -> Result<TxnRequest, EntryError> {
    let mut txn = TxnRequest::default();
    // The transactions around `txn`, each with its remaining bytes and the branch being decoded.
    let mut enclosing: Vec<(TxnRequest, Bytes, u32)> = Vec::new();
    loop {
        let Some(field) = next_field(&mut data)? else {
            let Some((mut outer, rest, branch)) = enclosing.pop() else { return Ok(txn) };
            let ops = if branch == SUCCESS { &mut outer.success } else { &mut outer.failure };
            ops.push(RequestOp { request: Some(Request::RequestTxn(txn)) });
            (txn, data) = (outer, rest);
            continue;
        };
        let op = field.content.filter(|_| matches!(field.number, SUCCESS | FAILURE));
        match next_field(&mut op.unwrap_or_default())? {
            Some(Field { number: NESTED_TXN, content: Some(nested), .. }) => {
                if enclosing.len() == TXN_DEPTH_MAX {
                    return Err(EntryError::TooDeep);
                }
                enclosing.push((txn, data, field.number));
                (txn, data) = (TxnRequest::default(), nested);
            }
            _ => txn.merge(field.encoded)?,
        }
    }
}

/// Makes the strings of a message valid UTF-8. `path` has the field numbers that lead to the message.
fn escape_names(mut message: Bytes, path: &[u32]) -> Result<Vec<u8>, DecodeError> {
    let mut escaped = Vec::with_capacity(message.len());
    while let Some(Field { number, content, encoded }) = next_field(&mut message)? {
        let path = [path, &[number]].concat();
        let content = match (&path[..], content) {
            // Options, a permission, and keys.
            ([USER_ADD, 3] | [GRANT_PERMISSION, 2] | [REVOKE_PERMISSION, 2 | 3], _) => None,
            ([HEADER | 1000..=MEMBER_ATTRIBUTES] | [MEMBER_ATTRIBUTES, 2], Some(inner)) => {
                Some(escape_names(inner, &path)?)
            }
            ([_, _, ..], Some(name)) => Some(name_from_bytes(&name).into_bytes()),
            _ => None,
        };
        match content {
            Some(content) => encoding::bytes::encode(number, &content, &mut escaped),
            None => escaped.extend_from_slice(&encoded),
        }
    }
    Ok(escaped)
}

#[cfg(test)]
mod tests {
    use castd_proto::etcdserverpb::{AuthRoleRevokePermissionRequest, PutRequest, RequestHeader};

    use super::*;
    use crate::log_entry::{decode_request, encode_request};

    fn field(number: u32, content: &[u8]) -> Vec<u8> {
        let mut encoded = Vec::new();
        encoding::bytes::encode(number, &content.to_vec(), &mut encoded);
        encoded
    }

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
    fn transaction_that_would_overflow_the_stack_is_an_error() {
        let nest = |txn: Vec<u8>, _| field(SUCCESS, &field(NESTED_TXN, &txn));
        let entry = field(TXN, &(0..=TXN_DEPTH_MAX).fold(Vec::new(), nest));
        assert!(matches!(decode(entry.into()), Err(EntryError::TooDeep)));
    }

    #[test]
    fn names_are_escaped_and_keys_are_kept() {
        let revoke = field(REVOKE_PERMISSION, &[field(1, b"r\xff"), field(2, b"\xfe")].concat());
        let entry = [revoke, field(HEADER, &field(2, b"\x80"))].concat();
        let (header, op) = decode_request(entry.into()).unwrap();
        assert_eq!(header.username, name_from_bytes(b"\x80"));
        let (role, key) = (name_from_bytes(b"r\xff"), Bytes::from_static(b"\xfe"));
        let expected = AuthRoleRevokePermissionRequest { role, key, ..Default::default() };
        assert_eq!(op, Op::AuthRoleRevokePermission(expected));
    }

    #[test]
    fn request_of_etcd_tests_is_a_read() {
        let decoded = decode_request(field(DOWNGRADE_TEST, b"").into());
        assert!(matches!(decoded, Ok((_, Op::Range(_)))));
    }
}
