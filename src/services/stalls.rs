//! Ends the backup whose client has not read for the longest time, when another backup waits for its thread.

use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::sync::Notify;

/// A client counts as stalled when it has taken or sent no byte for this long.
pub(crate) const STALL_TIMEOUT: Duration = Duration::from_secs(5);

/// The running backups. Clones share them.
#[derive(Clone, Debug, Default)]
pub(super) struct Stalls(Arc<Mutex<Vec<Weak<Transfer>>>>);

/// One running backup.
#[derive(Debug, Default)]
pub(super) struct Transfer {
    waiting_since: Mutex<Option<Instant>>,
    ended: Notify,
}

impl Stalls {
    pub(super) fn begin(&self) -> Arc<Transfer> {
        let (transfer, mut all) = (Arc::default(), self.0.lock());
        all.retain(|it| it.strong_count() > 0);
        all.push(Arc::downgrade(&transfer));
        transfer
    }

    /// Ends the transfer that has stalled longest, if any has.
    pub(super) fn end_longest(&self) {
        let all: Vec<Arc<Transfer>> = self.0.lock().iter().filter_map(Weak::upgrade).collect();
        let waiting = all.iter().filter_map(|it| Some(((*it.waiting_since.lock())?, it)));
        let stalled = waiting.filter(|(since, _)| since.elapsed() >= STALL_TIMEOUT);
        if let Some((_, transfer)) = stalled.min_by_key(|(since, _)| *since) {
            *transfer.waiting_since.lock() = None;
            transfer.ended.notify_one();
        }
    }
}

impl Transfer {
    /// Waits for the client. Returns `None` if the transfer was ended meanwhile.
    pub(super) async fn wait_for<T>(&self, client: impl Future<Output = T>) -> Option<T> {
        *self.waiting_since.lock() = Some(Instant::now());
        let result = tokio::select! {
            biased;
            () = self.ended.notified() => None,
            result = client => Some(result),
        };
        *self.waiting_since.lock() = None;
        result
    }
}
