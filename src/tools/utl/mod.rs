//! `castutl`, the counterpart of `etcdutl`. It works on backups, and on the data directories of
//! stopped members.
//!
//! Commands, flags, output and exit codes match etcdutl 3.7. The `backup` command comes from
//! etcdutl 3.5. `export`, `lift-quarantine` and `snapshot save` exist only in castd.

mod args;
mod backup;
mod export;
mod save;
mod snapshot;
mod stopped_member;

use std::ffi::OsString;
use std::process::ExitCode;

use args::{Command, SnapshotCommand};
use castd_common::outln;
use clap::CommandFactory;

pub(super) use backup::backup;
pub(super) use snapshot::{SnapshotStatus, restore};
pub(super) use stopped_member::StoppedMember;

use castd_common::cli::{self, Failure, Format};
use castd_common::logging::{self, LogConfig, Output};

/// Runs the command line.
pub fn run(args: impl IntoIterator<Item = OsString>) -> ExitCode {
    crate::memory::disable_huge_pages();
    match args::parse(args) {
        Ok(cli) => cli::finish(with_log(|| execute(cli))),
        Err(exit) => exit,
    }
}

/// Runs `command` with logging to standard error.
pub(super) fn with_log(command: impl FnOnce() -> Result<(), Failure>) -> Result<(), Failure> {
    let log = LogConfig {
        format: logging::Format::Console,
        outputs: vec![Output::Stderr],
        ..LogConfig::default()
    };
    // The command also works if the logger cannot start.
    let _logger = logging::init(&log);
    command()
}

fn execute(cli: args::Cli) -> Result<(), Failure> {
    // An invalid format is an error only for the commands that print a result.
    let format = Format::parse(&cli.write_out);
    // Without a subcommand, the flag `--version` acts like the subcommand `version`.
    let version_command = cli.version.then_some(Command::Version);
    match cli.command.or(version_command) {
        None => {
            outln!("{}", args::Cli::command().render_help())?;
            Ok(())
        }
        Some(Command::Snapshot { command: None }) => {
            let mut command = args::Cli::command();
            let snapshot = command.find_subcommand_mut("snapshot").expect("it is defined");
            outln!("{}", snapshot.render_help())?;
            Ok(())
        }
        Some(Command::Snapshot { command: Some(SnapshotCommand::Status { filenames }) }) => {
            snapshot::status(&filenames, format?)
        }
        Some(Command::Snapshot { command: Some(SnapshotCommand::Restore(options)) }) => {
            restore(&options)
        }
        Some(Command::Snapshot {
            command: Some(SnapshotCommand::Save { filename, data_dir, wal_dir, salvage }),
        }) => {
            let member = StoppedMember::new(&data_dir, wal_dir.as_ref());
            if salvage { save::salvage(&member, &filename) } else { save::save(&member, &filename) }
        }
        Some(Command::Backup(options)) => backup(&options),
        Some(Command::Hashkv { filename, rev }) => snapshot::hashkv(&filename, rev, format?),
        Some(Command::Defrag { data_dir, wal_dir }) => {
            StoppedMember::new(&data_dir, wal_dir.as_ref()).defragment(cli.timeout)
        }
        Some(Command::Migrate { data_dir, wal_dir, target_version, force: _ }) => {
            StoppedMember::new(&data_dir, wal_dir.as_ref()).migrate(&target_version)
        }
        Some(Command::Export(options)) => export::export(&options, cli.timeout),
        Some(Command::LiftQuarantine { data_dir }) => {
            StoppedMember::new(&data_dir, None).lift_quarantine(cli.timeout)
        }
        Some(Command::Version) => cli::print_version("utl"),
        Some(Command::Completion { shell }) => {
            cli::print_completion(shell, args::Cli::command(), "castutl")
        }
    }
}
