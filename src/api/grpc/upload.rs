//! Limits the memory of large requests. As a request's bytes arrive, they are counted in a pool
//! that all gRPC requests share.
//!
//! A request that does not fit into the pool is refused instead of waiting. All streams of a
//! connection share one flow control window. A waiting request could use up that window, and so
//! block the requests that must finish to free the memory.
//!
//! An incomplete message is collected in small blocks, and is passed to tonic only once it is
//! complete. The reason is that tonic allocates a message's whole length when its first bytes
//! arrive, and the allocator is slow to reuse such large buffers. Hundreds of requests that are
//! refused halfway would exhaust the memory.

use std::collections::VecDeque;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use castd_actors::framework::Reclaimed;
use futures_util::FutureExt;
use http_body::{Body, Frame};
use parking_lot::Mutex;
use tonic::Status;
use tonic::codegen::StdError;

use crate::api::received::{Received, stalled};
use crate::services::{ServiceError, Services};

/// gRPC's prefix of a message: the compression flag and the length.
const PREFIX_BYTES: usize = 5;

const BLOCK_BYTES: usize = 32 << 10;

/// Collects the first message of a body in small blocks, until the message is complete.
#[derive(Default)]
struct Blocks {
    blocks: VecDeque<Vec<u8>>,
    bytes: usize,
}

impl Blocks {
    /// Appends `data` to the last block, and adds blocks as needed.
    fn push(&mut self, mut data: &[u8]) {
        self.bytes += data.len();
        while !data.is_empty() {
            match self.blocks.back_mut() {
                Some(last) if last.len() < BLOCK_BYTES => {
                    let (part, rest) = data.split_at(data.len().min(BLOCK_BYTES - last.len()));
                    last.extend_from_slice(part);
                    data = rest;
                }
                // The last block is full.
                Some(_) => self.blocks.push_back(Vec::with_capacity(BLOCK_BYTES)),
                // The first block starts empty and grows on demand.
                None => self.blocks.push_back(Vec::new()),
            }
        }
    }
}

/// Whether a message can be passed to tonic: either the message is complete, or its prefix
/// announces more than `length_max` bytes, so that tonic will refuse it. `start` is the beginning
/// of the message, and `arrived_bytes` is the number of bytes received, including the prefix.
fn is_ready(start: &[u8], arrived_bytes: usize, length_max: usize) -> bool {
    let Some(&[_compression_flag, length @ ..]) = start.first_chunk::<PREFIX_BYTES>() else {
        return false;
    };
    let length = u32::from_be_bytes(length) as usize;
    length > length_max || arrived_bytes - PREFIX_BYTES >= length
}

/// Wraps the request body of a unary call. Counts its bytes in the pool of requests, and
/// holds the message back from tonic until the message is complete.
pub(super) struct Upload<B> {
    body: B,
    services: Arc<Services>,
    received: Arc<Mutex<Received>>,
    held: Blocks,
    /// Whether data is still held back from tonic, because the first message is incomplete.
    is_holding: bool,
    /// Whether the body ended in the middle of the first message.
    is_cut_short: bool,
    /// Set while a counted request waits for its client.
    stall: Option<Reclaimed>,
}

impl<B> Upload<B> {
    pub(super) fn new(body: B, services: Arc<Services>, received: Arc<Mutex<Received>>) -> Self {
        Self {
            body,
            services,
            received,
            held: Blocks::default(),
            is_holding: true,
            is_cut_short: false,
            stall: None,
        }
    }
}

impl<B: Body<Data = Bytes, Error: Into<StdError>> + Unpin> Body for Upload<B> {
    type Data = Bytes;
    type Error = StdError;

    fn poll_frame(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, StdError>>> {
        let Self { body, services, received, held, is_holding, is_cut_short, stall } =
            self.get_mut();
        loop {
            // Once the message is no longer held back, pass its buffered blocks to tonic.
            if !*is_holding && let Some(block) = held.blocks.pop_front() {
                return Poll::Ready(Some(Ok(Frame::data(block.into()))));
            }
            if *is_cut_short {
                return Poll::Ready(None);
            }
            let Poll::Ready(frame) = Pin::new(&mut *body).poll_frame(context) else {
                if stall.is_none() {
                    *stall = received.lock().stall();
                }
                let Some(reclaimed) = stall else { return Poll::Pending };
                ready!(reclaimed.poll_unpin(context));
                return Poll::Ready(Some(Err(stalled().into())));
            };
            *stall = None;
            let frame = frame.transpose().map_err(Into::into)?;
            let data = frame.as_ref().and_then(Frame::data_ref);
            let data_bytes = data.map_or(0, Bytes::len) as u64;
            let charged = received.lock().count(&services.pools().grpc_requests, data_bytes);
            charged.map_err(|error| Status::from(ServiceError::from(error)))?;
            if !*is_holding {
                return Poll::Ready(frame.map(Ok));
            }
            let max_bytes = services.options.max_message_bytes();
            match data {
                // tonic can already decode or refuse the message from its first frame, so pass the
                // frame on without a copy.
                Some(data) if held.bytes == 0 && is_ready(data, data.len(), max_bytes) => {
                    *is_holding = false;
                }
                Some(data) => {
                    held.push(data);
                    let first = held.blocks.front();
                    let can_pass_on =
                        first.is_some_and(|first| is_ready(first, held.bytes, max_bytes));
                    *is_holding = !can_pass_on;
                    continue;
                }
                // The body ended inside the message. tonic reports that after reading the blocks.
                None if held.bytes > 0 => {
                    *is_holding = false;
                    *is_cut_short = true;
                    continue;
                }
                None => {}
            }
            return Poll::Ready(frame.map(Ok));
        }
    }

    fn is_end_stream(&self) -> bool {
        self.held.blocks.is_empty() && self.body.is_end_stream()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn message_is_ready_with_its_last_byte_in_frames_of_any_size() {
        let length = 2 * BLOCK_BYTES + 7;
        let mut message = vec![0];
        message.extend((length as u32).to_be_bytes());
        message.extend((0..length).map(|n| n as u8));
        for frame_bytes in [1, 4, 5, 16_384, BLOCK_BYTES + 1, length] {
            let mut held = Blocks::default();
            for frame in message.chunks(frame_bytes) {
                held.push(frame);
                let is_complete = held.bytes == message.len();
                assert_eq!(is_ready(&held.blocks[0], held.bytes, length), is_complete);
            }
            assert!(held.blocks.into_iter().flatten().eq(message.iter().copied()));
        }
        assert!(is_ready(&message[..PREFIX_BYTES], PREFIX_BYTES, length - 1), "it is too large");
    }
}
