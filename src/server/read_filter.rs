//! A socket wrapper that passes input through a filter. Once the filter is no longer needed, reads
//! go straight to the socket.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

/// Intercepts the reads from a socket, in order to inspect, change or delay the input.
pub(super) trait ReadFilter {
    /// Reads from `socket` into `buffer`, with the same contract as [`AsyncRead::poll_read`].
    fn poll_read<S: AsyncRead + Unpin>(
        &mut self,
        socket: &mut S,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>>;

    /// Whether the rest of the input can be read from the socket directly.
    fn is_done(&self) -> bool;
}

/// A socket that is read through a [`ReadFilter`], and written directly.
pub(super) struct FilteredSocket<S, F> {
    socket: S,
    /// The filter, or `None` once [`ReadFilter::is_done`] has returned true.
    pub(super) filter: Option<F>,
}

impl<S, F> FilteredSocket<S, F> {
    pub(super) fn new(socket: S, filter: F) -> Self {
        Self { socket, filter: Some(filter) }
    }
}

impl<S: AsyncRead + Unpin, F: ReadFilter + Unpin> AsyncRead for FilteredSocket<S, F> {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let this = self.get_mut();
        let Some(filter) = &mut this.filter else {
            return Pin::new(&mut this.socket).poll_read(context, buffer);
        };
        let result = filter.poll_read(&mut this.socket, context, buffer);
        if filter.is_done() {
            this.filter = None;
        }
        result
    }
}

impl<S: AsyncWrite + Unpin, F: Unpin> AsyncWrite for FilteredSocket<S, F> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.socket).poll_write(context, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_shutdown(context)
    }

    fn is_write_vectored(&self) -> bool {
        self.socket.is_write_vectored()
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffers: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.socket).poll_write_vectored(context, buffers)
    }
}
