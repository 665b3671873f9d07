//! Knows which client connections have unsent responses, and for how long.
//!
//! Even with full budgets, a stream that is not read keeps a few chunks. For thousands of clients
//! that can be more memory than is left, and only closing their connections frees it.

use std::collections::HashMap;
use std::pin::Pin;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll, Waker};
use std::time::{Duration, Instant};

use bytes::Bytes;
use http_body::{Body, Frame, SizeHint};
use parking_lot::Mutex;

/// Smaller frames are not worth tracking.
const TRACKED_BYTES_MIN: usize = 512;

/// A connection is slow once it has sent no frame for this long. A shorter wait is normal flow control.
const WAIT_MIN: Duration = Duration::from_millis(20);

/// A slow connection is polled this many times before it is closed. One poll is not enough: the task
/// of a stream may hold the next frame, and runs only between two polls.
const POLLS_BEFORE_CLOSE: u8 = 2;

/// The backlogs of all client connections. Clones share them.
#[derive(Clone, Default)]
pub(super) struct Backlogs(Arc<Shared>);

#[derive(Default)]
struct Shared {
    by_address: Mutex<HashMap<usize, Arc<Backlog>>>,
    closed: AtomicUsize,
}

/// The frames that one connection has taken from its responses, and has not sent yet.
#[derive(Default)]
pub(super) struct Backlog {
    state: Mutex<State>,
    task: OnceLock<Waker>,
}

#[derive(Default)]
struct State {
    frames: usize,
    /// Since when no frame was sent. `None` without frames.
    waiting_since: Option<Instant>,
    /// The connection ends unless it sends a frame within this number of polls.
    polls_left: Option<u8>,
    is_closed: bool,
}

/// Keeps a connection in [`Backlogs`].
pub(super) struct Registration {
    all: Backlogs,
    backlog: Arc<Backlog>,
}

impl Backlogs {
    pub(super) fn register(&self, backlog: &Arc<Backlog>) -> Registration {
        let key = Arc::as_ptr(backlog).addr();
        self.0.by_address.lock().insert(key, Arc::clone(backlog));
        Registration { all: self.clone(), backlog: Arc::clone(backlog) }
    }

    /// Closes up to `count` slow connections, beginning with the connection that has waited longest.
    ///
    /// At a busy server, frames also wait for their connection's task. So each of these connections
    /// is first polled again, and stays open if it then sends a frame.
    pub(super) fn close_slowest(&self, count: usize, now: Instant) {
        let mut slow = Vec::new();
        for backlog in self.0.by_address.lock().values() {
            let waiting_since = backlog.state.lock().waiting_since.unwrap_or(now);
            if waiting_since + WAIT_MIN <= now {
                slow.push((waiting_since, Arc::clone(backlog)));
            }
        }
        slow.sort_unstable_by_key(|(waiting_since, _)| *waiting_since);
        for (waiting_since, backlog) in slow.into_iter().take(count) {
            let mut state = backlog.state.lock();
            if state.waiting_since == Some(waiting_since) {
                state.polls_left.get_or_insert(POLLS_BEFORE_CLOSE);
                drop(state);
                backlog.task.get().inspect(|task| task.wake_by_ref());
            }
        }
    }

    /// The number of slow connections that have ended since the last call.
    pub(super) fn take_closed(&self) -> usize {
        self.0.closed.swap(0, Ordering::Relaxed)
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        let Shared { by_address, closed } = &*self.all.0;
        by_address.lock().remove(&Arc::as_ptr(&self.backlog).addr());
        closed.fetch_add(self.backlog.state.lock().is_closed.into(), Ordering::Relaxed);
    }
}

impl Backlog {
    /// Polls the connection with `poll`. Also returns `Ready` when a slow connection must close.
    pub(super) fn poll_connection(
        &self,
        context: &mut Context<'_>,
        poll: impl FnOnce(&mut Context<'_>) -> Poll<()>,
    ) -> Poll<()> {
        self.task.get_or_init(|| context.waker().clone());
        if self.state.lock().polls_left.is_none() {
            return poll(context);
        }
        let result = poll(context);
        let mut state = self.state.lock();
        state.polls_left = state.polls_left.map(|polls| polls.saturating_sub(1));
        if state.polls_left == Some(0) {
            state.is_closed = true;
            return Poll::Ready(());
        }
        context.waker().wake_by_ref();
        result
    }

    fn track(self: &Arc<Self>, bytes: Bytes) -> Bytes {
        if bytes.len() < TRACKED_BYTES_MIN {
            return bytes;
        }
        let mut state = self.state.lock();
        state.frames += 1;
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
        state.frames -= 1;
        state.polls_left = None;
        state.waiting_since = (state.frames > 0).then(Instant::now);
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

    fn connection_with_unsent_frame(all: &Backlogs) -> (Registration, Option<Bytes>) {
        let backlog = Arc::new(Backlog::default());
        (all.register(&backlog), Some(backlog.track(vec![0; TRACKED_BYTES_MIN].into())))
    }

    fn is_closed_by_poll(connection: &Registration, during_poll: impl FnOnce()) -> bool {
        let poll = |_: &mut Context<'_>| {
            during_poll();
            Poll::Pending
        };
        connection.backlog.poll_connection(&mut Context::from_waker(Waker::noop()), poll).is_ready()
    }

    #[test]
    fn slowest_connection_is_closed_first_and_an_idle_one_never() {
        let started = Instant::now();
        let all = Backlogs::default();
        let mut connections = [(); 3].map(|()| connection_with_unsent_frame(&all));
        connections[0].1 = None;
        let later = Instant::now() + WAIT_MIN;
        for (count, now, expected) in [
            (3, started, [false, false, false]),
            (1, later, [false, true, false]),
            (3, later, [false, true, true]),
        ] {
            all.close_slowest(count, now);
            let poll_all = || {
                connections.each_ref().map(|(connection, _)| is_closed_by_poll(connection, || {}))
            };
            poll_all();
            assert_eq!(poll_all(), expected);
        }
        drop(connections);
        assert_eq!([all.take_closed(), all.take_closed()], [2, 0]);
    }

    #[test]
    fn slow_connection_stays_open_when_it_sends_in_its_last_poll() {
        let all = Backlogs::default();
        let (connection, frame) = connection_with_unsent_frame(&all);
        let close = || all.close_slowest(1, Instant::now() + WAIT_MIN);
        assert!(!is_closed_by_poll(&connection, close), "this poll began too early to count");
        assert!(!is_closed_by_poll(&connection, || {}));
        assert!(!is_closed_by_poll(&connection, || drop(frame)));
        assert!(!is_closed_by_poll(&connection, || {}));
    }
}
