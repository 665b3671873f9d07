//! The clock for the expiry of leases.

/// A clock that stands still while the member is paused, because clients cannot renew their leases
/// during a pause. A member is paused when its process is stopped, when the process gets no CPU
/// time, or when the machine is suspended.
#[derive(Debug)]
pub(super) struct LeaseClock {
    /// If two calls of [`Self::subtract_pauses`] are further apart than this, the time between them
    /// counts as a pause.
    stall_ms: u64,
    /// The monotonic time of the last call of [`Self::subtract_pauses`].
    last_ms: u64,
    /// The total length of all pauses.
    paused_ms: u64,
    is_stopped: bool,
}

impl LeaseClock {
    pub(super) fn new(stall_ms: u64, now_ms: u64) -> Self {
        Self { stall_ms, last_ms: now_ms, paused_ms: 0, is_stopped: false }
    }

    /// Sets whether the time from `now_ms` on counts as a pause.
    pub(super) fn set_stopped(&mut self, is_stopped: bool, now_ms: u64) {
        self.subtract_pauses(now_ms);
        self.is_stopped = is_stopped;
    }

    /// Returns the monotonic time `now_ms` minus all pauses so far. A gap of more than `stall_ms`
    /// between two calls counts as a pause, so call this several times within each `stall_ms`.
    pub(super) fn subtract_pauses(&mut self, now_ms: u64) -> u64 {
        let now_ms = now_ms.max(self.last_ms);
        let elapsed_ms = now_ms - self.last_ms;
        if self.is_stopped || elapsed_ms > self.stall_ms {
            self.paused_ms += elapsed_ms;
        }
        self.last_ms = now_ms;
        now_ms - self.paused_ms
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clock_does_not_count_pause() {
        let mut clock = LeaseClock::new(1500, 1000);
        assert_eq!(clock.subtract_pauses(2500), 2500);
        assert_eq!(clock.subtract_pauses(3_602_500), 2500, "an hour without a call");
        assert_eq!(clock.subtract_pauses(3_603_000), 3000);
        assert_eq!(clock.subtract_pauses(3_602_000), 3000, "the clock never goes back");
    }
}
