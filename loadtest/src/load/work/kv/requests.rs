//! Builds the requests of updates and pages, and reads their responses.

use bytes::Bytes;
use castd_proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use castd_proto::etcdserverpb::request_op::Request;
use castd_proto::etcdserverpb::response_op::Response;
use castd_proto::etcdserverpb::{
    Compare, PutRequest, RangeRequest, RangeResponse, RequestOp, TxnRequest, TxnResponse,
};

use crate::client::CallError;

pub(super) fn op(request: Request) -> RequestOp {
    RequestOp { request: Some(request) }
}

/// Puts the key if its mod revision is `last_seen`, else gets it.
pub(super) fn update_request(put: PutRequest, last_seen: i64) -> TxnRequest {
    let compare = Compare {
        result: CompareResult::Equal.into(),
        target: CompareTarget::Mod.into(),
        key: put.key.clone(),
        target_union: Some(TargetUnion::ModRevision(last_seen)),
        ..Compare::default()
    };
    let get = RangeRequest { key: put.key.clone(), ..RangeRequest::default() };
    TxnRequest {
        compare: vec![compare],
        success: vec![op(Request::RequestPut(put))],
        failure: vec![op(Request::RequestRange(get))],
    }
}

/// The key's mod revision after an update, whether it succeeded or not.
pub(super) fn mod_revision(response: &TxnResponse) -> Result<i64, CallError> {
    let invalid = |text: &str| CallError::InvalidResponse(text.to_owned());
    if response.succeeded {
        let header = response.header.as_ref().ok_or_else(|| invalid("txn without a header"))?;
        return Ok(header.revision);
    }
    let read = read_of(response);
    let read = read.ok_or_else(|| invalid("txn without the range of its failure branch"))?;
    Ok(read.kvs.first().map_or(0, |kv| kv.mod_revision))
}

/// The read of an update whose key had changed.
pub(super) fn read_of(response: &TxnResponse) -> Option<&RangeResponse> {
    match response.responses.first()?.response.as_ref()? {
        Response::ResponseRange(range) => Some(range),
        _ => None,
    }
}

/// Where the page after this one starts. `None` after the last page.
pub(super) fn next_page(response: &RangeResponse) -> Option<Bytes> {
    let last = response.kvs.last()?;
    response.more.then(|| [&last.key[..], b"\0"].concat().into())
}

#[cfg(test)]
mod tests {
    use super::*;
    use castd_proto::etcdserverpb::{ResponseHeader, ResponseOp};
    use castd_proto::mvccpb::KeyValue;

    #[test]
    fn page_continues_after_the_last_key() {
        let page = |key: &'static str, more| {
            let kv = KeyValue { key: Bytes::from_static(key.as_bytes()), ..KeyValue::default() };
            RangeResponse { kvs: vec![kv], more, ..RangeResponse::default() }
        };
        assert_eq!(next_page(&page("b", true)).unwrap(), "b\0");
        assert_eq!(next_page(&page("c", false)), None);
    }

    #[test]
    fn update_returns_the_revision_to_compare_next_time() {
        let header = Some(ResponseHeader { revision: 7, ..ResponseHeader::default() });
        let mut response = TxnResponse { header, succeeded: true, responses: vec![] };
        assert_eq!(mod_revision(&response).unwrap(), 7);

        response.succeeded = false;
        assert!(mod_revision(&response).is_err());

        let kv = KeyValue { mod_revision: 5, ..KeyValue::default() };
        let range = RangeResponse { kvs: vec![kv], ..RangeResponse::default() };
        response.responses = vec![ResponseOp { response: Some(Response::ResponseRange(range)) }];
        assert_eq!(mod_revision(&response).unwrap(), 5);
    }
}
