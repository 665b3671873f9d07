//! The commands of etcdctl 3.4 and 3.5 that work on files. They run the code of `castutl`.

use std::path::PathBuf;

use castd_actors::framework::run_blocking;

use super::args::Global;
use crate::cli::{self, Failure, Format};
use crate::tools::utl;

/// Runs a command with the log of `castutl`, on a thread that may block.
pub(super) async fn run(
    command: impl FnOnce() -> Result<(), Failure> + Send + 'static,
) -> Result<(), Failure> {
    run_blocking(|_| utl::with_log(command)).await?
}

/// `snapshot status`. Unlike etcdutl 3.7, etcdctl counts all entries of the database as keys, prints
/// no version, and draws its table in ASCII.
pub(super) fn status(global: &Global, filenames: &[PathBuf]) -> Result<(), Failure> {
    let format = Format::parse(&global.write_out)?;
    let status = utl::SnapshotStatus::read(filenames)?;
    let text = format.render(&status.columns(status.entries))?;
    let text = text.replace('─', "-").replace('│', "|").replace(|c: char| !c.is_ascii(), "+");
    cli::write(text.as_bytes())
}
