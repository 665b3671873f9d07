//! Starts named actix arbiters. An arbiter is a thread that several actors share.

use std::ffi::CStr;

use actix::Arbiter;

/// Starts an arbiter whose thread has this name in `top -H` and in profiles.
pub fn named_arbiter(name: &'static CStr) -> Arbiter {
    let arbiter = Arbiter::new();
    // The name is only for diagnostics, so a failure is ignored.
    arbiter.spawn_fn(move || {
        let _ = rustix::thread::set_name(name);
    });
    arbiter
}
