//! Keeps a shard from producing responses faster than the network threads can send them.
//!
//! Each chunk of responses wakes a task that writes the chunk to a socket. Thousands of these tasks
//! could pile up on one thread. Any other request on that thread would then wait for all those
//! socket writes at each `await`.
//!
//! So a shard sends a limited number of chunks, called a *round*, and then waits until the threads
//! have taken these chunks. Events that arrive during the wait are sent together, which takes fewer
//! writes.

use std::time::Duration;

use futures_util::future::join_all;

use crate::messages::watch_hub::ReaderThread;

/// Maximum time that a shard waits for the reader threads to take the chunks that it has sent. The
/// limit keeps events flowing even when a thread is busy with requests.
const WAIT_MAX: Duration = Duration::from_millis(3);

/// Tracks which threads were sent chunks since the shard last paused, so that the shard can wait
/// for these threads. The time between two pauses is called a *round*.
#[derive(Debug, Default)]
pub(super) struct Pace {
    /// All threads that read chunks of this shard. The flag is true if the thread was sent a chunk
    /// in the current round.
    threads: Vec<(ReaderThread, bool)>,
}

impl Pace {
    /// Adds a thread if it is new. Returns the thread's index, which [`Self::record_chunk`] takes.
    pub(super) fn register(&mut self, thread: ReaderThread) -> usize {
        if let Some(index) = self.threads.iter().position(|(known, _)| known.id == thread.id) {
            return index;
        }
        self.threads.push((thread, false));
        self.threads.len() - 1
    }

    /// Records that the thread with this index was sent a chunk in the current round.
    pub(super) fn record_chunk(&mut self, thread_index: usize) {
        let (_, has_chunks) = &mut self.threads[thread_index];
        *has_chunks = true;
    }

    /// Ends the current round of chunks. The future completes when the reader threads have taken
    /// the chunks, or after [`WAIT_MAX`].
    pub(super) fn end_round(&mut self) -> impl Future<Output = ()> + use<> {
        // Spawn an empty marker task on each thread that was sent chunks. A thread runs its tasks
        // in order, so the marker finishes after the tasks that the chunks have woken.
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
                // Ignore a timeout: the next round begins in either case.
                let _ = tokio::time::timeout(WAIT_MAX, join_all(markers)).await;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::sync::atomic::AtomicUsize;
    use std::sync::atomic::Ordering::Relaxed;
    use std::thread;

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
