//! Flow control windows and liveness checks of HTTP/2 connections.
//!
//! A connection counts as alive while bytes arrive on it, or while blocked writes make progress,
//! which shows that the peer is reading. Otherwise it is *silent*, and is closed after the *silence
//! timeout*.
//!
//! Pings serve only to make an idle peer send some bytes. Their round-trip time is not used to
//! judge liveness, because on a slow network pings queue behind the data.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Instant, Interval, MissedTickBehavior, interval_at};

/// The HTTP/2 flow control window of a stream that carries entries or a snapshot. It is larger than
/// TCP's default buffers, so the window does not limit the throughput.
pub const STREAM_WINDOW_BYTES: u32 = 8 << 20;

/// Maximum number of concurrent streams that a member accepts on one connection. Peers open fewer
/// streams than this.
pub const STREAMS_MAX: u32 = 1024;

/// Timeout of a ping between members. It is long because [`SilenceTimeout`] detects dead
/// connections much earlier. This timeout only catches a peer that keeps reading bytes, but never
/// answers.
pub const PING_TIMEOUT: Duration = Duration::from_secs(120);

/// A connection times out after more than this many timer ticks without progress. One tick lasts
/// the timeout divided by this number.
const SILENT_TICKS_MAX: u32 = 10;

/// Returns the ping interval and the silence timeout for the server side of a peer connection.
/// `silence_max` is the silence timeout on the client side.
///
/// The server waits one second longer than the client. This gives the client time to find out
/// whether the whole connection is dead or only its messages are stuck, before the server closes
/// the connection.
///
/// The server's timeout must still be shorter than the request timeout. Otherwise TCP could deliver
/// proposals after a network outage, when their clients have already received an error.
pub fn called_timeouts(silence_max: Duration) -> (Duration, Duration) {
    let ping_interval = silence_max * 4 / 5;
    let server_silence_max = silence_max + Duration::from_secs(1);
    (ping_interval, server_silence_max)
}

/// A socket that fails when it has made no progress for a while.
///
/// Both reads and blocked writes check the timeout. Checking only in reads would not be enough,
/// because the h2 crate stops reading while it cannot write.
#[derive(Debug)]
pub struct SilenceTimeout<S> {
    socket: S,
    state: State,
}

#[derive(Debug)]
enum State {
    /// An accepted connection that has received no bytes yet. Its first bytes show whether it is
    /// HTTP/2 or HTTP/1, and so which timeout applies.
    Undecided(SilenceLimits),
    /// A dialled connection that has received no bytes yet. The timeout starts with the first
    /// received bytes.
    Connecting(Duration),
    /// The timeout is running.
    On(Box<Timer>),
    /// The connection has no timeout.
    Off,
}

/// How long an accepted connection may make no progress before it is closed; `None` for no limit.
#[derive(Clone, Copy, Debug, Default)]
pub struct SilenceLimits {
    /// The timeout of reads and blocked writes in HTTP/2.
    pub http2: Option<Duration>,
    /// The timeout of blocked writes in HTTP/1. Reads have no timeout, because in etcd's protocol
    /// the peer that opens a stream only receives on it, and sends nothing more.
    pub http1_write: Option<Duration>,
}

/// Measures how long a connection has made no progress. It counts timer ticks instead of reading
/// the clock, so a pause of this process counts as only one tick. A paused process sends no pings,
/// so it cannot expect bytes from the peer.
#[derive(Debug)]
struct Timer {
    ticks: Interval,
    silent_ticks: u32,
    /// Whether pending reads can time out. If false, only blocked writes can.
    limits_reads: bool,
    /// For each kind of [`Output`] (write or flush), whether its last call returned `Pending`.
    is_blocked: [bool; 2],
}

/// The two kinds of call that send data. Whether a call was blocked is tracked for each kind
/// separately. A write that succeeds after a blocked flush does not show progress, because TLS may
/// only have buffered the bytes.
#[derive(Clone, Copy)]
enum Output {
    Write,
    Flush,
}

impl State {
    /// Starts a silence timeout of `limit`. If `limits_reads` is false, only blocked writes can
    /// time out.
    fn on(limit: Duration, limits_reads: bool) -> Self {
        let period = limit / SILENT_TICKS_MAX;
        let mut ticks = interval_at(Instant::now() + period, period);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        Self::On(Box::new(Timer { ticks, silent_ticks: 0, limits_reads, is_blocked: [false; 2] }))
    }
}

impl Timer {
    /// Counts the ticks that have passed, and returns a timeout error once the connection has been
    /// silent for too long.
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
    /// Wraps a connection. The timeout starts at once, and applies to reads and blocked writes.
    pub(crate) fn new(socket: S, limit: Duration) -> Self {
        Self { socket, state: State::on(limit, true) }
    }

    /// Wraps a dialled connection. The timeout `limit` starts when the first bytes arrive. Until
    /// then, only the timeout of the connection attempt applies.
    pub(crate) fn after_first_bytes(socket: S, limit: Duration) -> Self {
        Self { socket, state: State::Connecting(limit) }
    }

    /// Wraps an accepted connection.
    pub fn accepted(socket: S, limits: SilenceLimits) -> Self {
        Self { socket, state: State::Undecided(limits) }
    }

    /// Applies the timeout to the result of a write or flush. Only a call that succeeds after it
    /// was blocked counts as progress, because a send buffer with room accepts bytes even if the
    /// peer is dead.
    fn check_output<T>(
        &mut self,
        kind: Output,
        result: Poll<io::Result<T>>,
        context: &mut Context<'_>,
    ) -> Poll<io::Result<T>> {
        let State::On(timer) = &mut self.state else { return result };
        let was_blocked = timer.is_blocked[kind as usize];
        timer.is_blocked[kind as usize] = result.is_pending();
        if result.is_pending() {
            return timer.poll_elapsed(context).map(Err);
        }
        if was_blocked {
            timer.silent_ticks = 0;
        }
        result
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for SilenceTimeout<S> {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let Self { socket, state } = self.get_mut();
        let filled_before = buffer.filled().len();
        let result = Pin::new(socket).poll_read(context, buffer);
        if result.is_pending() {
            if let State::On(timer) = &mut *state
                && timer.limits_reads
            {
                return timer.poll_elapsed(context).map(Err);
            }
            return result;
        }
        match &mut *state {
            State::On(timer) => timer.silent_ticks = 0,
            State::Undecided(limits) => {
                let received = &buffer.filled()[filled_before..];
                // An HTTP/2 client begins with the preface `PRI * HTTP/2.0`.
                let is_http2 = received.starts_with(b"PRI");
                let limit = if is_http2 { limits.http2 } else { limits.http1_write };
                // In HTTP/1, only blocked writes can time out.
                let limits_reads = is_http2;
                *state = limit.map_or(State::Off, |limit| State::on(limit, limits_reads));
            }
            State::Connecting(limit) => *state = State::on(*limit, true),
            State::Off => {}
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
        let result = Pin::new(&mut self.socket).poll_write(context, bytes);
        self.check_output(Output::Write, result, context)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffers: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let result = Pin::new(&mut self.socket).poll_write_vectored(context, buffers);
        self.check_output(Output::Write, result, context)
    }

    fn is_write_vectored(&self) -> bool {
        self.socket.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let result = Pin::new(&mut self.socket).poll_flush(context);
        self.check_output(Output::Flush, result, context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        let result = Pin::new(&mut self.socket).poll_shutdown(context);
        self.check_output(Output::Flush, result, context)
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt, BufWriter};
    use tokio::time::{sleep, timeout};

    use super::*;

    const LIMIT: Duration = Duration::from_secs(2);
    const LIMITS: SilenceLimits = SilenceLimits { http2: Some(LIMIT), http1_write: Some(LIMIT) };

    /// The client sends `first`, then a few single bytes with long gaps, and then nothing. Returns
    /// the time from its last byte until the server times out; `None` if the server never does.
    async fn lifetime_in_silence(first: &[u8]) -> Option<Duration> {
        let (server, mut client) = tokio::io::duplex(64);
        let mut server = SilenceTimeout::accepted(server, LIMITS);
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
    async fn pause_of_this_process_does_not_count_as_silence() {
        let (socket, _peer) = tokio::io::duplex(64);
        let mut socket = SilenceTimeout::new(socket, LIMIT);
        tokio::time::advance(10 * LIMIT).await;
        assert!(timeout(LIMIT * 3 / 4, socket.read_u8()).await.is_err());
    }

    #[tokio::test(start_paused = true)]
    async fn full_socket_lives_only_while_the_peer_takes_bytes() {
        for first in [b"PRI", b"GET"] {
            let (server, mut client) = tokio::io::duplex(64);
            let mut server = SilenceTimeout::accepted(server, LIMITS);
            client.write_all(first).await.unwrap();
            server.read_exact(&mut [0; 3]).await.unwrap();
            let trickling = async {
                for _ in 0..10 {
                    sleep(LIMIT * 3 / 4).await;
                    client.read_u8().await.unwrap();
                }
                Instant::now()
            };
            let writing = timeout(100 * LIMIT, server.write_all(&[0; 1000]));
            let (last_read, written) = tokio::join!(trickling, writing);
            assert_eq!(written.unwrap().unwrap_err().kind(), io::ErrorKind::TimedOut);
            assert!((LIMIT..=LIMIT * 11 / 10).contains(&last_read.elapsed()));
        }
    }

    #[tokio::test(start_paused = true)]
    async fn buffered_writes_do_not_prolong_a_pending_flush() {
        let (socket, _peer) = tokio::io::duplex(1);
        let mut socket = SilenceTimeout::new(BufWriter::new(socket), LIMIT);
        let mut flushes = Vec::new();
        for _ in 0..3 {
            socket.write_u16(0).await.unwrap();
            flushes.push(timeout(LIMIT / 2, socket.flush()).await.ok().map(|it| it.is_err()));
        }
        assert_eq!(flushes, [None, None, Some(true)]);
    }
}
