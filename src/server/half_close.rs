//! Answers HTTP/1 clients that close their half of the connection after the request, as socat does.
//!
//! hyper can either treat the end of the input (EOF) as a disconnect, or ignore EOF during a
//! request. If hyper ignored EOF, the watches and lock requests of disconnected clients would stay
//! open. So hyper treats EOF as a disconnect, and this module hides EOF from hyper during requests
//! that finish without waiting for the client to disconnect.
//!
//! The server cannot distinguish a half-close from a real disconnect. After a disconnect, the
//! client may have repeated its write request at another member. So if the write request of a
//! half-closed client is waiting for a leader to be elected, the request is withdrawn.

use std::future::poll_fn;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::SeqCst;
use std::task::{Context, Poll, ready};

use futures_util::task::AtomicWaker;
use http_body::{Body, Frame, SizeHint};
use tokio::io::{AsyncRead, ReadBuf};

use super::read_filter::ReadFilter;

/// Decides whether EOF is currently hidden from hyper. A connection's socket and its requests share
/// this state.
#[derive(Debug, Default)]
pub(super) struct HalfClose {
    /// Whether a request is being answered. While this is true, EOF is hidden from hyper.
    is_answering: AtomicBool,
    /// Whether the last bytes of a response may still be in hyper's write buffer. EOF stays hidden
    /// until they are flushed, because hyper would discard them on EOF.
    is_flushing: AtomicBool,
    has_input_ended: AtomicBool,
    /// Wakes the connection's task when EOF no longer has to be hidden from hyper.
    reader: AtomicWaker,
    /// Wakes the future of `RequestBody::hidden_end` when the socket reaches EOF.
    request: AtomicWaker,
}

impl HalfClose {
    /// Hides EOF from hyper until the returned guard is dropped and the response is flushed.
    pub(super) fn hide_end(self: &Arc<Self>) -> Answering {
        self.is_answering.store(true, SeqCst);
        Answering(Arc::clone(self))
    }

    /// Records that hyper's write buffer is empty. Must be called after each flush of the socket.
    pub(super) fn flushed(&self) {
        if self.is_flushing.load(SeqCst) {
            self.is_flushing.store(false, SeqCst);
            self.reader.wake();
        }
    }

    /// Stops hiding EOF for the current request, and wakes the connection so that hyper reads
    /// again.
    fn show_end(&self) {
        self.is_answering.store(false, SeqCst);
        self.reader.wake();
    }
}

impl ReadFilter for Arc<HalfClose> {
    fn poll_read<S: AsyncRead + Unpin>(
        &mut self,
        socket: &mut S,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let room = buffer.remaining();
        ready!(Pin::new(socket).poll_read(context, buffer))?;
        let is_eof = room > 0 && buffer.remaining() == room;
        if is_eof {
            self.has_input_ended.store(true, SeqCst);
            self.request.wake();
            self.reader.register(context.waker());
            // Hide EOF from hyper until the response is complete and flushed.
            if self.is_answering.load(SeqCst) || self.is_flushing.load(SeqCst) {
                return Poll::Pending;
            }
        }
        Poll::Ready(Ok(()))
    }

    fn is_done(&self) -> bool {
        false
    }
}

/// A guard that hides EOF from hyper while a request is being answered.
#[derive(Debug)]
pub(super) struct Answering(Arc<HalfClose>);

impl Drop for Answering {
    fn drop(&mut self) {
        self.0.is_flushing.store(true, SeqCst);
        self.0.show_end();
    }
}

/// Wraps a request body. If the socket reaches EOF before the body is complete, this wrapper lets
/// hyper see the EOF. Otherwise hyper would wait forever for the rest of the body.
#[derive(Debug)]
pub(crate) struct RequestBody<B> {
    body: B,
    half_close: Arc<HalfClose>,
}

impl<B> RequestBody<B> {
    pub(super) fn new(body: B, half_close: Arc<HalfClose>) -> Self {
        Self { body, half_close }
    }

    /// Resolves when the socket has reached EOF while the request is still being answered.
    pub(super) fn hidden_end(&self) -> impl Future<Output = ()> + use<B> {
        let half_close = Arc::clone(&self.half_close);
        poll_fn(move |context| {
            half_close.request.register(context.waker());
            if half_close.has_input_ended.load(SeqCst) && half_close.is_answering.load(SeqCst) {
                Poll::Ready(())
            } else {
                Poll::Pending
            }
        })
    }
}

impl<B: Body + Unpin> Body for RequestBody<B> {
    type Data = B::Data;
    type Error = B::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<B::Data>, B::Error>>> {
        let frame = Pin::new(&mut self.body).poll_frame(context);
        if frame.is_pending() && self.half_close.has_input_ended.load(SeqCst) {
            // The rest of the body will never arrive, so let hyper see the EOF.
            self.half_close.show_end();
        }
        frame
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}
