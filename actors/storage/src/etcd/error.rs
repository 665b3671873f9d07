//! The error type for reading and writing etcd's files.

use std::io;
use std::path::{Path, PathBuf};

use crate::damage::{Damage, WAYS_OUT};

/// An error while reading or writing one of etcd's files.
#[derive(Debug, thiserror::Error)]
pub enum EtcdError {
    /// The database cannot be read.
    #[error(transparent)]
    Database(#[from] castd_bbolt::Error),
    /// The content of a file is invalid, or of a kind that castd does not support.
    #[error("{path}: {reason}")]
    Invalid {
        /// The file or directory.
        path: PathBuf,
        /// What is wrong.
        reason: String,
    },
    /// A file operation failed.
    #[error("cannot {action} {path}: {source}")]
    Io {
        /// The failed operation as a verb, such as "read" or "create".
        action: &'static str,
        /// The file or directory.
        path: PathBuf,
        /// The error of the operating system.
        source: io::Error,
    },
}

/// A value that is to be written into one of etcd's files is damaged in castd's files.
impl From<Damage> for EtcdError {
    fn from(damage: Damage) -> Self {
        let range = damage.range();
        Self::invalid(&range.path, format!("{}; {WAYS_OUT}", range.problem()))
    }
}

impl EtcdError {
    pub(super) fn invalid(path: &Path, reason: impl Into<String>) -> Self {
        Self::Invalid { path: path.to_path_buf(), reason: reason.into() }
    }

    /// Returns a closure for `map_err` that wraps the I/O error of a failed operation.
    pub(super) fn io(action: &'static str, path: &Path) -> impl Fn(io::Error) -> Self {
        let path = path.to_path_buf();
        move |source| Self::Io { action, path: path.clone(), source }
    }
}
