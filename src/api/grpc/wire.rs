//! Makes the headers, trailers and frames of a response look on the wire as they do from grpc-go.
//!
//! gRPC's libraries hide these details, but clients that speak HTTP/2 themselves rely on etcd's
//! exact behaviour. Every gRPC response to a client passes through this module, both on members and
//! in `grpc-proxy`.

use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use http::header::{CONTENT_TYPE, USER_AGENT};
use http::{HeaderMap, HeaderValue, Request, Response};
use http_body::Frame;
use http_body_util::BodyExt;
use percent_encoding::{AsciiSet, CONTROLS, percent_decode, percent_encode};
use tonic::Status;
use tonic::body::Body;

use super::message_frames::MessageFrames;
use crate::methods::{Kind, Method};

/// The ASCII characters that grpc-go escapes in `grpc-message`. tonic escapes more, such as spaces.
const ESCAPED: &AsciiSet = &CONTROLS.add(b'%');

/// User agent prefixes of the official gRPC libraries and of tonic. `grpc-c/` covers Python, Ruby
/// and PHP. `grpc-` alone would also match other libraries.
const LIBRARIES: [&str; 7] =
    ["grpc-go/", "tonic/", "grpc-java-", "grpc-c/", "grpc-c++/", "grpc-node-js/", "grpc-dotnet/"];

/// Describes how to send a response on the wire. The form depends on the request's client and
/// method.
pub(crate) struct WireForm {
    /// Whether the client uses one of the [`LIBRARIES`]. These libraries accept several messages in
    /// one frame, and sending shared frames costs much less CPU time.
    is_library: bool,
    /// Whether the response headers are held back until the first message, as grpc-go does. This is
    /// false for clients that use one of the [`LIBRARIES`], and for calls with a stream of
    /// requests, because already released castd programs wait for a stream's headers before any
    /// message arrives.
    delays_headers: bool,
    /// The content type of the request, if it has a subtype such as `+proto`.
    content_type: Option<HeaderValue>,
}

impl WireForm {
    pub(crate) fn of<B>(request: &Request<B>) -> Self {
        let headers = request.headers();
        let is_library = headers.get(USER_AGENT).is_some_and(is_library);
        let kind = || Method::find(request.uri().path()).map(Method::kind);
        let has_subtype = |value: &&HeaderValue| value.as_bytes().starts_with(b"application/grpc+");
        Self {
            is_library,
            delays_headers: !is_library && kind() == Some(Kind::ServerStream),
            content_type: headers.get(CONTENT_TYPE).filter(has_subtype).cloned(),
        }
    }

    /// Waits for a response, and gives it this form.
    pub(crate) async fn apply(
        self,
        response: impl Future<Output = Response<Body>>,
    ) -> Response<WireBody> {
        let frames = (!self.is_library).then(Box::default);
        let mut response = response.await.map(|body| WireBody { body, frames });
        if let Some(content_type) = self.content_type {
            response.headers_mut().insert(CONTENT_TYPE, content_type);
        }
        if self.delays_headers {
            wait_for_first_response(&mut response).await;
        }
        encode_status(response.headers_mut());
        response
    }
}

/// Whether the user agent names one of the [`LIBRARIES`]. A program may put its own name first.
fn is_library(user_agent: &HeaderValue) -> bool {
    let mut products = user_agent.as_bytes().split(|byte| *byte == b' ');
    products.any(|product| LIBRARIES.iter().any(|library| product.starts_with(library.as_bytes())))
}

/// Waits for the first frame of the body. If the stream ends without any message, moves the status
/// from the trailers into the headers (gRPC's "Trailers-Only" response).
async fn wait_for_first_response(response: &mut Response<WireBody>) {
    let WireBody { body, frames } = response.body_mut();
    let trailers = match body.frame().await {
        None => return,
        Some(Ok(frame)) => match frame.into_data() {
            Ok(piece) => {
                frames.get_or_insert_default().push(piece);
                return;
            }
            Err(frame) => frame.into_trailers().unwrap_or_default(),
        },
        Some(Err(status)) => status.into_http::<()>().into_parts().0.headers,
    };
    *body = Body::empty();
    response.headers_mut().extend(trailers);
}

/// If the headers have a status, re-encodes `grpc-message` with grpc-go's escaping. Adds an empty
/// `grpc-message` if it is missing, as grpc-go does, because the Erlang client eetcd expects that
/// field after `grpc-status`.
fn encode_status(headers: &mut HeaderMap) {
    if !headers.contains_key(Status::GRPC_STATUS) {
        return;
    }
    let message = headers.entry(Status::GRPC_MESSAGE).or_insert(HeaderValue::from_static(""));
    if message.as_bytes().contains(&b'%') {
        let text: Vec<u8> = percent_decode(message.as_bytes()).collect();
        let encoded = percent_encode(&text, ESCAPED).to_string();
        *message =
            HeaderValue::try_from(encoded).expect("it has only visible characters and spaces");
    }
}

/// The body of a response in its [`WireForm`].
pub(crate) struct WireBody {
    body: Body,
    /// Splits the body so that each message starts a new frame. `None` if messages may share
    /// frames.
    frames: Option<Box<MessageFrames>>,
}

impl http_body::Body for WireBody {
    type Data = Bytes;
    type Error = Status;

    fn poll_frame(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, Status>>> {
        let Self { body, frames } = self.get_mut();
        loop {
            if let Some(data) = frames.as_mut().and_then(|frames| frames.pop()) {
                return Poll::Ready(Some(Ok(Frame::data(data))));
            }
            let Some(mut frame) = ready!(Pin::new(&mut *body).poll_frame(context)?) else {
                return Poll::Ready(None);
            };
            if let Some(trailers) = frame.trailers_mut() {
                encode_status(trailers);
            }
            if let Some(frames) = frames.as_mut()
                && let Some(piece) = frame.data_mut()
            {
                frames.push(std::mem::take(piece));
            } else {
                return Poll::Ready(Some(Ok(frame)));
            }
        }
    }

    /// `frames` need not be checked: the inner body ends only with its trailers, and `poll_frame`
    /// reads the trailers only after it has returned all buffered frames.
    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn message_escapes_only_percent_signs_and_invisible_bytes() {
        let text = "etcdserver: \"a\" <b> {c}? #1 at 100 %\n\u{7f}ü";
        let mut headers = Status::internal(text).into_http::<()>().into_parts().0.headers;
        encode_status(&mut headers);
        assert_eq!(headers["grpc-message"], "etcdserver: \"a\" <b> {c}? #1 at 100 %25%0A%7F%C3%BC");
        assert_eq!(Status::from_header_map(&headers).unwrap().message(), text);
    }
}
