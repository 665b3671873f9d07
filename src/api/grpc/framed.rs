//! Serves streams whose responses are already encoded as gRPC messages, each with its length
//! prefix. These responses are sent without tonic's codec.

use std::cell::Cell;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::vec;

use bytes::Bytes;
use castd_actors::messages::watch_hub::Chunk;
use castd_storage::Error;
use futures_util::future::BoxFuture;
use futures_util::{Stream, StreamExt, TryStreamExt};
use http::{HeaderMap, Request, Response, header};
use http_body::Frame;
use prost::Message;
use tonic::body::Body;
use tonic::codegen::StdError;
use tonic::metadata::GRPC_CONTENT_TYPE;
use tonic::{Status, Streaming};

use super::codec::Counting;
use super::metadata::{admit, requires_leader};
use super::recorder::CallRecorder;
use super::response_stream::ResponseStream;
use crate::diagnostics::{CallRecord, Stage};
use crate::methods::Method;
use crate::services::{Call, Requests, ServiceError, Services};

thread_local! {
    static IS_FANNING_OUT: Cell<bool> = const { Cell::new(false) };
}

/// Whether this thread is in a burst of watch responses (a fan-out). A burst begins when the thread
/// sends a watch response, and lasts until [`end_fan_out`]. During a burst, more responses are
/// likely to follow, because many clients watch the same keys. So connections delay their flush, to
/// send several responses together. That saves 29 % of the CPU time of `watch-flat-10k`.
pub(crate) fn is_fanning_out() -> bool {
    IS_FANNING_OUT.get()
}

/// Marks the start of a burst of watch responses on this thread. During the burst, connections
/// delay their flush; see [`is_fanning_out`].
pub(crate) fn begin_fan_out() {
    IS_FANNING_OUT.set(true);
}

/// Marks the end of a burst of watch responses: this thread has sent all responses that were ready.
/// Connections no longer delay their flush for it; see [`is_fanning_out`].
pub(crate) fn end_fan_out() {
    IS_FANNING_OUT.set(false);
}

/// Serves a call whose handler, `function`, takes a stream of requests and returns chunks of
/// already encoded responses.
pub(super) async fn framed_stream<B, Req, S, F, Fut>(
    services: Arc<Services>,
    method: Method,
    request: Request<B>,
    function: F,
) -> Response<Body>
where
    B: http_body::Body<Data = Bytes> + Send + 'static,
    B::Error: Into<StdError> + Send,
    Req: Message + Default + 'static,
    S: Stream<Item = Result<Chunk, ServiceError>> + Unpin + Send + 'static,
    F: FnOnce(Call, Requests<Req>) -> Fut,
    Fut: Future<Output = Result<S, ServiceError>>,
{
    let mut recorder = CallRecorder::start(&services.observer, method, request.headers());
    let interruption =
        services.stream_interruption(requires_leader(request.headers()), method.uses_keys());
    match open(services, Arc::clone(&recorder.record), request, function).await {
        Ok(responses) => {
            recorder.record.enter(Stage::Send);
            let body = FramedBody::new(responses, interruption, recorder);
            let mut response = Response::new(Body::new(body));
            response.headers_mut().insert(header::CONTENT_TYPE, GRPC_CONTENT_TYPE);
            response
        }
        Err(status) => {
            recorder.set_code(status.code());
            status.into_http()
        }
    }
}

/// Checks that this member may serve the call and that the caller is authorized, and then starts
/// the handler `function`. Takes `request` by value, so that its headers are freed instead of
/// staying in memory for as long as the stream is open.
async fn open<B, Req, S, F, Fut>(
    services: Arc<Services>,
    record: Arc<CallRecord>,
    request: Request<B>,
    function: F,
) -> Result<S, Status>
where
    B: http_body::Body<Data = Bytes> + Send + 'static,
    B::Error: Into<StdError> + Send,
    Req: Message + Default + 'static,
    F: FnOnce(Call, Requests<Req>) -> Fut,
    Fut: Future<Output = Result<S, ServiceError>>,
{
    let method = record.method();
    let decoder = Counting::<Req>::without_buffer(&record);
    let limit = services.options.max_message_bytes();
    let call = admit(services, record, request.headers()).map_err(ServiceError::from)?;
    // `None` means that tonic does not decompress the requests.
    let requests = Streaming::new_request(decoder, request.into_body(), None, Some(limit));
    let call = call.authorize(method.rule()).await.map_err(ServiceError::from)?;
    function(call, requests.map_err(ServiceError::from).boxed()).await.map_err(Status::from)
}

/// A response body for already encoded responses. Sends each buffer of each [`Chunk`] (a batch of
/// responses) as a data frame, and finally sends the gRPC status in the trailers.
pub(super) struct FramedBody<S> {
    responses: ResponseStream<S>,
    /// The buffers of the current [`Chunk`] that are not sent yet.
    parts: vec::IntoIter<Bytes>,
    record: Arc<CallRecord>,
    /// Whether the trailers were sent.
    has_ended: bool,
}

impl<S> FramedBody<S> {
    pub(super) fn new(
        chunks: S,
        interruption: BoxFuture<'static, Error>,
        recorder: CallRecorder,
    ) -> Self {
        let record = Arc::clone(&recorder.record);
        let responses = ResponseStream::new(chunks, interruption, Some(recorder));
        Self { responses, parts: Vec::new().into_iter(), record, has_ended: false }
    }

    /// Counts a batch of encoded responses as sent, and queues its buffers for `poll_frame`.
    fn begin_chunk(&mut self, chunk: Chunk) {
        self.record.sent_chunk(&chunk);
        self.parts = chunk.parts.into_iter();
        if self.record.method() == Method::Watch {
            begin_fan_out();
        }
    }

    /// Marks the body as ended, and returns the trailers that carry `status`.
    fn end(&mut self, status: &Status) -> Result<Frame<Bytes>, Status> {
        self.has_ended = true;
        let mut trailers = HeaderMap::new();
        status.add_header(&mut trailers)?;
        Ok(Frame::trailers(trailers))
    }
}

impl<S> http_body::Body for FramedBody<S>
where
    S: Stream<Item = Result<Chunk, ServiceError>> + Unpin,
{
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let this = &mut *self;
        loop {
            if let Some(part) = this.parts.next() {
                return Poll::Ready(Some(Ok(Frame::data(part))));
            }
            // All parts are sent. Free the vector's memory, so that an idle stream does not keep
            // it.
            this.parts = Vec::new().into_iter();
            if this.has_ended {
                return Poll::Ready(None);
            }
            match ready!(Pin::new(&mut this.responses).poll_next(context)) {
                Some(Ok(chunk)) => this.begin_chunk(chunk),
                Some(Err(status)) => return Poll::Ready(Some(this.end(&status))),
                None => return Poll::Ready(Some(this.end(&Status::ok("")))),
            }
        }
    }

    fn is_end_stream(&self) -> bool {
        self.has_ended
    }
}

#[cfg(test)]
#[path = "framed_tests.rs"]
mod tests;
