//! A time limit for clients to start speaking HTTP.
//!
//! HTTP/1 connections have a timeout for headers, and HTTP/2 connections have keepalive pings. But
//! hyper starts these checks only after the client's first bytes have revealed the protocol.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use futures_util::future::BoxFuture;
use tokio::io::{AsyncRead, ReadBuf};

use super::authority::PREFACE;
use super::read_filter::ReadFilter;

/// Fails a read with [`TimedOut`](io::ErrorKind::TimedOut) if the protocol is still unknown when
/// the timeout expires. The protocol is HTTP/2 once the whole preface has arrived, and HTTP/1 as
/// soon as a byte differs from the preface.
pub(super) struct PrefaceTimeout {
    timeout: BoxFuture<'static, ()>,
    /// Number of preface bytes received.
    received: usize,
    is_protocol_known: bool,
}

impl PrefaceTimeout {
    pub(super) fn new(timeout: impl Future<Output = ()> + Send + 'static) -> Self {
        Self { timeout: Box::pin(timeout), received: 0, is_protocol_known: false }
    }

    /// Compares newly read `bytes` with the rest of the HTTP/2 preface, and updates
    /// `is_protocol_known`.
    fn receive(&mut self, bytes: &[u8]) {
        let expected = &PREFACE[self.received..];
        let length = bytes.len().min(expected.len());
        self.received += length;
        let is_http1 = bytes[..length] != expected[..length];
        self.is_protocol_known = is_http1 || self.received == PREFACE.len();
    }
}

impl ReadFilter for PrefaceTimeout {
    fn poll_read<S: AsyncRead + Unpin>(
        &mut self,
        socket: &mut S,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let start = buffer.filled().len();
        let result = Pin::new(socket).poll_read(context, buffer);
        if result.is_ready() {
            self.receive(&buffer.filled()[start..]);
            return result;
        }
        ready!(self.timeout.as_mut().poll(context));
        Poll::Ready(Err(io::ErrorKind::TimedOut.into()))
    }

    fn is_done(&self) -> bool {
        self.is_protocol_known
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::time::{sleep, timeout};

    use super::super::read_filter::FilteredSocket;
    use super::*;

    const TIMEOUT: Duration = Duration::from_millis(50);

    /// Lets a client send `pieces` and then stay silent. Returns the server's read error, or `None`
    /// if the connection stays open.
    async fn error_after(pieces: &[&[u8]]) -> Option<io::ErrorKind> {
        let (server, mut client) = tokio::io::duplex(1 << 10);
        let mut server = FilteredSocket::new(server, PrefaceTimeout::new(sleep(TIMEOUT)));
        for piece in pieces {
            client.write_all(piece).await.unwrap();
            server.read_exact(&mut vec![0; piece.len()]).await.unwrap();
        }
        let read = timeout(4 * TIMEOUT, server.read_u8()).await;
        read.ok().map(|read| read.unwrap_err().kind())
    }

    #[tokio::test]
    async fn connection_times_out_before_protocol_is_known() {
        let timed_out = Some(io::ErrorKind::TimedOut);
        assert_eq!(error_after(&[]).await, timed_out);
        assert_eq!(error_after(&[&PREFACE[..1]]).await, timed_out);
        assert_eq!(error_after(&[&PREFACE[..10], &PREFACE[10..23]]).await, timed_out);
    }

    #[tokio::test]
    async fn connection_stays_open_once_protocol_is_known() {
        assert_eq!(error_after(&[PREFACE]).await, None);
        assert_eq!(error_after(&[&PREFACE[..23], &PREFACE[23..]]).await, None);
        assert_eq!(error_after(&[b"P", b"OST"]).await, None);
        assert_eq!(error_after(&[b"G"]).await, None);
    }
}
