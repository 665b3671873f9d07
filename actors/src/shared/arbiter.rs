//! Arbiters with names.

use std::ffi::CStr;

use actix::Arbiter;

/// Starts an arbiter whose thread has this name in `top -H` and in profiles.
pub fn named_arbiter(name: &'static CStr) -> Arbiter {
    let arbiter = Arbiter::new();
    // The thread also works with actix's name.
    arbiter.spawn_fn(move || rustix::thread::set_name(name).unwrap_or_default());
    arbiter
}
