//! The entry point of `castctl`. Most commands are implemented in [`castd_ctl`]. The commands that
//! work on local files reuse the code of `castutl`.

use std::ffi::OsString;
use std::path::PathBuf;
use std::process::ExitCode;

use castd_common::cli::{self, Failure, Format};
use castd_ctl::OfflineCommand;

use super::utl::{self, StoppedMember};
use crate::memory::{MemoryMonitor, disable_huge_pages};

/// Runs the command line.
pub fn run(args: impl IntoIterator<Item = OsString>) -> ExitCode {
    castd_ctl::run(args.into_iter().collect(), run_offline, prepare_archiver, disable_huge_pages)
}

/// The archiver runs for months, so it returns freed memory as a member does.
fn prepare_archiver() {
    let owns_allocator = true;
    match MemoryMonitor::default().start(owns_allocator, |_| {}) {
        // The monitor runs until the process ends.
        Ok(monitoring) => std::mem::forget(monitoring),
        Err(error) => tracing::warn!(%error, "cannot start the thread that returns freed memory"),
    }
}

/// Runs a command that works on local files instead of contacting a member.
fn run_offline(command: OfflineCommand) -> Result<(), Failure> {
    utl::with_log(|| match command {
        OfflineCommand::Defrag { data_dir, wal_dir, timeout } => {
            StoppedMember::new(&data_dir, wal_dir.as_ref()).defragment(timeout)
        }
        OfflineCommand::Backup(options) => utl::backup(&options),
        OfflineCommand::Restore(options) => utl::restore(&options),
        OfflineCommand::Status(filenames, format) => status(&filenames, format),
    })
}

/// Runs `castctl snapshot status`. The output follows etcdctl, which differs from etcdutl 3.7 in
/// three ways: it counts all entries of the database as keys, prints no version, and draws its
/// table in ASCII.
fn status(filenames: &[PathBuf], format: Format) -> Result<(), Failure> {
    let status = utl::SnapshotStatus::read(filenames)?;
    let text = format.render(&status.columns(status.entries))?;
    // Replace the table's box-drawing characters: lines with `-` and `|`, and corners with `+`.
    let text = text.replace('─', "-").replace('│', "|").replace(|c: char| !c.is_ascii(), "+");
    cli::write(text.as_bytes())
}
