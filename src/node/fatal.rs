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

/// Logs why an actor has failed, and ends the process.
#[derive(Clone)]
pub(super) struct Fatal {
    disk: Arc<DiskSpace>,
    owns_process: bool,
}

impl Fatal {
    pub(super) fn new(config: &Config, owns_process: bool) -> Self {
        Self { disk: Arc::new(DiskSpace::new(config)), owns_process }
    }

    pub(super) fn panic_report(&self) -> FatalReport {
        let fatal = self.clone();
        Arc::new(move |actor, failure| fatal.end_process(actor, failure))
    }

    pub(super) fn end_process(&self, actor: &'static str, failure: Failure) -> ! {
        let Failure { reason, is_disk_full } = failure;
        let advice = is_disk_full.then(|| self.disk.advice());
        let log = || {
            tracing::error!(target: FATAL, actor, error = reason, advice, "actor failed; exiting");
        };
        if self.owns_process && tracing::event_enabled!(target: FATAL, tracing::Level::ERROR) {
            log();
        } else {
            let advice = advice.as_ref().map(|text| format!("; {text}")).unwrap_or_default();
            log_and_print(log, &format!("castd: {actor} failed; exiting: {reason}{advice}\n"));
        }
        std::process::exit(1);
    }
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
