//! Shows supervisors that a member is still starting, with a thread that lives until the member
//! serves clients.
//!
//! The thread extends systemd's timeout while the start makes progress. The health check of a
//! container looks for the thread's name, because a starting member answers no request.

use std::sync::mpsc::{Receiver, RecvTimeoutError, SyncSender, sync_channel};
use std::time::{Duration, Instant};
use std::{io, thread};

use castd_actors::{ActorSystem, LogIndex, MemberId};
use castd_common::os::extend_start_timeout;

pub(super) const THREAD_NAME: &str = "starting";

const CHECK_INTERVAL: Duration = Duration::from_millis(500);

/// A start may stall for as long as it has lasted, within these limits.
const STALL_MIN: Duration = Duration::from_secs(5);
const STALL_MAX: Duration = Duration::from_secs(90);

/// Tells whether the start has made progress since the last call.
type ProgressCheck = Box<dyn FnMut() -> bool + Send>;

/// The start ends when the last clone is dropped.
#[derive(Clone)]
pub(super) struct Startup(SyncSender<ProgressCheck>);

impl Startup {
    pub(super) fn begin() -> io::Result<Self> {
        let (sender, checks) = sync_channel(4);
        thread::Builder::new().name(THREAD_NAME.into()).spawn(move || report_progress(&checks))?;
        Ok(Self(sender))
    }

    /// From now on, the start makes progress whenever the calling thread uses CPU time. A thread
    /// that hangs on its disk uses none.
    pub(super) fn follow_this_thread(&self) {
        let mut clock = 0;
        let mut last = None;
        // SAFETY: the calling thread exists, and `clock` is valid for a write.
        unsafe { libc::pthread_getcpuclockid(libc::pthread_self(), &raw mut clock) };
        self.follow(move || {
            let now = read_clock(clock);
            let has_run = now != last;
            last = now;
            has_run
        });
    }

    /// From now on, the start makes progress while entries are applied, or while the member has a
    /// leader, which may be sending a snapshot.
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
        self.0.send(Box::new(has_progressed)).expect("the thread outlives its senders");
    }
}

fn report_progress(checks: &Receiver<ProgressCheck>) {
    let started = Instant::now();
    let mut has_progressed: ProgressCheck = Box::new(|| false);
    loop {
        match checks.recv_timeout(CHECK_INTERVAL) {
            Ok(next) => has_progressed = next,
            Err(RecvTimeoutError::Timeout) if has_progressed() => {
                extend_start_timeout(started.elapsed().clamp(STALL_MIN, STALL_MAX));
            }
            Err(RecvTimeoutError::Timeout) => {}
            Err(RecvTimeoutError::Disconnected) => return,
        }
    }
}

/// The CPU time of a thread's clock. `None` once that thread has ended.
fn read_clock(clock: libc::clockid_t) -> Option<Duration> {
    let mut time = libc::timespec { tv_sec: 0, tv_nsec: 0 };
    // SAFETY: `time` is valid for a write, and an invalid clock is only an error.
    let result = unsafe { libc::clock_gettime(clock, &raw mut time) };
    (result == 0).then(|| Duration::new(time.tv_sec as u64, time.tv_nsec as u32))
}
