//! Serves streams whose responses are already encoded as gRPC messages, each with its length
//! prefix. These responses are sent without tonic's codec.

use std::cell::Cell;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::vec;

use bytes::Bytes;
use castd_actors::{Chunk, Error};
use futures::future::BoxFuture;
use futures::{Stream, StreamExt, TryStreamExt};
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

/// Whether this thread has sent a watch response since the last [`end_fan_out`]. If so, more
/// responses are likely to follow, because many clients watch the same keys. Connections then delay
/// their flush, to send those responses together.
pub(crate) fn is_fanning_out() -> bool {
    IS_FANNING_OUT.get()
}

/// Notes that this thread is sending watch responses; see [`is_fanning_out`].
pub(crate) fn begin_fan_out() {
    IS_FANNING_OUT.set(true);
}

/// Notes that this thread has sent all responses that were ready; see [`is_fanning_out`].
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

/// Admits and authorizes the call, and starts its handler. Takes `request` by value, so that its
/// headers are freed instead of staying in memory for as long as the stream is open.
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
    let requests = Streaming::new_request(decoder, request.into_body(), None, Some(limit));
    let call = call.authorize(method.rule()).await.map_err(ServiceError::from)?;
    function(call, requests.map_err(ServiceError::from).boxed()).await.map_err(Status::from)
}

/// A response body that sends each part of each [`Chunk`] as a data frame, and ends with the status
/// in the trailers.
pub(super) struct FramedBody<S> {
    responses: ResponseStream<S>,
    /// The unsent parts of the current chunk.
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
            // Frees the list of parts, so that an idle stream does not keep it.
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
