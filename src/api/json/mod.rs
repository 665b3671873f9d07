//! etcd's JSON gateway: the gRPC methods as HTTP requests with JSON bodies, for clients without
//! gRPC.
//!
//! `POST /v3/kv/range` with `{"key":"Zm9v"}` is the call `etcdserverpb.KV/Range`. A stream of
//! responses is sent as lines of `{"result":…}`. As in etcd, each line is one chunk of HTTP/1.1, or
//! one frame of a WebSocket.
//!
//! Owns: paths, the translation between JSON and protobuf, and HTTP status codes. Sends: gRPC
//! requests to the member's own [`grpc`](crate::api::grpc) adapter, so that permissions, limits,
//! errors and metrics are the same as for gRPC clients. Never does: interpret a message.

mod call;
mod chunk_writer;
mod codec;
mod errors;
mod json_values;
mod openapi;
mod request;
mod routes;
mod scalars;
mod transcode;
mod turn;
mod websocket;

pub(crate) use chunk_writer::ChunkWriter;
pub(crate) use routes::{is_gateway_path, is_open_ended};
pub(crate) use websocket::WebSocketTask;

use std::sync::Arc;

use bytes::Bytes;
use futures_util::stream::{self, Stream, StreamExt, TryStreamExt};
use http::header::{CONTENT_LENGTH, CONTENT_TYPE};
use http::{HeaderValue, Method, Request, Response, StatusCode};
use http_body::Frame;
use http_body_util::{Full, StreamBody};
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::StdError;

use crate::services::Services;
use call::{Framing, Responses};
use errors::{ErrorFormat, http_status, stream_error};
use json_values::JsonValues;
use routes::Route;
use transcode::JsonPiece;
use turn::Turn;

const JSON: HeaderValue = HeaderValue::from_static("application/json");

/// Serves a request to the JSON gateway, as recognized by [`is_gateway_path`].
pub(crate) async fn serve<B>(mut services: Arc<Services>, request: Request<B>) -> Response<Body>
where
    B: http_body::Body<Data = Bytes> + Send + 'static,
{
    // Ignore the client certificate: as in etcd, gateway clients authenticate only with a token. If
    // the common name stayed set, even to an empty name, the gRPC layer would treat the client as
    // logged in, and allow the calls that need no further permission.
    if services.common_name.is_some() {
        Arc::make_mut(&mut services).common_name = None;
    }
    let path = request.uri().path();
    if path == openapi::PATH && request.method() == Method::GET {
        return respond(StatusCode::OK, Full::new(openapi::document()));
    }
    let route = Route::find(path);
    if let Some(route) = route
        && websocket::is_upgrade(&request)
    {
        return websocket::accept(route, services, request);
    }
    let errors = ErrorFormat::of(&services);
    let (head, body) = request.into_parts();
    let body_bytes = body.size_hint().exact();
    let max_bytes = max_json_bytes(&services);
    let mut values = JsonValues::new(body, max_bytes, services.pools().requests.clone());
    let route = match route {
        Some(route) if head.method == Method::POST => route,
        route => {
            values.discard_rest().await;
            let status = match route {
                Some(_) => Status::unimplemented("Method Not Allowed"),
                None => Status::not_found("Not Found"),
            };
            return reject(errors, &status);
        }
    };
    if !route.method.is_client_streaming() {
        values.turn = Turn::take(&services.pools().json_turns, body_bytes, max_bytes).await;
    }
    // Only HTTP/1.1 requests have a `ChunkWriter`.
    let chunk_writer = head.extensions.get::<ChunkWriter>().cloned();
    let framing = if chunk_writer.is_some() { Framing::Chunks } else { Framing::None };
    let starting = Responses::start(route, services, &head.headers, values, framing);
    let mut responses = match starting.await {
        Ok(responses) => responses,
        Err(status) if route.is_stream() => return reject_stream(&status),
        Err(status) => return reject(errors, &status),
    };
    let first = responses.next().await;
    if !route.is_stream() {
        return match first {
            Some(Ok(json)) if json.is_last => respond(StatusCode::OK, Full::new(json.text.into())),
            Some(Ok(first)) => long_response(first, responses),
            Some(Err(status)) => reject(errors, &status),
            None => reject(errors, &Status::internal("castd: a call ended without a response")),
        };
    }
    match first.transpose() {
        Ok(first) => {
            respond(StatusCode::OK, stream_body(route, errors, first, responses, chunk_writer))
        }
        Err(status) => reject_stream(&status),
    }
}

/// The maximum size of one JSON request. It is twice the limit for protobuf, because base64 and
/// escapes make JSON longer.
fn max_json_bytes(services: &Services) -> usize {
    services.options.max_message_bytes().saturating_mul(2)
}

/// Builds an HTTP response with the content type JSON.
fn respond<B>(status: StatusCode, body: B) -> Response<Body>
where
    B: http_body::Body<Data = Bytes, Error: Into<StdError>> + Send + 'static,
{
    let mut response = Response::new(Body::new(body));
    *response.status_mut() = status;
    response.headers_mut().insert(CONTENT_TYPE, JSON);
    response
}

/// Builds the HTTP response of a unary call whose JSON is produced in several pieces. An error
/// aborts the body, so that the client does not mistake a partial response for a complete response.
fn long_response(first: JsonPiece, responses: Responses) -> Response<Body> {
    let total_bytes = first.total_bytes;
    let rest =
        stream::unfold(responses, async |mut responses| Some((responses.next().await?, responses)));
    let pieces = stream::iter([Ok(first)]).chain(rest);
    let frames = pieces.map_ok(|piece| Frame::data(piece.text.into()));
    let mut response = respond(StatusCode::OK, StreamBody::new(frames));
    if let Some(total_bytes) = total_bytes {
        response.headers_mut().insert(CONTENT_LENGTH, total_bytes.into());
    }
    response
}

/// Builds the HTTP body of a streaming call, with one response on each line. If `chunk_writer` is
/// given (HTTP/1.1), each line is sent as exactly one chunk.
fn stream_body(
    route: &'static Route,
    errors: ErrorFormat,
    first: Option<JsonPiece>,
    responses: Responses,
    chunk_writer: Option<ChunkWriter>,
) -> impl http_body::Body<Data = Bytes, Error = Status> + Send {
    let first = first.map(|piece| Ok(format_piece(route, errors, Ok(piece))));
    let pieces = stream::iter(first).chain(formatted_pieces(route, errors, responses));
    let line_pieces = pieces.map_ok(end_line);
    StreamBody::new(line_pieces.try_filter_map(move |piece| {
        // hyper sends each body frame as a separate chunk. So only a whole line can be sent as a
        // frame. A line that comes in several pieces goes through the `ChunkWriter` instead.
        let is_whole_line = piece.is_first && piece.is_last;
        let writer = if is_whole_line { None } else { chunk_writer.clone() };
        async move {
            let Some(writer) = writer else { return Ok(Some(Frame::data(piece.text.into()))) };
            writer.write(piece).await;
            Ok(None)
        }
    }))
}

/// Returns a call's responses as a stream of JSON pieces, formatted for the client. If the call
/// fails between two responses, the error is formatted as the last piece. If it fails in the middle
/// of a response, the error cannot be written as JSON. The stream then yields `Err`, and the caller
/// must abort the connection.
fn formatted_pieces(
    route: &'static Route,
    errors: ErrorFormat,
    responses: Responses,
) -> impl Stream<Item = Result<JsonPiece, Status>> + Send {
    stream::unfold(Some(responses), move |responses| async move {
        let mut responses = responses?;
        let (output, next_state) = match responses.next().await? {
            Ok(piece) => (Ok(format_piece(route, errors, Ok(piece))), Some(responses)),
            Err(status) if responses.is_inside_message() => (Err(status), None),
            Err(status) => (Ok(format_piece(route, errors, Err(status))), None),
        };
        Some((output, next_state))
    })
}

/// Formats a piece of a response, or the error that ends the call, for the client. In a stream,
/// each response is wrapped in `{"result":...}`.
fn format_piece(
    route: &Route,
    errors: ErrorFormat,
    response: Result<JsonPiece, Status>,
) -> JsonPiece {
    match response {
        Ok(piece) if route.is_stream() => piece.enclosed(r#"{"result":"#, "}"),
        Ok(piece) => piece,
        Err(status) if route.is_stream() => JsonPiece::whole(stream_error(&status)),
        Err(status) => JsonPiece::whole(errors.unary(&status)),
    }
}

/// Appends a newline if `piece` is the last piece of its response.
fn end_line(piece: JsonPiece) -> JsonPiece {
    piece.enclosed("", "\n")
}

/// Builds the HTTP error response for a failed call.
fn reject(errors: ErrorFormat, status: &Status) -> Response<Body> {
    respond(http_status(status.code()), Full::new(errors.unary(status).into()))
}

/// Builds the HTTP error response for a streaming call that failed before its first message.
fn reject_stream(status: &Status) -> Response<Body> {
    let error = end_line(JsonPiece::whole(stream_error(status)));
    respond(http_status(status.code()), Full::new(error.text.into()))
}
