//! Ends the request body of a unary call as soon as its one message has arrived. Otherwise tonic
//! would wait until the client ends the stream, whereas grpc-go answers at once.

use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use http_body::{Body, Frame};

use crate::services::PREFIX_BYTES;

/// Wraps a request body, and ends it after the frame that completes the first message.
pub(crate) struct OneRequest<B> {
    body: B,
    /// The message's gRPC prefix (compression flag and length). Bytes that have not arrived yet are
    /// zero.
    prefix: [u8; PREFIX_BYTES],
    received_bytes: usize,
}

impl<B> OneRequest<B> {
    pub(crate) fn new(body: B) -> Self {
        Self { body, prefix: [0; PREFIX_BYTES], received_bytes: 0 }
    }

    /// Counts the received bytes. If `data` contains a part of the message's gRPC prefix
    /// (compression flag and length), copies that part to `self.prefix`.
    fn record(&mut self, data: &[u8]) {
        let unfilled_prefix = self.prefix.iter_mut().skip(self.received_bytes);
        for (slot, byte) in unfilled_prefix.zip(data) {
            *slot = *byte;
        }
        self.received_bytes += data.len();
    }

    /// Whether the whole first message has arrived.
    fn is_complete(&self) -> bool {
        let [_compression_flag, length @ ..] = self.prefix;
        self.received_bytes >= PREFIX_BYTES + u32::from_be_bytes(length) as usize
    }
}

impl<B: Body<Data = Bytes> + Unpin> Body for OneRequest<B> {
    type Data = Bytes;
    type Error = B::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, B::Error>>> {
        if self.is_complete() {
            return Poll::Ready(None);
        }
        let frame = ready!(Pin::new(&mut self.body).poll_frame(context)?);
        if let Some(data) = frame.as_ref().and_then(Frame::data_ref) {
            self.record(data);
        }
        Poll::Ready(frame.map(Ok))
    }

    fn is_end_stream(&self) -> bool {
        self.is_complete() || self.body.is_end_stream()
    }
}
