//! Knows for how long a connection's responses have waited for its client, in the process or in the
//! socket.
//!
//! Even with full pools, a stream that is not read keeps a few chunks, and its socket keeps more. For
//! thousands of clients that can be more memory than is left, and only closing them frees it.

use std::io;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::sync::{Arc, LazyLock, OnceLock};
use std::task::{Context, Poll, Waker, ready};
use std::time::Instant;

use bytes::Bytes;
use castd_actors::framework::{Holder, Stall, Throttle};
use http_body::{Body, Frame, SizeHint};
use parking_lot::Mutex;
use tokio::io::AsyncWrite;

use super::accept::WARN_INTERVAL;
use super::send_window::SendWindow;
use crate::memory::{CONNECTION_BYTES, SocketRoom};

/// Smaller frames are not worth tracking.
const TRACKED_BYTES_MIN: usize = 512;

/// At a busy server, frames also wait for their connection's task. So a connection is polled this
/// many times before it is closed. The first poll may have begun earlier, and the task of a stream
/// runs only between two polls.
const POLLS_BEFORE_CLOSE: u8 = 3;

static WARNINGS: LazyLock<Mutex<Throttle>> = LazyLock::new(|| Throttle::new(WARN_INTERVAL).into());

/// The responses that one connection has taken, and that have not reached its client.
#[derive(Debug, Default)]
pub(super) struct Backlog {
    socket: SendWindow,
    /// `None` for the connection of a peer or a scraper, whose writes never wait for memory.
    room: Option<Arc<SocketRoom>>,
    /// Whether the frames wait for memory, and so not for the client.
    lacks_room: AtomicBool,
    state: Mutex<State>,
    task: OnceLock<Waker>,
}

#[derive(Debug, Default)]
struct State {
    frame_bytes: usize,
    /// Since when no frame was sent. `None` without frames.
    waiting_since: Option<Instant>,
    /// Whether the connection has run since its socket was found empty. An idle connection thus
    /// costs no system call.
    may_have_queue: bool,
    /// Set by the pool: the connection ends unless it makes progress after this time.
    cutoff: Option<Instant>,
    polls_since_cutoff: u8,
}

impl Holder for Backlog {
    fn stall(&self, now: Instant) -> Option<Stall> {
        let mut state = self.state.lock();
        let is_active = state.may_have_queue || state.waiting_since.is_some();
        let queue = if is_active { self.socket.queue(now) } else { None };
        state.may_have_queue = queue.is_some_and(|queue| queue.bytes > 0);
        let since = match queue {
            Some(queue) if queue.is_blocked => queue.last_progress,
            _ if self.lacks_room.load(Relaxed) => return None,
            Some(queue) => state.waiting_since?.max(queue.last_progress),
            None => state.waiting_since?,
        };
        let queued_bytes = queue.map_or(0, |queue| queue.bytes);
        Some(Stall { since, amount: CONNECTION_BYTES + state.frame_bytes as u64 + queued_bytes })
    }

    fn reclaim(&self, cutoff: Instant) {
        self.state.lock().cutoff = Some(cutoff);
        if let Some(task) = self.task.get() {
            task.wake_by_ref();
        }
    }
}

impl Backlog {
    pub(super) fn new(socket: SendWindow, room: Option<Arc<SocketRoom>>) -> Self {
        Self { socket, room, ..Self::default() }
    }

    /// Writes once the memory has room.
    pub(super) fn poll_write(
        &self,
        socket: &mut (impl AsyncWrite + Unpin),
        context: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        if let Some(room) = &self.room {
            let taken = room.poll_take(context, bytes.len());
            self.lacks_room.store(taken.is_pending(), Relaxed);
            ready!(taken);
        }
        Pin::new(socket).poll_write(context, bytes)
    }

    /// Call it after each poll of the connection. Returns `Ready` when the connection must close.
    pub(super) fn poll_reclaimed(&self, context: &Context<'_>) -> Poll<()> {
        self.task.get_or_init(|| context.waker().clone());
        let mut state = self.state.lock();
        state.may_have_queue = true;
        let Some(cutoff) = state.cutoff else { return Poll::Pending };
        state.polls_since_cutoff += 1;
        if state.polls_since_cutoff < POLLS_BEFORE_CLOSE {
            context.waker().wake_by_ref();
            return Poll::Pending;
        }
        state.cutoff = None;
        state.polls_since_cutoff = 0;
        drop(state);
        let now = Instant::now();
        if self.stall(now).is_none_or(|stall| stall.since > cutoff) {
            return Poll::Pending;
        }
        if WARNINGS.lock().pass(now) {
            tracing::warn!(
                "the memory is nearly full: closing the connections of clients that do not read"
            );
        }
        self.socket.reset_on_close();
        Poll::Ready(())
    }

    fn track(self: &Arc<Self>, bytes: Bytes) -> Bytes {
        if bytes.len() < TRACKED_BYTES_MIN {
            return bytes;
        }
        let mut state = self.state.lock();
        state.frame_bytes += bytes.len();
        state.waiting_since.get_or_insert_with(Instant::now);
        Bytes::from_owner(UnsentFrame { bytes, backlog: Arc::clone(self) })
    }
}

struct UnsentFrame {
    bytes: Bytes,
    backlog: Arc<Backlog>,
}

impl AsRef<[u8]> for UnsentFrame {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl Drop for UnsentFrame {
    fn drop(&mut self) {
        let mut state = self.backlog.state.lock();
        state.frame_bytes -= self.bytes.len();
        state.waiting_since = (state.frame_bytes > 0).then(Instant::now);
    }
}

/// A response body whose frames count in the backlog of their connection.
pub(super) struct TrackedBody<B> {
    pub(super) body: B,
    pub(super) backlog: Arc<Backlog>,
}

impl<B: Body<Data = Bytes> + Unpin> Body for TrackedBody<B> {
    type Data = Bytes;
    type Error = B::Error;

    fn poll_frame(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, B::Error>>> {
        let Self { body, backlog } = self.get_mut();
        Pin::new(body)
            .poll_frame(context)
            .map_ok(|frame| frame.map_data(|data| backlog.track(data)))
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reclaimed_connection_is_closed_unless_it_sends_by_its_last_poll() {
        for sends in [false, true] {
            let backlog = Arc::new(Backlog::default());
            assert!(backlog.stall(Instant::now()).is_none(), "it is idle");
            let mut frames =
                vec![backlog.track(vec![0; 1000].into()), backlog.track(vec![0; 1000].into())];
            backlog.reclaim(backlog.stall(Instant::now()).unwrap().since);
            let is_closed =
                || backlog.poll_reclaimed(&Context::from_waker(Waker::noop())).is_ready();
            assert!(!is_closed() && !is_closed());
            frames.pop_if(|_| sends);
            assert_eq!(is_closed(), !sends);
        }
    }
}
