//! Block files hold the store's records on disk. Values are also cached in memory, as far as the
//! memory budget allows.
//!
//! ```text
//!   blocks-00000000000000a3:  values of block 1 │ values of 2 │ … │ keys of 1 │ keys of 2 │ …
//! ```
//! A block of records has two parts. The *key part* has everything except the values, and is always
//! in memory. The key parts are stored together at the end of the file, and startup reads only
//! them. The *value part* is read on demand, from the [`ValueCache`], the page cache or the disk.
//! Each value is followed by its checksum, so that a single value can be read and verified.
//!
//! A file is written once, synced, and read back for verification. It never changes afterwards. A
//! read of an unreadable or damaged value returns a [`Damage`].

mod cache;
mod file;
mod prefetch_credit;
mod received;
mod writer;

#[cfg(test)]
mod tests;

use std::io;
use std::path::PathBuf;

pub use cache::{CacheMetrics, ValueCache};
pub use file::BlockFiles;
pub(crate) use file::{BlockFile, Place, PlaceInFile};
pub(crate) use received::ReceivedFiles;
pub(crate) use writer::BlockFileWriter;

use crate::damage::Damage;

/// Why the store cannot read or write its blocks. The cause lies in this member's disk, so other
/// members do not get the same error.
#[derive(Debug, thiserror::Error)]
pub enum BlockError {
    /// A needed value is damaged.
    #[error(transparent)]
    Damaged(#[from] Damage),
    /// A new block file cannot be written.
    #[error("cannot write blocks in {}: {source}", dir.display())]
    Write {
        /// The directory of the block files.
        dir: PathBuf,
        /// The operating system's error.
        source: io::Error,
    },
}

/// Whether a read may wait for the disk: [`MayWait`] or [`NoWait`].
pub trait WaitPolicy: Copy {
    /// The error of a read that gets no value.
    type Error: From<Damage>;

    /// Asks for permission to wait for the disk.
    ///
    /// # Errors
    /// When the read must not wait.
    fn permission(self) -> Result<MayWait, Self::Error>;

    /// Whether the read may wait for the disk.
    fn may_wait(self) -> bool {
        self.permission().is_ok()
    }
}

/// Permission to wait for the disk. Only threads that run no async tasks have it.
#[derive(Clone, Copy, Debug)]
pub struct MayWait(());

impl MayWait {
    /// Asserts that the calling thread runs no async tasks, and so may wait for the disk.
    /// `clippy.toml` disallows this function, so each caller needs an explicit lint exception.
    pub const fn on_this_thread() -> Self {
        Self(())
    }

    /// Grants the permission to wait to the thread that applies writes to the store, and to offline
    /// tools. Neither runs async tasks on its thread.
    pub(crate) const fn writer() -> Self {
        Self(())
    }
}

impl WaitPolicy for MayWait {
    type Error = Damage;

    fn permission(self) -> Result<MayWait, Damage> {
        Ok(self)
    }
}

/// The [`WaitPolicy`] for threads that run async tasks. Such a thread may read only values that are
/// in memory or in the page cache.
#[derive(Clone, Copy, Debug)]
pub struct NoWait;

impl WaitPolicy for NoWait {
    type Error = NotInMemory;

    fn permission(self) -> Result<MayWait, NotInMemory> {
        Err(NotInMemory)
    }
}

/// A value is neither in memory nor in the page cache, and the caller must not wait for the disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("a value must be read from the disk")]
pub struct NotInMemory;

/// The caller repeats the read with [`MayWait`], and then gets the damage.
impl From<Damage> for NotInMemory {
    fn from(_: Damage) -> Self {
        Self
    }
}
