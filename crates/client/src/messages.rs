//! Reads the messages of a gRPC response.
//!
//! tonic's reader keeps a buffer of the largest message for as long as the stream is open, and
//! cannot ask for memory before it reads a message.

use std::fmt;
use std::sync::Arc;

use bytes::{Buf, Bytes};
use futures_util::future::BoxFuture;
use futures_util::{Stream, TryFutureExt};
use http::uri::PathAndQuery;
use http::{HeaderMap, StatusCode};
use http_body_util::BodyExt;
use parking_lot::Mutex;
use prost::Message;
use tonic::body::Body;
use tonic::client::Grpc;
use tonic::metadata::MetadataMap;
use tonic::{Code, Status};
use tower::{ServiceExt, service_fn};

use crate::codec::SmallCodec;
use crate::postponed::Postponed;
use crate::relay::{Gate, UNGATED_BYTES_MAX};
use crate::route::Route;
use crate::status::{NO_STATUS, UNEXPECTED_END};

/// A compression flag and the length.
const PREFIX_BYTES: usize = 5;

/// The responses of one call.
pub(crate) struct Messages {
    /// The lock only makes this type `Sync`.
    reader: Mutex<Option<Reader>>,
}

struct Reader {
    input: Input,
    /// The received parts of the next message.
    prefix: Vec<u8>,
    message: Vec<u8>,
    max_bytes: usize,
    gate: Option<Arc<dyn Gate>>,
    admission: Option<BoxFuture<'static, Result<(), Status>>>,
    /// The gate's error, while the start of the refused message is read.
    refusal: Option<Box<Status>>,
}

struct Input {
    body: Body,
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
        let Some(body) = taken.into_inner() else {
            rest.message().await?;
            return Ok((headers, Self { reader: Mutex::new(None) }));
        };
        let reader = Reader {
            input: Input { body, data: Bytes::new() },
            prefix: Vec::new(),
            message: Vec::new(),
            max_bytes: route.link.max_response_bytes,
            gate: route.metadata.gate.clone(),
            admission: None,
            refusal: None,
        };
        Ok((headers, Self { reader: Mutex::new(Some(reader)) }))
    }

    /// The next message; `None` after the end or an error. Safe to cancel.
    pub(crate) async fn next<M: Message + Default>(&mut self) -> Result<Option<M>, Status> {
        let slot = self.reader.get_mut();
        let Some(reader) = slot else { return Ok(None) };
        let received = reader.next().await;
        if !matches!(received, Ok(Some(_))) {
            *slot = None;
        }
        received?.map(M::decode).transpose().map_err(|error| Status::internal(error.to_string()))
    }
}

impl Reader {
    async fn next(&mut self) -> Result<Option<Bytes>, Status> {
        let truncated = || Status::internal(UNEXPECTED_END);
        if !self.input.fill(&mut self.prefix, PREFIX_BYTES).await? {
            return if self.prefix.is_empty() { Ok(None) } else { Err(truncated()) };
        }
        let size_bytes = self.size_bytes()?;
        if self.refusal.is_none() && self.message.capacity() < size_bytes {
            match self.admit(size_bytes).await {
                Ok(()) => self.message.reserve_exact(size_bytes),
                Err(status) if status.code() == Code::Unavailable => {
                    self.refusal = Some(Box::new(status))
                }
                Err(status) => return Err(status),
            }
        }
        if let Some(refusal) = &self.refusal {
            self.input.fill(&mut self.message, UNGATED_BYTES_MAX).await?;
            let mut status = Status::clone(refusal);
            status.set_source(Arc::new(Postponed { start: std::mem::take(&mut self.message) }));
            return Err(status);
        }
        if !self.input.fill(&mut self.message, size_bytes).await? {
            return Err(truncated());
        }
        if let Some(gate) = &self.gate {
            gate.check(&self.message)?;
        }
        self.prefix.clear();
        Ok(Some(std::mem::take(&mut self.message).into()))
    }

    async fn admit(&mut self, size_bytes: usize) -> Result<(), Status> {
        let Some(gate) = &self.gate else { return Ok(()) };
        if size_bytes <= UNGATED_BYTES_MAX {
            return Ok(());
        }
        let admitted =
            self.admission.get_or_insert_with(|| Arc::clone(gate).admit(size_bytes)).await;
        self.admission = None;
        admitted
    }

    /// The size in the prefix. The errors are those of tonic.
    fn size_bytes(&self) -> Result<usize, Status> {
        let mut prefix = &self.prefix[..];
        let flag = prefix.get_u8();
        if flag != 0 {
            let text =
                format!("protocol error: received message with invalid compression flag: {flag}");
            return Err(Status::internal(text));
        }
        let size_bytes = prefix.get_u32() as usize;
        let limit = self.max_bytes;
        if size_bytes > limit {
            return Err(Status::out_of_range(format!(
                "Error, decoded message length too large: found {size_bytes} bytes, the limit is: {limit} bytes"
            )));
        }
        Ok(size_bytes)
    }
}

impl Input {
    /// Fills `buffer` up to `size_bytes`. Returns false if the call has ended with success before.
    async fn fill(&mut self, buffer: &mut Vec<u8>, size_bytes: usize) -> Result<bool, Status> {
        while buffer.len() < size_bytes {
            if self.data.is_empty() {
                let frame = self.body.frame().await.ok_or_else(|| Status::unknown(NO_STATUS))??;
                match frame.into_data() {
                    Ok(data) => self.data = data,
                    Err(frame) => return check_status(frame.trailers_ref()).map(|()| false),
                }
            }
            let count = self.data.len().min(size_bytes - buffer.len());
            buffer.extend_from_slice(&self.data.split_to(count));
        }
        Ok(true)
    }
}

fn check_status(trailers: Option<&HeaderMap>) -> Result<(), Status> {
    let status = trailers.and_then(Status::from_header_map);
    let status = status.unwrap_or_else(|| Status::unknown(NO_STATUS));
    if status.code() == Code::Ok { Ok(()) } else { Err(status) }
}
