//! Sends the calls whose responses may be large, and passes the responses on undecoded.
//!
//! A call that may return many values is *piped*: its response waits at the member until the client
//! reads it. Only a namespace needs the whole response in memory.

use std::sync::Arc;

use bytes::Bytes;
use castd_actors::framework::Held;
use castd_client::relay::{Messages, SMALL_BYTES_MAX, Undecoded};
use castd_client::{Client, Rpc};
use castd_common::go::too_large;
use futures_util::future::ok;
use futures_util::{TryStreamExt, stream};
use http_body_util::StreamBody;
use hyper::body::Frame;
use tonic::Status;
use tonic::body::Body;

use super::outgoing::{Outgoing, trailers};
use super::watch::Log;
use super::wire::{HEADER_REVISION, Prefix, Shape, number_at};
use crate::services::grpc_message_header;

const STALLED: &str =
    "castd: the client has stopped reading a large response, and others need its memory";

/// What a call may do and return.
#[derive(Clone, Copy)]
pub(super) struct Call {
    pub(super) shape: Shape,
    pub(super) is_write: bool,
    /// A write that returns values must be piped, because it cannot be repeated.
    pub(super) is_piped: bool,
}

/// The response to a unary call.
pub(super) enum Reply {
    Whole(Bytes),
    Piped(Box<Messages>),
    Rewritten(Box<Rewritten>),
}

/// A large response in a namespace.
pub(super) struct Rewritten {
    message: Vec<u8>,
    call: Call,
    turn: Held,
    _memory: Held,
}

pub(super) struct Replies {
    pub(super) prefix: Prefix,
    pub(super) log: Arc<Log>,
}

impl Replies {
    pub(super) async fn fetch(
        &self,
        client: &Client,
        request: &impl Rpc,
        mut call: Call,
    ) -> Result<Reply, Status> {
        let pools = &self.log.pools;
        loop {
            let windows_bytes = call.is_piped.then(|| pools.windows_bytes());
            let response = client.call_undecoded(request, windows_bytes).await?;
            let (size_bytes, messages) = match response {
                Undecoded::Small(message) => {
                    return Ok(Reply::Whole(self.prefix.strip(message, call.shape).into()));
                }
                Undecoded::Large { size_bytes, messages } => (size_bytes, messages),
            };
            if call.is_piped && self.prefix.is_empty() {
                return Ok(Reply::Piped(messages));
            }
            if call.is_piped {
                return Box::pin(self.rewrite(*messages, size_bytes, call)).await;
            }
            // The connection of this call must be read at once.
            if call.is_write || pools.unsent.has_room() {
                let _arriving = pools.unsent.0.hold(size_bytes as u64);
                let message = self.read_whole(*messages, call).await?;
                return Ok(Reply::Whole(pools.unsent.count(size_bytes, message)));
            }
            call.is_piped = true;
        }
    }

    async fn read_whole(&self, messages: Messages, call: Call) -> Result<Vec<u8>, Status> {
        let message = messages.take_last().await.map_err(|status| interrupted(&status))?;
        Ok(self.prefix.strip(message, call.shape))
    }

    async fn rewrite(&self, messages: Messages, bytes: usize, call: Call) -> Result<Reply, Status> {
        let bytes_max = self.log.pools.message_bytes_max();
        if bytes > bytes_max {
            let text = too_large(bytes, bytes_max) + ", the most that fits into the proxy";
            return Err(call.lose(Status::resource_exhausted(text)));
        }
        let turn = self.log.pools.rewritten.take(bytes as u64).await;
        let _memory = self.log.wait_for_room(bytes).await;
        let message = self.read_whole(messages, call).await?;
        Ok(Reply::Rewritten(Box::new(Rewritten { message, call, turn, _memory })))
    }

    pub(super) fn body(&self, reply: Reply) -> Result<Body, Status> {
        match reply {
            Reply::Whole(mut message) => {
                let mut start = grpc_message_header(message.len() as u64)?;
                if message.len() <= SMALL_BYTES_MAX {
                    start.extend_from_slice(&std::mem::take(&mut message));
                }
                let parts = [start.into(), message].into_iter().filter(|part| !part.is_empty());
                let frames = parts.map(Frame::data).chain([trailers(Status::ok(""))]);
                Ok(Body::new(StreamBody::new(stream::iter(frames.map(Ok::<_, Status>)))))
            }
            Reply::Piped(messages) => {
                let frames = messages
                    .into_frames()
                    .or_else(|it| ok::<_, Status>(trailers(interrupted(&it))));
                Ok(Body::new(StreamBody::new(frames)))
            }
            Reply::Rewritten(rewritten) => {
                let (mut outgoing, body) = Outgoing::new(self.log.pools.unsent.clone());
                outgoing.chunk = grpc_message_header(rewritten.message.len() as u64)?;
                // A connection does not poll the response of a client that does not read.
                tokio::spawn(async move {
                    let status = rewritten.send(&mut outgoing).await;
                    outgoing.end(status).await;
                });
                Ok(body)
            }
        }
    }
}

impl Reply {
    /// The revision in the header.
    pub(super) fn revision(&self) -> i64 {
        let start = match self {
            Self::Whole(message) => &message[..],
            Self::Piped(messages) => messages.start(),
            Self::Rewritten(rewritten) => &rewritten.message,
        };
        number_at(start, &HEADER_REVISION).unwrap_or(0)
    }
}

impl Rewritten {
    async fn send(self: Box<Self>, outgoing: &mut Outgoing) -> Status {
        let mut rest = &self.message[..];
        while !rest.is_empty() {
            let part;
            (part, rest) = rest.split_at(rest.len().min(outgoing.chunk_bytes()));
            outgoing.chunk.extend_from_slice(part);
            if self.turn.wait_for(outgoing.flush()).await.is_none() {
                return self.call.lose(Status::unavailable(STALLED));
            }
        }
        Status::ok("")
    }
}

impl Call {
    /// The error for a response that is given up. After other codes, some clients repeat a write.
    fn lose(self, status: Status) -> Status {
        let text = format!("{}; the write was applied", status.message());
        if self.is_write { Status::data_loss(text) } else { status }
    }
}

/// The error for a response that has ended in the middle.
fn interrupted(status: &Status) -> Status {
    Status::unavailable(format!("the connection was lost: {}", status.message()))
}
