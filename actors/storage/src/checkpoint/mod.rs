//! Checkpoints: copies of the state machine on disk. A member loads its checkpoint at startup.
//!
//! A [`CheckpointStore`] keeps one durable checkpoint. The key-value records are in [block
//! files](crate::block_file). A *volume* is a small sled database that holds the location of each
//! block, and the rest of the state, such as leases and members. The *manifest* names the volume of
//! the current checkpoint. Each checkpoint writes the new blocks, a new volume and a new manifest.
//! It changes no file that the previous checkpoint uses.
//!
//! ```text
//!   member/snap/manifest                    names the volume; replaced by rename
//!   member/snap/vol-00000000000000a3/db     a sled log file    } the directory of blocks, leases,
//!   member/snap/vol-00000000000000a3/conf   its configuration  } members, alarms, users and roles
//!   member/snap/blocks-0000000000000017     records
//!   member/snap/stage/                      scratch directory, removed at start
//! ```
//!
//! Data that sled has flushed does not reliably survive a power failure, and sled writes to a
//! database even when it only opens it. So sled never opens the files of a volume directly. To
//! write a volume, sled builds the database in memory, and castd writes and syncs the bytes. To
//! read a volume, sled opens a private copy (see `scratch`).
//!
//! After a crash at any time, the last manifest and all files that it refers to are intact. The
//! next start removes any other files.
//!
//! Writing a checkpoint blocks the calling thread, and includes pauses that leave disk time to the
//! WAL. sled also starts its own background threads.

mod block;
pub(crate) mod dir;
mod directory;
mod error;
mod manifest;
pub(crate) mod plan;
mod scratch;
mod sled_store;
mod sled_volumes;
mod store;
pub(crate) mod volume;
pub(crate) mod volume_store;

#[cfg(test)]
mod tests;

pub use block::fuzz_block;
pub use error::StoreError;
pub use manifest::fuzz_manifest;
pub use sled_store::{ReadOnly, SledStore, SledStoreOptions};
pub use store::{
    CheckpointInfo, CheckpointJob, CheckpointStore, CheckpointWritten, LoadVisitor, Reclaim,
};
