//! Thread priority.

/// Adds to the nice value of this thread, which the threads that it starts inherit.
#[cfg(target_os = "linux")]
pub fn lower_priority(nice: i32) {
    if let Err(error) = rustix::process::nice(nice) {
        let thread = std::thread::current();
        tracing::warn!(thread = thread.name(), %error, "a thread runs at normal priority");
    }
}

/// Does nothing: outside of Linux the nice value belongs to the whole process.
#[cfg(not(target_os = "linux"))]
pub fn lower_priority(_nice: i32) {}
