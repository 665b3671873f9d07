//! The error type of the log.

use std::io;
use std::path::{Path, PathBuf};

use crate::LogIndex;
use crate::damage::{WAYS_OUT, with_advice};
use crate::failure::is_disk_full;

/// Why the log could not be created, opened, written or synced. Never retry the operation.
#[derive(Debug, thiserror::Error)]
pub enum WalError {
    /// The disk is full.
    #[error("no space left on device while {action} WAL file {}", path.display())]
    NoSpace {
        /// The operation that failed.
        action: &'static str,
        /// The file or directory on which the operation failed.
        path: PathBuf,
    },
    /// A file operation failed.
    #[error("{action} WAL file {} failed: {}", path.display(), with_advice(source))]
    Io {
        /// The operation that failed.
        action: &'static str,
        /// The file or directory on which the operation failed.
        path: PathBuf,
        /// The operating system's error.
        source: io::Error,
    },
    /// Data is damaged or missing, although it is known to have been synced or acknowledged.
    #[error("WAL file {} is damaged at offset {offset}: {detail}; {WAYS_OUT}", path.display())]
    Damaged {
        /// The damaged file.
        path: PathBuf,
        /// Offset of the first damaged record in bytes.
        offset: u64,
        /// Describes what is damaged, and which data is lost as a result.
        detail: String,
    },
    /// The log was written by another version of castd.
    #[error(
        "WAL file {} has format version {found}, this program reads version {supported}: use the \
         castd that wrote it, or copy its keys to a new cluster with 'etcdctl make-mirror'",
        path.display()
    )]
    OtherFormat {
        /// The segment file whose format version is not supported.
        path: PathBuf,
        /// The file's format version.
        found: u32,
        /// The version that this program reads.
        supported: u32,
    },
    /// A segment between the first and the last is missing.
    #[error("WAL segment {sequence:016x} is missing from {}; {WAYS_OUT}", dir.display())]
    MissingSegment {
        /// The directory of the log.
        dir: PathBuf,
        /// The sequence number of the missing segment.
        sequence: u64,
    },
    /// The log ends before an index that is known to be committed, although no record is damaged.
    #[error(
        "WAL file {} ends at offset {offset} with index {last}, but {needed_by} needs index \
         {needed}: acknowledged entries are lost; {WAYS_OUT}",
        path.display()
    )]
    EndsTooEarly {
        /// The last segment.
        path: PathBuf,
        /// File offset at which the segment's last record ends.
        offset: u64,
        /// The last index in the log.
        last: LogIndex,
        /// The index that must be in the log.
        needed: LogIndex,
        /// Says what requires the index `needed`: the hard state's commit index, or the checkpoint.
        needed_by: &'static str,
    },
    /// Entries are missing between the end of the checkpoint and the start of the log.
    #[error(
        "the WAL in {} begins at index {first}, but the checkpoint ends at {after}: the entries \
         between them are lost; {WAYS_OUT}",
        dir.display()
    )]
    StartsTooLate {
        /// The directory of the log.
        dir: PathBuf,
        /// The first index in the log.
        first: LogIndex,
        /// The index of the last entry that the checkpoint includes.
        after: LogIndex,
    },
    /// A segment repeats indexes that the segments before it have committed.
    #[error(
        "WAL file {} and the files before it are of two histories, as from before and after a \
         restore: compare their dates, and move those of the old history away",
        .0.display()
    )]
    TwoHistories(PathBuf),
    /// A new log cannot be created, because the directory already contains a log.
    #[error("a WAL exists in {}", .0.display())]
    Exists(PathBuf),
    /// The directory has no log.
    #[error("there is no WAL in {}", .0.display())]
    NotFound(PathBuf),
    /// The caller violated raft's rules, for example by leaving a gap before an entry, or by
    /// overwriting a committed entry.
    #[error("refused to write to the WAL: {0}")]
    OutOfOrder(String),
    /// A value could not be encoded.
    #[error("encoding a WAL record failed: {0}")]
    Encode(String),
    /// The thread that prepares segments has stopped.
    #[error("the thread that prepares WAL segments has stopped")]
    PoolStopped,
}

impl WalError {
    /// Wraps `source` in [`WalError::Io`], or returns [`WalError::NoSpace`] if the disk is full.
    pub fn io(action: &'static str, path: &Path, source: io::Error) -> Self {
        let path = path.to_path_buf();
        if is_disk_full(&source) {
            return Self::NoSpace { action, path };
        }
        Self::Io { action, path, source }
    }

    /// Creates a [`WalError::Damaged`] for `offset` of the file at `path`.
    pub(super) fn damaged(path: &Path, offset: u64, detail: impl Into<String>) -> Self {
        Self::Damaged { path: path.to_path_buf(), offset, detail: detail.into() }
    }
}
