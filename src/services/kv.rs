//! The KV service, without `RangeStream`.

use std::sync::Arc;
use std::time::Instant;

use bytes::Bytes;
use castd_proto::etcdserverpb::internal_raft_request::Op;
use castd_proto::etcdserverpb::request_op::Request;
use castd_proto::etcdserverpb::response_op::Response;
use castd_proto::etcdserverpb::{
    CompactionRequest, CompactionResponse, DeleteRangeRequest, DeleteRangeResponse, PutRequest,
    PutResponse, RangeRequest, RangeResponse, RequestOp, TxnRequest, TxnResponse,
};
use castd_storage::auth::{Access, Caller};
use castd_storage::block_file::{NoWait, WaitPolicy};
use castd_storage::mvcc::{Allowance, Outcome, ReadError, View};
use castd_storage::quota::{put_cost_bytes, txn_cost_bytes};
use castd_storage::summary::Detail;
use castd_storage::{Code, Error};

use super::read::ViewRead;
use super::read_threads::Cost;
use super::{Call, ServiceError, ServiceResult, Services, validate};
use crate::diagnostics::CallRecord;
use crate::limits::Demand;
use crate::metrics::RequestKind;

pub(crate) async fn range(call: Call, request: RangeRequest) -> ServiceResult<RangeResponse> {
    call.record.describe((&request).into());
    if !request.serializable {
        call.reject_learner()?;
    }
    validate::range(&request)?;
    call.check_limits(Demand::of_range(&request)).await?;
    let (started, read_started) = call.begin_read(RequestKind::Range, request.serializable).await?;
    let result = read_range(&call, request, read_started).await;
    call.record_latency(RequestKind::Range, result.is_ok(), started);
    result
}

/// Reads a range from the newest view of the store. `started` is the time at which the wait for the
/// read index ended.
async fn read_range(
    call: &Call,
    request: RangeRequest,
    started: Instant,
) -> ServiceResult<RangeResponse> {
    let caller = call.caller().await?;
    let view = call.services.actors.view();
    let cost = Cost::of(&view, [&request]);
    let read = RangeRead { request, caller, record: Arc::clone(&call.record), started };
    call.read(cost, view, Response::ResponseRange, read).await
}

/// A range request of a client.
struct RangeRead {
    request: RangeRequest,
    caller: Caller,
    record: Arc<CallRecord>,
    /// When the wait for the read index ended. The range's latency metric is measured from this
    /// time, so it includes any wait for a read thread.
    started: Instant,
}

impl ViewRead<RangeResponse> for RangeRead {
    fn read<W: WaitPolicy>(
        &self,
        services: &Services,
        view: &View,
        wait: W,
        allowance: &mut Allowance,
    ) -> Result<RangeResponse, ReadError<W::Error>> {
        let access = view.cluster().auth.access(&self.caller);
        let mut response =
            read_view(services, view, &self.request, &access, wait, allowance, self.started)?;
        self.record.set_response_count(response.count);
        response.header = Some(services.actors.header(view));
        Ok(response)
    }
}

/// Reads a range from `view`, and records metrics. The latency is measured from `started`.
fn read_view<W: WaitPolicy>(
    services: &Services,
    view: &View,
    request: &RangeRequest,
    access: &Access,
    wait: W,
    allowance: &mut Allowance,
    started: Instant,
) -> Result<RangeResponse, ReadError<W::Error>> {
    let metrics = &services.metrics.services;
    let result = view.range_within(request, access, wait, allowance);
    if matches!(result, Err(ReadError::Value(_))) {
        // The caller repeats the read on a read thread, and that attempt records the metrics.
        return result;
    }
    services.actors.store_counters().ranges.inc();
    metrics.record_range(result.is_ok(), started.elapsed());
    result
}

pub(crate) async fn put(call: Call, request: PutRequest) -> ServiceResult<PutResponse> {
    call.record.describe((&request).into());
    let demand = Demand::of_put(&request);
    call.check_room_for_keys(demand, put_cost_bytes(&request)).await?;
    validate::put(&request)?;
    let applied = call.propose(RequestKind::Put, Op::Put(request)).await?;
    call.record.wrote(demand.written_bytes());
    let Outcome::Put(mut response) = applied.outcome else { return Err(unexpected_outcome()) };
    response.header = call.header(applied.revision, applied.term);
    call.complete(response, Response::ResponsePut, applied.deferred).await
}

pub(crate) async fn delete_range(
    call: Call,
    request: DeleteRangeRequest,
) -> ServiceResult<DeleteRangeResponse> {
    call.record.describe((&request).into());
    validate::delete_range(&request)?;
    let applied = call.propose(RequestKind::DeleteRange, Op::DeleteRange(request)).await?;
    let Outcome::DeleteRange(mut response) = applied.outcome else {
        return Err(unexpected_outcome());
    };
    call.record.set_response_count(response.deleted);
    response.header = call.header(applied.revision, applied.term);
    call.complete(response, Response::ResponseDeleteRange, applied.deferred).await
}

pub(crate) async fn txn(call: Call, request: TxnRequest) -> ServiceResult<TxnResponse> {
    call.record.describe((&request).into());
    let demand = Demand::of_txn(&request);
    call.check_room_for_keys(demand, txn_cost_bytes(&request)).await?;
    validate::txn(&request, call.services.options.max_txn_ops)?;
    let is_read_only = all_ops(&request, |op| matches!(op, Request::RequestRange(_)));
    if is_read_only {
        return read_only_txn(&call, request).await;
    }
    let applied = call.propose(RequestKind::Txn, Op::Txn(request)).await?;
    call.record.wrote(demand.written_bytes());
    let Outcome::Txn(mut response) = applied.outcome else { return Err(unexpected_outcome()) };
    response.header = call.header(applied.revision, applied.term);
    call.complete(response, Response::ResponseTxn, applied.deferred).await
}

/// Runs a transaction that contains only ranges. It reads from the store without a proposal.
async fn read_only_txn(call: &Call, request: TxnRequest) -> ServiceResult<TxnResponse> {
    // Only a range can ask for a serializable read.
    let has_ranges = !request.success.is_empty() || !request.failure.is_empty();
    let is_serializable = has_ranges
        && all_ops(&request, |op| matches!(op, Request::RequestRange(range) if range.serializable));
    let (started, _) = call.begin_read(RequestKind::ReadonlyTxn, is_serializable).await?;
    let caller = call.caller().await?;
    let view = call.services.actors.view();
    let cost = txn_cost(&view, &request);
    let result = call.read(cost, view, Response::ResponseTxn, TxnRead { request, caller }).await;
    call.record_latency(RequestKind::ReadonlyTxn, result.is_ok(), started);
    result
}

/// A read-only transaction of a client.
struct TxnRead {
    request: TxnRequest,
    caller: Caller,
}

impl ViewRead<TxnResponse> for TxnRead {
    fn read<W: WaitPolicy>(
        &self,
        services: &Services,
        view: &View,
        wait: W,
        allowance: &mut Allowance,
    ) -> Result<TxnResponse, ReadError<W::Error>> {
        let access = view.cluster().auth.access(&self.caller);
        let (mut response, range_count) = view.read_txn(&self.request, &access, wait, allowance)?;
        let counters = services.actors.store_counters();
        counters.ranges.inc_by(range_count);
        // As in etcd's metrics, a single read does not count as a transaction.
        if range_count > 1 {
            counters.txns.inc();
        }
        response.header = Some(services.actors.header(view));
        Ok(response)
    }
}

/// Estimates the cost of a read-only transaction. Counts the keys of all comparisons and of both
/// branches.
fn txn_cost(view: &View, request: &TxnRequest) -> Cost {
    // A comparison costs as much as a read of its key range.
    let compared = request.compare.iter().map(|compare| RangeRequest {
        key: compare.key.clone(),
        range_end: compare.range_end.clone(),
        ..RangeRequest::default()
    });
    let ops = request.success.iter().chain(&request.failure);
    let ranges = ops.filter_map(|op| match &op.request {
        Some(Request::RequestRange(range)) => Some(range.clone()),
        _ => None,
    });
    Cost::of(view, compared.chain(ranges))
}

/// Whether `predicate` holds for every operation of both branches.
fn all_ops(request: &TxnRequest, predicate: impl Fn(&Request) -> bool) -> bool {
    let holds = |op: &RequestOp| op.request.as_ref().is_some_and(&predicate);
    request.success.iter().chain(&request.failure).all(holds)
}

pub(crate) async fn compact(
    call: Call,
    request: CompactionRequest,
) -> ServiceResult<CompactionResponse> {
    call.record.describe(Detail::Compaction { revision: request.revision }.into());
    let applied = call.propose(RequestKind::Compaction, Op::Compaction(request)).await?;
    let Outcome::Compaction(mut response) = applied.outcome else {
        return Err(unexpected_outcome());
    };
    response.header = call.header(applied.revision, applied.term);
    Ok(response.into())
}

/// The error for a proposal whose outcome has a different type than its request. This can only be
/// caused by a bug.
pub(super) fn unexpected_outcome() -> ServiceError {
    ServiceError::new(Code::Internal, "castd: unexpected outcome of a proposal")
}

/// Checks that this member can serve reads, by reading one key.
///
/// # Errors
/// The errors of the read.
pub(crate) async fn check_read(services: &Arc<Services>, serializable: bool) -> Result<(), Error> {
    let all_keys = Bytes::from_static(b"\0");
    let request = RangeRequest {
        key: all_keys.clone(),
        range_end: all_keys,
        limit: 1,
        keys_only: true,
        serializable,
        ..RangeRequest::default()
    };
    if !serializable {
        Call::internal(services).read_index().await?;
    }
    let started = Instant::now();
    // The read needs no values, so it never waits for the disk.
    let view = services.actors.view();
    let mut allowance = Allowance::new(usize::MAX);
    let access = Access::unrestricted();
    match read_view(services, &view, &request, &access, NoWait, &mut allowance, started) {
        Ok(_) => Ok(()),
        Err(ReadError::Refused(error)) => Err(error),
        Err(ReadError::Value(_)) => unreachable!("a read of keys only needs no values"),
    }
}
