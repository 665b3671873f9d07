//! Adjusts the headers, trailers and frames of a response, so that they match what grpc-go sends.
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
/// and PHP. They are listed one by one, because the common prefix `grpc-` would also match
/// unofficial libraries.
const LIBRARIES: [&str; 7] =
    ["grpc-go/", "tonic/", "grpc-java-", "grpc-c/", "grpc-c++/", "grpc-node-js/", "grpc-dotnet/"];

/// Options for the HTTP/2 headers and frames of a response. They depend on the client's gRPC
/// library and on the called method.
pub(crate) struct WireForm {
    /// Whether the client uses one of the well-known gRPC [`LIBRARIES`]. These libraries accept
    /// several messages in one HTTP/2 frame, which costs much less CPU time to send.
    is_library: bool,
    /// Whether to hold back the response headers until the first message, as grpc-go does. Applies
    /// only to server-streaming calls from clients that use none of the [`LIBRARIES`]. The
    /// restriction is needed because tonic, which castd's programs use, waits for a stream's
    /// headers before any message arrives.
    delays_headers: bool,
    /// The content type of the request, if it has a subtype such as `+proto`.
    content_type: Option<HeaderValue>,
}

impl WireForm {
    /// Chooses the options for the response to `request`.
    pub(crate) fn of<B>(request: &Request<B>) -> Self {
        let headers = request.headers();
        let is_library = headers.get(USER_AGENT).is_some_and(is_library);
        let is_server_stream = || {
            let method = Method::find(request.uri().path());
            method.map(Method::kind) == Some(Kind::ServerStream)
        };
        let has_subtype = |value: &&HeaderValue| value.as_bytes().starts_with(b"application/grpc+");
        Self {
            is_library,
            delays_headers: !is_library && is_server_stream(),
            content_type: headers.get(CONTENT_TYPE).filter(has_subtype).cloned(),
        }
    }

    /// Waits for `response`, and adjusts its headers and frames according to these options.
    pub(crate) async fn apply(
        self,
        response: impl Future<Output = Response<Body>>,
    ) -> Response<WireBody> {
        let frames = if self.is_library { None } else { Some(Box::default()) };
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

/// Whether the user agent names one of the well-known gRPC [`LIBRARIES`]. Every word is checked,
/// because a program may put its own name before the library's name.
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
            // The stream has a message. Buffer its bytes, which are sent after the headers.
            Ok(piece) => {
                frames.get_or_insert_default().push(piece);
                return;
            }
            Err(frame) => frame.into_trailers().unwrap_or_default(),
        },
        Some(Err(status)) => {
            let (head, _body) = status.into_http::<()>().into_parts();
            head.headers
        }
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
    // Without a `%`, nothing was escaped, so there is nothing to re-encode.
    if message.as_bytes().contains(&b'%') {
        let text: Vec<u8> = percent_decode(message.as_bytes()).collect();
        let encoded = percent_encode(&text, ESCAPED).to_string();
        *message =
            HeaderValue::try_from(encoded).expect("it has only visible characters and spaces");
    }
}

/// A response body whose frames and trailers are adjusted to match grpc-go; see [`WireForm`].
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
            // If the data must be regrouped into frames, buffer it. The next iteration returns it.
            if let Some(frames) = frames.as_mut()
                && let Some(piece) = frame.data_mut()
            {
                frames.push(std::mem::take(piece));
            } else {
                return Poll::Ready(Some(Ok(frame)));
            }
        }
    }

    /// Asks only the inner body. When that body has ended, `self.frames` has nothing left to send:
    /// the inner body ends with its trailers, and `poll_frame` reads the trailers only after it has
    /// returned all buffered frames.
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
