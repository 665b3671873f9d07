//! Tracks the running backups. If the client of a running backup has stopped reading, that backup
//! is aborted when a new backup needs its thread or its memory.

use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::sync::Notify;

/// A client counts as stalled if its transfer makes no progress for this long. This applies to
/// downloading a backup and to sending a request.
pub(crate) const STALL_TIMEOUT: Duration = Duration::from_secs(5);

/// The list of running backups, in which stalled backups can be found. All clones share one list.
#[derive(Clone, Debug, Default)]
pub(super) struct Stalls(Arc<Mutex<Vec<Weak<Transfer>>>>);

/// One running backup.
#[derive(Debug, Default)]
pub(super) struct Transfer {
    /// The compact revision of the backup's view. `None` if that compaction was still freeing
    /// records when the view was taken.
    finished_compact_revision: Option<i64>,
    /// The memory used by the keys in the view of the store that this backup reads.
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
        // A view that was taken during a compaction has the revision `None`. It always counts,
        // because `None` is less than any `Some`.
        let outdated = all
            .iter()
            .filter_map(Weak::upgrade)
            .filter(|transfer| transfer.finished_compact_revision < Some(compact_revision));
        outdated.map(|transfer| transfer.key_bytes).sum()
    }

    /// Registers a backup. It counts as running until the returned `Transfer` is dropped.
    pub(super) fn begin(
        &self,
        finished_compact_revision: Option<i64>,
        key_bytes: u64,
    ) -> Arc<Transfer> {
        let transfer =
            Arc::new(Transfer { finished_compact_revision, key_bytes, ..Transfer::default() });
        let mut all = self.0.lock();
        // Forget the backups that have finished.
        all.retain(|backup| backup.strong_count() > 0);
        all.push(Arc::downgrade(&transfer));
        transfer
    }

    /// Ends the backup whose client has been stalled for the longest time. Does nothing if no
    /// client is stalled.
    pub(super) fn end_longest_stalled(&self) {
        if let Some((_, transfer)) = self.stalled().min_by_key(|(since, _)| *since) {
            transfer.end();
        }
    }

    /// The backups whose clients are stalled, each with the time at which its wait began.
    fn stalled(&self) -> impl Iterator<Item = (Instant, Arc<Transfer>)> {
        let all: Vec<Arc<Transfer>> = self.0.lock().iter().filter_map(Weak::upgrade).collect();
        all.into_iter().filter_map(|transfer| {
            let waiting_since = *transfer.waiting_since.lock();
            let since = waiting_since?;
            let is_stalled = since.elapsed() >= STALL_TIMEOUT;
            is_stalled.then_some((since, transfer))
        })
    }
}

impl Transfer {
    /// Aborts this backup: [`Self::wait_for`] returns `None`.
    fn end(&self) {
        *self.waiting_since.lock() = None;
        self.ended.notify_one();
    }

    /// Awaits `client`, a future that completes when the client has read more data. Returns `None`
    /// if this backup is aborted in the meantime, to make room for a new backup.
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
    // The arguments of `begin` are a compact revision and the bytes of the backup's keys.
    let _after_compaction_4 = stalls.begin(Some(4), 1);
    let _after_compaction_5 = stalls.begin(Some(5), 10);
    let _during_compaction = stalls.begin(None, 1000);
    let finished = stalls.begin(Some(3), 100);
    drop(finished);
    assert_eq!(stalls.compacted_bytes(4), 1000);
    assert_eq!(stalls.compacted_bytes(5), 1000 + 1);
    assert_eq!(stalls.compacted_bytes(6), 1000 + 1 + 10);
}
