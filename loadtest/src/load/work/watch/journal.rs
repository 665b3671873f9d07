//! What the writers and the watchers of a run share: the clock, the acknowledged writes, and the
//! progress of the watchers.

use std::sync::OnceLock;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};
use std::time::Duration;

use parking_lot::Mutex;

use super::events::{Numbering, Stamp, WriteLog};
use super::phases::Phases;
use super::revisions::PutRevisions;
use crate::client::CallError;
use crate::load::work::ValueCheck;

/// How often a waiting writer checks the watchers' lag.
const LAG_POLL: Duration = Duration::from_millis(1);

/// Progress of all threads. Times are those of [`Phases`].
#[derive(Debug, Default)]
pub(super) struct Progress {
    /// When the first watcher was requested.
    pub(super) first_request: OnceLock<u64>,
    /// The first error of a stream.
    pub(super) error: OnceLock<CallError>,
    /// When the latest watcher was confirmed.
    pub(super) last_created: AtomicU64,
    /// Watchers that the server has confirmed.
    pub(super) created: AtomicU64,
    /// Events of puts that all watchers have received, without duplicates.
    pub(super) received: AtomicU64,
    /// The same for deletions.
    pub(super) deletions: AtomicU64,
    /// When the latest event arrived.
    pub(super) last_received: AtomicU64,
    /// Puts that the server has acknowledged.
    pub(super) acknowledged: AtomicU64,
    /// Once it is set, each stream requests progress notifications until it has one for this
    /// revision.
    pub(super) final_revision: AtomicI64,
    /// Streams that have such a notification.
    pub(super) finished_streams: AtomicU64,
}

#[derive(Debug)]
pub(crate) struct Journal {
    pub(super) phases: Phases,
    pub(super) progress: Progress,
    pub(super) numbering: Numbering,
    pub(super) logs: Mutex<Vec<WriteLog>>,
    pub(super) put_revisions: PutRevisions,
    /// Puts that the watchers may lag behind before the writers wait.
    pub(super) lag_max: Option<u64>,
    pub(super) value_check: Option<ValueCheck>,
}

impl Journal {
    /// The value of the next put of a key: `letters`, whose beginning is replaced.
    pub(crate) fn stamp(&self, key: u64, letters: &[u8]) -> Vec<u8> {
        let key = key as u32;
        let number = self.logs.lock()[self.numbering.log_of(key)].next_number();
        Stamp { key, number, sent_ns: self.phases.now() }.to_value(letters)
    }

    pub(crate) fn record_put(&self, value: &[u8], revision: i64) {
        let stamp = Stamp::from_value(value).expect("the journal has stamped the value");
        self.put_revisions.record(stamp, revision);
        let log = &mut self.logs.lock()[self.numbering.log_of(stamp.key)];
        log.acknowledge(stamp.number, revision);
        self.progress.acknowledged.fetch_add(1, Ordering::Relaxed);
    }

    /// Only for [`Numbering::Overall`].
    pub(crate) fn announce_delete(&self) {
        self.logs.lock()[0].deletes_sent += 1;
    }

    /// Only for [`Numbering::Overall`].
    pub(crate) fn record_delete(&self, key: &[u8], revision: i64) {
        let log = &mut self.logs.lock()[0];
        log.deletes.add(key, revision);
        log.last_revision = log.last_revision.max(revision);
    }

    /// Waits while the watchers lag too far behind.
    pub(crate) async fn wait_for_watchers(&self) {
        let Some(lag_max) = self.lag_max else { return };
        let Progress { created, received, acknowledged, .. } = &self.progress;
        while let Some(seen) =
            received.load(Ordering::Relaxed).checked_div(created.load(Ordering::Relaxed))
            && acknowledged.load(Ordering::Relaxed) >= seen + lag_max
        {
            Box::pin(tokio::time::sleep(LAG_POLL)).await;
        }
    }
}
