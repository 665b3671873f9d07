//! Limits the rate of the HTTP/2 frames that a client sends.
//!
//! h2 reads all available input before it hands out a request, and queues its replies without a
//! limit. Its defence against floods is to close a connection after a certain number of stream
//! resets. But a normal client also causes resets when its calls time out or are refused, and
//! closing its connection would end its watches.
//!
//! [`PacedSocket`] prevents floods by pausing reads instead. After each batch of frames, it waits
//! until other tasks have run. If the client is far behind in reading its replies, it also waits
//! until the client has caught up.
//!
//! This module also applies the [`PingPolicy`], because h2 does not report pings to its user,
//! and holds the [`BdpAck`].

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::{Duration, Instant};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use super::authority::PREFACE;
use super::bdp_ack::BdpAck;
use super::frames::{ACK, DATA, FrameScanner, HEADERS, PING};
use super::pause::Pause;
use super::pings::{PingPolicy, TOO_MANY_PINGS};

/// Reading pauses once at least this many frames have been read since the last pause.
const BATCH_FRAMES: usize = 512;

/// Reading stops if more than this many frames arrive while writes to the client are blocked.
const BACKLOG_FRAMES_MAX: usize = 32_768;

/// A socket that limits how fast HTTP/2 frames are read from a client. HTTP/1 traffic is not
/// limited.
pub(super) struct PacedSocket<S> {
    socket: S,
    /// The part of the HTTP/2 preface that has not arrived yet. Empty once the whole preface has
    /// arrived, and `None` if the client speaks HTTP/1.
    preface: Option<&'static [u8]>,
    input: FrameScanner,
    output: FrameScanner,
    pings: PingPolicy,
    bdp_ack: BdpAck,
    pause: Option<Arc<Pause>>,
    /// Number of frames read since the last pause.
    batch_frames: usize,
    /// Number of frames read while writes to the client were blocked. Reset to 0 when a pause ends
    /// and writes are not blocked.
    backlog_frames: usize,
    is_output_blocked: bool,
}

impl<S: AsyncWrite + Unpin> PacedSocket<S> {
    /// Wraps `socket`. The client must leave `keepalive_min_time` between its pings; zero means no
    /// limit.
    pub(super) fn new(socket: S, keepalive_min_time: Duration) -> Self {
        Self {
            socket,
            preface: Some(PREFACE),
            input: FrameScanner::default(),
            output: FrameScanner::default(),
            pings: PingPolicy::new(keepalive_min_time),
            bdp_ack: BdpAck::default(),
            pause: None,
            batch_frames: 0,
            backlog_frames: 0,
            is_output_blocked: false,
        }
    }

    /// Returns `Ready` when more input may be read. After `Pending`, the connection's task is woken
    /// when the pause ends, or when the blocked write can continue.
    fn poll_pace(&mut self, context: &Context<'_>) -> Poll<()> {
        if self.batch_frames < BATCH_FRAMES {
            return Poll::Ready(());
        }
        let backlog_frames =
            if self.is_output_blocked { self.backlog_frames + self.batch_frames } else { 0 };
        let pause = self.pause.get_or_insert_with(|| Pause::start(context));
        // Wait until the other tasks have run. Also wait while the client keeps sending many frames
        // without reading its replies.
        if !pause.is_over() || backlog_frames > BACKLOG_FRAMES_MAX {
            return Poll::Pending;
        }
        self.pause = None;
        self.batch_frames = 0;
        self.backlog_frames = backlog_frames;
        Poll::Ready(())
    }

    /// Counts the frames and pings in `bytes`, which were just read from the client.
    fn record_input(&mut self, mut bytes: &[u8]) {
        if let Some(expected) = self.preface
            && !expected.is_empty()
        {
            let (start, rest) = bytes.split_at(bytes.len().min(expected.len()));
            // Becomes `None` if the input differs from the preface, which means HTTP/1.
            self.preface = expected.strip_prefix(start);
            bytes = rest;
        }
        let is_http2 = self.preface.is_some();
        if is_http2 {
            self.input.scan(bytes, |kind, flags| {
                self.batch_frames += 1;
                if kind == PING && flags & ACK == 0 {
                    self.pings.record_ping(Instant::now());
                }
            });
        }
    }

    /// Tells the ping policy about each response frame in `bytes`, which were just written.
    fn record_output(&mut self, bytes: &[u8]) {
        let is_http2 = self.preface.is_some();
        if is_http2 {
            self.bdp_ack.record_write(bytes);
            self.output.scan(bytes, |kind, _| {
                if matches!(kind, DATA | HEADERS) {
                    self.pings.record_response();
                }
            });
        }
    }

    /// Writes the [`BdpAck`] if it is due, and no other frame is partly written.
    fn poll_bdp_ack(&mut self, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        if !self.output.is_between_frames() {
            return Poll::Ready(Ok(()));
        }
        let result = self.bdp_ack.poll_write_due(&mut self.socket, context);
        self.is_output_blocked |= result.is_pending();
        result
    }

    /// Runs `operation`, which is a write or a flush, and records whether the socket is blocked.
    fn poll_output<T>(
        &mut self,
        context: &mut Context<'_>,
        operation: impl FnOnce(Pin<&mut S>, &mut Context<'_>) -> Poll<T>,
    ) -> Poll<T> {
        let result = operation(Pin::new(&mut self.socket), context);
        if self.is_output_blocked && result.is_ready() && self.pause.is_some() {
            // The socket has become writable while reading is paused. Restart the pause, so that h2
            // can try to write the rest of its queue before reading resumes.
            self.pause = Some(Pause::start(context));
        }
        self.is_output_blocked = result.is_pending();
        result
    }

    /// Makes one attempt to send the GOAWAY frame `too_many_pings`, and never waits for the client.
    /// So nothing is sent if another frame is partly written, or if the socket is full.
    fn send_too_many_pings(&mut self, context: &mut Context<'_>) {
        if self.output.is_between_frames() && !self.bdp_ack.is_begun() {
            let _ = Pin::new(&mut self.socket).poll_write(context, TOO_MANY_PINGS);
            let _ = Pin::new(&mut self.socket).poll_shutdown(context);
        }
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncRead for PacedSocket<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        if self.pings.is_violated() {
            tracing::warn!(
                "closed a connection with more pings than --grpc-keepalive-min-time allows"
            );
            self.send_too_many_pings(context);
            return Poll::Ready(Err(io::ErrorKind::ConnectionAborted.into()));
        }
        ready!(self.poll_pace(context));
        let start = buffer.filled().len();
        ready!(Pin::new(&mut self.socket).poll_read(context, buffer))?;
        self.record_input(&buffer.filled()[start..]);
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for PacedSocket<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        ready!(self.poll_bdp_ack(context))?;
        if self.preface.is_some() && self.output.is_between_frames() && self.bdp_ack.hold(bytes) {
            return Poll::Ready(Ok(bytes.len()));
        }
        let result = self.poll_output(context, |socket, context| socket.poll_write(context, bytes));
        let written = ready!(result)?;
        self.record_output(&bytes[..written]);
        Poll::Ready(Ok(written))
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        ready!(self.poll_bdp_ack(context))?;
        self.poll_output(context, AsyncWrite::poll_flush)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.socket).poll_shutdown(context)
    }
}
