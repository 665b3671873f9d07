//! The advice that ends each error about damaged data.

use std::io;

/// How to recover from damaged data. The option that loses no data comes first.
pub const WAYS_OUT: &str = "if the other members have a quorum, replace this member: move its data \
    away and start it with 'castd join'; otherwise restore a backup, or save what is readable with \
    'castutl snapshot save --data-dir DIR --salvage FILE' and the member's --wal-dir, if any";

/// The part of [`WAYS_OUT`] that does not apply once a salvage has failed.
pub const SALVAGE_ADVICE: &str = ", or save what is readable with \
    'castutl snapshot save --data-dir DIR --salvage FILE' and the member's --wal-dir, if any";

/// Formats the error of a file, with the ways out if the medium has failed.
pub(crate) fn with_advice(error: &io::Error) -> String {
    if error.raw_os_error() == Some(libc::EIO) {
        format!("{error}; {WAYS_OUT}")
    } else {
        error.to_string()
    }
}
