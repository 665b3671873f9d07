//! `castctl`, the counterpart of `etcdctl`: a client for the command line.
//!
//! Commands, flags, variables, output and exit codes are those of etcdctl 3.7. Errors add what can be
//! done about them. `top`, `limit` and the commands in `undo` are castd's own.

#![forbid(unsafe_code)]
// These macros panic if their output is closed or full.
#![warn(clippy::print_stderr, clippy::print_stdout)]

mod args;
mod check;
mod connect;
mod diagnose;
mod endpoint;
mod fields;
mod help;
mod https_proxy;
mod json;
mod keys;
mod lease;
mod limit;
mod locks;
mod maintenance;
mod member;
mod mirror;
mod offline;
mod print;
mod snapshot;
mod top;
mod txn;
mod undo;
mod users;
mod watch;

use std::ffi::OsString;
use std::process::ExitCode;

use args::{Cli, Command, Global, Snapshot};
use castd_client::ClientOptions;
use castd_common::cli::{self, Failure, Format, non_empty};
use castd_common::logging::{self, Level, LogConfig};
use castd_common::{errln, outln};
use clap::{Args, CommandFactory};
use connect::{Connection, Servers};
pub use offline::{OfflineCommand, RunOffline};
use print::Printer;

/// What every command needs.
struct Context {
    servers: Servers,
    connection: Connection,
    printer: Printer,
    /// Whether `--command-timeout` is given: some commands have no timeout otherwise.
    has_timeout: bool,
}

impl Context {
    async fn new(global: &Global) -> Result<Self, Failure> {
        let printer = Printer { format: Format::parse(&global.write_out)?, hex: global.hex };
        let servers = Servers::new(global).await?;
        let connection = servers.connect()?;
        if servers.options.credentials.is_some() {
            connection.log_in().await?;
        }
        Ok(Self { servers, connection, printer, has_timeout: global.command_timeout.is_some() })
    }
}

/// How castctl would connect to these endpoints, with the certificates and the user of its variables.
///
/// # Errors
/// When a variable or a file is invalid.
pub async fn client_options(endpoints: &str) -> Result<ClientOptions, Failure> {
    let cli: Cli = cli::try_parse(vec!["castctl".into()])
        .map_err(|error| Failure::bad_arguments(error.to_string()))?;
    let endpoints = endpoints.split(',').map(str::to_owned).collect();
    Ok(Servers::new(&Global { endpoints, discovery_srv: None, ..cli.global }).await?.options)
}

/// The definition of the command line.
pub fn command() -> clap::Command {
    Cli::command()
}

/// Runs the command line. `prepare_archiver` is called inside the runtime, before `archive run`.
/// `tune_process` is left out if the command may run a user's program, which would inherit its settings.
pub fn run(
    args: Vec<OsString>,
    run_offline: RunOffline,
    prepare_archiver: fn(),
    tune_process: fn(),
) -> ExitCode {
    let parsed = cli::parse("castctl", args);
    // Also after an error: most commands and flags of the v2 API are unknown here.
    let is_backup = matches!(parsed, Ok(Cli { command: Some(Command::Backup(_)), .. }));
    if !is_backup && std::env::var_os("ETCDCTL_API").is_some_and(|api| api == "2") {
        errln!(
            "Warning: ETCDCTL_API=2 is ignored: castctl uses the v3 API, which has other keys. For \
             the v2 API, use etcdctl 3.4 or 3.5, or /v2/keys over HTTP, and start castd with \
             --enable-v2."
        );
    }
    let mut cli: Cli = match parsed {
        Ok(cli) => cli,
        Err(exit) => return exit,
    };
    if !matches!(cli.command, Some(Command::Lock { .. } | Command::Watch(_))) {
        tune_process();
    }
    // The archiver's HTTPS_PROXY is meant for its bucket.
    cli.global.ignores_https_proxy =
        matches!(&cli.command, Some(Command::Undo(it)) if it.is_archiver());
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build();
    cli::finish(runtime.map_err(Failure::from).and_then(|runtime| {
        let global = cli.global.clone();
        let is_silent = diagnose::hides_symptoms(&cli);
        let result = runtime.block_on(execute(cli, run_offline, prepare_archiver));
        let result = result
            .map_err(|failure| runtime.block_on(diagnose::with_cause(failure, global, is_silent)));
        // Do not wait for a thread that reads standard input.
        runtime.shutdown_background();
        result
    }))
}

async fn execute(cli: Cli, run_offline: RunOffline, prepare_archiver: fn()) -> Result<(), Failure> {
    let global = &cli.global;
    if global.debug {
        let log = LogConfig { level: Level::Debug, ..LogConfig::early() };
        logging::init(&log).map_err(|error| Failure::new(1, error.to_string()))?;
    }
    let Some(command) = cli.command.or(cli.version.then_some(Command::Version)) else {
        outln!("{}", Cli::command().render_help())?;
        return Ok(());
    };
    let offline = |command| tokio::task::spawn_blocking(move || run_offline(command));
    match command {
        Command::Get(options) => keys::get(global, &options).await,
        Command::Put(options) => keys::put(global, &options).await,
        Command::Del(options) => keys::delete(global, &options).await,
        Command::Txn { interactive, args } => txn::run(global, interactive, &args).await,
        Command::Watch(options) => watch::run(global, options).await,
        Command::Compaction { physical, args } => keys::compact(global, physical, &args).await,
        Command::Lease { command } => lease::run(global, command).await,
        Command::Member { command } => member::member(global, command).await,
        Command::Endpoint { cluster, command } => {
            endpoint::endpoint(global, cluster, command).await
        }
        Command::Alarm { command } => maintenance::alarm(global, command).await,
        Command::Defrag { cluster, data_dir, wal_dir } => match non_empty(data_dir.as_ref()) {
            Some(dir) => {
                let timeout = global.command_timeout.unwrap_or(connect::COMMAND_TIMEOUT);
                offline(OfflineCommand::Defrag { data_dir: dir.clone(), wal_dir, timeout }).await?
            }
            None => maintenance::defragment(global, cluster).await,
        },
        Command::Backup(options) => offline(OfflineCommand::Backup(options)).await?,
        Command::MoveLeader { args } => maintenance::move_leader(global, &args).await,
        Command::Upgrade { target_version } => maintenance::upgrade(global, target_version).await,
        Command::Snapshot { command } => match command {
            Snapshot::Save { args } => snapshot::snapshot(global, &args).await,
            Snapshot::Restore(options) => offline(OfflineCommand::Restore(options)).await?,
            Snapshot::Status { args } => {
                offline(OfflineCommand::Status(args, Format::parse(&global.write_out)?)).await?
            }
        },
        Command::Downgrade { command } => maintenance::downgrade(global, command).await,
        Command::MakeMirror(options) => mirror::run(global, options).await,
        Command::Lock { ttl, args } => locks::lock(global, ttl, &args).await,
        Command::Elect { listen, args } => locks::elect(global, listen, &args).await,
        Command::Auth { command } => users::auth(global, command).await,
        Command::User { command } => users::user(global, command).await,
        Command::Role { command } => users::role(global, command).await,
        Command::Check { command } => check::run(global, command).await,
        Command::Top(options) => top::run(global, &options).await,
        Command::Limit { command } => limit::run(global, command).await,
        Command::Undo(command) => {
            if command.is_archiver() {
                prepare_archiver();
            }
            undo::run(global, command).await
        }
        Command::Version => cli::print_version("ctl"),
        Command::Completion { shell } => cli::print_completion(shell, Cli::command(), "castctl"),
        Command::Options => {
            let command =
                Global::augment_args(clap::Command::new("castctl").disable_help_flag(true));
            let command = command.mut_args(|flag| flag.hide(false).hide_env(true));
            outln!("{}", command.help_template("{options}").render_help())?;
            Ok(())
        }
    }
}
