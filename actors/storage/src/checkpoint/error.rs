//! The error type of checkpoints.

use std::io;
use std::path::{Path, PathBuf};

use crate::block_file::BlockError;
use crate::damage::{WAYS_OUT, with_advice};
use crate::failure::is_disk_full;
use crate::pinned;

/// Why a checkpoint could not be written or read.
#[derive(Debug, thiserror::Error)]
pub enum StoreError {
    /// A file operation failed.
    #[error("checkpoint: cannot {action} {}: {}", path.display(), with_advice(source))]
    Io {
        /// The operation that failed, as a verb such as `create` or `read`.
        action: &'static str,
        /// The file or directory.
        path: PathBuf,
        /// The operating system's error.
        source: io::Error,
    },
    /// The manifest is damaged.
    #[error(
        "checkpoint manifest {} is damaged: {reason}; {WAYS_OUT}",
        path.display()
    )]
    ManifestDamaged {
        /// The path of the manifest.
        path: PathBuf,
        /// A description of the damage.
        reason: String,
    },
    /// The data directory was written by another version of castd.
    #[error(
        "the data directory has format {found} (in {}), this castd reads format {supported}: start \
         the castd that wrote it, and copy its keys to a new cluster with 'etcdctl make-mirror'",
        path.display()
    )]
    OtherFormat {
        /// The path of the manifest.
        path: PathBuf,
        /// The format number that was found in the manifest.
        found: u32,
        /// The format number that this version of castd supports.
        supported: u32,
    },
    /// A volume (the checkpoint's sled database) or a block file is missing or damaged.
    #[error(
        "checkpoint volume {}{} is damaged: {reason}; {WAYS_OUT}",
        volume.display(),
        block.map(|n| format!(", block {n}")).unwrap_or_default()
    )]
    VolumeDamaged {
        /// The path of the damaged file if it is known, and otherwise the path of the volume's
        /// directory.
        volume: PathBuf,
        /// The index of the damaged value within the volume, if it is known.
        block: Option<u32>,
        /// A description of the damage.
        reason: String,
    },
    /// sled returned an error or panicked. This happened either while it created a database, or
    /// while it read a database whose files had valid checksums.
    #[error(
        "checkpoint volume {}: sled failed: {reason}; if this happens at start: {WAYS_OUT}",
        volume.display()
    )]
    Engine {
        /// The directory of the sled database.
        volume: PathBuf,
        /// sled's error or panic text.
        reason: String,
    },
    /// The caller violated the contract of [`CheckpointJob`](super::CheckpointJob), or rejected a
    /// loaded block.
    #[error("checkpoint: {0}")]
    Caller(String),
    /// A crash that a test has simulated.
    #[cfg(test)]
    #[error("simulated crash")]
    Crash,
}

impl From<BlockError> for StoreError {
    fn from(error: BlockError) -> Self {
        match error {
            BlockError::Damaged(damage) => {
                Self::damaged(&damage.range().path, None, damage.range().problem())
            }
            BlockError::Write { dir, source } => Self::io("write blocks in", &dir)(source),
        }
    }
}

impl StoreError {
    /// For `map_err`: adds the action and the path to an I/O error.
    pub(crate) fn io<'a>(
        action: &'static str,
        path: &'a Path,
    ) -> impl FnOnce(io::Error) -> Self + 'a {
        move |source| Self::Io { action, path: path.to_owned(), source }
    }

    /// Whether a full disk is the cause.
    pub fn is_disk_full(&self) -> bool {
        matches!(self, Self::Io { source, .. } if is_disk_full(source))
    }

    /// Whether the system has refused to change a file, although the disk itself works.
    pub(crate) fn is_refusal(&self) -> bool {
        let Self::Io { source, .. } = self else { return false };
        let lacks_descriptors = matches!(source.raw_os_error(), Some(libc::EMFILE | libc::ENFILE));
        let is_unwritable = matches!(
            source.kind(),
            io::ErrorKind::PermissionDenied | io::ErrorKind::ReadOnlyFilesystem
        );
        is_disk_full(source) || is_unwritable || lacks_descriptors
    }

    pub(crate) fn missing(path: &Path) -> Self {
        Self::damaged(path, None, "it is missing")
    }

    /// Whether a write can fail with this error when its files are taken away.
    pub fn may_be_loss(&self) -> bool {
        match self {
            Self::Io { source, .. } => pinned::is_path_error(source),
            _ => matches!(self, Self::VolumeDamaged { .. } | Self::Engine { .. }),
        }
    }

    pub(crate) fn damaged(volume: &Path, block: Option<u32>, reason: impl Into<String>) -> Self {
        Self::VolumeDamaged { volume: volume.to_owned(), block, reason: reason.into() }
    }
}
