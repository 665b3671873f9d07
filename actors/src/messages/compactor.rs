//! The messages to Compactor, and the hashes that it publishes.
//!
//! No sender waits. A message is dropped when the mailbox is full, and each variant says what follows.
//!
//! | message | sent by |
//! |---|---|
//! | `Compacted` | ApplyLoop after a compaction or a snapshot, and Mvcc when blocks need a rewrite |
//! | `Hash` | Mvcc |
//! | `QuotaExceeded` | Mvcc, and the services |

use std::sync::Arc;

use castd_storage::Error;
use castd_storage::mvcc::{HashKv, ReadError, View};
use prometheus::IntCounter;
use tokio::sync::oneshot;

use super::storage_monitor::DamageReporter;
use crate::framework::{Published, run_blocking};

/// In a request for a hash, this revision stands for the newest revision of the store.
pub(crate) const NEWEST_REVISION: i64 = 0;

/// Messages to Compactor.
#[derive(Debug)]
pub enum CompactorMessage {
    /// A compaction or a defragmentation has left obsolete records to free. This message can be
    /// dropped when the mailbox is full, because any other message also starts that work.
    Compacted,
    /// Hash the store's history as it was before a compaction. If this message is dropped, it is
    /// not sent again. This member then has no hash of that compaction to compare with the other
    /// members.
    Hash(HashRequest),
    /// A write exceeds this member's space quota: raise the NOSPACE alarm. If this message is
    /// dropped, the next write above the quota sends it again.
    QuotaExceeded {
        /// How many bytes of the quota the write needs.
        cost_bytes: u64,
        /// Compactor drops this sender to tell the waiting caller that it has handled the message.
        /// Nothing is ever sent on it.
        raised: oneshot::Sender<()>,
    },
}

/// A request to hash the store's history up to the revision of a compaction. The hash includes the
/// records that this compaction removes.
#[derive(Debug)]
pub struct HashRequest {
    /// The store after the compaction. The compacted records are not freed yet.
    pub view: Arc<View>,
    /// The compact revision before the compaction.
    pub previous: i64,
    /// The metric `castd_compaction_hashes_dropped_total`. Compactor increments it if the hash of
    /// this request is never computed.
    pub dropped_hashes: IntCounter,
}

/// Looks up or computes hashes of the store. Cheap to clone; usable from any thread.
#[derive(Clone, Debug)]
pub struct StoreHashes {
    /// The newest applied state of the store.
    pub view: Published<View>,
    /// The hashes of the last compactions, oldest first.
    pub compactions: Published<Vec<HashKv>>,
    /// Receives the damage that a hash has found.
    pub damages: DamageReporter,
}

impl StoreHashes {
    /// The hash of the key-value history that was computed for the compaction at `revision`.
    /// Returns `None` if there is no such hash: only the hashes of the last few compactions are
    /// kept.
    pub fn of_compaction(&self, revision: i64) -> Option<HashKv> {
        // A request for the newest revision (0) must not match a compaction at revision 0.
        if revision == NEWEST_REVISION {
            return None;
        }
        let hashes = self.compactions.get();
        let found = hashes.iter().find(|hash| hash.hash_revision == revision)?;
        let current_revision = self.view.get().revision();
        Some(HashKv { revision: current_revision, ..*found })
    }

    /// The hash of the history up to `revision`; 0 stands for the newest revision.
    ///
    /// # Errors
    /// [`Error::Compacted`], [`Error::FutureRevision`]. [`Error::Stopped`] if the member stops, or
    /// a value is damaged.
    pub async fn up_to(&self, revision: i64) -> Result<HashKv, Error> {
        if let Some(hash) = self.of_compaction(revision) {
            return Ok(hash);
        }
        let view = self.view.get();
        match run_blocking(move |wait| view.hash_kv(revision, wait)).await? {
            Ok(hash) => Ok(hash),
            Err(ReadError::Refused(error)) => Err(error),
            Err(ReadError::Value(damage)) => {
                self.damages.report(damage);
                Err(Error::Stopped)
            }
        }
    }
}
