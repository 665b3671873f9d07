//! Lets the answer to Go's bandwidth ping wait for the connection's next write.
//!
//! Go's client pings after each response, unless a ping is unanswered, to estimate the
//! bandwidth-delay product (BDP). It sets no time limit for that ping. An answer that follows the next
//! response needs no write of its own, and that response causes no ping.
//!
//! A late answer makes the client overestimate the round trip, so that its flow control window stays
//! small. That would slow down a distant client, or a large response. So the answer waits only if the
//! client is near, and the connection has sent little since the previous answer.

use std::io;
use std::pin::Pin;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use tokio::io::AsyncWrite;
use tokio::time::Instant;

/// The frame that acknowledges a ping with the payload of grpc-go's estimator.
const FRAME: &[u8] = b"\0\0\x08\x06\x01\0\0\0\0\x02\x04\x10\x10\x09\x0e\x07\x07";

/// A quarter of Go's smallest window. The client enlarges its window only after a round trip that
/// has used two thirds of it.
const QUIET_BYTES_MAX: usize = 16 << 10;

/// A client is near once a ping has followed its response within this time. TCP's own estimate would
/// end at a load balancer.
const NEAR_ROUND_TRIP: Duration = Duration::from_millis(5);

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum State {
    #[default]
    Absent,
    /// The answer waits for other output.
    Held,
    /// Other output was written, and the answer follows at the end of a frame.
    Due,
    /// This many bytes of the answer are written. The rest must precede all other output.
    Begun(usize),
}

/// One connection's delayed PING acknowledgement, and the measurements that permit the delay.
#[derive(Debug, Default)]
pub(super) struct BdpAck {
    state: State,
    /// Bytes written since the previous answer.
    written_bytes: usize,
    is_near: bool,
    /// Until the client counts as near: the time of the first write since the previous answer.
    first_write: Option<Instant>,
}

impl BdpAck {
    /// Takes over `output` if it is only an answer that may wait. `output` must begin with a frame.
    pub(super) fn hold(&mut self, output: &[u8]) -> bool {
        if output != FRAME || self.state != State::Absent {
            return false;
        }
        let is_quiet = std::mem::take(&mut self.written_bytes) <= QUIET_BYTES_MAX;
        self.is_near |= self.first_write.take().is_some_and(|at| at.elapsed() <= NEAR_ROUND_TRIP);
        if is_quiet && self.is_near {
            self.state = State::Held;
        }
        self.state == State::Held
    }

    pub(super) fn record_write(&mut self, output: &[u8]) {
        self.written_bytes = self.written_bytes.saturating_add(output.len());
        // An answer that was not held passes through here too, and causes no ping.
        if !self.is_near && output != FRAME {
            self.first_write.get_or_insert_with(Instant::now);
        }
        if self.state == State::Held {
            self.state = State::Due;
        }
    }

    /// Writes the answer if it is due. Call this between two frames.
    pub(super) fn poll_write_due(
        &mut self,
        socket: &mut (impl AsyncWrite + Unpin),
        context: &mut Context<'_>,
    ) -> Poll<io::Result<()>> {
        loop {
            let sent_bytes = match self.state {
                State::Absent | State::Held => return Poll::Ready(Ok(())),
                State::Due => 0,
                State::Begun(sent_bytes) => sent_bytes,
            };
            let count = ready!(Pin::new(&mut *socket).poll_write(context, &FRAME[sent_bytes..]))?;
            if count == 0 {
                return Poll::Ready(Err(io::ErrorKind::WriteZero.into()));
            }
            let is_done = sent_bytes + count == FRAME.len();
            self.state = if is_done { State::Absent } else { State::Begun(sent_bytes + count) };
        }
    }

    /// Whether only a part of the answer is written.
    pub(super) fn is_begun(&self) -> bool {
        matches!(self.state, State::Begun(_))
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;
    use tokio::io::{AsyncReadExt, AsyncWriteExt, duplex};

    use super::super::pacing::PacedSocket;
    use super::*;

    fn data(payload_bytes: usize) -> Vec<u8> {
        let head = [&(payload_bytes as u32).to_be_bytes()[1..], &[0, 0, 0, 0, 0, 1]].concat();
        [head, vec![7; payload_bytes]].concat()
    }

    async fn sent(writes: &[&[u8]], pipe_bytes: usize) -> Vec<u8> {
        sent_with_pause(writes, pipe_bytes, Duration::ZERO).await
    }

    /// Flushes and pauses after each write, and returns what a client gets through a pipe of
    /// `pipe_bytes`.
    async fn sent_with_pause(writes: &[&[u8]], pipe_bytes: usize, pause: Duration) -> Vec<u8> {
        let (socket, mut client) = duplex(pipe_bytes);
        let write = async {
            let mut socket = PacedSocket::new(socket, Duration::ZERO);
            for bytes in writes {
                socket.write_all(bytes).await.unwrap();
                // Like h2, go on writing although the flush has not finished.
                socket.flush().now_or_never().transpose().unwrap();
                tokio::time::advance(pause).await;
            }
            socket.flush().await.unwrap();
        };
        let mut received = Vec::new();
        tokio::join!(write, client.read_to_end(&mut received)).1.unwrap();
        received
    }

    #[tokio::test(start_paused = true)]
    async fn answer_follows_the_next_whole_frame_on_any_socket() {
        let event = data(30);
        let (head, rest) = event.split_at(12);
        for pipe_bytes in 1..100 {
            assert_eq!(sent(&[&event, FRAME], pipe_bytes).await, event);
            let received = sent(&[&event, FRAME, head, rest, &event], pipe_bytes).await;
            assert_eq!(received, [&event, &event, FRAME, &event].concat(), "{pipe_bytes}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn answer_does_not_interrupt_a_header_block() {
        let headers: &[u8] = &[0, 0, 1, 1, 0, 0, 0, 0, 1, 7];
        let last_continuation: &[u8] = &[0, 0, 1, 9, 4, 0, 0, 0, 1, 7];
        let event = data(30);
        let received = sent(&[&event, FRAME, headers, last_continuation], 1000).await;
        assert_eq!(received, [&event, headers, last_continuation, FRAME].concat());
    }

    #[tokio::test(start_paused = true)]
    async fn answer_waits_only_for_a_near_client() {
        let event = data(30);
        let writes: &[&[u8]] = &[&event, FRAME, &event, FRAME];
        let distant =
            sent_with_pause(writes, 1000, NEAR_ROUND_TRIP + Duration::from_millis(1)).await;
        assert_eq!(distant, writes.concat());
        let near = sent_with_pause(writes, 1000, NEAR_ROUND_TRIP).await;
        assert_eq!(near, [&event, &event, FRAME].concat());
    }

    #[tokio::test(start_paused = true)]
    async fn other_answers_and_data_that_looks_like_one_never_wait() {
        let keepalive_answer = [&FRAME[..9], &[0; 8]].concat();
        let at_limit = data(QUIET_BYTES_MAX - 9);
        let above_limit = data(QUIET_BYTES_MAX - 8);
        let lookalike = data(FRAME.len());
        let cases: [&[&[u8]]; 4] = [
            &[&lookalike, &keepalive_answer],
            &[&above_limit, FRAME],
            &[&lookalike[..9], FRAME],
            &[&lookalike, FRAME, FRAME],
        ];
        for writes in cases {
            assert_eq!(sent(writes, 1000).await, writes.concat());
        }
        assert_eq!(sent(&[&at_limit, FRAME], 1000).await, at_limit);
    }
}
