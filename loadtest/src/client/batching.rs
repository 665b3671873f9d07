//! Sends the small requests that are ready in one system call, as Go's client does.
//!
//! h2 flushes each frame of 256 bytes or more to a socket with vectored writes. For other sockets
//! that limit is a kilobyte, and the buffer here joins the two parts of larger frames.

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::atomic::{AtomicU64, AtomicUsize};
use std::task::{Context, Poll, ready};

use castd_tls::Socket;
use tokio::io::{AsyncRead, AsyncWrite, BufWriter, ReadBuf};

/// The bytes of HTTP/2 on all connections to an endpoint.
#[derive(Debug, Default)]
pub(crate) struct Traffic {
    sent: AtomicU64,
    received: AtomicU64,
    /// The limit of streams that a connection has reached, or 0.
    stream_limit: AtomicUsize,
}

impl Traffic {
    pub(super) fn record_stream_limit(&self, streams: usize) {
        self.stream_limit.store(streams, Relaxed);
    }

    pub(super) fn stream_limit(&self) -> usize {
        self.stream_limit.load(Relaxed)
    }

    pub(crate) fn sent_bytes(&self) -> u64 {
        self.sent.load(Relaxed)
    }

    pub(crate) fn received_bytes(&self) -> u64 {
        self.received.load(Relaxed)
    }
}

/// A buffered socket without vectored writes.
pub(super) struct BatchingSocket(BufWriter<Socket>, Arc<Traffic>);

impl BatchingSocket {
    pub(super) fn new(socket: Socket, traffic: Arc<Traffic>) -> Self {
        Self(BufWriter::new(socket), traffic)
    }
}

impl AsyncRead for BatchingSocket {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let before = buffer.filled().len();
        ready!(Pin::new(&mut self.0).poll_read(context, buffer))?;
        self.1.received.fetch_add((buffer.filled().len() - before) as u64, Relaxed);
        Poll::Ready(Ok(()))
    }
}

impl AsyncWrite for BatchingSocket {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let written = ready!(Pin::new(&mut self.0).poll_write(context, bytes))?;
        self.1.sent.fetch_add(written as u64, Relaxed);
        Poll::Ready(Ok(written))
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_shutdown(context)
    }
}
