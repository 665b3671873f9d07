//! Tells systemd and container health checks that a member is still starting. A dedicated thread
//! does this, and exits once the member serves clients.
//!
//! The thread extends systemd's start timeout for as long as the start makes progress. It also
//! serves as a marker for a container's health check: a starting member answers no requests yet, so
//! the check looks in `/proc` for this thread's name.

use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, sync_channel};
use std::time::{Duration, Instant};
use std::{io, thread};

use castd_actors::actor_system::ActorSystem;
use castd_common::os::extend_start_timeout;
use castd_storage::{LogIndex, MemberId};

pub(crate) const THREAD_NAME: &str = "starting";

const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// Whenever the start makes progress, systemd's timeout is extended by the time that the start has
/// taken so far, but by at least `STALL_MIN` and at most `STALL_MAX`.
const STALL_MIN: Duration = Duration::from_secs(5);
const STALL_MAX: Duration = Duration::from_secs(90);

/// Tells whether the start has made progress since the last call.
type ProgressCheck = Box<dyn FnMut() -> bool + Send>;

/// A handle to the thread that reports the progress of the start. The thread exits when the last
/// clone of the handle is dropped. The default has no thread, and reports nothing.
#[derive(Clone, Default)]
pub(super) struct Startup {
    /// Sends the thread a new progress check, which replaces the current check.
    checks: Option<SyncSender<ProgressCheck>>,
}

impl Startup {
    /// Starts the thread that reports the progress of the member's start.
    pub(super) fn begin() -> io::Result<Self> {
        let (sender, checks) = sync_channel(4);
        let builder = thread::Builder::new().name(THREAD_NAME.into());
        builder.spawn(move || report_progress(&checks))?;
        Ok(Self { checks: Some(sender) })
    }

    /// From now on, the start counts as making progress while the calling thread uses CPU time. A
    /// thread that is blocked on a hung disk uses no CPU time.
    pub(super) fn follow_this_thread(&self) {
        let mut clock = 0;
        let mut last_cpu_time = None;
        // SAFETY: the calling thread exists, and `clock` is valid for a write.
        unsafe { libc::pthread_getcpuclockid(libc::pthread_self(), &raw mut clock) };
        self.follow(move || {
            let cpu_time = read_clock(clock);
            let has_run = cpu_time != last_cpu_time;
            last_cpu_time = cpu_time;
            has_run
        });
    }

    /// From now on, the start counts as making progress while the member applies entries or knows a
    /// leader. Knowing a leader is enough because the leader may be sending a snapshot, and no
    /// entries are applied during that time.
    pub(super) fn follow_raft(&self, actors: ActorSystem) {
        let mut applied = LogIndex::ZERO;
        self.follow(move || {
            let status = actors.raft_status();
            let has_applied = status.applied != applied;
            applied = status.applied;
            has_applied || status.leader != MemberId::NONE
        });
    }

    fn follow(&self, has_progressed: impl FnMut() -> bool + Send + 'static) {
        let Some(checks) = &self.checks else { return };
        checks.send(Box::new(has_progressed)).expect("the thread outlives its senders");
    }
}

/// The main loop of the thread that reports startup progress. Periodically calls the most recently
/// received check, and extends systemd's timeout if the check reports progress.
fn report_progress(checks: &Receiver<ProgressCheck>) {
    let started = Instant::now();
    let mut has_progressed: ProgressCheck = Box::new(|| false);
    loop {
        match checks.recv_timeout(CHECK_INTERVAL) {
            Ok(new_check) => has_progressed = new_check,
            Err(RecvTimeoutError::Timeout) if has_progressed() => {
                extend_start_timeout(started.elapsed().clamp(STALL_MIN, STALL_MAX));
            }
            Err(RecvTimeoutError::Timeout) => {}
            Err(RecvTimeoutError::Disconnected) => return,
        }
    }
}

/// Reads a thread's CPU-time clock. Returns `None` once that thread has ended.
fn read_clock(clock: libc::clockid_t) -> Option<Duration> {
    let mut time = libc::timespec { tv_sec: 0, tv_nsec: 0 };
    // SAFETY: `time` is valid for a write. An invalid clock id only makes the call return an error.
    let result = unsafe { libc::clock_gettime(clock, &raw mut time) };
    (result == 0).then(|| Duration::new(time.tv_sec as u64, time.tv_nsec as u32))
}
