//! Reads the messages of a gRPC response.
//!
//! tonic's reader keeps a buffer of the largest message for as long as the stream is open, and
//! cannot tell a message's size before it reads the message.

use std::fmt;

use bytes::{Buf, Bytes};
use futures_util::{Stream, StreamExt, TryFutureExt, stream};
use http::uri::PathAndQuery;
use http::{HeaderMap, StatusCode};
use http_body_util::{BodyExt, BodyStream};
use hyper::body::Frame;
use parking_lot::Mutex;
use prost::Message;
use tonic::body::Body;
use tonic::client::Grpc;
use tonic::metadata::MetadataMap;
use tonic::{Code, Status};
use tower::{ServiceExt, service_fn};

use crate::codec::SmallCodec;
use crate::route::Route;
use crate::status::{NO_STATUS, UNEXPECTED_END};
use crate::stream_links::StreamPermit;

/// A compression flag and the length.
const PREFIX_BYTES: usize = 5;

/// The responses of one call. Unless a method says otherwise, it is safe to cancel.
pub struct Messages {
    input: Input,
    /// The received parts of the next message.
    prefix: Vec<u8>,
    message: Vec<u8>,
    max_bytes: usize,
    pub(crate) permit: Option<StreamPermit>,
}

struct Input {
    /// `None` after the end. The lock only makes this type `Sync`.
    body: Mutex<Option<Body>>,
    /// The rest of the last frame.
    data: Bytes,
}

impl fmt::Debug for Messages {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Messages").finish_non_exhaustive()
    }
}

impl Messages {
    /// Begins a call. Also returns the headers of its response.
    pub(crate) async fn open<R: Message + 'static>(
        route: &Route,
        path: &'static str,
        requests: impl Stream<Item = R> + Send + 'static,
    ) -> Result<(MetadataMap, Self), Status> {
        let taken = Mutex::new(None);
        // tonic sends the request, and judges a response that cannot have messages.
        let take_body = |response: http::Response<Body>| {
            let has_status = response.headers().contains_key(Status::GRPC_STATUS);
            let has_messages = response.status() == StatusCode::OK && !has_status;
            response.map(|body| {
                *taken.lock() = has_messages.then_some(body);
                Body::empty()
            })
        };
        let send = |request| route.link.channel.clone().oneshot(request).map_ok(take_body);
        let request = route.metadata.request(requests);
        let path = PathAndQuery::from_static(path);
        let codec = SmallCodec::<R, ()>::default();
        let response = Grpc::new(service_fn(send)).streaming(request, path, codec).await?;
        let (headers, mut rest, _) = response.into_parts();
        let body = taken.into_inner();
        if body.is_none() {
            rest.message().await?;
        }
        let messages = Self {
            input: Input { body: Mutex::new(body), data: Bytes::new() },
            prefix: Vec::new(),
            message: Vec::new(),
            max_bytes: route.link.max_response_bytes,
            permit: None,
        };
        Ok((headers, messages))
    }

    /// The next message; `None` after the end or an error.
    pub(crate) async fn next<M: Message + Default>(&mut self) -> Result<Option<M>, Status> {
        let receiving = async {
            let Some(_) = self.allowed_size_bytes().await? else { return Ok(None) };
            let message = Bytes::from(self.take().await?);
            M::decode(message).map(Some).map_err(|error| Status::internal(error.to_string()))
        };
        let received = receiving.await;
        if received.is_err() {
            self.input = Input { body: Mutex::new(None), data: Bytes::new() };
            self.prefix.clear();
        }
        received
    }

    /// The size of the next message; `None` after the end. The errors are those of tonic.
    pub async fn size_bytes(&mut self) -> Result<Option<usize>, Status> {
        if !self.input.fill(&mut self.prefix, PREFIX_BYTES).await? {
            return if self.prefix.is_empty() { Ok(None) } else { Err(truncated()) };
        }
        let mut prefix = &self.prefix[..];
        let flag = prefix.get_u8();
        if flag != 0 {
            let text =
                format!("protocol error: received message with invalid compression flag: {flag}");
            return Err(Status::internal(text));
        }
        Ok(Some(prefix.get_u32() as usize))
    }

    /// As [`Self::size_bytes`], but fails above the client's limit for responses.
    pub(crate) async fn allowed_size_bytes(&mut self) -> Result<Option<usize>, Status> {
        let limit = self.max_bytes;
        match self.size_bytes().await? {
            Some(size_bytes) if size_bytes > limit => Err(Status::out_of_range(format!(
                "Error, decoded message length too large: found {size_bytes} bytes, the limit is: {limit} bytes"
            ))),
            size_bytes => Ok(size_bytes),
        }
    }

    /// Buffers the first `bytes_max` bytes of the next message, for [`Self::start`].
    pub async fn receive_start(&mut self, bytes_max: usize) -> Result<(), Status> {
        let wanted_bytes = self.size_bytes().await?.ok_or_else(truncated)?.min(bytes_max);
        self.message.reserve_exact(wanted_bytes.saturating_sub(self.message.len()));
        let is_filled = self.input.fill(&mut self.message, wanted_bytes).await?;
        if is_filled { Ok(()) } else { Err(truncated()) }
    }

    /// The received bytes of the next message.
    pub fn start(&self) -> &[u8] {
        &self.message
    }

    /// Receives the whole next message.
    pub async fn take(&mut self) -> Result<Vec<u8>, Status> {
        self.receive_start(usize::MAX).await?;
        self.prefix.clear();
        Ok(std::mem::take(&mut self.message))
    }

    /// Discards the next message as it arrives. Not safe to cancel.
    pub async fn skip(&mut self) -> Result<(), Status> {
        let mut left_bytes = self.size_bytes().await?.ok_or_else(truncated)? - self.message.len();
        self.prefix.clear();
        self.message = Vec::new();
        while left_bytes > 0 {
            left_bytes -= self.input.next(left_bytes).await?.ok_or_else(truncated)?.len();
        }
        Ok(())
    }

    /// Receives the only message of a call, and its status.
    pub async fn take_last(mut self) -> Result<Vec<u8>, Status> {
        let message = self.take().await?;
        self.size_bytes().await?;
        Ok(message)
    }

    /// The rest of the response, from the prefix of the next message on.
    pub fn into_frames(self) -> impl Stream<Item = Result<Frame<Bytes>, Status>> + Send {
        let Self { input, prefix, message, permit, .. } = self;
        let received = [[prefix, message].concat().into(), input.data];
        let received = received.into_iter().filter(|bytes| !bytes.is_empty());
        let rest = BodyStream::new(input.body.into_inner().unwrap_or_default());
        let hold_permit = move |frame| {
            let _ = &permit;
            frame
        };
        stream::iter(received.map(|bytes| Ok(Frame::data(bytes)))).chain(rest).map(hold_permit)
    }
}

impl Input {
    /// Fills `buffer` up to `size_bytes`. Returns false if the call has ended with success before.
    async fn fill(&mut self, buffer: &mut Vec<u8>, size_bytes: usize) -> Result<bool, Status> {
        while buffer.len() < size_bytes {
            let Some(data) = self.next(size_bytes - buffer.len()).await? else { return Ok(false) };
            buffer.extend_from_slice(&data);
        }
        Ok(true)
    }

    /// The next bytes; `None` if the call has ended with success.
    async fn next(&mut self, bytes_max: usize) -> Result<Option<Bytes>, Status> {
        while self.data.is_empty() {
            let slot = self.body.get_mut();
            let Some(body) = slot else { return Ok(None) };
            let frame = body.frame().await.ok_or_else(|| Status::unknown(NO_STATUS))??;
            match frame.into_data() {
                Ok(data) => self.data = data,
                Err(frame) => {
                    *slot = None;
                    check_status(frame.trailers_ref())?;
                }
            }
        }
        let count = self.data.len().min(bytes_max);
        // An empty slice would keep the connection's buffer.
        Ok(Some(if count == self.data.len() {
            std::mem::take(&mut self.data)
        } else {
            self.data.split_to(count)
        }))
    }
}

fn truncated() -> Status {
    Status::internal(UNEXPECTED_END)
}

fn check_status(trailers: Option<&HeaderMap>) -> Result<(), Status> {
    let status = trailers.and_then(Status::from_header_map);
    let status = status.unwrap_or_else(|| Status::unknown(NO_STATUS));
    if status.code() == Code::Ok { Ok(()) } else { Err(status) }
}
