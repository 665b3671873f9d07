//! The command line.

use std::ffi::OsString;
use std::path::PathBuf;
use std::process::ExitCode;
use std::time::Duration;

use castd_actors::EtcdVersion;
use clap::{Args, Parser, Subcommand};
use clap_complete::Shell;

use crate::cli::{self, parse_go_duration};

/// Works on backups, and on data directories of members that do not run.
#[derive(Debug, Parser)]
#[command(name = "castutl", disable_help_subcommand = false, subcommand_value_name = "command")]
pub(super) struct Cli {
    /// Set the output format (fields, json, protobuf, simple, table).
    #[arg(short, long, global = true, default_value = "simple", value_name = "string")]
    pub(super) write_out: String,
    /// Time to wait for a running member to exit, 0 to wait without a limit.
    #[arg(long, global = true, default_value = "10s", value_name = "duration", value_parser = parse_go_duration)]
    pub(super) timeout: Duration,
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
        /// A snapshot, or the database of an etcd that does not run.
        filename: PathBuf,
        /// Maximum revision to hash (default: latest revision).
        #[arg(long, default_value_t = 0, hide_default_value = true, value_name = "int")]
        rev: i64,
    },
    /// Frees the disk space of compacted revisions.
    Defrag {
        /// Required. The data directory of a member that does not run.
        #[arg(long, value_name = "string")]
        data_dir: PathBuf,
        /// The member's WAL directory, if it has a dedicated one.
        #[arg(long, value_name = "string")]
        wal_dir: Option<PathBuf>,
    },
    /// Checks whether a data directory fits to a version. castd's files are the same for all.
    Migrate {
        /// The data directory of a member that does not run.
        #[arg(long, value_name = "string")]
        data_dir: PathBuf,
        /// Target etcd version. Minimal value 3.5. Format "X.Y", for example 3.6.
        #[arg(long, value_name = "string")]
        target_version: String,
        /// Has no effect: there is nothing to override.
        #[arg(long, hide = true)]
        force: bool,
    },
    /// Writes a data directory with which etcd continues as the same member.
    Export {
        /// The data directory of a castd that does not run.
        #[arg(long, value_name = "string")]
        data_dir: PathBuf,
        /// The member's WAL directory, if it has a dedicated one.
        #[arg(long, value_name = "string")]
        wal_dir: Option<PathBuf>,
        /// The new data directory for etcd.
        #[arg(long, value_name = "string")]
        output: PathBuf,
        /// The etcd that will use it: 3.4 to 3.7.
        #[arg(long, default_value = "3.7", value_name = "string")]
        etcd_version: EtcdVersion,
    },
    /// Prints the version.
    Version,
    /// Generates a completion script.
    Completion {
        /// The shell.
        shell: Shell,
    },
}

#[derive(Debug, Subcommand)]
pub(super) enum SnapshotCommand {
    /// Restores a snapshot to a new data directory.
    Restore(Restore),
    /// Prints hash, revision, keys and size of a snapshot, and checks all of its pages.
    Status {
        /// The snapshot.
        #[arg(value_name = "filename")]
        filenames: Vec<PathBuf>,
    },
}

#[derive(Args, Debug)]
pub(super) struct Restore {
    /// The snapshot.
    #[arg(value_name = "filename")]
    pub(super) filenames: Vec<PathBuf>,
    /// Path to the output data directory.
    #[arg(long, value_name = "string")]
    pub(super) data_dir: Option<PathBuf>,
    /// Path to the WAL directory (use --data-dir if none given).
    #[arg(long, value_name = "string")]
    pub(super) wal_dir: Option<PathBuf>,
    /// Human-readable name for this member.
    #[arg(long, default_value = "default", value_name = "string")]
    pub(super) name: String,
    /// Initial cluster configuration for restore bootstrap.
    #[arg(long, default_value = "default=http://localhost:2380", value_name = "string")]
    pub(super) initial_cluster: String,
    /// Initial cluster token for the cluster during restore bootstrap.
    #[arg(long, default_value = "etcd-cluster", value_name = "string")]
    pub(super) initial_cluster_token: String,
    /// List of this member's peer URLs to advertise to the rest of the cluster.
    #[arg(long, default_value = "http://localhost:2380", value_name = "string")]
    pub(super) initial_advertise_peer_urls: String,
    /// Ignore the integrity hash (required if copied from a data directory).
    #[arg(long)]
    pub(super) skip_hash_check: bool,
    /// How much to increase the latest revision after restore.
    #[arg(long, default_value_t = 0, hide_default_value = true, value_name = "uint")]
    pub(super) bump_revision: u32,
    /// Make all history unreadable (required if --bump-revision > 0, disallowed otherwise).
    #[arg(long)]
    pub(super) mark_compacted: bool,
    /// Has no effect: castd does not map its files into memory.
    #[arg(long, default_value_t = 0, hide = true)]
    #[allow(dead_code, reason = "accepted for scripts that set it")]
    pub(super) initial_memory_map_size: u64,
}

/// Parses the command line. Otherwise prints help or an error, and returns the exit code.
pub(super) fn parse(args: impl IntoIterator<Item = OsString>) -> Result<Cli, ExitCode> {
    cli::parse("castutl", args)
}

#[cfg(test)]
#[test]
fn definition_is_valid() {
    <Cli as clap::CommandFactory>::command().debug_assert();
}
