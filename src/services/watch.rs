//! The Watch service: one stream, many watchers.
//!
//! Each stream has a task that forwards the client's requests to the watch hub, so that the client
//! can send requests while it receives responses. The task ends after the client's last request,
//! but the stream stays open until the client drops it or the hub closes it. The hub encodes the
//! responses. Only large responses are read from the store and encoded here.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use castd_actors::messages::watch_hub::{
    Chunk, DeferredEvents, REQUEST_BATCH_MAX, StreamRequest, WatchStreamHandle,
};
use castd_proto::etcdserverpb::watch_request::RequestUnion;
use castd_proto::etcdserverpb::{ResponseHeader, WatchRequest, WatchResponse};
use castd_storage::Error;
use castd_storage::auth::{Access, Caller};
use castd_storage::mvcc::MessagePlan;
use futures_util::{FutureExt, Stream, StreamExt, TryFutureExt};
use tokio::sync::{mpsc, oneshot};
use tokio::task::AbortHandle;

use super::read_threads::Cost;
use super::{Call, Requests, Responses, ServiceError, Services, pieces};
use crate::limits::StreamWatchers;

/// The memory of the frames in which a stream sends the events that it reads from the store.
const DEFERRED_BYTES: usize = 48 << 10;

/// Opens a watch stream, which yields chunks of encoded responses. A large response may span
/// several chunks.
pub(crate) async fn watch(
    call: Call,
    requests: Requests<WatchRequest>,
) -> Result<WatchStream, ServiceError> {
    // Authenticate the client now, so that diagnostic reports show its user name. Each request of
    // the stream is authenticated again. A token is 'ahead' if this member has not yet applied the
    // login that created the token.
    let was_token_ahead = call.is_token_ahead();
    let caller = match call.caller().await {
        Ok(caller) => caller,
        // The token is really invalid: either it was never ahead, or it is still ahead after this
        // member has caught up. As in etcd, the stream opens, and each watch request on it is
        // refused.
        Err(Error::InvalidAuthToken) if !was_token_ahead || call.is_token_ahead() => {
            Caller::default()
        }
        // The token may be valid: this member cannot catch up with the login, or has skipped the
        // login's entry by installing a snapshot. Fail the whole stream, because clients retry a
        // failed stream, but do not retry a cancelled watch.
        Err(cause) => return Err(ServiceError::retry_login(cause)),
    };
    let limits = Arc::clone(&call.services.options.limits);
    let limit = StreamWatchers::new(limits, call.identity(caller), call.record.user_watchers());
    let client = call.record.client_name().into();
    let (handle, responses) = call.services.actors.watch_as(client, Some(Box::new(limit))).await?;
    let handle = Arc::new(handle);
    let (error_sender, request_error) = oneshot::channel();
    let services = Arc::clone(&call.services);
    let forwarder = spawn_forwarder(Arc::clone(&handle), call, requests, error_sender);
    Ok(WatchStream {
        services,
        pieces: None,
        waiting: None,
        responses,
        request_error: Some(request_error),
        forwarder,
        _handle: handle,
    })
}

/// Spawns the task that forwards the client's requests to the watch hub.
fn spawn_forwarder(
    handle: Arc<WatchStreamHandle>,
    call: Call,
    mut requests: Requests<WatchRequest>,
    error_sender: oneshot::Sender<ServiceError>,
) -> AbortHandle {
    // This is an async block, not an async fn. The future of an async fn would store its arguments
    // twice, for as long as the stream is open.
    let forwarding = async move {
        if let Err(error) = forward(&handle, &call, &mut requests).await {
            let failures = &call.services.metrics.services.stream_failures;
            failures.with_label_values(&["receive", "watch"]).inc();
            // Fails if the stream was dropped.
            let _ = error_sender.send(error);
        }
    };
    tokio::spawn(forwarding).abort_handle()
}

/// Forwards the client's requests to the watch hub, until the client sends no more requests or the
/// hub closes the stream.
///
/// # Errors
/// When receiving a request from the client fails.
async fn forward(
    handle: &WatchStreamHandle,
    call: &Call,
    requests: &mut Requests<WatchRequest>,
) -> Result<(), ServiceError> {
    loop {
        let (batch, state) = next_batch(requests).await;
        // The future of `send_to_hub` is boxed, so that it takes memory only while the stream waits
        // for the hub. Most of the time, a stream waits for the client's requests instead.
        if !batch.is_empty() && !Box::pin(send_to_hub(handle, call, batch)).await {
            // The hub has closed the stream, which ends the responses too.
            return Ok(());
        }
        match state {
            RequestState::Open => {}
            RequestState::Ended => return Ok(()),
            RequestState::Failed(error) => return Err(error),
        }
    }
}

/// Sends a batch of requests to the watch hub, together with the client's current permissions.
/// Returns false when the hub has closed the stream.
async fn send_to_hub(handle: &WatchStreamHandle, call: &Call, batch: Vec<RequestUnion>) -> bool {
    let access = call.access().await.unwrap_or_else(Access::denied);
    let to_hub_request = |request| match request {
        RequestUnion::CreateRequest(create) => {
            StreamRequest::Create(create, access.clone(), call.created_revision)
        }
        RequestUnion::CancelRequest(cancel) => StreamRequest::Cancel(cancel.watch_id),
        RequestUnion::ProgressRequest(_) => StreamRequest::Progress,
    };
    handle.ask(batch.into_iter().map(to_hub_request).collect()).await
}

/// The state of the client's request stream after a batch has been read from it.
enum RequestState {
    Open,
    /// The client sends no more requests, but still receives responses.
    Ended,
    Failed(ServiceError),
}

/// Waits for a request, and returns it with any further requests that have already arrived. Drops
/// requests of a kind that this version does not know.
async fn next_batch<S>(requests: &mut S) -> (Vec<RequestUnion>, RequestState)
where
    S: Stream<Item = Result<WatchRequest, ServiceError>> + Unpin,
{
    let mut batch = Vec::new();
    let mut next = requests.next().await;
    loop {
        match next {
            Some(Ok(request)) => {
                if let Some(request) = request.request_union {
                    batch.push(request);
                }
            }
            Some(Err(error)) => return (batch, RequestState::Failed(error)),
            None => return (batch, RequestState::Ended),
        }
        if batch.len() == REQUEST_BATCH_MAX {
            return (batch, RequestState::Open);
        }
        let Some(ready) = requests.next().now_or_never() else {
            return (batch, RequestState::Open);
        };
        next = ready;
    }
}

/// Streams one watch response whose events were too large for the watch hub to encode. The events
/// are read from the store here instead. If the watcher has set `fragment`, the response may be
/// split into fragments.
pub(super) fn read_deferred(
    services: Arc<Services>,
    events: Box<DeferredEvents>,
) -> Responses<Chunk> {
    let plan = move |_| {
        let DeferredEvents { header, watch_id, filter, view, fragment_bytes } = *events;
        let view = view.get().ok_or_else(pieces::compacted)?;
        let fragment_bytes_max = fragment_bytes.map_or(u64::MAX, |bytes| bytes as u64);
        let fragments = filter.plan(&view, fragment_bytes_max);
        let fragment_count = fragments.len();
        let build_response = |(events, number): (MessagePlan, usize)| {
            // `number` starts at 1. The `fragment` flag is set on all fragments except the last.
            let fragment = number < fragment_count;
            // A header may name a revision only once all events of that revision are sent. So every
            // fragment except the last names the previous revision.
            let revision = if fragment { filter.revision - 1 } else { header.revision };
            let header = Some(ResponseHeader { revision, ..header });
            let fields = WatchResponse { header, watch_id, fragment, ..Default::default() };
            MessagePlan::from_fields(&fields).chain(events)
        };
        let numbered = fragments.into_iter().zip(1..);
        let responses: Vec<MessagePlan> = numbered.map(build_response).collect();
        Ok::<_, ServiceError>((view, responses))
    };
    let sending = async move {
        let (view, responses) = services.read_threads.run(Cost::Page, plan).await??;
        pieces::send_all(&services, view, responses)
    };
    sending.try_flatten_stream().boxed()
}

/// The responses of a watch stream.
pub(crate) struct WatchStream {
    services: Arc<Services>,
    /// The remaining pieces of a large response. They are sent before anything else from
    /// `responses`.
    pieces: Option<Responses<Chunk>>,
    /// The next chunk, while it waits for memory.
    waiting: Option<Box<Chunk>>,
    responses: mpsc::Receiver<Box<Chunk>>,
    /// Receives the error if reading the client's requests fails. `None` once the requests have
    /// ended.
    request_error: Option<oneshot::Receiver<ServiceError>>,
    forwarder: AbortHandle,
    /// The watch hub keeps the stream open for as long as this handle exists.
    _handle: Arc<WatchStreamHandle>,
}

impl WatchStream {
    /// Returns the error if receiving the client's requests has failed. Returns `None` if the
    /// requests are still arriving, or have ended normally.
    fn poll_request_error(&mut self, context: &mut Context<'_>) -> Option<ServiceError> {
        let receiver = self.request_error.as_mut()?;
        match Pin::new(receiver).poll(context) {
            Poll::Pending => None,
            Poll::Ready(result) => {
                self.request_error = None;
                result.ok()
            }
        }
    }
}

impl Stream for WatchStream {
    type Item = Result<Chunk, ServiceError>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        // Finish a large response before taking the next response from the hub.
        if let Some(pieces) = &mut self.pieces {
            match ready!(pieces.poll_next_unpin(context)) {
                None => self.pieces = None,
                piece => return Poll::Ready(piece),
            }
        }
        let waiting = self.waiting.take().map(|chunk| Poll::Ready(Some(chunk)));
        match waiting.unwrap_or_else(|| self.responses.poll_recv(context)) {
            Poll::Ready(Some(mut chunk)) => {
                // The hub shares an event among its watchers, but from here on each may copy it.
                let deferred_bytes = if chunk.deferred.is_some() { DEFERRED_BYTES } else { 0 };
                let bytes = chunk.message_bytes() + deferred_bytes;
                if self.services.pools().events.poll_take(context, bytes).is_pending() {
                    self.waiting = Some(chunk);
                    return Poll::Pending;
                }
                // Events that were too large for the hub to encode are sent after this chunk.
                if let Some(events) = chunk.deferred.take() {
                    self.pieces = Some(read_deferred(Arc::clone(&self.services), events));
                }
                Poll::Ready(Some(Ok(*chunk)))
            }
            Poll::Ready(None) => Poll::Ready(Some(Err(Error::Stopped.into()))),
            Poll::Pending => match self.poll_request_error(context) {
                Some(error) => Poll::Ready(Some(Err(error))),
                None => Poll::Pending,
            },
        }
    }
}

impl Drop for WatchStream {
    fn drop(&mut self) {
        self.forwarder.abort();
    }
}

#[cfg(test)]
mod tests {
    use castd_proto::etcdserverpb::WatchCancelRequest;
    use castd_storage::Code;
    use futures_util::stream;

    use super::*;

    fn cancel(watch_id: i64) -> Result<WatchRequest, ServiceError> {
        let cancel = RequestUnion::CancelRequest(WatchCancelRequest { watch_id });
        Ok(WatchRequest { request_union: Some(cancel) })
    }

    fn ids(batch: &[RequestUnion]) -> Vec<i64> {
        let id = |request: &RequestUnion| match request {
            RequestUnion::CancelRequest(cancel) => cancel.watch_id,
            other => panic!("{other:?}"),
        };
        batch.iter().map(id).collect()
    }

    #[tokio::test]
    async fn batch_contains_all_requests_that_have_arrived() {
        let unknown = Ok(WatchRequest { request_union: None });
        let arrived = stream::iter([cancel(1), unknown, cancel(2)]);
        let mut requests = arrived.chain(stream::pending());
        let (batch, state) = next_batch(&mut requests).await;
        assert_eq!(ids(&batch), [1, 2]);
        assert!(matches!(state, RequestState::Open));
        assert!(futures_util::poll!(Box::pin(next_batch(&mut requests))).is_pending());
    }

    #[tokio::test]
    async fn batches_are_limited_and_in_order() {
        let count = REQUEST_BATCH_MAX as i64 + 1;
        let mut requests = stream::iter((0..count).map(cancel));
        let (batch, state) = next_batch(&mut requests).await;
        assert_eq!(ids(&batch), (0..count - 1).collect::<Vec<_>>());
        assert!(matches!(state, RequestState::Open));
        let (batch, state) = next_batch(&mut requests).await;
        assert_eq!(ids(&batch), [count - 1]);
        assert!(matches!(state, RequestState::Ended));
    }

    #[tokio::test]
    async fn batch_contains_requests_before_an_error() {
        let broken = ServiceError::new(Code::Internal, "broken");
        let mut requests = stream::iter([cancel(1), Err(broken.clone())]);
        let (batch, state) = next_batch(&mut requests).await;
        assert_eq!(ids(&batch), [1]);
        let RequestState::Failed(error) = state else { panic!("no error") };
        assert_eq!(error, broken);
    }
}
