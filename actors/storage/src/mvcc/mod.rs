//! The key-value store with all its revisions.
//!
//! [`Store`] owns the key index, the revision log, and the leases with their keys. It applies
//! committed operations in log order, and its state depends only on these operations. A [`View`] is
//! an immutable snapshot of the store, which any thread can read. Once a checkpoint has saved a
//! value to disk, the value may be dropped from memory; see [`block_file`](crate::block_file).

mod allowance;
mod batch;
mod block;
mod builder;
mod changed_keys;
mod changes;
mod checkpoint;
mod compaction;
mod damage;
mod hash;
mod index;
mod key_memory;
mod key_part;
mod leases;
mod loader;
mod log;
mod number_table;
mod operation;
mod pair;
mod pieces;
mod reader;
mod record;
mod selection;
mod shared_key;
mod shortcuts;
mod store;
mod txn;
mod value_order;
mod value_reads;
mod view;

#[cfg(test)]
mod changes_tests;
#[cfg(test)]
mod cost_tests;
#[cfg(test)]
mod tests;

pub use allowance::{Allowance, DeferredRanges};
pub(crate) use block::Block;
pub use block::{BLOCK_BYTES, fuzz_block};
pub use builder::StoreBuilder;
pub use changed_keys::{ChangedKey, ChangedKeys};
pub use changes::{Changes, PieceLimits};
pub use checkpoint::{LeaseMeta, Origin, SavedBlocks, StoreMeta};
pub use compaction::ScrubProgress;
pub use damage::DamagedValues;
pub use hash::HashKv;
pub use key_memory::{KeyBudget, KeyMemory, KeyMemoryEstimate};
pub use leases::{LEASE_TTL_MAX_S, LeaseKeys};
pub(crate) use loader::Loader;
pub(crate) use log::DeadRecords;
pub use log::{DbSizes, LogBlock};
pub use operation::{
    Applied, ApplyError, DeferredPairs, LeaseChange, OperationKind, OperationName, Outcome,
};
pub use pieces::{EventFilter, MessagePlan, PIECE_BYTES, Piece, Position, RangeSummary};
pub use reader::ReadError;
pub use record::Record;
pub use store::{Store, Writes};
pub(crate) use txn::check_access as check_txn_access;
pub use view::{RecordSize, View};
