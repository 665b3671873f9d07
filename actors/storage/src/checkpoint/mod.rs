//! Checkpoints of the state on disk, from which a member starts.
//!
//! A [`CheckpointStore`] keeps one durable checkpoint. The records are in [block
//! files](crate::block_file). A *volume*, a small sled database, holds the location of each block
//! and the state that is not in records. The *manifest* names the volume of the current checkpoint.
//! Each checkpoint writes the new blocks, a new volume and a new manifest. It changes no file that
//! the previous checkpoint uses.
//!
//! ```text
//!   member/snap/manifest                    names the volume; replaced by rename
//!   member/snap/vol-00000000000000a3/db     a sled log file    } the directory of blocks, leases,
//!   member/snap/vol-00000000000000a3/conf   its configuration  } members, alarms, users and roles
//!   member/snap/blocks-0000000000000017     records
//!   member/snap/stage/                      scratch directory, removed at start
//! ```
//!
//! sled's own flush does not survive a power failure, and sled writes to a database when it merely
//! opens it. So sled never opens the files of a volume. It builds a volume in memory, and we write
//! and sync the bytes. It reads a volume from a private copy (see `scratch`). A crash at any time
//! leaves the last manifest with all its files. The next start removes any other files.
//!
//! Writing a checkpoint blocks the calling thread, which also pauses between writes. sled starts
//! threads of its own.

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
pub use sled_store::{SledStore, SledStoreOptions};
pub use store::{
    CheckpointInfo, CheckpointJob, CheckpointStore, CheckpointWritten, LoadVisitor, Reclaim,
};
