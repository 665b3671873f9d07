//! Serves the KV calls, whose responses may be large, within the proxy's [budget](super::budget).

use std::sync::Arc;

use bytes::Bytes;
use castd_proto::etcdserverpb::request_op::Request as Op;
use castd_proto::etcdserverpb::{
    DeleteRangeRequest, PutRequest, RangeRequest, RangeResponse, ResponseHeader, TxnRequest,
};
use futures_util::FutureExt;
use http::Request;
use parking_lot::Mutex;
use prost::Message;
use tonic::body::Body;
use tonic::{Response, Status};

use super::Proxy;
use super::budget::{Budget, Size, Source};
use super::caller::{Call, Caller};
use super::delivery::{self, Encoded, LargeMessage, Refetch, failing_refetch};
use super::gate::Gate;
use crate::services::grpc_message_header;

/// An extension of a response. It has the body that replaces the response's empty message.
#[derive(Clone)]
pub(super) struct LargeBody(pub(super) Arc<Mutex<Option<Body>>>);

type HttpResponse = http::Response<Body>;

impl Proxy {
    pub(super) async fn range(
        self: Arc<Self>,
        caller: Caller,
        request: Request<Body>,
    ) -> HttpResponse {
        self.respond_once(request, move |proxy, request: RangeRequest| async move {
            let call = Call { caller, gate: Gate::for_read(&proxy.budget) };
            let read = || proxy.order.range(&proxy.keys, &call, request.clone());
            let response = call.gate.repeat(read).await?;
            let header = response.header;
            let refetch =
                || Some(Arc::clone(&proxy).range_again(call.caller.clone(), request, header));
            reply(&proxy.budget, &call.gate, response, refetch).await
        })
        .await
    }

    /// Repeats a read at the revision of its first response, which had this `header`.
    fn range_again(
        self: Arc<Self>,
        caller: Caller,
        mut request: RangeRequest,
        header: Option<ResponseHeader>,
    ) -> Refetch {
        if request.revision <= 0 {
            request.revision = header.unwrap_or_default().revision;
        }
        // Another member may not have reached that revision yet.
        request.serializable = false;
        Box::new(move || {
            let proxy = Arc::clone(&self);
            let call = Call { caller: caller.clone(), gate: Gate::for_read(&proxy.budget) };
            let request = request.clone();
            async move {
                let response =
                    call.gate.repeat(|| proxy.keys.range(&call, request.clone())).await?;
                let response = RangeResponse { header, ..Arc::unwrap_or_clone(response) };
                encode(&proxy.budget, &call.gate, &response).await
            }
            .boxed()
        })
    }

    pub(super) async fn put(
        self: Arc<Self>,
        caller: Caller,
        request: Request<Body>,
    ) -> HttpResponse {
        self.respond_once(request, move |proxy, request: PutRequest| async move {
            let call = Call { caller, gate: Gate::for_write(&proxy.budget, request.prev_kv) };
            let response = proxy.keys.put(&call, request).await?;
            reply(&proxy.budget, &call.gate, Arc::new(response), || None).await
        })
        .await
    }

    pub(super) async fn delete_range(
        self: Arc<Self>,
        caller: Caller,
        request: Request<Body>,
    ) -> HttpResponse {
        self.respond_once(request, move |proxy, request: DeleteRangeRequest| async move {
            let call = Call { caller, gate: Gate::for_write(&proxy.budget, request.prev_kv) };
            let response = proxy.keys.delete_range(&call, request).await?;
            reply(&proxy.budget, &call.gate, Arc::new(response), || None).await
        })
        .await
    }

    pub(super) async fn txn(
        self: Arc<Self>,
        caller: Caller,
        request: Request<Body>,
    ) -> HttpResponse {
        self.respond_once(request, move |proxy, request: TxnRequest| async move {
            let is_read = is_read_only(&request);
            let (call, response) = if is_read {
                let call = Call { caller, gate: Gate::for_read(&proxy.budget) };
                let read = || proxy.order.txn(&proxy.keys, &call, request.clone());
                let response = call.gate.repeat(read).await?;
                (call, response)
            } else {
                let call =
                    Call { caller, gate: Gate::for_write(&proxy.budget, returns_values(&request)) };
                let response = proxy.order.txn(&proxy.keys, &call, request).await?;
                (call, response)
            };
            let refetch = || is_read.then(|| failing_refetch("it is the result of a transaction"));
            reply(&proxy.budget, &call.gate, Arc::new(response), refetch).await
        })
        .await
    }
}

fn is_read_only(txn: &TxnRequest) -> bool {
    txn.success.iter().chain(&txn.failure).all(|op| match &op.request {
        Some(Op::RequestPut(_) | Op::RequestDeleteRange(_)) => false,
        Some(Op::RequestTxn(nested)) => is_read_only(nested),
        Some(Op::RequestRange(_)) | None => true,
    })
}

fn returns_values(txn: &TxnRequest) -> bool {
    txn.success.iter().chain(&txn.failure).any(|op| match &op.request {
        Some(Op::RequestRange(_)) => true,
        Some(Op::RequestPut(put)) => put.prev_kv,
        Some(Op::RequestDeleteRange(delete)) => delete.prev_kv,
        Some(Op::RequestTxn(nested)) => returns_values(nested),
        None => false,
    })
}

/// Returns a small response as it is. A large response is encoded, and sent by a task of its own,
/// because a connection does not poll the response of a client that does not read.
async fn reply<M: Message + Default + Clone>(
    budget: &Arc<Budget>,
    gate: &Gate,
    response: Arc<M>,
    refetch: impl FnOnce() -> Option<Refetch>,
) -> Result<Response<M>, Status> {
    if Size::of(response.encoded_len()) == Size::Small {
        return Ok(Response::new(Arc::unwrap_or_clone(response)));
    }
    let encoded = encode(budget, gate, &*response).await?;
    let mut message = LargeMessage::new(Arc::new(encoded), refetch());
    let (sender, body) = delivery::body();
    let budget = Arc::clone(budget);
    tokio::spawn(async move {
        let status = message.send(&sender, &budget).await.err().unwrap_or_else(|| Status::ok(""));
        drop(message);
        // Fails when the client has gone.
        let _ = sender.send(Err(status)).await;
    });
    let mut response = Response::new(M::default());
    response.extensions_mut().insert(LargeBody(Arc::new(Mutex::new(Some(body)))));
    Ok(response)
}

/// Encodes a large response with its gRPC prefix.
async fn encode(budget: &Budget, gate: &Gate, response: &impl Message) -> Result<Encoded, Status> {
    let size_bytes = response.encoded_len();
    // A response from the cache has not passed the gate.
    let memory = match gate.take() {
        Some(memory) => memory,
        None => budget.pool(Size::Large).take(Source::Call, size_bytes).await,
    };
    let mut bytes = grpc_message_header(size_bytes as u64)?;
    bytes.reserve_exact(size_bytes);
    response.encode_raw(&mut bytes);
    Ok(Encoded::new(budget, Bytes::from(bytes), Some(memory)).await)
}
