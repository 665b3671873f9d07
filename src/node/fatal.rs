//! Ends the process when a stateful actor fails. The next start rebuilds the state from disk.

use std::io::Write;
use std::sync::Arc;
use std::thread;
use std::time::Duration;

use castd_actors::framework::FatalReport;
use castd_common::logging::FATAL;
use castd_storage::failure::Failure;

use crate::config::Config;
use crate::data_dir::disk_space::DiskSpace;

/// How long the exit waits for a blocked output, or for the host's exit handlers.
const EXIT_TIMEOUT: Duration = Duration::from_millis(500);

pub(super) fn fatal_report(config: &Config, owns_process: bool) -> FatalReport {
    let disk = DiskSpace::new(config);
    Arc::new(move |actor, Failure { reason, is_disk_full }| {
        let advice = is_disk_full.then(|| disk.advice());
        let log = || {
            tracing::error!(target: FATAL, actor, error = reason, advice, "actor failed; exiting");
        };
        if owns_process && tracing::event_enabled!(target: FATAL, tracing::Level::ERROR) {
            log();
        } else {
            let advice = advice.as_ref().map(|text| format!("; {text}")).unwrap_or_default();
            log_and_print(log, &format!("castd: {actor} failed; exiting: {reason}{advice}\n"));
        }
        std::process::exit(1);
    })
}

/// The exit loses a line that the host's subscriber has buffered, so the line also goes to stderr.
/// Either output may block.
fn log_and_print(log: impl FnOnce(), line: &str) {
    let _ = thread::Builder::new().spawn(|| {
        thread::sleep(EXIT_TIMEOUT);
        signal_hook::low_level::exit(1)
    });
    // Not `eprint!`, whose output a test harness captures.
    let print = || drop(std::io::stderr().write_all(line.as_bytes()));
    thread::scope(|scope| {
        if thread::Builder::new().spawn_scoped(scope, print).is_err() {
            print();
        }
        log();
    });
}
