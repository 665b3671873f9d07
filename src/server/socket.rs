//! The socket of an accepted connection, with or without TLS.
//!
//! One type covers all kinds of sockets, so that the compiler instantiates the HTTP server once.

use std::io::{self, IoSlice};
use std::mem::MaybeUninit;
use std::pin::Pin;
use std::task::{Context, Poll};

use castd_tls::ServerStream;
use socket2::SockRef;
use tokio::io::{AsyncRead, AsyncWrite, Interest, ReadBuf};
use tokio::net::{TcpStream, UnixStream};

/// The first byte that a TLS client sends: the record type of a handshake. No HTTP request starts
/// with this byte.
const TLS_HANDSHAKE: u8 = 22;

/// An accepted connection.
pub(super) enum Socket {
    Tcp(TcpStream),
    Unix(UnixStream),
    /// A TLS connection. It is boxed, because the TLS state takes about a kilobyte.
    Tls(Box<ServerStream<Self>>),
}

impl Socket {
    pub(super) fn is_encrypted(&self) -> bool {
        matches!(self, Self::Tls(_))
    }

    /// Waits until the socket is readable. Fails if the client has closed its side of the
    /// connection, even if the socket still has unread input.
    pub(super) async fn check_open(&self) -> io::Result<()> {
        let ready = match self {
            Self::Tcp(socket) => socket.ready(Interest::READABLE).await?,
            Self::Unix(socket) => socket.ready(Interest::READABLE).await?,
            Self::Tls(_) => return Ok(()),
        };
        if ready.is_read_closed() { Err(io::ErrorKind::UnexpectedEof.into()) } else { Ok(()) }
    }

    /// Waits for the client's first byte, and returns whether it starts a TLS handshake. The byte
    /// is not consumed.
    pub(super) async fn is_starting_tls(&self) -> io::Result<bool> {
        let mut first = [MaybeUninit::new(0)];
        let mut peek = |socket: SockRef<'_>| socket.peek(&mut first);
        match self {
            Self::Tcp(socket) => {
                socket.async_io(Interest::READABLE, || peek(socket.into())).await?
            }
            Self::Unix(socket) => {
                socket.async_io(Interest::READABLE, || peek(socket.into())).await?
            }
            Self::Tls(_) => return Ok(false),
        };
        // SAFETY: the byte is initialized above, and `peek` writes only initialized bytes.
        let first_byte = unsafe { first[0].assume_init() };
        Ok(first_byte == TLS_HANDSHAKE)
    }
}

/// Calls a method of the socket, whatever its type.
macro_rules! delegate {
    ($self:ident, $socket:ident => $call:expr) => {
        match $self.get_mut() {
            Socket::Tcp(socket) => {
                let $socket = Pin::new(socket);
                $call
            }
            Socket::Unix(socket) => {
                let $socket = Pin::new(socket);
                $call
            }
            Socket::Tls(socket) => {
                let $socket = Pin::new(&mut **socket);
                $call
            }
        }
    };
}

impl AsyncRead for Socket {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        delegate!(self, socket => socket.poll_read(context, buffer))
    }
}

impl AsyncWrite for Socket {
    fn poll_write(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        delegate!(self, socket => socket.poll_write(context, bytes))
    }

    fn poll_flush(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        delegate!(self, socket => socket.poll_flush(context))
    }

    fn poll_shutdown(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        delegate!(self, socket => socket.poll_shutdown(context))
    }

    fn is_write_vectored(&self) -> bool {
        match self {
            Self::Tcp(socket) => socket.is_write_vectored(),
            Self::Unix(socket) => socket.is_write_vectored(),
            Self::Tls(socket) => socket.is_write_vectored(),
        }
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffers: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        delegate!(self, socket => socket.poll_write_vectored(context, buffers))
    }
}
