//! The hashes of this member's store.

use castd_storage::Error;
use castd_storage::mvcc::{HashKv, ReadError, View};

use crate::framework::{Published, run_blocking};
use crate::storage_monitor::FailureReporter;

/// In a request for a hash, this revision stands for the newest revision of the store.
pub(super) const NEWEST_REVISION: i64 = 0;

/// The revision and the compact revision of a store.
#[derive(Clone, Copy, Debug)]
pub(super) struct Revisions {
    pub(super) revision: i64,
    pub(super) compact_revision: i64,
}

impl Revisions {
    /// The highest possible revisions. A member uses them when it cannot confirm its own revisions,
    /// so that no peer seems to be ahead of it.
    pub(super) const MAX: Self = Self { revision: i64::MAX, compact_revision: i64::MAX };
}

/// Looks up or computes hashes of the store. Cheap to clone; usable from any thread.
#[derive(Clone, Debug)]
pub struct StoreHashes {
    /// The newest applied state of the store.
    pub view: Published<View>,
    /// The hashes of the last compactions, oldest first.
    pub compactions: Published<Vec<HashKv>>,
    /// Receives the damage that a hash has found.
    pub failures: FailureReporter,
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
                self.failures.report_damage(damage);
                Err(Error::Stopped)
            }
        }
    }
}
