//! Translates requests in JSON to gRPC calls on this member.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::ready;
use futures_util::stream::{self, BoxStream, StreamExt};
use http::{HeaderMap, HeaderName};
use http_body::Frame;
use http_body_util::{BodyExt, StreamBody};
use prost_reflect::MessageDescriptor;
use tokio::time::Instant;
use tonic::body::Body;
use tonic::{Code, Status};

use super::codec;
use super::json_values::JsonValues;
use super::routes::Route;
use super::transcode::{JsonPiece, Output, SHORT_BYTES, Transcoder};
use super::turn::Turn;
use crate::api::grpc;
use crate::memory::MemoryMonitor;
use crate::services::{Services, grpc_message_header};

const TIMEOUT: HeaderName = HeaderName::from_static("grpc-timeout");

/// Prefix of the headers that become metadata of the gRPC request.
const METADATA_PREFIX: &str = "grpc-metadata-";

/// The headers that become gRPC metadata even though they do not begin with [`METADATA_PREFIX`].
const PASSED_ON: [&str; 3] = ["authorization", "traceparent", "tracestate"];

/// How a client can tell where one response ends and the next begins.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Framing {
    /// Only the JSON text shows where a response ends. Used for HTTP/1.0 and HTTP/2.
    None,
    /// HTTP/1.1: each response of a stream is one chunk, and a single response has a
    /// `Content-Length`.
    Chunks,
    /// Each response is one WebSocket frame.
    Frames,
}

/// Reads the responses of one gRPC call, and translates them to JSON.
pub(super) struct Responses {
    body: Body,
    transcoder: Transcoder,
    deadline: Option<Instant>,
    memory: MemoryMonitor,
}

impl Responses {
    /// Starts a gRPC call with the JSON requests in `values`. For a method with one request, an
    /// empty body counts as a request with no fields set. A long response is later returned in
    /// several pieces. Unless `framing` is [`Framing::None`], the first piece carries the total
    /// length of the response's JSON.
    ///
    /// # Errors
    /// When the request or its timeout is invalid, or the call fails before its first response.
    pub(super) async fn start<B>(
        route: &Route,
        mut services: Arc<Services>,
        headers: &HeaderMap,
        mut values: JsonValues<B>,
        framing: Framing,
    ) -> Result<Self, Status>
    where
        B: http_body::Body<Data = Bytes> + Send + 'static,
    {
        let descriptor = route.method.input();
        let needs_lengths = framing != Framing::None;
        // Ask the service to send each large response twice. The first copy (the preview) is used
        // only to compute the length of the JSON.
        if needs_lengths && route.may_send_pieces {
            Arc::make_mut(&mut services).sends_previews = true;
        }
        let mut turn = Turn::default();
        let requests = if route.method.is_client_streaming() {
            translate(values, descriptor, framing)
        } else {
            let request = match values.next().await {
                Some(value) => codec::parse(&value?, descriptor),
                None => Ok(Bytes::new()),
            };
            // A WebSocket stays open for the response, so only an HTTP body is read to its end.
            if framing != Framing::Frames {
                values.discard_rest().await;
            }
            let request = request?;
            turn = values.into_turn(request.len());
            stream::once(ready(Ok(request))).boxed()
        };
        let frames = requests.map(|message| {
            let message = message?;
            let prefix = grpc_message_header(message.len() as u64)?;
            let frame = [&prefix[..], &message].concat();
            Ok::<_, Status>(Frame::data(Bytes::from(frame)))
        });
        let mut request = http::Request::new(Body::new(StreamBody::new(frames)));
        *request.uri_mut() = route.grpc_path.clone().into();
        *request.headers_mut() = metadata(headers);
        let deadline = timeout(headers)?.map(|timeout| Instant::now() + timeout);
        let memory = services.options.memory.clone();
        let Ok(response) =
            until(deadline, turn.wait_for(None, grpc::serve(services, request))).await?;
        let (head, body) = response.into_parts();
        check_status(&head.headers)?;
        let transcoder = Transcoder::new(route.method.output(), needs_lengths);
        Ok(Self { body, transcoder, deadline, memory })
    }

    /// Whether only a part of the current response has been returned. An error cannot be written as
    /// JSON in the middle of a response.
    pub(super) fn is_inside_message(&self) -> bool {
        self.transcoder.is_inside_message()
    }

    /// Returns the next piece of JSON: a whole response, or a part of a long response. `None` after
    /// the last response.
    ///
    /// # Errors
    /// When the call fails, its deadline passes, or a request in its stream is invalid.
    pub(super) async fn next(&mut self) -> Option<Result<JsonPiece, Status>> {
        match until(self.deadline, self.receive()).await {
            Ok(received) => received.transpose(),
            Err(deadline_exceeded) => Some(Err(deadline_exceeded)),
        }
    }

    /// Other connections of this thread must not wait for a long response. And each client that does
    /// not read keeps a piece, so pieces need room.
    async fn wait_for_next_piece(memory: &MemoryMonitor) {
        tokio::task::yield_now().await;
        memory.pools().events.take(SHORT_BYTES * 4 / 3).await;
    }

    /// Reads the gRPC body until the next piece of JSON is ready. `None` at the end of the body.
    async fn receive(&mut self) -> Result<Option<JsonPiece>, Status> {
        if self.is_inside_message() {
            Self::wait_for_next_piece(&self.memory).await;
        }
        loop {
            match self.transcoder.next()? {
                Output::Piece(piece) => return Ok(Some(piece)),
                // The transcoder has only measured a length, and has no text yet.
                Output::Measured => {
                    Self::wait_for_next_piece(&self.memory).await;
                    continue;
                }
                Output::Incomplete => {}
            }
            let Some(frame) = self.body.frame().await.transpose()? else { return Ok(None) };
            match frame.into_data() {
                Ok(bytes) => self.transcoder.push(bytes),
                Err(frame) => {
                    if let Some(trailers) = frame.trailers_ref() {
                        check_status(trailers)?;
                    }
                }
            }
        }
    }
}

/// Returns the gRPC status in `headers` (or trailers) as an error, unless the status is `Ok` or
/// missing.
fn check_status(headers: &HeaderMap) -> Result<(), Status> {
    match Status::from_header_map(headers) {
        Some(status) if status.code() != Code::Ok => Err(status),
        _ => Ok(()),
    }
}

/// Runs `work` until `deadline`, if there is a deadline.
///
/// # Errors
/// `DeadlineExceeded` when the deadline passes first.
async fn until<T>(deadline: Option<Instant>, work: impl Future<Output = T>) -> Result<T, Status> {
    let Some(deadline) = deadline else { return Ok(work.await) };
    let result = tokio::time::timeout_at(deadline, work).await;
    result.map_err(|_| grpc::deadline_exceeded())
}

/// The client's timeout for the call, if it has one.
fn timeout(headers: &HeaderMap) -> Result<Option<Duration>, Status> {
    let Some(value) = headers.get(TIMEOUT) else { return Ok(None) };
    let Some(timeout) = grpc::parse_timeout(value.as_bytes()) else {
        let value = value.as_bytes().escape_ascii();
        return Err(Status::invalid_argument(format!("invalid grpc-timeout: {value}")));
    };
    Ok(Some(timeout))
}

/// Translates a stream of requests from JSON to protobuf. The stream ends after its first error,
/// and the service then fails the call with that error.
///
/// There is one exception, as in etcd: in an HTTP body, invalid JSON after a valid request ends the
/// stream of requests without an error, so the call continues.
fn translate<B>(
    values: JsonValues<B>,
    descriptor: MessageDescriptor,
    framing: Framing,
) -> BoxStream<'static, Result<Bytes, Status>>
where
    B: http_body::Body<Data = Bytes> + Send + 'static,
{
    // The stream's state is `(values, descriptor, ignores_invalid)`, or `None` after an error.
    // `ignores_invalid` becomes true after the first valid request in an HTTP body.
    stream::unfold(Some((values, descriptor, false)), move |state| async move {
        let (mut values, descriptor, ignores_invalid) = state?;
        match values.next().await?.and_then(|json| codec::parse(&json, descriptor.clone())) {
            Ok(request) => {
                let ignores_invalid = framing != Framing::Frames;
                Some((Ok(request), Some((values, descriptor, ignores_invalid))))
            }
            Err(error) if ignores_invalid && error.code() == Code::InvalidArgument => {
                tracing::warn!("ignored invalid JSON after the requests of a stream");
                match values.skip_to_end().await {
                    Ok(()) => None,
                    Err(error) => Some((Err(error), None)),
                }
            }
            Err(error) => Some((Err(error), None)),
        }
    })
    .boxed()
}

/// Selects the HTTP headers that become gRPC metadata: the auth token, the trace context, and
/// headers that begin with [`METADATA_PREFIX`], which lose that prefix.
fn metadata(headers: &HeaderMap) -> HeaderMap {
    let mut metadata = HeaderMap::new();
    for (name, value) in headers {
        let name = match name.as_str().strip_prefix(METADATA_PREFIX) {
            Some(name) => HeaderName::from_bytes(name.as_bytes()).ok(),
            None if PASSED_ON.contains(&name.as_str()) => Some(name.clone()),
            None => None,
        };
        if let Some(name) = name {
            metadata.append(name, value.clone());
        }
    }
    metadata
}
