//! The write-ahead log of raft.
//!
//! A [`Wal`] appends entries, hard states and snapshot markers, and releases old segments. The
//! records that one fdatasync makes durable are called a *group*. The log never retries a failed
//! write or fsync, and recovery never returns a log with a gap.
//!
//! # Format
//! A segment is a file `<sequence>-<first index>.wal`, with both numbers as 16 hex digits. A
//! segment has a fixed size. The file is filled to that size and synced before it gets this name,
//! so syncing new records later changes no file metadata. Released segments are kept as *spares*,
//! which are overwritten when the log needs a new segment.
//!
//! Each record has a header of 24 bytes and a payload, and starts at a multiple of 8:
//!
//! | bytes | meaning |
//! |---|---|
//! | 0-3 | length of the payload |
//! | 4 | kind: 1 metadata, 2 entries, 3 hard state, 4 snapshot marker |
//! | 5-7 | the low 24 bits of the segment's sequence |
//! | 8-11 | the *epoch*: how often the segment had been opened before |
//! | 12-15 | offset of the record's *group*, in units of 8 bytes |
//! | 16-19 | CRC32C of the payload |
//! | 20-23 | CRC32C of the segment's sequence, the file offset and header bytes 0-19 |
//!
//! Numbers are little-endian. The header's CRC includes the sequence and the offset, so the old
//! records in a reused segment are never valid.
//!
//! The epoch invalidates bytes that a torn write left after the end of the log. Opening a log first
//! writes and syncs a hard state with the next epoch. After that hard state, records of earlier
//! epochs are invalid.
//!
//! The first record of a segment is its metadata: format version, cluster, member, sequence, size
//! of the segment, index of the next entry, and the *chain* of the previous segment. A segment's
//! chain is a checksum over the checksums of all its records. The second record is the current hard
//! state.
//!
//! # Recovery
//! Everything before a group was synced before the group was written, and a segment is synced
//! before the next segment gets its name. So a crash can tear only the last group of the last
//! segment. Recovery reads records up to the first invalid record. It concludes that acknowledged
//! data is damaged, and fails with the file and the offset, if one of these conditions holds:
//!
//! - a later valid record in the segment belongs to a group that starts after the invalid record;
//! - there is a next segment (its metadata has the chain with which the damaged segment must end);
//! - the file is shorter than its metadata says;
//! - the remaining log ends before the commit index of the hard state, or before the index of the
//!   checkpoint.
//!
//! Otherwise the invalid record begins the torn tail of a group whose fdatasync never returned. The
//! tail is overwritten with zeros, synced, and reported as [`TornTail`].
//!
//! Only the newest chain of intact segments counts, if it continues the checkpoint. Older segments
//! are then *left-overs*, whether they are damaged or come from an earlier copy of the directory.
//!
//! **Limitation**: damage in the *last* group of the log looks exactly like a torn write, even if
//! its fdatasync had returned. Such damage is detected only if the hard state of an earlier group,
//! or the checkpoint, needs the lost entries. An earlier group is dropped without an error only if
//! all later groups are destroyed too.

mod codec;
mod error;
mod log;
mod reader;
mod record;
mod recovery;
mod replay;
mod salvage;
mod segment;
mod segment_pool;
mod segment_writer;

#[cfg(test)]
mod tests;

pub use error::WalError;
pub use log::{Append, Wal, WalOptions};
pub use reader::fuzz_segment;
pub use record::{Identity, SnapshotMarker};
pub use recovery::{
    Recovered, TornTail, create_on, exists, exists_on, is_segment, open_at_snapshot_on, open_on,
    read_on,
};
pub use salvage::{LogLoss, SalvagedLog, salvage_on};
pub use segment_pool::{SegmentAllocator, SegmentPool, SpareSegment};
