//! Connects the handler functions of the gRPC methods to tonic. Decodes requests, encodes
//! responses, and counts calls for the metrics.

use std::sync::Arc;

use bytes::Bytes;
use castd_actors::messages::watch_hub::Chunk;
use castd_common::go::with_go_text;
use futures_util::future::{BoxFuture, Either, Map, pending, ready};
use futures_util::{FutureExt, StreamExt, TryStreamExt};
use http::{HeaderName, Request, Response};
use parking_lot::Mutex;
use prost::Message;
use tonic::body::Body;
use tonic::codegen::StdError;
use tonic::metadata::MetadataMap;
use tonic::server::{Grpc, ServerStreamingService, StreamingService, UnaryService};
use tonic::{Code, Status, Streaming};

use super::codec::CountingCodec;
use super::framed::FramedBody;
use super::metadata::{admit, requires_leader};
use super::recorder::CallRecorder;
use super::response_stream::ResponseStream;
use super::upload::receive;
use crate::diagnostics::{CallRecord, Stage};
use crate::methods::{Method, Rule};
use crate::services::{
    Call, Reply, Requests, Responses, SEND_BYTES_MAX, ServiceError, ServiceResult, Services,
};

static GRPC_STATUS: HeaderName = HeaderName::from_static("grpc-status");

/// Serves a call with one request and one response.
pub(super) async fn unary<B, Req, Resp, F, Fut>(
    services: Arc<Services>,
    method: Method,
    request: Request<B>,
    function: F,
) -> Response<Body>
where
    B: http_body::Body<Data = Bytes> + Unpin + Send + 'static,
    B::Error: Into<StdError> + Send,
    Req: Message + Default + 'static,
    Resp: Message + Default + 'static,
    F: FnOnce(Call, Req) -> Fut + Send + 'static,
    Fut: Future<Output = ServiceResult<Resp>> + Send + 'static,
{
    let mut recorder = CallRecorder::start(&services.observer, method, request.headers());
    let mut grpc = grpc(&services, &recorder.record);
    let (head, mut body) = request.into_parts();
    let pool = &services.pools().requests;
    // The request counts until it is answered.
    let (message, _memory) =
        receive(&mut body, Some(method), pool, services.options.max_message_bytes()).await;
    drop(body);
    let request = Request::from_parts(head, message);
    let start = Some((function, services, Arc::clone(&recorder.record)));
    let handler = Handler { method, start, recorder: None };
    let mut response = grpc.unary(UnaryCall(handler), request).await;
    if code_of(&response) != Code::Ok {
        let response = with_go_status(response);
        recorder.set_code(code_of(&response));
        return response;
    }
    recorder.set_code(Code::Ok);
    recorder.record.enter(Stage::Send);
    let encoded = response.extensions_mut().remove::<EncodedResponse>();
    if let Some(chunks) = encoded.and_then(|EncodedResponse(slot)| slot.lock().take()) {
        // The handler has encoded the response itself, so its chunks replace tonic's body. Until
        // the last chunk is sent, the call counts as cancelled, because the client can still
        // abandon it.
        recorder.set_code(Code::Cancelled);
        // Nothing interrupts the body, because a shutdown lets unary calls finish.
        let interruption = pending().boxed();
        let body = FramedBody::new(chunks, interruption, recorder);
        return response.map(|_| Body::new(body));
    }
    response
}

/// Carries the chunks of an already encoded response through tonic, as an HTTP extension. The
/// `Arc<Mutex<..>>` is needed because extensions must be `Clone` and `Sync`.
#[derive(Clone)]
struct EncodedResponse(Arc<Mutex<Option<Responses<Chunk>>>>);

/// Serves a call with one request and a stream of responses.
pub(super) async fn server_stream<B, Req, Resp, F, Fut>(
    services: Arc<Services>,
    method: Method,
    request: Request<B>,
    function: F,
) -> Response<Body>
where
    B: http_body::Body<Data = Bytes> + Send + 'static,
    B::Error: Into<StdError> + Send,
    Req: Message + Default + 'static,
    Resp: Message + 'static,
    F: FnOnce(Call, Req) -> Fut + Send + 'static,
    Fut: Future<Output = Result<Responses<Resp>, ServiceError>> + Send + 'static,
{
    let recorder = CallRecorder::start(&services.observer, method, request.headers());
    let mut grpc = grpc(&services, &recorder.record);
    let start = Some((function, services, Arc::clone(&recorder.record)));
    let handler = Handler { method, start, recorder: Some(recorder) };
    with_go_status(grpc.server_streaming(StreamCall(handler), request).await)
}

/// Serves a call with a stream of requests and a stream of responses.
pub(super) async fn bidi_stream<B, Req, Resp, F, Fut>(
    services: Arc<Services>,
    method: Method,
    request: Request<B>,
    function: F,
) -> Response<Body>
where
    B: http_body::Body<Data = Bytes> + Send + 'static,
    B::Error: Into<StdError> + Send,
    Req: Message + Default + 'static,
    Resp: Message + 'static,
    F: FnOnce(Call, Requests<Req>) -> Fut + Send + 'static,
    Fut: Future<Output = Result<Responses<Resp>, ServiceError>> + Send + 'static,
{
    let recorder = CallRecorder::start(&services.observer, method, request.headers());
    let mut grpc = grpc(&services, &recorder.record);
    let start = Some((function, services, Arc::clone(&recorder.record)));
    let handler = Handler { method, start, recorder: Some(recorder) };
    with_go_status(grpc.streaming(StreamCall(handler), request).await)
}

/// Creates tonic's [`Grpc`] server for one call, with castd's codec and limits on message sizes.
fn grpc<E, D>(services: &Services, record: &Arc<CallRecord>) -> Grpc<CountingCodec<E, D>>
where
    E: Message + 'static,
    D: Message + Default + 'static,
{
    Grpc::new(CountingCodec::new(record))
        .max_decoding_message_size(services.options.max_message_bytes())
        .max_encoding_message_size(SEND_BYTES_MAX)
}

/// The gRPC status code in the headers of a response. Returns `Ok` if the headers have no status,
/// as in a response with messages, which has its status in the trailers.
fn code_of(response: &Response<Body>) -> Code {
    match response.headers().get(&GRPC_STATUS) {
        Some(code) => Code::from_bytes(code.as_bytes()),
        None => Code::Ok,
    }
}

/// Replaces tonic's error for an oversized message with the status that grpc-go sends; see
/// [`with_go_text`]. Returns other responses unchanged.
fn with_go_status(response: Response<Body>) -> Response<Body> {
    if code_of(&response) != Code::OutOfRange {
        return response;
    }
    match Status::from_header_map(response.headers()) {
        Some(status) => with_go_text(status).into_http(),
        None => response,
    }
}

/// The handler function of a gRPC method, and the state needed to run it for one call.
struct Handler<F> {
    method: Method,
    /// The handler function, and the values needed to build its [`Call`]. `None` once `admit` has
    /// taken them, because the function is called only once.
    start: Option<(F, Arc<Services>, Arc<CallRecord>)>,
    /// Records the end of a streaming call. `None` for a unary call, which [`unary`] records
    /// itself.
    recorder: Option<CallRecorder>,
}

impl<F> Handler<F> {
    /// Checks that this member may serve the request. Returns the call and its handler function.
    fn admit(&mut self, metadata: &MetadataMap) -> Result<(Call, F), Status> {
        let Some((function, services, record)) = self.start.take() else {
            return Err(Status::internal("castd: a handler was called twice"));
        };
        let call = admit(services, record, metadata.as_ref()).map_err(ServiceError::from)?;
        Ok((call, function))
    }
}

/// Adapts a [`Handler`] to tonic's trait for unary calls.
struct UnaryCall<F>(Handler<F>);

type IntoTonic<Resp> = fn(ServiceResult<Resp>) -> Result<tonic::Response<Resp>, Status>;

/// Converts a handler's result for tonic. tonic accepts only messages, so an already encoded
/// response is attached as an extension to an empty placeholder message. [`unary`] then sends the
/// encoded response instead of the placeholder.
fn into_tonic<Resp: Default>(result: ServiceResult<Resp>) -> Result<tonic::Response<Resp>, Status> {
    match result? {
        Reply::Message(message) => Ok(tonic::Response::new(message)),
        Reply::Encoded(chunks) => {
            let mut response = tonic::Response::new(Resp::default());
            let slot = Arc::new(Mutex::new(Some(chunks)));
            response.extensions_mut().insert(EncodedResponse(slot));
            Ok(response)
        }
    }
}

impl<Req, Resp, F, Fut> UnaryService<Req> for UnaryCall<F>
where
    Req: Send + 'static,
    Resp: Message + Default + 'static,
    F: FnOnce(Call, Req) -> Fut + Send + 'static,
    Fut: Future<Output = ServiceResult<Resp>> + Send + 'static,
{
    type Response = Resp;
    type Future = Either<
        Map<Fut, IntoTonic<Resp>>,
        BoxFuture<'static, Result<tonic::Response<Resp>, Status>>,
    >;

    fn call(&mut self, request: tonic::Request<Req>) -> Self::Future {
        let rule = self.0.method.rule();
        let (call, function) = match self.0.admit(request.metadata()) {
            Ok(admitted) => admitted,
            Err(status) => return Either::Right(Box::pin(ready(Err(status)))),
        };
        let request = request.into_inner();
        // These rules need no authorization before the handler runs, so the handler's future is
        // returned directly, without a `Box`.
        if matches!(rule, Rule::Keys | Rule::Anyone) {
            // With `Rule::Keys`, the handler records the stages of the call itself.
            if rule == Rule::Anyone {
                call.record.enter(Stage::Handler);
            }
            // Coerce to a function pointer, whose type can be named in `Self::Future`.
            let into_tonic: IntoTonic<Resp> = into_tonic::<Resp>;
            return Either::Left(function(call, request).map(into_tonic));
        }
        Either::Right(Box::pin(async move {
            let call = call.authorize(rule).await.map_err(ServiceError::from)?;
            call.record.enter(Stage::Handler);
            into_tonic(function(call, request).await)
        }))
    }
}

/// Adapts a [`Handler`] to tonic's traits for calls with a stream of responses.
struct StreamCall<F>(Handler<F>);

type TonicStream<Resp> = ResponseStream<Responses<Resp>>;
type StreamFuture<Resp> = BoxFuture<'static, Result<tonic::Response<TonicStream<Resp>>, Status>>;

impl<F> StreamCall<F> {
    /// Checks that this member may serve the call and that the caller is authorized. Then runs the
    /// handler to obtain the stream of responses.
    fn open<M, Resp, Fut>(&mut self, request: tonic::Request<M>) -> StreamFuture<Resp>
    where
        F: FnOnce(Call, M) -> Fut + Send + 'static,
        Fut: Future<Output = Result<Responses<Resp>, ServiceError>> + Send + 'static,
        M: Send + 'static,
        Resp: 'static,
    {
        let requires_leader = requires_leader(request.metadata().as_ref());
        let admitted = self.0.admit(request.metadata());
        let mut recorder = self.0.recorder.take();
        let rule = self.0.method.rule();
        let uses_keys = self.0.method.uses_keys();
        Box::pin(async move {
            let opening = async {
                let (call, function) = admitted?;
                let interruption = call.services.stream_interruption(requires_leader, uses_keys);
                let call = call.authorize(rule).await.map_err(ServiceError::from)?;
                call.record.enter(Stage::Handler);
                let responses = function(call, request.into_inner()).await?;
                Ok::<_, Status>((responses, interruption))
            };
            match opening.await {
                Ok((responses, interruption)) => {
                    Ok(tonic::Response::new(ResponseStream::new(responses, interruption, recorder)))
                }
                Err(status) => {
                    if let Some(recorder) = &mut recorder {
                        recorder.set_code(status.code());
                    }
                    Err(status)
                }
            }
        })
    }
}

impl<Req, Resp, F, Fut> ServerStreamingService<Req> for StreamCall<F>
where
    F: FnOnce(Call, Req) -> Fut + Send + 'static,
    Fut: Future<Output = Result<Responses<Resp>, ServiceError>> + Send + 'static,
    Req: Send + 'static,
    Resp: 'static,
{
    type Response = Resp;
    type ResponseStream = TonicStream<Resp>;
    type Future = StreamFuture<Resp>;

    fn call(&mut self, request: tonic::Request<Req>) -> Self::Future {
        self.open(request)
    }
}

impl<Req, Resp, F, Fut> StreamingService<Req> for StreamCall<F>
where
    F: FnOnce(Call, Requests<Req>) -> Fut + Send + 'static,
    Fut: Future<Output = Result<Responses<Resp>, ServiceError>> + Send + 'static,
    Req: Send + 'static,
    Resp: 'static,
{
    type Response = Resp;
    type ResponseStream = TonicStream<Resp>;
    type Future = StreamFuture<Resp>;

    fn call(&mut self, request: tonic::Request<Streaming<Req>>) -> Self::Future {
        self.open(request.map(|requests| requests.map_err(ServiceError::from).boxed()))
    }
}
