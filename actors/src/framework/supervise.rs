//! Ends the process when an actor panics.
//!
//! Actors are *fail-stop*. After a panic, an actor's state may no longer agree with the raft log.
//! So the process ends, and the next start rebuilds the state from disk. Only WatchHub and
//! PeerTransport catch their own panics and restart. They can do so because their clients and peers
//! reconnect.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

use castd_storage::failure::Failure;

/// A handler for the panic of an actor. Its arguments are the actor's name and the reason. It
/// must not return.
pub type FatalReport = Arc<dyn Fn(&'static str, Failure) + Send + Sync>;

/// Runs `step` for the actor with the name `actor`. If `step` panics, reports the panic through
/// `fatal` and ends the process.
pub fn fail_stop<R>(actor: &'static str, fatal: &FatalReport, step: impl FnOnce() -> R) -> R {
    match catch_unwind(AssertUnwindSafe(step)) {
        Ok(value) => value,
        Err(panic) => {
            fatal(actor, panic_text(panic.as_ref()).into());
            // `fatal` should never return. If it does, abort, so that the actor cannot go on with
            // damaged state.
            std::process::abort()
        }
    }
}

/// The message of a panic.
pub fn panic_text(panic: &(dyn std::any::Any + Send)) -> String {
    if let Some(text) = panic.downcast_ref::<&str>() {
        return (*text).to_owned();
    }
    match panic.downcast_ref::<String>() {
        Some(text) => text.clone(),
        None => "panic without a message".to_owned(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fail_stop_returns_value_of_step() {
        let fatal: FatalReport = Arc::new(|_, _| unreachable!("the step does not panic"));
        assert_eq!(fail_stop("test", &fatal, || 7), 7);
    }

    #[test]
    fn panic_text_keeps_formatted_message() {
        let caught = catch_unwind(|| panic!("revision went back: {}", 3)).unwrap_err();
        assert_eq!(panic_text(caught.as_ref()), "revision went back: 3");
    }
}
