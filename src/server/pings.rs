//! gRPC's rule for clients that ping too often (`--grpc-keepalive-min-time`).

use std::time::{Duration, Instant};

/// Number of early pings that are tolerated between two responses.
const STRIKES_MAX: u32 = 2;

/// A GOAWAY frame with the code ENHANCE_YOUR_CALM, after which gRPC clients double their interval.
/// It names the highest possible stream, so that clients repeat no request that may have run.
pub(super) const TOO_MANY_PINGS: &[u8] =
    b"\0\0\x16\x07\0\0\0\0\0\x7f\xff\xff\xff\0\0\0\x0btoo_many_pings";

/// Counts the early pings of one connection.
pub(super) struct PingPolicy {
    min_time: Duration,
    /// The last ping since the last response.
    last_ping: Option<Instant>,
    strikes: u32,
}

impl PingPolicy {
    pub(super) fn new(min_time: Duration) -> Self {
        Self { min_time, last_ping: None, strikes: 0 }
    }

    pub(super) fn record_ping(&mut self, now: Instant) {
        if let Some(last_ping) = self.last_ping
            && now - last_ping < self.min_time
        {
            self.strikes += 1;
        }
        self.last_ping = Some(now);
    }

    /// Forgets all pings, because clients ping after a response to measure the bandwidth.
    pub(super) fn record_response(&mut self) {
        *self = Self::new(self.min_time);
    }

    pub(super) fn is_violated(&self) -> bool {
        self.strikes > STRIKES_MAX
    }
}
