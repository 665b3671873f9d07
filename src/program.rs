//! The entry point of the `castd` program. It runs a member or a proxy, or one of the commands
//! `castd health` and `castd check`.

use std::process::ExitCode;

use castd_common::logging::{self, FATAL};
use castd_common::{cli, errln, outln};

use crate::config::{self, Config, Exit, Outcome};
use crate::migration::MigrationError;
use crate::migration::both_data::describe_both;
use crate::node::{self, RunError, StopReason};
use crate::tools::{check, health};

const DEFAULT_URL: &str = "http://127.0.0.1:2379";

/// Runs the command that the process's arguments specify. The global allocator must be
/// [`Allocator`](crate::allocator::Allocator) or mimalloc.
pub fn run() -> ExitCode {
    // As process 1 of a container, the program would otherwise ignore SIGINT and SIGTERM.
    castd_common::signals::end_process_one_on_signals();
    crate::memory::disable_huge_pages();
    let mut args = std::env::args_os().skip(1).map(|arg| arg.to_string_lossy().into_owned());
    match args.next().as_deref() {
        Some("health") => return health(args.next().as_deref().unwrap_or(DEFAULT_URL)),
        Some(command) if crate::proxy::is_command(command) => {
            return crate::proxy::run(std::env::args_os());
        }
        Some("check") => return check(),
        _ => {}
    }
    match config::load(std::env::args_os(), std::env::vars_os()) {
        Outcome::Run(config) => serve(*config),
        Outcome::Exit(exit) => print_and_exit(&exit),
    }
}

/// Runs `castd health`. `target` is the URL of a member, or `--container`.
fn health(target: &str) -> ExitCode {
    let (name, result) = match target {
        "--container" => {
            let result = match health::probe_container() {
                Some(member_health) => member_health,
                None => health::probe_without_member().map_err(|error| error.to_string()),
            };
            ("the container", result)
        }
        url => (url, health::probe(url)),
    };
    match result {
        Ok(response) => cli::finish(outln!("{response}")),
        Err(reason) => {
            errln!("{name} is unhealthy: {reason}");
            ExitCode::FAILURE
        }
    }
}

/// Runs `castd check`, and prints its report.
fn check() -> ExitCode {
    // `load` expects the program's name as the first argument, which only selects the help.
    // After `skip(1)`, the word `check` is in that position.
    let config = match config::load(std::env::args_os().skip(1), std::env::vars_os()) {
        Outcome::Run(config) => config,
        Outcome::Exit(exit) => return print_and_exit(&exit),
    };
    let report = actix::System::new().block_on(check::check(&config));
    let printed = cli::finish(outln!("{report}"));
    if report.is_ok() { printed } else { ExitCode::FAILURE }
}

/// Prints the output of a command line that starts no member, such as `--help` or an invalid flag.
/// Returns the exit code.
fn print_and_exit(exit: &Exit) -> ExitCode {
    if let Err(failure) = cli::write(exit.stdout.as_bytes()) {
        return cli::finish(Err(failure));
    }
    cli::write_error(&exit.stderr);
    if !exit.notices.is_empty()
        && let Ok(logger) = logging::init(&exit.log)
    {
        for notice in &exit.notices {
            logger.write(notice);
        }
    }
    ExitCode::from(exit.code)
}

/// Runs a member until it stops.
fn serve(config: Config) -> ExitCode {
    let logger = match logging::init_for_server(&config.log) {
        Ok(logger) => logger,
        Err(error) => {
            errln!("{error}");
            return ExitCode::FAILURE;
        }
    };
    for notice in &config.notices {
        logger.write(notice);
    }
    if castd_build::IS_UNOPTIMISED {
        tracing::warn!("this is an unoptimised build: use --release to measure or deploy castd");
    }
    let snap_dir = config.snap_dir();
    let wal_dir = config.wal_dir();
    // The system outlives the exit by a signal, because dropping it waits for blocking tasks.
    let system = actix::System::new();
    let stopped = system.block_on(node::run(config));
    logger.flush();
    match stopped {
        Ok(StopReason::Signal(signal)) => exit_by_signal(signal),
        Ok(StopReason::Removed) => ExitCode::SUCCESS,
        Err(error) => {
            let error = match error {
                RunError::Migration(MigrationError::Both(_)) => describe_both(&snap_dir, &wal_dir),
                error => error.to_string(),
            };
            tracing::error!(target: FATAL, %error, "castd failed");
            ExitCode::FAILURE
        }
    }
}

/// Ends the process by raising `signal` again with its default action, because the parent process
/// expects to see that the signal has killed the process.
fn exit_by_signal(signal: i32) -> ExitCode {
    // A build that is instrumented for profile-guided optimization (`packaging/optimize`) must end
    // with `exit`, because `exit` writes the profile. `black_box` stops the compiler from
    // optimizing this check away. The instrumented and the final build must have the same control
    // flow, or the compiler would discard the profile of this function.
    let is_instrumented = std::hint::black_box(cfg!(instrumented));
    // Process 1 of a container cannot be ended this way, because signals have no default action for
    // it. It exits with code 0 instead, as etcd does. It calls `exit` directly, because returning
    // would wait for DNS lookups that are still running.
    if std::process::id() == 1 || is_instrumented {
        std::process::exit(0);
    }
    // This call ends the process. It returns only if the signal has no default action.
    let _ = signal_hook::low_level::emulate_default_handler(signal);
    ExitCode::FAILURE
}
