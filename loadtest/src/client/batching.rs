//! Sends the small requests that are ready in one system call, as Go's client does.
//!
//! h2 flushes each frame of 256 bytes or more to a socket with vectored writes. For other sockets
//! that limit is a kilobyte, and the buffer here joins the two parts of larger frames.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};

use castd_tls::Socket;
use tokio::io::{AsyncRead, AsyncWrite, BufWriter, ReadBuf};

/// A buffered socket without vectored writes.
pub(super) struct BatchingSocket(BufWriter<Socket>);

impl BatchingSocket {
    pub(super) fn new(socket: Socket) -> Self {
        Self(BufWriter::new(socket))
    }
}

impl AsyncRead for BatchingSocket {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_read(context, buffer)
    }
}

impl AsyncWrite for BatchingSocket {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.0).poll_write(context, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_shutdown(context)
    }
}
