//! Keeps a shard from running ahead of the threads that send its chunks.
//!
//! Each chunk wakes a task. With thousands of these tasks in a thread's queue, every step of any
//! other request would wait for all their socket writes. So after each round of turns, a shard
//! waits until the threads have taken its chunks. Events that arrive meanwhile are sent together,
//! which takes fewer writes.

use std::thread::{self, ThreadId};
use std::time::Duration;

use futures::future::join_all;
use tokio::runtime::Handle;

/// The longest wait after a round. It keeps events flowing even when a thread is busy with
/// requests.
const WAIT_MAX: Duration = Duration::from_millis(3);

/// The thread that reads a stream's chunks.
#[derive(Clone, Debug)]
pub struct ReaderThread {
    id: ThreadId,
    runtime: Handle,
}

impl ReaderThread {
    /// The calling thread. `None` outside a tokio runtime, as in the simulator.
    pub(super) fn current() -> Option<Self> {
        let runtime = Handle::try_current().ok()?;
        Some(Self { id: thread::current().id(), runtime })
    }
}

#[derive(Debug, Default)]
pub(super) struct Pace {
    /// Each thread, and whether it was sent chunks in this round.
    threads: Vec<(ReaderThread, bool)>,
}

impl Pace {
    /// Adds a thread if it is new. Returns its number for [`Self::record_chunk`].
    pub(super) fn register(&mut self, thread: ReaderThread) -> usize {
        if let Some(number) = self.threads.iter().position(|(known, _)| known.id == thread.id) {
            return number;
        }
        self.threads.push((thread, false));
        self.threads.len() - 1
    }

    pub(super) fn record_chunk(&mut self, thread: usize) {
        self.threads[thread].1 = true;
    }

    /// Ends a round. The future completes when the next round may begin.
    pub(super) fn end_round(&mut self) -> impl Future<Output = ()> + use<> {
        // Tasks run in order, so an empty marker task ends after the tasks that the chunks woke.
        let mut markers = Vec::new();
        for (thread, has_chunks) in &mut self.threads {
            if *has_chunks {
                *has_chunks = false;
                markers.push(thread.runtime.spawn(async {}));
            }
        }
        async move {
            if markers.is_empty() {
                tokio::task::yield_now().await;
            } else {
                // After a timeout, the next round begins all the same.
                let _ = tokio::time::timeout(WAIT_MAX, join_all(markers)).await;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn round_ends_after_the_tasks_that_were_ready() {
        let mut pace = Pace::default();
        let done = Arc::new(AtomicUsize::new(0));
        let thread = pace.register(ReaderThread::current().unwrap());
        assert_eq!(pace.register(ReaderThread::current().unwrap()), thread);
        for _ in 0..1000 {
            let done = Arc::clone(&done);
            tokio::spawn(async move { done.fetch_add(1, Relaxed) });
            pace.record_chunk(thread);
        }
        pace.end_round().await;
        assert_eq!(done.load(Relaxed), 1000);
    }

    #[tokio::test(start_paused = true)]
    async fn thread_that_runs_no_tasks_does_not_stop_the_shard() {
        let stuck = tokio::runtime::Builder::new_current_thread().build().unwrap();
        let mut pace = Pace::default();
        let thread = pace
            .register(ReaderThread { id: thread::current().id(), runtime: stuck.handle().clone() });
        pace.record_chunk(thread);
        let began = tokio::time::Instant::now();
        pace.end_round().await;
        assert_eq!(began.elapsed(), WAIT_MAX);
        stuck.shutdown_background();
    }
}
