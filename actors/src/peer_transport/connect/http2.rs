//! Windows and liveness of HTTP/2 connections between members.
//!
//! A connection is alive while bytes arrive on it. Pings only make an idle peer send some: on a narrow
//! link their answers come late, because the pings wait behind the data.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Instant, Interval, MissedTickBehavior, interval_at};

/// Flow control window of a stream of entries or of a snapshot. TCP's default buffers allow less.
pub const STREAM_WINDOW_BYTES: u32 = 8 << 20;

/// The most streams on a connection. Members limit themselves to fewer.
pub const STREAMS_MAX: u32 = 1024;

/// Timeout of a ping. It only ends a connection that can neither write nor read.
pub const PING_TIMEOUT: Duration = Duration::from_secs(120);

/// A server ends a connection after this many ping intervals of silence. It is more patient than the
/// caller, as the connection may carry a snapshot.
pub const SILENT_INTERVALS_MAX: u32 = 3;

/// The limit of silence is divided into this many ticks.
const SILENT_TICKS_MAX: u32 = 4;

/// A socket whose reads fail when nothing has arrived for a while.
#[derive(Debug)]
pub struct SilenceTimeout<S> {
    socket: S,
    state: State,
}

#[derive(Debug)]
enum State {
    /// The timeout begins if the first bytes are those of HTTP/2.
    Undecided(Duration),
    /// The timeout begins with the first bytes.
    Connecting(Duration),
    On(Box<Timer>),
    Off,
}

/// Counts ticks instead of time. A stall of this member, in which it has sent no ping, is then one tick.
#[derive(Debug)]
struct Timer {
    ticks: Interval,
    silent_ticks: u32,
}

impl State {
    fn on(limit: Duration) -> Self {
        let period = limit / SILENT_TICKS_MAX;
        let mut ticks = interval_at(Instant::now() + period, period);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        Self::On(Box::new(Timer { ticks, silent_ticks: 0 }))
    }
}

impl Timer {
    fn poll_elapsed(&mut self, context: &mut Context<'_>) -> Poll<io::Error> {
        while self.silent_ticks <= SILENT_TICKS_MAX {
            ready!(self.ticks.poll_tick(context));
            self.silent_ticks += 1;
        }
        let text = format!("nothing was received for {:?}", self.ticks.period() * SILENT_TICKS_MAX);
        Poll::Ready(io::Error::new(io::ErrorKind::TimedOut, text))
    }
}

impl<S> SilenceTimeout<S> {
    pub(crate) fn new(socket: S, limit: Duration) -> Self {
        Self { socket, state: State::on(limit) }
    }

    /// For a dialled connection. Until the peer answers, the timeout of the attempt applies.
    pub(crate) fn after_first_bytes(socket: S, limit: Duration) -> Self {
        Self { socket, state: State::Connecting(limit) }
    }

    /// For an accepted connection. It has no timeout without a `limit`, or if it speaks HTTP/1, where
    /// the receiver of a stream is always silent.
    pub fn if_http2(socket: S, limit: Option<Duration>) -> Self {
        Self { socket, state: limit.map_or(State::Off, State::Undecided) }
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for SilenceTimeout<S> {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let Self { socket, state } = self.get_mut();
        let start = buffer.filled().len();
        let result = Pin::new(socket).poll_read(context, buffer);
        match (&mut *state, result.is_ready()) {
            (State::On(timer), true) => timer.silent_ticks = 0,
            (State::On(timer), false) => return timer.poll_elapsed(context).map(Err),
            (State::Undecided(limit), true) => {
                let is_http2 = buffer.filled()[start..].starts_with(b"PRI");
                *state = if is_http2 { State::on(*limit) } else { State::Off };
            }
            (State::Connecting(limit), true) => *state = State::on(*limit),
            (State::Undecided(_) | State::Connecting(_) | State::Off, _) => {}
        }
        result
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for SilenceTimeout<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.socket).poll_write(context, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffers: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.socket).poll_write_vectored(context, buffers)
    }

    fn is_write_vectored(&self) -> bool {
        self.socket.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::time::timeout;

    use super::*;

    const LIMIT: Duration = Duration::from_secs(2);

    /// How long a connection lives after its client has trickled bytes and then stopped.
    async fn lifetime_in_silence(first: &[u8]) -> Option<Duration> {
        let (server, mut client) = tokio::io::duplex(64);
        let mut server = SilenceTimeout::if_http2(server, Some(LIMIT));
        client.write_all(first).await.unwrap();
        server.read_exact(&mut [0; 3]).await.unwrap();
        for _ in 0..10 {
            assert!(timeout(LIMIT * 3 / 4, server.read_u8()).await.is_err());
            client.write_u8(1).await.unwrap();
            server.read_u8().await.unwrap();
        }
        let start = Instant::now();
        let error = timeout(100 * LIMIT, server.read_u8()).await.ok()?.unwrap_err();
        assert_eq!(error.kind(), io::ErrorKind::TimedOut);
        Some(start.elapsed())
    }

    #[tokio::test(start_paused = true)]
    async fn only_http2_connection_ends_after_silence() {
        let lifetime = lifetime_in_silence(b"PRI").await.unwrap();
        assert!((LIMIT..=LIMIT * 5 / 4).contains(&lifetime), "{lifetime:?}");
        assert_eq!(lifetime_in_silence(b"GET").await, None);
    }

    #[tokio::test(start_paused = true)]
    async fn own_stall_is_no_silence_of_the_peer() {
        let (socket, _peer) = tokio::io::duplex(64);
        let mut socket = SilenceTimeout::new(socket, LIMIT);
        tokio::time::advance(10 * LIMIT).await;
        assert!(timeout(LIMIT * 3 / 4, socket.read_u8()).await.is_err());
    }
}
