//! The two halves of a call's HTTP/2 stream.

use std::collections::VecDeque;
use std::rc::Rc;

use bytes::{Bytes, BytesMut};
use h2::client::ResponseFuture;
use h2::{RecvStream, SendStream};
use http::Response;
use prost::Message;
use tonic::{Code, Status};

use super::CallError;
use super::framing::{MessageReader, encode, framed_bytes, unary_message};

/// The sending half of a stream.
#[derive(Debug)]
pub(crate) struct RequestStream {
    body: SendStream<Bytes>,
}

impl RequestStream {
    pub(super) fn new(body: SendStream<Bytes>) -> Self {
        Self { body }
    }

    /// Queues one message. Messages that exceed the server's window wait in memory, so this is
    /// for few and small requests.
    pub(crate) fn send<Q: Message>(&mut self, message: &Q) -> Result<(), CallError> {
        Ok(self.body.send_data(encode(message), false)?)
    }

    pub(super) fn send_last<Q: Message>(mut self, message: &Q) -> Result<(), CallError> {
        Ok(self.body.send_data(encode(message), true)?)
    }
}

/// The receiving half of a stream: DATA frames as they arrive.
#[derive(Debug)]
pub(crate) struct ResponseChunks {
    /// Until the headers have arrived.
    response: Option<ResponseFuture>,
    /// From then until the stream has ended.
    body: Option<RecvStream>,
    /// Counts the stream on its link.
    _slot: Rc<()>,
}

impl ResponseChunks {
    pub(super) fn new(response: ResponseFuture, slot: Rc<()>) -> Self {
        Self { response: Some(response), body: None, _slot: slot }
    }

    /// Reads the only message.
    pub(super) async fn unary<A: Message + Default>(mut self) -> Result<A, CallError> {
        let mut body = self.next().await?.unwrap_or_default();
        if let Some(chunk) = self.next().await? {
            // The message spans several frames.
            let expected = framed_bytes(&body)?.unwrap_or(0);
            let mut joined = BytesMut::with_capacity(expected.max(body.len() + chunk.len()));
            joined.extend_from_slice(&body);
            joined.extend_from_slice(&chunk);
            while let Some(chunk) = self.next().await? {
                joined.extend_from_slice(&chunk);
            }
            body = joined.freeze();
        }
        Ok(A::decode(unary_message(body)?)?)
    }

    pub(crate) fn decoded<A>(self) -> ResponseStream<A> {
        ResponseStream { chunks: self, reader: MessageReader::default(), messages: VecDeque::new() }
    }

    /// The next bytes, or `None` at the end of a successful stream. Each call returns window to
    /// the server: a client that stops calling stops the server.
    pub(crate) async fn next(&mut self) -> Result<Option<Bytes>, CallError> {
        if let Some(response) = &mut self.response {
            let response = response.await;
            self.response = None;
            let response = response?;
            check_headers(&response)?;
            self.body = Some(response.into_body());
        }
        let Some(body) = self.body.as_mut() else { return Ok(None) };
        if let Some(chunk) = body.data().await.transpose()? {
            body.flow_control().release_capacity(chunk.len())?;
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

/// A response without a body has its status in the headers.
fn check_headers(response: &Response<RecvStream>) -> Result<(), CallError> {
    match Status::from_header_map(response.headers()) {
        Some(status) if status.code() != Code::Ok => Err(status.into()),
        Some(_) => Ok(()),
        None if response.status().is_success() => Ok(()),
        // A reverse proxy has no member for the call.
        None if matches!(response.status().as_u16(), 502..=504) => {
            Err(Status::unavailable(format!("HTTP status {}", response.status())).into())
        }
        None => Err(CallError::InvalidResponse(format!("HTTP status {}", response.status()))),
    }
}

async fn check_trailers(body: &mut RecvStream) -> Result<(), CallError> {
    let trailers = body.trailers().await?;
    match trailers.as_ref().and_then(Status::from_header_map) {
        Some(status) if status.code() != Code::Ok => Err(status.into()),
        Some(_) => Ok(()),
        // etcd with TLS ends its streams so when it stops.
        None => Err(CallError::Connection("the stream ended without a status".into())),
    }
}
