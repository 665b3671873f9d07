//! The clock for the expiry of leases.

/// A clock that skips the time in which the member was paused, because clients could not renew
/// their leases then. A member is paused when its process is stopped or gets no CPU time, or its
/// machine is suspended.
#[derive(Debug)]
pub(super) struct LeaseClock {
    /// If two calls of [`Self::at`] are further apart than this, the time between them counts as a
    /// pause.
    stall_ms: u64,
    /// The monotonic time of the last call of [`Self::at`].
    last_ms: u64,
    /// The total length of all pauses.
    paused_ms: u64,
}

impl LeaseClock {
    pub(super) fn new(stall_ms: u64, now_ms: u64) -> Self {
        Self { stall_ms, last_ms: now_ms, paused_ms: 0 }
    }

    /// Returns the monotonic time `now_ms` minus all pauses so far. Call this several times per
    /// `stall_ms`, or normal running time is mistaken for a pause.
    pub(super) fn at(&mut self, now_ms: u64) -> u64 {
        let now_ms = now_ms.max(self.last_ms);
        let elapsed_ms = now_ms - self.last_ms;
        if elapsed_ms > self.stall_ms {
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
        assert_eq!(clock.at(2500), 2500);
        assert_eq!(clock.at(3_602_500), 2500, "an hour without a call");
        assert_eq!(clock.at(3_603_000), 3000);
        assert_eq!(clock.at(3_602_000), 3000, "the clock never goes back");
    }
}
