//! The command-line arguments of `castutl`.

use std::ffi::OsString;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use castd_common::cli::{self, Backup, Restore, ignored_arguments, parse_go_duration};
use castd_storage::EtcdVersion;
use clap::{Args, Parser, Subcommand};
use clap_complete::Shell;

/// Works on backups, and on data directories of stopped members.
#[derive(Debug, Parser)]
#[command(name = "castutl", infer_subcommands = true, subcommand_value_name = "command")]
pub(super) struct Cli {
    /// How results are printed: simple, table, json, fields or protobuf.
    #[arg(short, long, global = true, default_value = "simple", value_name = "string")]
    pub(super) write_out: String,
    /// How long to wait for a running member to exit. 0 means no limit.
    #[arg(long, global = true, default_value = "10s", value_name = "duration", value_parser = parse_go_duration)]
    pub(super) timeout: Duration,
    /// Print the version.
    #[arg(long)]
    pub(super) version: bool,
    #[command(subcommand)]
    pub(super) command: Option<Command>,
}

#[derive(Debug, Subcommand)]
pub(super) enum Command {
    /// Manages snapshots of castd and etcd.
    Snapshot {
        #[command(subcommand)]
        command: Option<SnapshotCommand>,
    },
    /// Prints the hash of the history in a snapshot.
    Hashkv {
        /// A snapshot, or the database file of a stopped etcd member.
        filename: PathBuf,
        /// The last revision that the hash covers; 0 for the newest.
        #[arg(long, default_value_t = 0, hide_default_value = true, value_name = "int")]
        rev: i64,
    },
    /// Frees the disk space of compacted revisions.
    #[command(arg = ignored_arguments())]
    Defrag {
        /// Required. The data directory of a stopped member.
        #[arg(long, value_name = "string")]
        data_dir: PathBuf,
        /// The member's WAL directory, if it has a dedicated one.
        #[arg(long, value_name = "string")]
        wal_dir: Option<PathBuf>,
    },
    /// Only checks a data directory: castd needs no migration. To run an older etcd, use export.
    #[command(arg = ignored_arguments())]
    Migrate {
        /// The member's data directory.
        #[arg(long, value_name = "string")]
        data_dir: PathBuf,
        /// The member's WAL directory, if it has a dedicated one.
        #[arg(long, value_name = "string")]
        wal_dir: Option<PathBuf>,
        /// The target version of etcd, as X.Y: 3.5 or later.
        #[arg(long, value_name = "string")]
        target_version: String,
        /// Has no effect, because there is no migration to force.
        #[arg(long, hide = true)]
        force: bool,
    },
    /// Converts a member's data to etcd's format, so that etcd can run as the same member.
    Export(Export),
    /// Lets a quarantined member serve its data again.
    LiftQuarantine {
        /// Required. The data directory of a stopped member.
        #[arg(long, value_name = "string")]
        data_dir: PathBuf,
    },
    /// Copies a member's data directory, even while the member is running.
    Backup(Backup),
    /// Prints the version.
    #[command(arg = ignored_arguments())]
    Version,
    /// Generates a completion script.
    Completion {
        /// The shell for which to generate the script.
        shell: Shell,
    },
}

#[derive(Debug, Subcommand)]
pub(super) enum SnapshotCommand {
    /// Saves a snapshot from a member's files, even while the member is running.
    Save {
        /// The file to write.
        filename: PathBuf,
        /// Required. The member's data directory.
        #[arg(long, value_name = "string")]
        data_dir: PathBuf,
        /// The member's WAL directory, if it has a dedicated one.
        #[arg(long, value_name = "string")]
        wal_dir: Option<PathBuf>,
        /// Save what damaged files still have. Exits with 3 if keys or writes are or may be lost.
        #[arg(long)]
        salvage: bool,
    },
    /// Restores a snapshot to a new data directory.
    Restore(Restore),
    /// Prints a snapshot's hash, revision, key count and size, and checks its pages and SHA-256.
    #[command(alias = "s")]
    Status {
        /// The snapshot.
        #[arg(value_name = "filename")]
        filenames: Vec<PathBuf>,
    },
}

#[derive(Args, Debug)]
pub(super) struct Export {
    /// The data directory of a stopped castd member.
    #[arg(long, value_name = "string")]
    pub(super) data_dir: PathBuf,
    /// The member's WAL directory, if it has a dedicated one.
    #[arg(long, value_name = "string")]
    pub(super) wal_dir: Option<PathBuf>,
    /// The new data directory for etcd.
    #[arg(long, value_name = "string", required_unless_present = "in_place")]
    pub(super) output: Option<PathBuf>,
    /// Write etcd's files to --data-dir and --wal-dir instead of --output. castd's files are kept.
    #[arg(long)]
    pub(super) in_place: bool,
    /// The etcd version to export for: 3.4 to 3.7. If the cluster version is lower, it is kept.
    #[arg(long, default_value = "3.7", value_name = "string")]
    pub(super) etcd_version: EtcdVersion,
}

/// Parses the command line. If the arguments are invalid or ask for help, prints the error or the
/// help, and returns the exit code as `Err`.
pub(super) fn parse(args: impl IntoIterator<Item = OsString>) -> Result<Cli, ExitCode> {
    cli::parse("castutl", args)
}

#[cfg(test)]
#[test]
fn definition_is_valid() {
    <Cli as clap::CommandFactory>::command().debug_assert();
}
