//! The hashes of this member's store.

use crate::framework::{Error, Published, run_blocking};
use crate::mvcc::{HashKv, View};

/// The revision and the compact revision of a store.
#[derive(Clone, Copy, Debug)]
pub(super) struct Revisions {
    pub(super) revision: i64,
    pub(super) compact_revision: i64,
}

impl Revisions {
    /// The highest possible revisions. Compared with these, no peer counts as ahead.
    pub(super) const MAX: Self = Self { revision: i64::MAX, compact_revision: i64::MAX };
}

/// Looks up or computes hashes of the store. Cheap to clone; usable from any thread.
#[derive(Clone, Debug)]
pub struct StoreHashes {
    /// The newest view.
    pub view: Published<View>,
    /// The hashes of the last compactions, oldest first.
    pub compactions: Published<Vec<HashKv>>,
}

impl StoreHashes {
    /// The hash of the history before the compaction at `revision`. Only the hashes of the last few
    /// compactions are kept.
    pub fn of_compaction(&self, revision: i64) -> Option<HashKv> {
        // Callers pass 0 to mean the newest revision, so 0 must not match a compaction at revision
        // 0.
        if revision == 0 {
            return None;
        }
        let hashes = self.compactions.get();
        let found = hashes.iter().find(|hash| hash.hash_revision == revision)?;
        Some(HashKv { revision: self.view.get().revision(), ..*found })
    }

    /// The hash of the history up to `revision`; 0 stands for the newest revision.
    ///
    /// # Errors
    /// [`Error::Compacted`], [`Error::FutureRevision`], [`Error::Stopped`].
    pub async fn up_to(&self, revision: i64) -> Result<HashKv, Error> {
        if let Some(hash) = self.of_compaction(revision)
            && hash.is_comparable
        {
            return Ok(hash);
        }
        let view = self.view.get();
        run_blocking(move |wait| view.hash_kv(revision, wait)).await?
    }
}
