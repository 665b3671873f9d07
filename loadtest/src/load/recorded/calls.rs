//! The calls of the clients: requests, and what the responses mean to the checker.

use bytes::Bytes;
use castd_check::{Input, Key, Output, Seen};
use castd_client::Namespace;
use castd_proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use castd_proto::etcdserverpb::request_op::Request;
use castd_proto::etcdserverpb::response_op::Response;
use castd_proto::etcdserverpb::{
    Compare, DeleteRangeRequest, PutRequest, RangeRequest, RangeResponse, RequestOp,
    ResponseHeader, TxnRequest, TxnResponse,
};
use castd_proto::mvccpb::KeyValue;

use super::encoding::{decode_pair, encode_key, encode_value};
use crate::client::{CallError, Session};

#[derive(Debug, Clone, Copy)]
pub(super) enum Call {
    /// An operation on one key.
    Single(Key, Input),
    /// Two puts in one transaction.
    PutBoth([(Key, Input); 2]),
    /// Two gets in one transaction.
    GetBoth([Key; 2]),
}

impl Call {
    /// The operations of the call.
    pub(super) fn operations(&self) -> Vec<(Key, Input)> {
        match self {
            Self::Single(key, input) => vec![(*key, *input)],
            Self::PutBoth(puts) => puts.to_vec(),
            Self::GetBoth(keys) => keys.map(|key| (key, Input::Get)).to_vec(),
        }
    }

    /// Makes the call. Returns an output for each operation.
    pub(super) async fn send(
        &self,
        session: &Session,
        namespace: &Namespace,
    ) -> Result<Vec<Output>, CallError> {
        match self {
            Self::Single(key, input) => {
                Ok(vec![send_single(session, namespace, *key, *input).await?])
            }
            Self::PutBoth(puts) => {
                let put = |(key, input): (Key, Input)| {
                    let value = encode_value(input.written().unwrap_or_default());
                    op(Request::RequestPut(put_request(key, value)))
                };
                let response = send_txn(session, namespace, puts.map(put).into()).await?;
                Ok(vec![output(response.header.as_ref(), Seen::NotAsked, true)?; 2])
            }
            Self::GetBoth(keys) => {
                let get = |key| op(Request::RequestRange(get_request(key)));
                let response = send_txn(session, namespace, keys.map(get).into()).await?;
                let parts = keys.iter().zip(ranges(&response, keys.len())?);
                parts
                    .map(|(key, range)| {
                        output(response.header.as_ref(), seen(*key, &range.kvs)?, false)
                    })
                    .collect()
            }
        }
    }
}

async fn send_single(
    session: &Session,
    namespace: &Namespace,
    key: Key,
    input: Input,
) -> Result<Output, CallError> {
    match input {
        // Join belongs to transactions of the simulator.
        Input::Put(value) | Input::Join(value) => {
            let mut request = PutRequest { prev_kv: true, ..put_request(key, encode_value(value)) };
            namespace.add(&mut request.key);
            let mut response = session.call(&request).await?;
            response.prev_kv.iter_mut().for_each(|kv| namespace.strip(&mut kv.key));
            output(response.header.as_ref(), seen(key, response.prev_kv.as_slice())?, true)
        }
        Input::Get | Input::GetStale => {
            let serializable = input == Input::GetStale;
            let mut request = RangeRequest { serializable, ..get_request(key) };
            namespace.add_to_get(&mut request);
            let mut response = session.call(&request).await?;
            namespace.strip_range(&mut response);
            output(response.header.as_ref(), seen(key, &response.kvs)?, false)
        }
        Input::Delete => {
            let mut key_bytes = encode_key(key);
            let prev_kv = true;
            namespace.add(&mut key_bytes);
            let request =
                DeleteRangeRequest { key: key_bytes, prev_kv, ..DeleteRangeRequest::default() };
            let mut response = session.call(&request).await?;
            response.prev_kvs.iter_mut().for_each(|kv| namespace.strip(&mut kv.key));
            let deleted = response.deleted > 0;
            output(response.header.as_ref(), seen(key, &response.prev_kvs)?, deleted)
        }
        Input::Swap(expected, value) => {
            let request = swap_request(key, expected, encode_value(value));
            let response = call_txn(session, namespace, request).await?;
            let seen = if response.succeeded {
                Seen::NotAsked
            } else {
                seen(key, &ranges(&response, 1)?[0].kvs)?
            };
            output(response.header.as_ref(), seen, response.succeeded)
        }
    }
}

async fn send_txn(
    session: &Session,
    namespace: &Namespace,
    success: Vec<RequestOp>,
) -> Result<TxnResponse, CallError> {
    call_txn(session, namespace, TxnRequest { success, ..TxnRequest::default() }).await
}

async fn call_txn(
    session: &Session,
    namespace: &Namespace,
    mut request: TxnRequest,
) -> Result<TxnResponse, CallError> {
    namespace.add_to_txn(&mut request);
    let mut response = session.call(&request).await?;
    namespace.strip_txn(&mut response);
    Ok(response)
}

fn put_request(key: Key, value: Bytes) -> PutRequest {
    PutRequest { key: encode_key(key), value, ..PutRequest::default() }
}

fn get_request(key: Key) -> RangeRequest {
    RangeRequest { key: encode_key(key), ..RangeRequest::default() }
}

/// Puts the key if its mod revision is `expected`, else gets it.
fn swap_request(key: Key, expected: i64, value: Bytes) -> TxnRequest {
    let compare = Compare {
        result: CompareResult::Equal.into(),
        target: CompareTarget::Mod.into(),
        key: encode_key(key),
        target_union: Some(TargetUnion::ModRevision(expected)),
        ..Compare::default()
    };
    TxnRequest {
        compare: vec![compare],
        success: vec![op(Request::RequestPut(put_request(key, value)))],
        failure: vec![op(Request::RequestRange(get_request(key)))],
    }
}

fn op(request: Request) -> RequestOp {
    RequestOp { request: Some(request) }
}

fn output(header: Option<&ResponseHeader>, seen: Seen, effect: bool) -> Result<Output, CallError> {
    match header {
        Some(header) if header.revision > 0 => {
            Ok(Output::Done { revision: header.revision, seen, effect })
        }
        _ => Err(CallError::Impossible("a response without a revision".into())),
    }
}

/// What a response says about one key.
fn seen(key: Key, pairs: &[KeyValue]) -> Result<Seen, CallError> {
    match pairs {
        [] => Ok(Seen::Kv(None)),
        [pair] => {
            decode_pair(pair, key).map(|kv| Seen::Kv(Some(kv))).map_err(CallError::Impossible)
        }
        _ => Err(CallError::Impossible(format!("{} pairs for one key", pairs.len()))),
    }
}

/// The responses of a transaction that consists of `count` gets.
fn ranges(response: &TxnResponse, count: usize) -> Result<Vec<&RangeResponse>, CallError> {
    let ranges = response.responses.iter().map(|op| match &op.response {
        Some(Response::ResponseRange(range)) => Some(range),
        _ => None,
    });
    let ranges: Option<Vec<&RangeResponse>> = ranges.collect();
    ranges.filter(|ranges| ranges.len() == count).ok_or_else(|| {
        CallError::Impossible("a transaction without the responses of its gets".into())
    })
}
