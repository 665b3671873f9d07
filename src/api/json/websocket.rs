//! WebSockets: each message of the client is a request, each message to it a response.

use std::convert::Infallible;
use std::sync::Arc;

use bytes::Bytes;
use futures::future::BoxFuture;
use futures::stream::{SplitSink, SplitStream};
use futures::{SinkExt, StreamExt};
use http::header::{
    AUTHORIZATION, CONNECTION, COOKIE, SEC_WEBSOCKET_ACCEPT, SEC_WEBSOCKET_KEY,
    SEC_WEBSOCKET_PROTOCOL, UPGRADE,
};
use http::{HeaderMap, HeaderValue, Method, Request, Response, StatusCode};
use http_body::Frame;
use http_body_util::StreamBody;
use hyper::upgrade::{OnUpgrade, Upgraded};
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use tokio::io::AsyncWriteExt;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tokio_tungstenite::WebSocketStream;
use tokio_tungstenite::tungstenite::Error;
use tokio_tungstenite::tungstenite::handshake::derive_accept_key;
use tokio_tungstenite::tungstenite::protocol::frame::coding::{CloseCode, Data, OpCode};
use tokio_tungstenite::tungstenite::protocol::{CloseFrame, Message, Role, WebSocketConfig, frame};
use tonic::Status;
use tonic::body::Body;

use super::call::Responses;
use super::json_values::JsonValues;
use super::routes::Route;
use super::transcode::JsonPiece;
use super::{error_piece, max_json_bytes, reject, stream_item};
use crate::services::Services;

/// Small, because many WebSockets are idle.
const READ_BUFFER_BYTES: usize = 4 << 10;

/// The most requests that wait to be read by a call.
const REQUESTS_MAX: usize = 16;

/// Serves a connection after it was upgraded to a WebSocket. The server puts an empty one into the
/// extensions of each request, and runs the task when HTTP has ended.
#[derive(Clone, Default)]
pub(crate) struct WebSocketTask(Arc<Mutex<Option<BoxFuture<'static, ()>>>>);

impl WebSocketTask {
    /// Returns the task if the connection was upgraded.
    pub(crate) fn take(&self) -> Option<BoxFuture<'static, ()>> {
        self.0.lock().take()
    }
}

type Socket = WebSocketStream<TokioIo<Upgraded>>;

/// Whether the client wants a WebSocket.
pub(super) fn is_upgrade<B>(request: &Request<B>) -> bool {
    let has = |name, wanted: &str| {
        let values = request.headers().get_all(name).iter().filter_map(|v| v.to_str().ok());
        values.flat_map(|v| v.split(',')).any(|part| part.trim().eq_ignore_ascii_case(wanted))
    };
    request.method() == Method::GET && has(CONNECTION, "upgrade") && has(UPGRADE, "websocket")
}

/// Accepts a WebSocket and starts a call on it.
pub(super) fn accept<B>(
    route: &'static Route,
    services: Arc<Services>,
    mut request: Request<B>,
) -> Response<Body> {
    let headers = request.headers();
    let Some(key) = headers.get(SEC_WEBSOCKET_KEY).cloned() else {
        return reject(&Status::invalid_argument("the header Sec-WebSocket-Key is missing"));
    };
    let protocol = headers.get(SEC_WEBSOCKET_PROTOCOL).and_then(|value| value.to_str().ok());
    let has_token = protocol.is_some_and(|protocol| protocol.starts_with("Bearer"));
    let headers = call_headers(headers);
    let upgrade = hyper::upgrade::on(&mut request);
    let Some(task) = request.extensions().get::<WebSocketTask>() else {
        return reject(&Status::internal("castd: this connection cannot become a WebSocket"));
    };
    *task.0.lock() = Some(Box::pin(serve(upgrade, route, services, headers)));
    let mut response = Response::new(Body::empty());
    *response.status_mut() = StatusCode::SWITCHING_PROTOCOLS;
    let headers = response.headers_mut();
    headers.insert(CONNECTION, HeaderValue::from_static("Upgrade"));
    headers.insert(UPGRADE, HeaderValue::from_static("websocket"));
    let accept = derive_accept_key(key.as_bytes()).try_into().expect("base64 is a valid header");
    headers.insert(SEC_WEBSOCKET_ACCEPT, accept);
    if has_token {
        headers.insert(SEC_WEBSOCKET_PROTOCOL, HeaderValue::from_static("Bearer"));
    }
    response
}

/// The headers with the token. Browsers cannot set the header `Authorization` for a WebSocket, so
/// the token is in the subprotocol `Bearer, <token>` or in the cookie `token`.
fn call_headers(headers: &HeaderMap) -> HeaderMap {
    let text = |name| headers.get(name).and_then(|value| value.to_str().ok());
    let protocol = text(SEC_WEBSOCKET_PROTOCOL).and_then(|value| value.split_once("Bearer,"));
    let cookies = text(COOKIE).into_iter().flat_map(|cookies| cookies.split(';'));
    let cookie = cookies.filter_map(|cookie| cookie.trim().strip_prefix("token=")).next();
    let token = cookie.or(protocol.map(|(_, token)| token.trim()));
    let token = token.and_then(|token| HeaderValue::try_from(format!("Bearer {token}")).ok());
    token.map(|token| (AUTHORIZATION, token)).into_iter().collect()
}

async fn serve(
    upgrade: OnUpgrade,
    route: &'static Route,
    services: Arc<Services>,
    headers: HeaderMap,
) {
    // Fails when the client has gone.
    let Ok(upgraded) = upgrade.await else { return };
    let max_bytes = max_json_bytes(&services);
    let config = WebSocketConfig::default()
        .read_buffer_size(READ_BUFFER_BYTES)
        .max_message_size(Some(max_bytes))
        .max_frame_size(Some(max_bytes));
    let socket = Socket::from_raw_socket(TokioIo::new(upgraded), Role::Server, Some(config)).await;
    let (mut sink, mut source) = socket.split();
    let (messages, body) = mpsc::channel(REQUESTS_MAX);
    let body = ReceiverStream::new(body).map(|message| Ok::<_, Infallible>(Frame::data(message)));
    let values = JsonValues::new(StreamBody::new(body), max_bytes);
    let close = tokio::select! {
        () = send_responses(route, services, &headers, values, &mut sink) => None,
        close = receive(&mut source, messages) => close,
    };
    // Fails when the client has gone.
    let _ = match close {
        Some(close) => sink.send(Message::Close(Some(close))).await,
        None => sink.close().await,
    };
    if let Ok(mut socket) = sink.reunite(source) {
        // tungstenite does not flush the last frame.
        let _ = socket.get_mut().shutdown().await;
    }
}

/// Passes on the client's messages until it has closed the WebSocket, also when the call needs no more
/// of them. Returns why the server closes it.
async fn receive(
    source: &mut SplitStream<Socket>,
    messages: mpsc::Sender<Bytes>,
) -> Option<CloseFrame> {
    loop {
        match source.next().await {
            Some(Ok(message @ (Message::Text(_) | Message::Binary(_)))) => {
                // A line of its own, so that its end is known even if it is not JSON.
                let line = [&message.into_data()[..], b"\n"].concat();
                // Fails when the call needs no more.
                let _ = messages.send(line.into()).await;
            }
            // tungstenite answers pings itself.
            Some(Ok(Message::Ping(_) | Message::Pong(_) | Message::Frame(_))) => {}
            Some(Err(Error::Capacity(error))) => {
                let (code, reason) = (CloseCode::Size, error.to_string().into());
                return Some(CloseFrame { code, reason });
            }
            Some(Ok(Message::Close(_)) | Err(_)) | None => return None,
        }
    }
}

async fn send_responses<B>(
    route: &Route,
    services: Arc<Services>,
    headers: &HeaderMap,
    values: JsonValues<B>,
    sink: &mut SplitSink<Socket, Message>,
) where
    B: http_body::Body<Data = Bytes> + Send + 'static,
{
    let mut responses = match Responses::start(route, services, headers, values).await {
        Ok(responses) => responses,
        Err(status) => {
            // Fails when the client has gone.
            let _ = sink.send(message(route, Err(status))).await;
            return;
        }
    };
    while let Some(response) = responses.next().await {
        let is_error = response.is_err();
        if is_error && responses.is_inside_message() {
            return;
        }
        if sink.send(message(route, response)).await.is_err() || is_error {
            return;
        }
    }
}

/// A long response is one message of several frames.
fn message(route: &Route, response: Result<JsonPiece, Status>) -> Message {
    let piece = match route.is_stream() {
        true => stream_item(response),
        false => response.unwrap_or_else(|status| error_piece(&status)),
    };
    let opcode = OpCode::Data(if piece.is_first { Data::Text } else { Data::Continue });
    Message::Frame(frame::Frame::message(piece.text, opcode, piece.is_last))
}
