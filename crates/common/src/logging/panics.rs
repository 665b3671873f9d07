//! Reports panics without waiting long for a blocked output.

use std::backtrace::{Backtrace, BacktraceStatus};
use std::io::Write;

use crossbeam_channel::bounded;

use super::Logger;
use super::queue::FLUSH_TIMEOUT;

/// Replaces the default hook, which would block on a full pipe, so that the process never ends.
pub(super) fn install_hook(logger: Logger) {
    std::panic::set_hook(Box::new(move |panic| {
        let thread = std::thread::current();
        let mut text = format!("thread '{}' {panic}\n", thread.name().unwrap_or("<unnamed>"));
        let backtrace = Backtrace::capture();
        if backtrace.status() == BacktraceStatus::Captured {
            text += &format!("stack backtrace:\n{backtrace}");
        }
        logger.flush();
        print_with_timeout(&text);
    }));
}

fn print_with_timeout(text: &str) {
    let print = |text: &str| drop(std::io::stderr().write_all(text.as_bytes()));
    let (printed, answer) = bounded::<()>(0);
    let copy = text.to_owned();
    let spawned = std::thread::Builder::new().spawn(move || {
        print(&copy);
        drop(printed);
    });
    if spawned.is_err() {
        // A lack of threads may be the cause of the panic.
        print(text);
    }
    let _ = answer.recv_timeout(FLUSH_TIMEOUT);
}
