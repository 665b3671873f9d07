//! The error of a damaged value, and the advice that ends each error about damaged data.

use std::io;
use std::path::PathBuf;

/// How to recover from damaged data. The option that loses no data comes first.
pub const WAYS_OUT: &str = "if the other members have a quorum, replace this member: move its data \
    away and start it with 'castd join'; otherwise restore a backup, or save what is readable with \
    'castutl snapshot save --data-dir DIR --salvage FILE' and the member's --wal-dir, if any";

/// The part of [`WAYS_OUT`] that does not apply once a salvage has failed.
pub const SALVAGE_ADVICE: &str = ", or save what is readable with \
    'castutl snapshot save --data-dir DIR --salvage FILE' and the member's --wal-dir, if any";

/// A stored value is unreadable, or has a wrong checksum.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}; {WAYS_OUT}")]
pub struct Damage(Box<DamagedRange>);

/// The bytes of a block file that have caused a [`Damage`].
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("cannot read {bytes} bytes at byte {offset} of {}: {cause}", path.display())]
pub struct DamagedRange {
    pub(crate) path: PathBuf,
    pub(crate) offset: u64,
    pub(crate) bytes: usize,
    pub(crate) cause: String,
}

impl Damage {
    /// The place and the cause, without advice.
    pub fn range(&self) -> &DamagedRange {
        &self.0
    }
}

impl DamagedRange {
    /// Describes the damage for an error that names the file itself.
    pub(crate) fn problem(&self) -> String {
        format!("cannot read {} bytes at byte {}: {}", self.bytes, self.offset, self.cause)
    }
}

impl From<DamagedRange> for Damage {
    fn from(range: DamagedRange) -> Self {
        // Boxed, so that the result of each successful read stays small.
        Self(Box::new(range))
    }
}

/// Formats the error of a file, with the ways out if the medium has failed.
pub(crate) fn with_advice(error: &io::Error) -> String {
    if error.raw_os_error() == Some(libc::EIO) {
        format!("{error}; {WAYS_OUT}")
    } else {
        error.to_string()
    }
}
