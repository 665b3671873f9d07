//! Ends backups whose clients have stopped reading, when another backup needs their thread or their memory.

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
    revision: i64,
    waiting_since: Mutex<Option<Instant>>,
    ended: Notify,
}

impl Stalls {
    /// Also ends the stalled backups of compacted revisions: each keeps keys that the store has freed.
    pub(super) fn begin(&self, revision: i64, compact_revision: i64) -> Arc<Transfer> {
        let outdated = self.stalled().filter(|(_, it)| it.revision < compact_revision);
        outdated.for_each(|(_, transfer)| transfer.end());
        let (transfer, mut all) =
            (Arc::new(Transfer { revision, ..Transfer::default() }), self.0.lock());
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
#[tokio::test]
async fn new_backup_ends_only_those_that_are_stalled_and_compacted() {
    let stalls = Stalls::default();
    for (revision, waited, is_ended) in
        [(4, STALL_TIMEOUT, true), (5, STALL_TIMEOUT, false), (4, Duration::ZERO, false)]
    {
        let transfer = stalls.begin(revision, 0);
        *transfer.waiting_since.lock() = Some(Instant::now() - waited);
        stalls.begin(9, 5);
        assert_eq!(transfer.wait_for(async {}).await.is_none(), is_ended);
    }
}
