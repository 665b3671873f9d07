//! The write-ahead log of raft.
//!
//! A [`Wal`] appends entries, hard states and snapshot markers in groups, and releases old
//! segments. It never retries a failed write or fsync, and never returns a log with a gap.
//!
//! # Format
//! A segment is a file `<sequence>-<first index>.wal`, with both numbers as 16 hex digits. A
//! segment has a fixed size. It is written completely and synced before it is renamed to this name,
//! so that a sync of new records changes no file metadata. Released segments become spares and are
//! overwritten.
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
//! Numbers are little-endian. The header's CRC includes sequence and offset, so old records of a
//! recycled segment are never valid after its reuse. The epoch likewise invalidates the remains of
//! a torn write after the end of the log: opening a log first writes and syncs a hard state of the
//! next epoch, and only records of that epoch are valid after this hard state.
//!
//! The first record of a segment is its metadata: format version, cluster, member, sequence, size
//! of the segment, index of the next entry, and the *chain* (a checksum over all checksums) of the
//! previous segment. The second record is the current hard state.
//!
//! # Recovery
//! A *group* is the data of one fdatasync. Everything before a group was synced before the group
//! was written, and a segment is synced before the next segment gets its name. So an invalid record
//! means that acknowledged data is damaged, and opening the log fails with file and offset, if one
//! of these conditions holds:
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
//! **Limitation**: damage in the *last* group of the log looks exactly like a torn write, even if
//! its fdatasync had returned. Such damage is detected only if the hard state of an earlier group,
//! or the checkpoint, needs the lost entries. No other group is ever dropped without an error.

mod codec;
mod error;
mod log;
mod record;
mod recovery;
mod replay;
mod segment;
mod segment_pool;
mod segment_writer;

#[cfg(test)]
mod tests;

pub use error::WalError;
pub use log::{Append, Wal, WalOptions};
pub use record::{Identity, SnapshotMarker};
pub use recovery::{
    Recovered, TornTail, create_on, exists, exists_on, fuzz_segment, open_at_snapshot_on, open_on,
};
pub use segment_pool::{SegmentAllocator, SegmentPool, SpareSegment};
