//! Pacing of the open loop: when calls are due, whatever the server does.
//!
//! tokio's timers have a resolution of 1 ms, which is longer than many calls take. A kernel
//! timer wakes one task of the thread when the next call is due.

use std::cell::Cell;
use std::io;
use std::rc::Rc;
use std::time::{Duration, Instant};

use rustix::fd::OwnedFd;
use rustix::time::{
    Itimerspec, TimerfdClockId, TimerfdFlags, TimerfdTimerFlags, Timespec, timerfd_create,
    timerfd_settime,
};
use tokio::io::Interest;
use tokio::io::unix::AsyncFd;
use tokio::sync::Semaphore;

use super::Shape;

/// Calls that become due at once, at most: a delayed generator catches up in steps.
const BURST_MAX: u64 = 1 << 20;

/// Longer than any run.
const NEVER: Duration = Duration::from_hours(100 * 365 * 24);

/// Calls at a given rate.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct Schedule {
    start: Instant,
    rate: f64,
    shape: Shape,
}

impl Schedule {
    /// `rate` calls a second, the first one at `start`.
    pub(super) fn new(start: Instant, rate: f64) -> Self {
        Self { start, rate, shape: Shape::default() }
    }

    pub(super) fn with_shape(self, shape: Shape) -> Self {
        Self { shape, ..self }
    }

    /// When call number `call` is due, counted from 0.
    fn due_at(&self, call: u64) -> Instant {
        if self.rate == 0.0 {
            return self.start + NEVER;
        }
        let seconds = self.shape.seconds_until(call as f64 / self.rate);
        self.start + Duration::from_nanos((seconds * 1e9).round() as u64)
    }

    /// Number of calls that are due at `now`.
    fn due_by(&self, now: Instant) -> u64 {
        let Some(elapsed) = now.checked_duration_since(self.start) else { return 0 };
        let mut due = (self.shape.area(elapsed.as_secs_f64()) * self.rate) as u64;
        // The product may be too small by rounding.
        while self.due_at(due) <= now {
            due += 1;
        }
        due
    }
}

/// Releases the calls of a schedule to the clients of one thread, in order.
#[derive(Debug)]
pub(super) struct Pacer {
    schedule: Schedule,
    permits: Semaphore,
    released: Cell<u64>,
    taken: Cell<u64>,
}

impl Pacer {
    /// [`Pacer::release_until`] has to run for any call to be released.
    pub(super) fn new(schedule: Schedule) -> Rc<Self> {
        let permits = Semaphore::new(0);
        Rc::new(Self { schedule, permits, released: Cell::new(0), taken: Cell::new(0) })
    }

    /// Waits for the next call. Returns when it was due, or `None` at the end of the run.
    pub(super) async fn next(&self) -> Option<Instant> {
        self.permits.acquire().await.ok()?.forget();
        let call = self.taken.replace(self.taken.get() + 1);
        Some(self.schedule.due_at(call))
    }

    /// Calls that were due and not made, because all clients were waiting for responses.
    pub(super) fn unsent(&self) -> u64 {
        self.released.get() - self.taken.get()
    }

    /// Ends the run early.
    pub(super) fn close(&self) {
        self.permits.close();
    }

    /// Releases calls as they become due, until `end`.
    pub(super) async fn release_until(&self, end: Instant) -> io::Result<()> {
        let timer = Timer::new()?;
        let last_moment = end - Duration::from_nanos(1);
        while !self.permits.is_closed() {
            let now = Instant::now();
            let due = self.schedule.due_by(now.min(last_moment));
            let released = (due - self.released.get()).min(BURST_MAX);
            self.released.set(self.released.get() + released);
            self.permits.add_permits(usize::try_from(released).expect("bounded by BURST_MAX"));
            if now >= end {
                // Idle clients take what has just become due.
                tokio::task::yield_now().await;
                self.permits.close();
                return Ok(());
            }
            timer.wait_until(self.schedule.due_at(self.released.get()).min(end)).await?;
        }
        Ok(())
    }
}

/// A kernel timer with a resolution of nanoseconds.
struct Timer {
    descriptor: AsyncFd<OwnedFd>,
}

impl Timer {
    fn new() -> io::Result<Self> {
        let flags = TimerfdFlags::NONBLOCK | TimerfdFlags::CLOEXEC;
        let descriptor = timerfd_create(TimerfdClockId::Monotonic, flags)?;
        // SAFETY: the descriptor is open, and the `AsyncFd` owns it for as long as it lives.
        let descriptor = unsafe { AsyncFd::register_with_interest(descriptor, Interest::READABLE) };
        Ok(Self { descriptor: descriptor? })
    }

    async fn wait_until(&self, moment: Instant) -> io::Result<()> {
        let wait = moment.saturating_duration_since(Instant::now());
        if wait.is_zero() {
            tokio::task::yield_now().await;
            return Ok(());
        }
        let once = Itimerspec {
            it_interval: Timespec { tv_sec: 0, tv_nsec: 0 },
            it_value: Timespec {
                tv_sec: i64::try_from(wait.as_secs()).unwrap_or(i64::MAX),
                tv_nsec: i64::from(wait.subsec_nanos()),
            },
        };
        timerfd_settime(self.descriptor.get_ref(), TimerfdTimerFlags::empty(), &once)?;
        loop {
            let mut ready = self.descriptor.readable().await?;
            let mut expirations = [0; 8];
            let read =
                ready.try_io(|timer| Ok(rustix::io::read(timer.get_ref(), &mut expirations)?));
            match read {
                Ok(outcome) => return outcome.map(|_| ()),
                Err(_would_block) => {}
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::runtime::block_on;

    #[test]
    fn schedule_counts_due_calls() {
        let start = Instant::now();
        let schedule = Schedule::new(start, 1000.0);
        assert_eq!(schedule.due_at(250), start + Duration::from_millis(250));
        assert_eq!(schedule.due_by(start), 1);
        assert_eq!(schedule.due_by(start + Duration::from_micros(999)), 1);
        assert_eq!(schedule.due_by(start + Duration::from_millis(10)), 11);
        assert_eq!(schedule.due_by(start - Duration::from_millis(1)), 0);
        for rate in [0.7, 3.0, 333.3, 77_777.0] {
            let schedule = Schedule::new(start, rate);
            for call in [0, 1, 2, 10, 999, 123_456] {
                assert_eq!(schedule.due_by(schedule.due_at(call)), call + 1, "{rate} {call}");
            }
        }
    }

    #[test]
    fn pacer_counts_calls_that_no_client_took() {
        let run = block_on(async {
            let start = Instant::now();
            let pacer = Pacer::new(Schedule::new(start, 1000.0));
            pacer.release_until(start + Duration::from_millis(20)).await.unwrap();
            assert_eq!(pacer.unsent(), 20);
            assert_eq!(pacer.next().await, None, "the run is over");
            Ok(())
        });
        run.unwrap();
    }

    #[test]
    fn delayed_call_keeps_its_due_time() {
        let run = block_on(async {
            let start = Instant::now() - Duration::from_millis(500);
            let pacer = Pacer::new(Schedule::new(start, 100.0));
            let end = Instant::now() + Duration::from_secs(600);
            let timer = Rc::clone(&pacer);
            let timer = tokio::task::spawn_local(async move { timer.release_until(end).await });
            assert_eq!(pacer.next().await, Some(start));
            assert_eq!(pacer.next().await, Some(start + Duration::from_millis(10)));
            timer.abort();
            Ok(())
        });
        run.unwrap();
    }
}
