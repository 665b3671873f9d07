//! The JSON gateway over WebSockets. Each message from the client is a request, and each frame to
//! the client is a response.
//!
//! The tungstenite crate parses the client's messages and encodes control frames (pong and close).
//! This module writes all frames to the socket itself, because tungstenite can only write a frame
//! that is completely in memory.

use std::convert::Infallible;
use std::io;
use std::pin::pin;
use std::sync::Arc;

use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::{FutureExt, SinkExt, Stream, StreamExt, stream};
use http::header::{
    AUTHORIZATION, CONNECTION, COOKIE, SEC_WEBSOCKET_ACCEPT, SEC_WEBSOCKET_KEY,
    SEC_WEBSOCKET_PROTOCOL, UPGRADE,
};
use http::{HeaderMap, HeaderValue, Method, Request, Response, StatusCode};
use http_body::Frame;
use http_body_util::StreamBody;
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use tokio::io::{AsyncWrite, AsyncWriteExt};
use tokio::sync::{mpsc, oneshot};
use tokio_stream::wrappers::ReceiverStream;
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::Error;
use tokio_tungstenite::tungstenite::handshake::derive_accept_key;
use tokio_tungstenite::tungstenite::protocol::frame::coding::{CloseCode, Data, OpCode};
use tokio_tungstenite::tungstenite::protocol::{CloseFrame, Message, Role, WebSocketConfig, frame};
use tokio_util::io::{CopyToBytes, SinkWriter};
use tokio_util::sync::PollSender;
use tonic::Status;
use tonic::body::Body;

use super::call::{Framing, Responses};
use super::errors::ErrorFormat;
use super::json_values::JsonValues;
use super::routes::Route;
use super::transcode::JsonPiece;
use super::{format_piece, formatted_pieces, max_json_bytes, reject};
use crate::services::Services;

/// The size of the read buffer of each WebSocket. It is small, because many WebSockets are idle.
const READ_BUFFER_BYTES: usize = 4 << 10;

/// The maximum total size of unsent control frames. They pile up if the client does not read.
const CONTROL_BYTES_MAX: usize = 4 << 10;

/// The maximum number of client requests that are queued until the call reads them.
const REQUESTS_MAX: usize = 16;

/// A slot for the task that serves a connection after its upgrade to a WebSocket.
///
/// The server puts the empty slot into the extensions of each request, and `accept` fills it. The
/// server runs the task once it has finished serving HTTP on the connection.
#[derive(Clone, Default)]
pub(crate) struct WebSocketTask {
    slot: Arc<Mutex<Option<BoxFuture<'static, ()>>>>,
}

impl WebSocketTask {
    /// Takes the task that serves the WebSocket. `None` if the connection was not upgraded.
    pub(crate) fn take(&self) -> Option<BoxFuture<'static, ()>> {
        self.slot.lock().take()
    }
}

/// Whether the client wants a WebSocket.
pub(super) fn is_upgrade<B>(request: &Request<B>) -> bool {
    let header_contains = |name, wanted: &str| {
        let values = request.headers().get_all(name).iter().filter_map(|v| v.to_str().ok());
        values.flat_map(|v| v.split(',')).any(|part| part.trim().eq_ignore_ascii_case(wanted))
    };
    request.method() == Method::GET
        && header_contains(CONNECTION, "upgrade")
        && header_contains(UPGRADE, "websocket")
}

/// Answers a WebSocket handshake. Stores the task that serves the gRPC call in the request's
/// [`WebSocketTask`], so that the server runs it after the upgrade.
pub(super) fn accept<B>(
    route: &'static Route,
    services: Arc<Services>,
    mut request: Request<B>,
) -> Response<Body> {
    let headers = request.headers();
    let errors = ErrorFormat::of(&services);
    let Some(key) = headers.get(SEC_WEBSOCKET_KEY).cloned() else {
        return reject(
            errors,
            &Status::invalid_argument("the header Sec-WebSocket-Key is missing"),
        );
    };
    let protocol = headers.get(SEC_WEBSOCKET_PROTOCOL).and_then(|value| value.to_str().ok());
    let has_token = protocol.is_some_and(|protocol| protocol.starts_with("Bearer"));
    let grpc_headers = call_headers(headers);
    let upgrade = hyper::upgrade::on(&mut request);
    let Some(task) = request.extensions().get::<WebSocketTask>() else {
        return reject(
            errors,
            &Status::internal("castd: this connection cannot become a WebSocket"),
        );
    };
    *task.slot.lock() = Some(Box::pin(serve(upgrade, route, services, grpc_headers)));

    let mut response = Response::new(Body::empty());
    *response.status_mut() = StatusCode::SWITCHING_PROTOCOLS;
    let headers = response.headers_mut();
    headers.insert(CONNECTION, HeaderValue::from_static("Upgrade"));
    headers.insert(UPGRADE, HeaderValue::from_static("websocket"));
    let accept = derive_accept_key(key.as_bytes()).try_into().expect("base64 is a valid header");
    headers.insert(SEC_WEBSOCKET_ACCEPT, accept);
    // A client that sent its token as a subprotocol gets that subprotocol confirmed.
    if has_token {
        headers.insert(SEC_WEBSOCKET_PROTOCOL, HeaderValue::from_static("Bearer"));
    }
    response
}

/// Builds the headers for the gRPC call from the headers of the WebSocket handshake. The result
/// contains only `Authorization`, or is empty if the client sent no token.
///
/// Browsers cannot set `Authorization` for a WebSocket. So the client sends its token in the cookie
/// `token`, or else in the subprotocol `Bearer, <token>`.
fn call_headers(headers: &HeaderMap) -> HeaderMap {
    let header_text = |name| headers.get(name).and_then(|value| value.to_str().ok());
    let protocol =
        header_text(SEC_WEBSOCKET_PROTOCOL).and_then(|value| value.split_once("Bearer,"));
    let cookies = header_text(COOKIE).into_iter().flat_map(|cookies| cookies.split(';'));
    let cookie_token = cookies.filter_map(|cookie| cookie.trim().strip_prefix("token=")).next();
    let protocol_token = protocol.map(|(_, token)| token.trim());
    let token = cookie_token.or(protocol_token);
    let mut with_token = HeaderMap::new();
    if let Some(token) = token
        && let Ok(value) = HeaderValue::try_from(format!("Bearer {token}"))
    {
        with_token.insert(AUTHORIZATION, value);
    }
    with_token
}

/// Completes the upgrade, and runs one call of `route` on the WebSocket until either side closes
/// it.
async fn serve(
    upgrade: OnUpgrade,
    route: &'static Route,
    services: Arc<Services>,
    headers: HeaderMap,
) {
    // The upgrade fails if the client has disconnected.
    let Ok(upgraded) = upgrade.await else { return };
    let max_bytes = max_json_bytes(&services);
    let config = WebSocketConfig::default()
        .read_buffer_size(READ_BUFFER_BYTES)
        .write_buffer_size(0)
        .max_write_buffer_size(CONTROL_BYTES_MAX)
        .max_message_size(Some(max_bytes))
        .max_frame_size(Some(max_bytes));
    let (input, output) = tokio::io::split(TokioIo::new(upgraded));

    // tungstenite reads from the real socket, but writes its control frames into a channel.
    // `write_frames` takes them from the channel, and sends them between responses.
    let (control, control_frames) = mpsc::channel(1);
    let control =
        PollSender::new(control).sink_map_err(|_| io::Error::from(io::ErrorKind::BrokenPipe));
    let socket = tokio::io::join(input, SinkWriter::new(CopyToBytes::new(control)));
    let mut socket = WebSocketStream::from_raw_socket(socket, Role::Server, Some(config)).await;

    // The call reads the client's messages as if they were the body of an HTTP request.
    let (messages, body) = mpsc::channel(REQUESTS_MAX);
    let body = ReceiverStream::new(body).map(|message| Ok::<_, Infallible>(Frame::data(message)));
    let values =
        JsonValues::new(StreamBody::new(body), max_bytes, services.pools().requests.clone());

    // `write_frames` drops `end_call` after the last response, which makes `reading` close the
    // WebSocket.
    let (end_call, call_ended) = oneshot::channel();
    let reading = async move {
        let close = tokio::select! {
            _ = call_ended => None,
            close = receive(&mut socket, messages) => close,
        };
        // Closing fails only if the client has disconnected, so the error is ignored.
        let _ = match close {
            Some(close) => socket.send(Message::Close(Some(close))).await,
            None => SinkExt::close(&mut socket).await,
        };
        // Dropping `socket` closes the channel of control frames. `write_frames` then writes the
        // remaining control frames and returns, which ends the `select!` below.
        drop(socket);
        std::future::pending().await
    };
    let errors = ErrorFormat::of(&services);
    let starting = Responses::start(route, services, &headers, values, Framing::Frames);
    let pieces = starting.map(|started| response_pieces(route, errors, started)).flatten_stream();
    // A write error means that the client has disconnected, so it is ignored.
    let _ = tokio::select! {
        written = write_frames(pieces, control_frames, end_call, output) => written,
        never = reading => never,
    };
}

/// Forwards the client's WebSocket messages to the gRPC call, until the client closes the
/// WebSocket. Keeps reading even if the call needs no more messages. If a message is too large,
/// returns the close frame that the server must send.
async fn receive(
    source: &mut (impl Stream<Item = Result<Message, Error>> + Unpin),
    messages: mpsc::Sender<Bytes>,
) -> Option<CloseFrame> {
    loop {
        match source.next().await {
            Some(Ok(message @ (Message::Text(_) | Message::Binary(_)))) => {
                // Append a newline, so that the JSON reader sees where a bare value such as `abc`
                // ends, even if it is not valid JSON.
                let line = [&message.into_data()[..], b"\n"].concat();
                // The send fails if the call needs no more messages. The message is then dropped.
                let _ = messages.send(line.into()).await;
            }
            // tungstenite answers pings itself.
            Some(Ok(Message::Ping(_) | Message::Pong(_) | Message::Frame(_))) => {}
            Some(Err(Error::Capacity(error))) => {
                let reason = error.to_string().into();
                return Some(CloseFrame { code: CloseCode::Size, reason });
            }
            Some(Ok(Message::Close(_)) | Err(_)) | None => return None,
        }
    }
}

/// Returns a call's responses as a stream of JSON pieces. `started` is the result of starting the
/// call. If the call fails, its error becomes the last piece. But an error in the middle of a
/// response cannot be written as JSON, and is returned as `Err`.
fn response_pieces(
    route: &'static Route,
    errors: ErrorFormat,
    started: Result<Responses, Status>,
) -> impl Stream<Item = Result<JsonPiece, Status>> + Send + use<> {
    match started {
        Ok(responses) => formatted_pieces(route, errors, responses).left_stream(),
        Err(status) => {
            let error_piece = format_piece(route, errors, Err(status));
            stream::iter([Ok(error_piece)]).right_stream()
        }
    }
}

/// Writes each response as one WebSocket frame, and writes control frames between responses.
/// Returns when the channel of control frames is closed.
///
/// After the last response, drops `end_call` to signal that the WebSocket should be closed.
async fn write_frames(
    pieces: impl Stream<Item = Result<JsonPiece, Status>>,
    mut control_frames: mpsc::Receiver<Bytes>,
    end_call: oneshot::Sender<()>,
    mut output: impl AsyncWrite + Unpin,
) -> io::Result<()> {
    let mut pieces = pin!(pieces);
    let mut end_call = Some(end_call);
    let mut is_inside_frame = false;
    loop {
        tokio::select! {
            biased;
            control = control_frames.recv(), if !is_inside_frame => match control {
                Some(control) => output.write_all(&control).await?,
                None => return output.shutdown().await,
            },
            piece = pieces.next(), if end_call.is_some() => match piece {
                Some(Ok(piece)) => {
                    is_inside_frame = !piece.is_last;
                    output.write_all(&frame_header_bytes(&piece)?).await?;
                    output.write_all(&piece.text).await?;
                }
                // All responses are sent. Dropping `end_call` starts closing the WebSocket.
                None if !is_inside_frame => end_call = None,
                // The call ended in the middle of a frame, which cannot be completed.
                None | Some(Err(_)) => return output.shutdown().await,
            },
        }
        output.flush().await?;
    }
}

/// Returns the WebSocket frame header to send before `piece`. A response is one frame, even if it
/// is written in several pieces. So only the first piece gets a header, and the result is empty for
/// later pieces.
fn frame_header_bytes(piece: &JsonPiece) -> io::Result<Vec<u8>> {
    let mut head = Vec::new();
    if let Some(length) = piece.total_bytes {
        let header = frame::FrameHeader { opcode: OpCode::Data(Data::Text), ..Default::default() };
        header.format(length as u64, &mut head).map_err(io::Error::other)?;
    }
    Ok(head)
}
