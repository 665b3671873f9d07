//! Translates requests in JSON to gRPC calls on this member.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures::FutureExt;
use futures::future::{Fuse, ready};
use futures::stream::{self, BoxStream, StreamExt};
use http::{HeaderMap, HeaderName};
use http_body::Frame;
use http_body_util::{BodyExt, StreamBody};
use prost_reflect::MessageDescriptor;
use tokio::sync::oneshot;
use tokio::time::Instant;
use tonic::body::Body;
use tonic::{Code, Status};

use super::codec;
use super::json_values::JsonValues;
use super::routes::Route;
use super::transcode::{JsonPiece, Transcoder};
use crate::api::grpc;
use crate::services::{Services, prefix};

const TIMEOUT: HeaderName = HeaderName::from_static("grpc-timeout");

/// Prefix of the headers that become metadata of the gRPC request.
const METADATA_PREFIX: &str = "grpc-metadata-";

/// The headers that become metadata without that prefix.
const PASSED_ON: [&str; 3] = ["authorization", "traceparent", "tracestate"];

/// The responses of a call, as JSON.
pub(super) struct Responses {
    body: Body,
    transcoder: Transcoder,
    /// Receives the error of a request that is not valid. It ends the call.
    bad_request: Fuse<oneshot::Receiver<Status>>,
    deadline: Option<Instant>,
}

impl Responses {
    /// Starts a call. An empty body stands for a request without fields, except in a stream of
    /// requests.
    ///
    /// # Errors
    /// The error of the first request, or the call's status.
    pub(super) async fn start<B>(
        route: &Route,
        services: Arc<Services>,
        headers: &HeaderMap,
        mut values: JsonValues<B>,
    ) -> Result<Self, Status>
    where
        B: http_body::Body<Data = Bytes> + Send + 'static,
    {
        let descriptor = route.method.input();
        let (bad_request, received) = oneshot::channel();
        let requests = if route.method.is_client_streaming() {
            translate(values, descriptor, bad_request)
        } else {
            let request = match values.next().await {
                Some(value) => codec::parse(&value?, descriptor),
                None => Ok(Bytes::new()),
            };
            values.discard_rest().await;
            let request = request?;
            stream::once(ready(request)).boxed()
        };
        let frames = requests.map(|message| {
            let frame = [&prefix(message.len() as u64)?[..], &message].concat();
            Ok::<_, Status>(Frame::data(Bytes::from(frame)))
        });
        let mut request = http::Request::new(Body::new(StreamBody::new(frames)));
        *request.uri_mut() = route.grpc_path.clone().into();
        *request.headers_mut() = metadata(headers);
        let deadline = timeout(headers)?.map(|timeout| Instant::now() + timeout);
        let Ok(response) = until(deadline, grpc::serve(services, request)).await?;
        let (head, body) = response.into_parts();
        check_status(&head.headers)?;
        let transcoder = Transcoder::new(route.method.output());
        Ok(Self { body, transcoder, bad_request: received.fuse(), deadline })
    }

    /// Whether a response has begun and not ended. An error cannot be written as JSON then.
    pub(super) fn is_inside_message(&self) -> bool {
        self.transcoder.is_inside_message()
    }

    /// The next piece of a response; `None` at the end.
    ///
    /// # Errors
    /// The call's status, or the error of a request.
    pub(super) async fn next(&mut self) -> Option<Result<JsonPiece, Status>> {
        let piece = until(self.deadline, self.receive()).await.and_then(|piece| piece).transpose();
        // The call may have ended because of the error.
        piece.or_else(|| (&mut self.bad_request).now_or_never()?.ok().map(Err))
    }

    async fn receive(&mut self) -> Result<Option<JsonPiece>, Status> {
        if self.is_inside_message() {
            // Other connections of this thread do not wait for a long response.
            tokio::task::yield_now().await;
        }
        loop {
            if let Some(piece) = self.transcoder.next()? {
                return Ok(Some(piece));
            }
            let frame = tokio::select! {
                biased;
                Ok(error) = &mut self.bad_request => return Err(error),
                frame = self.body.frame() => frame,
            };
            let Some(frame) = frame.transpose()? else { return Ok(None) };
            match frame.into_data() {
                Ok(bytes) => self.transcoder.push(bytes),
                Err(frame) => frame.trailers_ref().map_or(Ok(()), check_status)?,
            }
        }
    }
}

/// # Errors
/// The status in headers or trailers, unless it is `Ok`.
fn check_status(headers: &HeaderMap) -> Result<(), Status> {
    Status::from_header_map(headers).filter(|status| status.code() != Code::Ok).map_or(Ok(()), Err)
}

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
    grpc::parse_timeout(value.as_bytes()).map(Some).ok_or_else(|| {
        let value = value.as_bytes().escape_ascii();
        Status::invalid_argument(format!("invalid grpc-timeout: {value}"))
    })
}

/// Translates a stream of requests. It ends at the first error, which is sent to `bad_request`.
fn translate<B>(
    values: JsonValues<B>,
    descriptor: MessageDescriptor,
    bad_request: oneshot::Sender<Status>,
) -> BoxStream<'static, Bytes>
where
    B: http_body::Body<Data = Bytes> + Send + 'static,
{
    let state = (values, descriptor, bad_request);
    stream::unfold(state, async |(mut values, descriptor, bad_request)| {
        let value = values.next().await?;
        match value.and_then(|value| codec::parse(&value, descriptor.clone())) {
            Ok(request) => Some((request, (values, descriptor, bad_request))),
            Err(error) => {
                // Fails when the call has ended.
                let _ = bad_request.send(error);
                None
            }
        }
    })
    .boxed()
}

/// The metadata of a gRPC request: the token, the trace, and headers with a prefix.
fn metadata(headers: &HeaderMap) -> HeaderMap {
    let mut metadata = HeaderMap::new();
    for (name, value) in headers {
        let name = match name.as_str().strip_prefix(METADATA_PREFIX) {
            Some(name) => HeaderName::from_bytes(name.as_bytes()).ok(),
            None => Some(name.clone()).filter(|name| PASSED_ON.contains(&name.as_str())),
        };
        if let Some(name) = name {
            metadata.append(name, value.clone());
        }
    }
    metadata
}
