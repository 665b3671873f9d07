//! SIGINT, SIGTERM and SIGHUP end the load, so that the program can still report and clean up.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, LazyLock};
use std::time::{Duration, Instant};

use signal_hook::consts::{SIGHUP, SIGINT, SIGTERM};
use signal_hook::flag::register_conditional_shutdown;
use signal_hook::iterator::Signals;

use crate::error::LoadError;

/// Signals within this time count as one: `timeout` signals both the process and its group.
const REPEAT_TIME: Duration = Duration::from_secs(1);

static IS_REQUESTED: AtomicBool = AtomicBool::new(false);

static IS_UNHANDLED: LazyLock<Arc<AtomicBool>> = LazyLock::new(|| Arc::new(AtomicBool::new(true)));

/// Lets SIGINT and SIGTERM end process 1 of a container, for which the kernel drops signals without a handler.
pub(crate) fn end_process_one() {
    if std::process::id() == 1 {
        for signal in [SIGINT, SIGTERM] {
            register_conditional_shutdown(signal, 128 + signal, Arc::clone(&IS_UNHANDLED))
                .expect("the signal may have a handler");
        }
    }
}

/// Undoes [`end_process_one`] once the command handles both signals.
pub(crate) fn mark_handled() {
    IS_UNHANDLED.store(false, Ordering::SeqCst);
}

/// From now on the first signal sets [`is_requested`], and a later one ends the process.
pub(crate) fn catch() -> Result<(), LoadError> {
    let mut signals = Signals::new([SIGINT, SIGTERM]).map_err(LoadError::Runtime)?;
    mark_handled();
    // `nohup` asks for the run to outlast its terminal.
    if !is_ignored(SIGHUP) {
        signals.add_signal(SIGHUP).map_err(LoadError::Runtime)?;
    }
    std::thread::spawn(move || {
        let mut first = None;
        for signal in signals.forever() {
            IS_REQUESTED.store(true, Ordering::Relaxed);
            if first.get_or_insert_with(Instant::now).elapsed() > REPEAT_TIME && signal != SIGHUP {
                std::process::exit(128 + signal);
            }
        }
    });
    Ok(())
}

fn is_ignored(signal: i32) -> bool {
    let status = procfs::process::Process::myself().and_then(|process| process.status());
    status.is_ok_and(|status| status.sigign & (1 << (signal - 1)) != 0)
}

pub(crate) fn is_requested() -> bool {
    IS_REQUESTED.load(Ordering::Relaxed)
}
