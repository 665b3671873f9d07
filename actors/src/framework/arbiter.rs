//! Starts named actix arbiters. An arbiter is a thread that several actors share.

use std::ffi::CStr;
use std::io;

use actix::{Arbiter, ArbiterHandle};

/// Threads with an event loop each. Dropping this value stops them, and waits for them.
#[derive(Debug, Default)]
pub struct Arbiters(Vec<Arbiter>);

impl Arbiters {
    /// Starts `count` arbiters, whose threads have this name in `top -H` and in profiles.
    ///
    /// # Errors
    /// When the operating system refuses a thread or a file descriptor.
    pub fn start(&mut self, name: &'static CStr, count: usize) -> io::Result<Vec<ArbiterHandle>> {
        let mut handles = Vec::new();
        for _ in 0..count {
            let arbiter = Arbiter::try_new()?;
            // The name is only for diagnostics, so a failure is ignored.
            arbiter.spawn_fn(move || {
                let _ = rustix::thread::set_name(name);
            });
            handles.push(arbiter.handle());
            self.0.push(arbiter);
        }
        Ok(handles)
    }
}

impl Drop for Arbiters {
    fn drop(&mut self) {
        for arbiter in &self.0 {
            arbiter.stop();
        }
        for arbiter in self.0.drain(..) {
            let _ = arbiter.join();
        }
    }
}
