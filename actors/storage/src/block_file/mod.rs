//! Block files: the records of the store on disk, and their values in memory as far as the memory
//! budget allows.
//!
//! ```text
//!   blocks-00000000000000a3:  values of block 1 │ values of block 2 │ … │ keys of 1 │ keys of 2 │ …
//! ```
//! A block of records has two parts. The *key part* has everything except the values, and is always
//! in memory: at the start, only these parts are read, which are together at the end of the file.
//! The *value part* is read on demand, from the [`ValueCache`], the page cache or the disk. Each
//! value is followed by its checksum, so that one can be read without the others.
//!
//! A file is written once, synced and read back, and never changes afterwards. A file that cannot be
//! read or is damaged ends the process: its values are part of the replicated state.

mod cache;
mod file;
mod received;
mod writer;

#[cfg(test)]
mod tests;

pub use cache::{CacheMetrics, FailureReport, ValueCache};
pub(crate) use file::{BlockFile, Place, PlaceInFile};
pub use file::{BlockFiles, BlockFilesOptions};
pub(crate) use received::ReceivedFiles;
pub(crate) use writer::BlockFileWriter;

/// Permission to wait for a disk. Code that may run on a thread with async tasks has none, and can
/// read only what is in memory or in the page cache.
#[derive(Clone, Copy, Debug)]
pub struct MayWait(());

impl MayWait {
    /// For a thread that runs no async tasks. `clippy.toml` lists the places that may call this.
    pub const fn on_this_thread() -> Self {
        Self(())
    }

    /// For the store's writer and for tools, which have threads of their own.
    pub(crate) const fn writer() -> Self {
        Self(())
    }
}

/// A value is neither in memory nor in the page cache, and the caller must not wait for the disk.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("a value must be read from the disk")]
pub struct NotInMemory;
