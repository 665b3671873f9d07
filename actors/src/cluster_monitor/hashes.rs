//! The hashes of this member's store.

use crate::framework::{Error, Published, run_blocking};
use crate::mvcc::{HashKv, View};

/// Looks up or computes hashes of the store. Cheap to clone; usable from any thread.
#[derive(Clone, Debug)]
pub struct StoreHashes {
    /// The newest view.
    pub view: Published<View>,
    /// The hashes of the last compactions, oldest first.
    pub compactions: Published<Vec<HashKv>>,
}

impl StoreHashes {
    /// The hash of the history before the compaction at `revision`, if that is one of the last compactions.
    pub fn of_compaction(&self, revision: i64) -> Option<HashKv> {
        let hashes = self.compactions.get();
        // 0 stands for the newest revision, also after a compaction at 0.
        let found = hashes.iter().find(|hash| hash.hash_revision == revision && revision != 0)?;
        Some(HashKv { revision: self.view.get().revision(), ..*found })
    }

    /// The hash of the history up to `revision`; 0 stands for the newest revision.
    ///
    /// # Errors
    /// [`Error::Compacted`], [`Error::FutureRevision`], [`Error::Stopped`].
    pub async fn up_to(&self, revision: i64) -> Result<HashKv, Error> {
        if let Some(hash) = self.of_compaction(revision).filter(|hash| hash.is_comparable) {
            return Ok(hash);
        }
        let view = self.view.get();
        run_blocking(move |wait| view.hash_kv(revision, wait)).await?
    }
}
