//! Knows which client connections have unsent responses, and for how long.
//!
//! Even with full budgets, a stream that is not read keeps a few chunks. For thousands of clients
//! that can be more memory than is left, and only closing their connections frees it.

use std::collections::HashMap;
use std::pin::Pin;
use std::sync::{Arc, OnceLock};
use std::task::{Context, Poll};
use std::time::{Duration, Instant};

use bytes::Bytes;
use http_body::{Body, Frame, SizeHint};
use parking_lot::Mutex;
use tokio::task::AbortHandle;

/// Smaller frames are not worth tracking.
const TRACKED_BYTES_MIN: usize = 512;

/// A frame may wait this long for its connection's task alone.
const WAIT_MIN: Duration = Duration::from_millis(20);

/// The backlogs of all client connections, by their address in memory. Clones share them.
#[derive(Clone, Default)]
pub(super) struct Backlogs(Arc<Mutex<HashMap<usize, Arc<Backlog>>>>);

/// The frames that one connection has taken from its responses, and has not sent yet.
#[derive(Default)]
pub(super) struct Backlog {
    state: Mutex<State>,
    task: OnceLock<AbortHandle>,
}

#[derive(Default)]
struct State {
    frames: usize,
    /// Since when no frame was sent. `None` without frames.
    waiting_since: Option<Instant>,
}

/// Keeps a connection in [`Backlogs`].
pub(super) struct Registration {
    all: Backlogs,
    backlog: Arc<Backlog>,
}

impl Backlogs {
    pub(super) fn register(&self, backlog: &Arc<Backlog>) -> Registration {
        let key = Arc::as_ptr(backlog).addr();
        self.0.lock().insert(key, Arc::clone(backlog));
        Registration { all: self.clone(), backlog: Arc::clone(backlog) }
    }

    /// Closes up to `count` connections that wait for their clients, the longest wait first. Returns
    /// the number of closed connections.
    pub(super) fn close_slowest(&self, count: usize, now: Instant) -> usize {
        let mut all = self.0.lock();
        let mut slow = Vec::new();
        for (key, backlog) in all.iter() {
            let waiting_since = backlog.state.lock().waiting_since.unwrap_or(now);
            if waiting_since + WAIT_MIN <= now {
                slow.push((waiting_since, *key));
            }
        }
        slow.sort_unstable();
        slow.truncate(count);
        let closed = Vec::from_iter(slow.iter().filter_map(|(_, key)| all.remove(key)));
        drop(all);
        for task in closed.iter().filter_map(|backlog| backlog.task.get()) {
            task.abort();
        }
        closed.len()
    }
}

impl Drop for Registration {
    fn drop(&mut self) {
        self.all.0.lock().remove(&Arc::as_ptr(&self.backlog).addr());
    }
}

impl Backlog {
    /// Sets the task that serves the connection.
    pub(super) fn set_task(&self, task: AbortHandle) {
        self.task.get_or_init(|| task);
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

    #[tokio::test]
    async fn slowest_connection_is_closed_first_and_an_idle_one_never() {
        let started = Instant::now();
        let all = Backlogs::default();
        let mut connections = [(); 3].map(|()| {
            let backlog = Arc::new(Backlog::default());
            let task = tokio::spawn(std::future::pending::<()>());
            backlog.set_task(task.abort_handle());
            (task, Some(backlog.track(vec![0; TRACKED_BYTES_MIN].into())), all.register(&backlog))
        });
        connections[0].1 = None;
        assert_eq!(all.close_slowest(3, started), 0);
        for (count, expected) in [(1, [false, true, false]), (3, [false, true, true])] {
            assert_eq!(all.close_slowest(count, Instant::now() + WAIT_MIN), 1);
            tokio::task::yield_now().await;
            assert_eq!(connections.each_ref().map(|(task, ..)| task.is_finished()), expected);
        }
    }
}
