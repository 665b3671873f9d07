//! Keeps a shard from running ahead of the threads that send its chunks.
//!
//! Each chunk makes a task ready. With thousands of them in a thread's queue, every step of a request
//! would wait for all their writes. So after each round of turns a shard waits until the threads have
//! taken its chunks. Events that arrive meanwhile are sent together, which takes fewer writes.

use std::thread::{self, ThreadId};
use std::time::Duration;

use futures::future::join_all;
use tokio::runtime::Handle;

/// The longest wait after a round. A thread that is busy with requests still sends events.
const WAIT_MAX: Duration = Duration::from_millis(3);

/// The thread that reads a stream's chunks.
#[derive(Clone, Debug)]
pub struct ReaderThread {
    id: ThreadId,
    runtime: Handle,
}

impl ReaderThread {
    /// `None` outside a runtime, as in the simulator.
    pub(super) fn current() -> Option<Self> {
        Handle::try_current().ok().map(|runtime| Self { id: thread::current().id(), runtime })
    }
}

#[derive(Debug, Default)]
pub(super) struct Pace {
    /// Each thread, and whether it has got chunks in this round.
    threads: Vec<(ReaderThread, bool)>,
}

impl Pace {
    /// The number of a thread, for [`Self::record_chunk`].
    pub(super) fn number(&mut self, thread: ReaderThread) -> usize {
        self.threads.iter().position(|(known, _)| known.id == thread.id).unwrap_or_else(|| {
            self.threads.push((thread, false));
            self.threads.len() - 1
        })
    }

    pub(super) fn record_chunk(&mut self, thread: usize) {
        self.threads[thread].1 = true;
    }

    /// Ends a round. Completes when the next one may begin.
    pub(super) fn end_round(&mut self) -> impl Future<Output = ()> + use<> {
        // Tasks run in order, so an empty one ends after those that the chunks have woken.
        let mark = |(thread, has_chunks): &mut (ReaderThread, bool)| {
            std::mem::take(has_chunks).then(|| thread.runtime.spawn(async {}))
        };
        let marks: Vec<_> = self.threads.iter_mut().filter_map(mark).collect();
        async move {
            if marks.is_empty() {
                tokio::task::yield_now().await
            } else {
                drop(tokio::time::timeout(WAIT_MAX, join_all(marks)).await)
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
        let thread = pace.number(ReaderThread::current().unwrap());
        assert_eq!(pace.number(ReaderThread::current().unwrap()), thread);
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
            .number(ReaderThread { id: thread::current().id(), runtime: stuck.handle().clone() });
        pace.record_chunk(thread);
        let began = tokio::time::Instant::now();
        pace.end_round().await;
        assert_eq!(began.elapsed(), WAIT_MAX);
        stuck.shutdown_background();
    }
}
