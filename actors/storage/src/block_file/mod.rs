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
//! A file is written once, synced, and read back for verification. It never changes afterwards. If
//! a file is unreadable or damaged, the process ends, because the member has lost part of the
//! replicated state.

mod cache;
mod file;
mod received;
mod writer;

#[cfg(test)]
mod tests;

use std::convert::Infallible;

pub use cache::{CacheMetrics, FailureReport, ValueCache};
pub(crate) use file::{BlockFile, Place, PlaceInFile};
pub use file::{BlockFiles, BlockFilesOptions};
pub(crate) use received::ReceivedFiles;
pub(crate) use writer::BlockFileWriter;

/// Whether a read may wait for the disk: [`MayWait`] or [`NoWait`].
///
/// With [`MayWait`], the error type is `Infallible`, so callers can write `let Ok(value) =
/// read(wait);` without an `else`.
pub trait WaitPolicy: Copy {
    /// The error that a read returns if it needs the disk but must not wait.
    type Miss;

    /// Asks for permission to wait for the disk.
    ///
    /// # Errors
    /// When the read must not wait.
    fn permission(self) -> Result<MayWait, Self::Miss>;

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
    type Miss = Infallible;

    fn permission(self) -> Result<MayWait, Infallible> {
        Ok(self)
    }
}

/// The [`WaitPolicy`] for threads that run async tasks. Such a thread may read only values that are
/// in memory or in the page cache.
#[derive(Clone, Copy, Debug)]
pub struct NoWait;

impl WaitPolicy for NoWait {
    type Miss = NotInMemory;

    fn permission(self) -> Result<MayWait, NotInMemory> {
        Err(NotInMemory)
    }
}

/// A value is neither in memory nor in the page cache, and the caller must not wait for the disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("a value must be read from the disk")]
pub struct NotInMemory;
