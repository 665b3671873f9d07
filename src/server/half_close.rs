//! Answers HTTP/1 clients that close their half of the connection after the request, as socat does.
//!
//! hyper has two modes. It either treats the end of the input as a disconnect, or ignores it during
//! a request. Ignoring it would keep the watches and lock requests of disconnected clients. So this
//! module hides the end of the input from hyper, but only during a request that ends by itself.
//!
//! A client that has closed its half may really have disconnected, and may have repeated its write
//! at another member. So a write that waits for a leader is withdrawn.

use std::future::poll_fn;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::SeqCst;
use std::task::{Context, Poll, ready};

use futures::task::AtomicWaker;
use http_body::{Body, Frame, SizeHint};
use tokio::io::{AsyncRead, ReadBuf};

use super::read_filter::ReadFilter;

/// The state that a connection's socket shares with its requests.
#[derive(Debug, Default)]
pub(super) struct HalfClose {
    is_answering: AtomicBool,
    /// The end of an answer is still in hyper's buffer, which hyper would discard.
    is_flushing: AtomicBool,
    has_input_ended: AtomicBool,
    /// Wakes the connection when hyper may see the end of the input.
    reader: AtomicWaker,
    /// Wakes the request when the input has ended, and that is hidden from hyper.
    request: AtomicWaker,
}

impl HalfClose {
    /// Hides the end of the input until the result is dropped, and the answer is flushed.
    pub(super) fn hide_end(self: &Arc<Self>) -> Answering {
        self.is_answering.store(true, SeqCst);
        Answering(Arc::clone(self))
    }

    /// Must be called after each flush of the socket.
    pub(super) fn flushed(&self) {
        if self.is_flushing.load(SeqCst) {
            self.is_flushing.store(false, SeqCst);
            self.reader.wake();
        }
    }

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
        if room > 0 && buffer.remaining() == room {
            self.has_input_ended.store(true, SeqCst);
            self.request.wake();
            self.reader.register(context.waker());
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

/// Exists while a request is answered.
#[derive(Debug)]
pub(super) struct Answering(Arc<HalfClose>);

impl Drop for Answering {
    fn drop(&mut self) {
        self.0.is_flushing.store(true, SeqCst);
        self.0.show_end();
    }
}

/// The body of a request. If the input ends before the body does, hyper must see that.
#[derive(Debug)]
pub(crate) struct RequestBody<B> {
    body: B,
    half_close: Arc<HalfClose>,
}

impl<B> RequestBody<B> {
    pub(super) fn new(body: B, half_close: Arc<HalfClose>) -> Self {
        Self { body, half_close }
    }

    /// Resolves when the input has ended, and the request is still being answered.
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
