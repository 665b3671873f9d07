//! Unary calls and bidirectional streams.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::rc::Rc;

use bytes::{Bytes, BytesMut};
use castd_client::Rpc;
use h2::client::{ResponseFuture, SendRequest};
use h2::{RecvStream, SendStream};
use http::header::{CONTENT_TYPE, HeaderMap, HeaderValue, TE};
use http::uri::PathAndQuery;
use http::{Request, Response, Uri, Version};
use prost::Message;
use tonic::{Code, Status};

use super::framing::{encode, framed_bytes, unary_message};
use super::{CallError, Connection, MessageReader, methods};

/// URI and headers of calls to one method of one server.
#[derive(Debug, Clone)]
pub(crate) struct Method {
    uri: Uri,
    headers: HeaderMap,
}

impl Method {
    fn new(connection: &Connection, path: &'static str) -> Self {
        let mut parts = http::uri::Parts::default();
        parts.scheme = Some(connection.endpoint().scheme());
        parts.authority = Some(connection.endpoint().authority().clone());
        parts.path_and_query = Some(PathAndQuery::from_static(path));
        let uri = Uri::from_parts(parts).expect("scheme, authority and path are set");
        let mut headers = HeaderMap::with_capacity(3);
        headers.insert(CONTENT_TYPE, HeaderValue::from_static("application/grpc"));
        headers.insert(TE, HeaderValue::from_static("trailers"));
        Self { uri, headers }
    }

    /// Sends `token`, if there is one, instead of the connection's token.
    pub(crate) fn with_token(mut self, token: Option<HeaderValue>) -> Self {
        if let Some(token) = token {
            self.headers.insert("token", token);
        }
        self
    }

    fn request(&self, token: Option<HeaderValue>) -> Request<()> {
        let mut request = Request::new(());
        *request.method_mut() = http::Method::POST;
        *request.uri_mut() = self.uri.clone();
        *request.version_mut() = Version::HTTP_2;
        *request.headers_mut() = self.headers.clone();
        if let Some(token) = token {
            request.headers_mut().entry("token").or_insert(token);
        }
        request
    }
}

/// One client on a shared connection. It makes one unary call at a time.
#[derive(Debug)]
pub(crate) struct GrpcClient {
    connection: Rc<Connection>,
    /// The connection's sender and its generation.
    sender: Option<(u64, SendRequest<Bytes>)>,
}

impl GrpcClient {
    pub(crate) fn new(connection: &Rc<Connection>) -> Self {
        Self { connection: Rc::clone(connection), sender: None }
    }

    /// Prepares calls of the method at `path`, see [`methods`](super::methods).
    pub(crate) fn method(&self, path: &'static str) -> Method {
        Method::new(&self.connection, path)
    }

    pub(crate) fn connection(&self) -> &Rc<Connection> {
        &self.connection
    }

    /// Waits until a call can be sent. After an error nothing has been sent, so that another
    /// member may be called instead.
    pub(crate) async fn ready(&mut self) -> Result<(), CallError> {
        self.ready_sender().await.map(|_| ())
    }

    /// Calls a method that is too rare to be worth a prepared [`Method`].
    pub(crate) async fn call<R: Rpc>(&mut self, request: &R) -> Result<R::Response, CallError> {
        self.unary(&self.method(R::PATH), request).await
    }

    /// Logs in again and repeats the call if the token has expired.
    pub(crate) async fn unary<Q: Message, A: Message + Default>(
        &mut self,
        method: &Method,
        request: &Q,
    ) -> Result<A, CallError> {
        let token = self.connection.token();
        match self.unary_once(method, request).await {
            Err(error) if token.is_some() && error.is_token_rejected() => {
                Box::pin(self.connection.log_in(token)).await?;
                self.unary_once(method, request).await
            }
            result => result,
        }
    }

    pub(super) async fn unary_once<Q: Message, A: Message + Default>(
        &mut self,
        method: &Method,
        request: &Q,
    ) -> Result<A, CallError> {
        let response = match self.start(method).await {
            Ok((response, mut body)) => {
                body.send_data(encode(request), true)?;
                read_unary(response).await
            }
            Err(error) => Err(error),
        };
        if matches!(&response, Err(error) if error.is_connection_lost()) {
            self.sender = None;
        }
        response
    }

    /// Opens a stream whose responses are decoded into messages.
    pub(crate) async fn open<A>(
        &mut self,
        method: &Method,
    ) -> Result<(RequestStream, ResponseStream<A>), CallError> {
        let (requests, chunks) = self.open_raw(method).await?;
        let reader = MessageReader::default();
        Ok((requests, ResponseStream { chunks, reader, messages: VecDeque::new() }))
    }

    /// Opens a stream whose responses are returned as they arrive, not split into messages.
    pub(crate) async fn open_raw(
        &mut self,
        method: &Method,
    ) -> Result<(RequestStream, ResponseChunks), CallError> {
        let (response, body) = self.start(method).await?;
        Ok((RequestStream { body }, ResponseChunks { response: Some(response), body: None }))
    }

    /// Whether the connection has been replaced or closed since this client's latest call.
    pub(crate) fn is_outdated(&self) -> bool {
        self.sender.as_ref().map(|(generation, _)| *generation)
            != Some(self.connection.generation())
    }

    /// Tries once to reconnect after a lost connection.
    pub(crate) async fn reconnect(&self) {
        self.connection.reconnect().await;
    }

    async fn start(
        &mut self,
        method: &Method,
    ) -> Result<(ResponseFuture, SendStream<Bytes>), CallError> {
        let token = self.connection.token().filter(|_| method.uri.path() != methods::AUTHENTICATE);
        let sender = self.ready_sender().await?;
        Ok(sender.send_request(method.request(token), false)?)
    }

    /// The connection's current sender, once it may open another stream.
    async fn ready_sender(&mut self) -> Result<&mut SendRequest<Bytes>, CallError> {
        if self.is_outdated() {
            self.sender = self.connection.sender();
        }
        let Some((generation, sender)) = self.sender.as_mut() else {
            return Err(CallError::Connection("not connected".into()));
        };
        if let Err(error) = poll_fn(|context| sender.poll_ready(context)).await {
            self.connection.mark_broken(*generation);
            return Err(error.into());
        }
        Ok(sender)
    }
}

/// The sending half of a stream.
#[derive(Debug)]
pub(crate) struct RequestStream {
    body: SendStream<Bytes>,
}

impl RequestStream {
    /// Queues one message. Messages that exceed the server's window wait in memory, so this is
    /// for few and small requests.
    pub(crate) fn send<Q: Message>(&mut self, message: &Q) -> Result<(), CallError> {
        Ok(self.body.send_data(encode(message), false)?)
    }
}

/// The receiving half of a stream: DATA frames as they arrive.
#[derive(Debug)]
pub(crate) struct ResponseChunks {
    /// Until the headers have arrived.
    response: Option<ResponseFuture>,
    /// From then until the stream has ended.
    body: Option<RecvStream>,
}

impl ResponseChunks {
    /// The next bytes, or `None` at the end of a successful stream. Each call returns window to
    /// the server: a client that stops calling stops the server.
    pub(crate) async fn next(&mut self) -> Result<Option<Bytes>, CallError> {
        if let Some(response) = self.response.take() {
            let response = response.await?;
            check_headers(&response)?;
            self.body = Some(response.into_body());
        }
        let Some(body) = self.body.as_mut() else { return Ok(None) };
        if let Some(chunk) = next_chunk(body).await? {
            return Ok(Some(chunk));
        }
        check_trailers(body).await?;
        self.body = None;
        Ok(None)
    }
}

/// The receiving half of a stream of messages of type `A`.
#[derive(Debug)]
pub(crate) struct ResponseStream<A> {
    chunks: ResponseChunks,
    reader: MessageReader,
    /// Messages that have arrived and were not returned yet.
    messages: VecDeque<A>,
}

impl<A: Message + Default> ResponseStream<A> {
    /// The next message, or `None` at the end of a successful stream.
    pub(crate) async fn next(&mut self) -> Result<Option<A>, CallError> {
        while self.messages.is_empty() {
            let Some(chunk) = self.chunks.next().await? else {
                self.reader.finish()?;
                return Ok(None);
            };
            let messages = &mut self.messages;
            self.reader.read(&chunk, |message| {
                messages.push_back(A::decode(message)?);
                Ok(())
            })?;
        }
        Ok(self.messages.pop_front())
    }
}

async fn read_unary<A: Message + Default>(response: ResponseFuture) -> Result<A, CallError> {
    let response = response.await?;
    check_headers(&response)?;
    let mut stream = response.into_body();
    let mut body = next_chunk(&mut stream).await?.unwrap_or_default();
    if let Some(chunk) = next_chunk(&mut stream).await? {
        // The message spans several frames.
        let expected = framed_bytes(&body)?.unwrap_or(0);
        let mut joined = BytesMut::with_capacity(expected.max(body.len() + chunk.len()));
        joined.extend_from_slice(&body);
        joined.extend_from_slice(&chunk);
        while let Some(chunk) = next_chunk(&mut stream).await? {
            joined.extend_from_slice(&chunk);
        }
        body = joined.freeze();
    }
    check_trailers(&mut stream).await?;
    Ok(A::decode(unary_message(body)?)?)
}

/// The next DATA frame; its window is returned to the server.
async fn next_chunk(body: &mut RecvStream) -> Result<Option<Bytes>, CallError> {
    let Some(chunk) = body.data().await.transpose()? else { return Ok(None) };
    body.flow_control().release_capacity(chunk.len())?;
    Ok(Some(chunk))
}

/// A response without a body has its status in the headers.
fn check_headers(response: &Response<RecvStream>) -> Result<(), CallError> {
    match Status::from_header_map(response.headers()) {
        Some(status) if status.code() != Code::Ok => Err(status.into()),
        Some(_) => Ok(()),
        None if response.status().is_success() => Ok(()),
        None => Err(CallError::InvalidResponse(format!("HTTP status {}", response.status()))),
    }
}

async fn check_trailers(body: &mut RecvStream) -> Result<(), CallError> {
    let trailers = body.trailers().await?;
    match trailers.as_ref().and_then(Status::from_header_map) {
        Some(status) if status.code() != Code::Ok => Err(status.into()),
        Some(_) => Ok(()),
        None => Err(CallError::InvalidResponse("no grpc-status in the trailers".into())),
    }
}
