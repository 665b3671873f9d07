//! Limits what clients' sockets and their buffers may take between two measurements of the memory.
//! One event for thousands of clients could otherwise fill the memory before the monitor sees it.

use std::future::poll_fn;
use std::sync::OnceLock;
use std::sync::atomic::{AtomicI64, Ordering::Relaxed};
use std::task::{Context, Poll, Waker};
use std::thread::Thread;

use parking_lot::Mutex;

/// A smaller write, such as a renewal, never waits.
const COUNTED_BYTES_MIN: usize = 512;

/// The bytes that may still be written. It has no limit until a monitor adopts it.
#[derive(Debug, Default)]
pub(crate) struct SocketRoom {
    bytes: AtomicI64,
    writers: Mutex<Vec<(Waker, u64)>>,
    pub(super) monitor: OnceLock<Thread>,
}

impl SocketRoom {
    /// Takes room for a write. Without any, asks the monitor to measure again, and waits for that.
    pub(crate) fn poll_take(&self, context: &Context<'_>, bytes: usize) -> Poll<()> {
        let Some(monitor) = self.monitor.get() else { return Poll::Ready(()) };
        if bytes < COUNTED_BYTES_MIN || self.bytes.fetch_sub(bytes as i64, Relaxed) > 0 {
            return Poll::Ready(());
        }
        self.writers.lock().push((context.waker().clone(), bytes as u64));
        monitor.unpark();
        Poll::Pending
    }

    pub(crate) async fn take(&self, bytes: usize) {
        poll_fn(|context| self.poll_take(context, bytes)).await;
    }

    /// Begins a round, and wakes the first writers that fit. Returns the bytes that have waited.
    pub(super) fn refill(&self, bytes: u64) -> u64 {
        self.bytes.store(i64::try_from(bytes).unwrap_or(i64::MAX), Relaxed);
        let mut waiting_bytes = 0;
        let mut writers = self.writers.lock();
        writers.retain(|(writer, wanted_bytes)| {
            let fits = waiting_bytes < bytes;
            if fits {
                writer.wake_by_ref();
            }
            waiting_bytes += wanted_bytes;
            !fits
        });
        if !writers.is_empty()
            && let Some(monitor) = self.monitor.get()
        {
            monitor.unpark();
        }
        waiting_bytes
    }
}
