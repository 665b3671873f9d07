//! SIGINT and SIGTERM for process 1 of a container, for which the kernel drops signals without a handler.

use std::io;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, LazyLock};

use signal_hook::consts::{SIGINT, SIGTERM};
use signal_hook::flag::register_conditional_shutdown;
use tokio::signal::unix::{Signal, SignalKind};

/// Each signal, and whether it still ends the process.
static IS_FATAL: LazyLock<[(i32, Arc<AtomicBool>); 2]> =
    LazyLock::new(|| [SIGINT, SIGTERM].map(|number| (number, Arc::new(AtomicBool::new(true)))));

/// Lets both signals end process 1 like any other process, until the program listens for them.
///
/// # Panics
/// Never: both signals may have handlers.
pub fn end_process_one_on_signals() {
    if std::process::id() == 1 {
        for (number, is_fatal) in &*IS_FATAL {
            register_conditional_shutdown(*number, 128 + number, Arc::clone(is_fatal))
                .expect("the signal may have a handler");
        }
    }
}

/// Listens for a signal, which no longer ends the process.
pub fn signal(kind: SignalKind) -> io::Result<Signal> {
    let listener = tokio::signal::unix::signal(kind)?;
    if let Some((_, is_fatal)) = IS_FATAL.iter().find(|(number, _)| *number == kind.as_raw_value())
    {
        is_fatal.store(false, Ordering::SeqCst);
    }
    Ok(listener)
}
