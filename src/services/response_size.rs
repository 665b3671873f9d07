//! Refuses requests whose responses would not fit into memory, before any value is read.

use std::sync::Arc;

use castd_actors::View;
use castd_actors::auth::Access;
use castd_actors::mvcc::ReadError;
use castd_proto::etcdserverpb::request_op::Request;
use castd_proto::etcdserverpb::{DeleteRangeRequest, RangeRequest, RequestOp, TxnRequest};

use super::read_threads::Cost;
use super::{Call, ServiceError, Services};

/// Fails if the total size of `ranges` exceeds the maximum response size.
pub(super) fn check(
    services: &Services,
    view: &View,
    ranges: &[RangeRequest],
    access: &Access,
) -> Result<(), ReadError> {
    if always_fit(services, view, ranges) {
        return Ok(());
    }
    match ranges.iter().map(|range| view.bytes_to_read(range, access)).sum() {
        bytes if bytes > services.options.max_response_bytes => Err(ReadError::TooLarge(bytes)),
        _ => Ok(()),
    }
}

/// As [`check`], for a write: once it is in the log, it cannot be refused.
pub(super) async fn check_write(
    call: &Call,
    ranges: Vec<RangeRequest>,
) -> Result<(), ServiceError> {
    let services = &call.services;
    if ranges.is_empty() || always_fit(services, &services.actors.view(), &ranges) {
        return Ok(());
    }
    let (access, shared) = (Box::pin(call.access()).await?, Arc::clone(services));
    let cost = Cost::of(&services.actors.view(), &ranges);
    let check = move || check(&shared, &shared.actors.view(), &ranges, &access);
    let checked = match cost {
        Cost::Short => check(),
        _ => Box::pin(services.read_threads.run(cost, move |_| check())).await?,
    };
    Ok(checked?)
}

fn always_fit(services: &Services, view: &View, ranges: &[RangeRequest]) -> bool {
    let most_bytes = |range: &RangeRequest| match range.range_end.is_empty() {
        true => services.options.max_request_bytes as u64,
        false => view.db_size_in_use(),
    };
    ranges.iter().map(most_bytes).fold(0, u64::saturating_add)
        <= services.options.max_response_bytes
}

/// The range that a deletion returns.
pub(super) fn of_delete(request: &DeleteRangeRequest) -> Vec<RangeRequest> {
    let range = || RangeRequest {
        key: request.key.clone(),
        range_end: request.range_end.clone(),
        ..RangeRequest::default()
    };
    request.prev_kv.then(range).into_iter().collect()
}

/// The ranges that a transaction may return: those of both branches.
pub(super) fn of_txn(request: &TxnRequest) -> Vec<RangeRequest> {
    let of_op = |op: &RequestOp| match &op.request {
        Some(Request::RequestRange(range)) => vec![range.clone()],
        Some(Request::RequestDeleteRange(delete)) => of_delete(delete),
        Some(Request::RequestTxn(nested)) => of_txn(nested),
        Some(Request::RequestPut(_)) | None => Vec::new(),
    };
    request.success.iter().chain(&request.failure).flat_map(of_op).collect()
}
