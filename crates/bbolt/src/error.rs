//! Why a file cannot be read.

use std::io;
use std::path::PathBuf;

/// Why a file cannot be read.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A file operation failed.
    #[error("cannot read {path}: {source}")]
    Io {
        /// The file.
        path: PathBuf,
        /// The error of the operating system.
        source: io::Error,
    },
    /// The file has no valid meta page.
    #[error("{0} is not a bbolt database, or its first two pages are damaged")]
    NotADatabase(PathBuf),
    /// A page contradicts the format.
    #[error("{path} is damaged at offset {offset}: {reason}")]
    Damaged {
        /// The file.
        path: PathBuf,
        /// Where the page begins.
        offset: u64,
        /// What is wrong.
        reason: String,
    },
}
