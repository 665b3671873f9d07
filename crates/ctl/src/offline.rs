//! The commands of etcdctl 3.4 and 3.5 that work on files. The program provides their code, so that this crate
//! needs nothing of a member.

use std::path::PathBuf;
use std::time::Duration;

use castd_common::cli::{Backup, Failure, Format, Restore};

/// A command that works on files.
#[derive(Debug)]
pub enum OfflineCommand {
    /// `defrag --data-dir`.
    Defrag {
        /// The member's data directory.
        data_dir: PathBuf,
        /// Its WAL directory, if it has a dedicated one.
        wal_dir: Option<PathBuf>,
        /// The longest wait for a running member to exit.
        timeout: Duration,
    },
    /// `backup`.
    Backup(Backup),
    /// `snapshot restore`.
    Restore(Restore),
    /// `snapshot status`, with its arguments.
    Status(Vec<PathBuf>, Format),
}

/// Runs an [`OfflineCommand`]. It may block.
pub type RunOffline = fn(OfflineCommand) -> Result<(), Failure>;
