//! Ends backups whose clients have stopped reading, when another backup needs their thread or their
//! memory.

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
    /// The compact revision of the backup; `None` if that compaction had not freed its records yet.
    scrubbed_revision: Option<i64>,
    key_bytes: u64,
    waiting_since: Mutex<Option<Instant>>,
    ended: Notify,
}

impl Stalls {
    /// The memory of keys that the store may have freed, and that running backups keep.
    pub(super) fn compacted_bytes(&self, compact_revision: i64) -> u64 {
        let all = self.0.lock();
        let outdated = all
            .iter()
            .filter_map(Weak::upgrade)
            .filter(|it| it.scrubbed_revision < Some(compact_revision));
        outdated.map(|transfer| transfer.key_bytes).sum()
    }

    pub(super) fn begin(&self, scrubbed_revision: Option<i64>, key_bytes: u64) -> Arc<Transfer> {
        let transfer = Arc::new(Transfer { scrubbed_revision, key_bytes, ..Transfer::default() });
        let mut all = self.0.lock();
        all.retain(|it| it.strong_count() > 0);
        all.push(Arc::downgrade(&transfer));
        transfer
    }

    /// Ends the transfer that has stalled longest, if any has.
    pub(super) fn end_longest(&self) {
        if let Some((_, transfer)) = self.stalled().min_by_key(|(since, _)| *since) {
            transfer.end();
        }
    }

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

#[cfg(test)]
#[test]
fn compacted_bytes_count_only_running_backups_older_than_compaction() {
    let stalls = Stalls::default();
    let _running = [stalls.begin(Some(4), 1), stalls.begin(Some(5), 10), stalls.begin(None, 1000)];
    drop(stalls.begin(Some(3), 100));
    assert_eq!([4, 5, 6].map(|revision| stalls.compacted_bytes(revision)), [1000, 1001, 1011]);
}
