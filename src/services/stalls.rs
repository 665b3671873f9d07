//! Tracks the running backups, so that a waiting backup can end a backup whose client has stopped
//! reading. Ending that backup frees its thread and its memory.

use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::sync::Notify;

/// A client counts as stalled if it has not read any of its backup, or not sent any of its request,
/// for this long.
pub(crate) const STALL_TIMEOUT: Duration = Duration::from_secs(5);

/// The running backups. Clones share them.
#[derive(Clone, Debug, Default)]
pub(super) struct Stalls(Arc<Mutex<Vec<Weak<Transfer>>>>);

/// One running backup.
#[derive(Debug, Default)]
pub(super) struct Transfer {
    /// The compact revision of the backup's view. `None` if that compaction was still freeing
    /// records when the view was taken.
    scrubbed_revision: Option<i64>,
    /// The memory that the keys of the backup's view take.
    key_bytes: u64,
    /// When the backup began to wait for its client. `None` while it is not waiting.
    waiting_since: Mutex<Option<Instant>>,
    ended: Notify,
}

impl Stalls {
    /// The total key memory of the running backups whose view is older than the compaction at
    /// `compact_revision`. These backups keep keys in memory that the store itself may have freed.
    pub(super) fn compacted_bytes(&self, compact_revision: i64) -> u64 {
        let all = self.0.lock();
        // `None` is less than any `Some`, so a view taken during a compaction always counts.
        let outdated = all
            .iter()
            .filter_map(Weak::upgrade)
            .filter(|transfer| transfer.scrubbed_revision < Some(compact_revision));
        outdated.map(|transfer| transfer.key_bytes).sum()
    }

    /// Registers a backup. It counts as running until the returned `Transfer` is dropped.
    pub(super) fn begin(&self, scrubbed_revision: Option<i64>, key_bytes: u64) -> Arc<Transfer> {
        let transfer = Arc::new(Transfer { scrubbed_revision, key_bytes, ..Transfer::default() });
        let mut all = self.0.lock();
        all.retain(|known| known.strong_count() > 0);
        all.push(Arc::downgrade(&transfer));
        transfer
    }

    /// Ends the backup whose client has been stalled for the longest time. Does nothing if no
    /// client is stalled.
    pub(super) fn end_longest(&self) {
        if let Some((_, transfer)) = self.stalled().min_by_key(|(since, _)| *since) {
            transfer.end();
        }
    }

    /// The backups whose clients are stalled, each with the time at which its wait began.
    fn stalled(&self) -> impl Iterator<Item = (Instant, Arc<Transfer>)> {
        let all: Vec<Arc<Transfer>> = self.0.lock().iter().filter_map(Weak::upgrade).collect();
        all.into_iter().filter_map(|transfer| {
            let since = (*transfer.waiting_since.lock())?;
            (since.elapsed() >= STALL_TIMEOUT).then_some((since, transfer))
        })
    }
}

impl Transfer {
    fn end(&self) {
        *self.waiting_since.lock() = None;
        self.ended.notify_one();
    }

    /// Awaits `client`, a future that completes when the client has read more data. Returns `None`
    /// if another backup has ended this backup in the meantime.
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

#[cfg(test)]
#[test]
fn compacted_bytes_count_only_running_backups_older_than_compaction() {
    let stalls = Stalls::default();
    let _running = [stalls.begin(Some(4), 1), stalls.begin(Some(5), 10), stalls.begin(None, 1000)];
    drop(stalls.begin(Some(3), 100));
    assert_eq!([4, 5, 6].map(|revision| stalls.compacted_bytes(revision)), [1000, 1001, 1011]);
}
