//! The common clock of writers and watchers, and the phases of the measured window.

use std::sync::atomic::{AtomicU64, Ordering};
use std::time::{Duration, Instant};

use crate::load::driver::Window;

pub(super) const PHASES: usize = 3;
/// All watchers read. In all scenarios but `slow` this phase is the whole window.
pub(super) const BEFORE: usize = 0;
/// Some watchers do not read.
pub(super) const STOPPED: usize = 1;
/// They read again.
pub(super) const AFTER: usize = 2;
/// End of the window.
pub(super) const END: usize = 3;

/// Times are nanoseconds since a common epoch.
#[derive(Debug)]
pub(super) struct Phases {
    epoch: Instant,
    /// Lengths of [`BEFORE`] and [`STOPPED`]; `None` if no watcher stops.
    lengths: Option<(Duration, Duration)>,
    /// When each phase and [`END`] begins; `u64::MAX` until the window is known.
    begins: [AtomicU64; PHASES + 1],
}

impl Phases {
    pub(super) fn new(lengths: Option<(Duration, Duration)>) -> Self {
        let begins = std::array::from_fn(|_| AtomicU64::new(u64::MAX));
        Self { epoch: Instant::now(), lengths, begins }
    }

    /// Sets the phases for a window.
    pub(super) fn set(&self, window: Window) {
        let (stopped, after) = match self.lengths {
            None => (window.end, window.end),
            Some((before, stopped)) => (window.begin + before, window.begin + before + stopped),
        };
        for (begin, moment) in self.begins.iter().zip([window.begin, stopped, after, window.end]) {
            let since_epoch = moment.saturating_duration_since(self.epoch).as_nanos();
            begin.store(u64::try_from(since_epoch).unwrap_or(u64::MAX), Ordering::Relaxed);
        }
    }

    pub(super) fn now(&self) -> u64 {
        u64::try_from(self.epoch.elapsed().as_nanos()).unwrap_or(u64::MAX)
    }

    /// Converts a time to an instant.
    pub(super) fn instant(&self, since_epoch_ns: u64) -> Instant {
        self.epoch + Duration::from_nanos(since_epoch_ns)
    }

    /// When a phase or [`END`] begins.
    pub(super) fn begin(&self, phase: usize) -> u64 {
        self.begins[phase].load(Ordering::Relaxed)
    }

    /// The phase of a time; `None` outside the window.
    pub(super) fn phase(&self, since_epoch_ns: u64) -> Option<usize> {
        let begun = (0..=PHASES).take_while(|phase| since_epoch_ns >= self.begin(*phase));
        begun.count().checked_sub(1).filter(|phase| *phase < END)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn times_belong_to_phases() {
        let second = Duration::from_secs(1);
        let phases = Phases::new(Some((second, 2 * second)));
        assert_eq!(phases.phase(phases.now()), None, "the window is not known");
        phases.set(Window::new(phases.epoch + second, second, 4 * second, false));
        let at = |tenths: u64| phases.phase(tenths * 100_000_000);
        assert_eq!([at(0), at(19), at(20), at(29)], [None, None, Some(BEFORE), Some(BEFORE)]);
        assert_eq!([at(30), at(49), at(50)], [Some(STOPPED), Some(STOPPED), Some(AFTER)]);
        assert_eq!([at(59), at(60)], [Some(AFTER), None]);
    }

    #[test]
    fn window_without_a_stop_is_one_phase() {
        let phases = Phases::new(None);
        let second = Duration::from_secs(1);
        phases.set(Window::new(phases.epoch, second, second, false));
        let at = |tenths: u64| phases.phase(tenths * 100_000_000);
        assert_eq!([at(9), at(10), at(19), at(20)], [None, Some(BEFORE), Some(BEFORE), None]);
    }
}
