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

/// A client that reads may need this long to make room for a frame.
const WAIT_MIN: Duration = Duration::from_millis(20);

/// Between two turns of a connection, the tasks of its streams run, which may hold its next frames.
const LAST_TURNS: u8 = 2;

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
    /// The connection ends unless it sends a frame within this number of turns.
    turns_left: Option<u8>,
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

    /// Closes up to `count` connections that wait for their clients, the longest wait first.
    ///
    /// At a busy server, frames also wait for their connection's task. So each of these connections
    /// gets [`LAST_TURNS`], and stays open if it then sends a frame.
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
                state.turns_left.get_or_insert(LAST_TURNS);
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
    /// Gives the connection a turn, which `poll` runs. Is also ready when the connection must close.
    pub(super) fn poll_turn(
        &self,
        context: &mut Context<'_>,
        poll: impl FnOnce(&mut Context<'_>) -> Poll<()>,
    ) -> Poll<()> {
        self.task.get_or_init(|| context.waker().clone());
        if self.state.lock().turns_left.is_none() {
            return poll(context);
        }
        let result = poll(context);
        let mut state = self.state.lock();
        state.turns_left = state.turns_left.map(|turns| turns.saturating_sub(1));
        if state.turns_left == Some(0) {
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
        state.turns_left = None;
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

    fn waiting(all: &Backlogs) -> (Registration, Option<Bytes>) {
        let backlog = Arc::new(Backlog::default());
        (all.register(&backlog), Some(backlog.track(vec![0; TRACKED_BYTES_MIN].into())))
    }

    fn closes(connection: &Registration, turn: impl FnOnce()) -> bool {
        let poll = |_: &mut Context<'_>| {
            turn();
            Poll::Pending
        };
        connection.backlog.poll_turn(&mut Context::from_waker(Waker::noop()), poll).is_ready()
    }

    #[test]
    fn slowest_connection_is_closed_first_and_an_idle_one_never() {
        let started = Instant::now();
        let all = Backlogs::default();
        let mut connections = [(); 3].map(|()| waiting(&all));
        connections[0].1 = None;
        let later = Instant::now() + WAIT_MIN;
        for (count, now, expected) in [
            (3, started, [false, false, false]),
            (1, later, [false, true, false]),
            (3, later, [false, true, true]),
        ] {
            all.close_slowest(count, now);
            let turn = || connections.each_ref().map(|(connection, _)| closes(connection, || {}));
            turn();
            assert_eq!(turn(), expected);
        }
        drop(connections);
        assert_eq!([all.take_closed(), all.take_closed()], [2, 0]);
    }

    #[test]
    fn connection_that_only_waited_for_its_turn_stays_open() {
        let all = Backlogs::default();
        let (connection, frame) = waiting(&all);
        let close = || all.close_slowest(1, Instant::now() + WAIT_MIN);
        assert!(!closes(&connection, close), "this turn began too early to count");
        assert!(!closes(&connection, || {}));
        assert!(!closes(&connection, || drop(frame)));
        assert!(!closes(&connection, || {}));
    }
}
