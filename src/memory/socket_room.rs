//! Limits what clients' sockets and their buffers may take between two measurements of the memory.
//! One event for thousands of clients could otherwise fill the memory before the monitor sees it.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicI64, Ordering::Relaxed};
use std::task::{Context, Poll, Waker};
use std::thread::Thread;

use parking_lot::Mutex;

/// A smaller write, such as a renewal, never waits.
const COUNTED_BYTES_MIN: usize = 512;

/// The bytes that may still be written. It has no limit while no monitor runs.
#[derive(Debug, Default)]
pub(crate) struct SocketRoom {
    bytes: AtomicI64,
    writers: Mutex<Vec<Waker>>,
    pub(super) monitor: OnceLock<Thread>,
}

impl SocketRoom {
    /// Takes room for a write. Without any, asks the monitor to measure again, and waits for that.
    pub(crate) fn poll_take(&self, context: &Context<'_>, bytes: usize) -> Poll<()> {
        if bytes < COUNTED_BYTES_MIN {
            return Poll::Ready(());
        }
        let room_bytes = self.bytes.fetch_sub(bytes as i64, Relaxed);
        let Some(monitor) = self.monitor.get().filter(|_| room_bytes <= 0) else {
            return Poll::Ready(());
        };
        self.writers.lock().push(context.waker().clone());
        monitor.unpark();
        Poll::Pending
    }

    /// Begins a round. Returns the bytes for which the last round had no room.
    pub(super) fn refill(&self, bytes: u64) -> u64 {
        let rest_bytes = self.bytes.swap(i64::try_from(bytes).unwrap_or(i64::MAX), Relaxed);
        for writer in std::mem::take(&mut *self.writers.lock()) {
            writer.wake();
        }
        rest_bytes.min(0).unsigned_abs()
    }
}
