//! gRPC's rule for clients that ping too often (`--grpc-keepalive-min-time`).

use std::time::{Duration, Instant};

/// Number of early pings that are tolerated between two responses. A ping is early if it follows
/// the previous ping by less than `--grpc-keepalive-min-time`.
const STRIKES_MAX: u32 = 2;

/// An encoded GOAWAY frame with the error code ENHANCE_YOUR_CALM. When gRPC clients receive it,
/// they double their ping interval. The frame's last stream id is the highest possible id, so that
/// clients do not retry any request that the member may have executed.
pub(super) const TOO_MANY_PINGS: &[u8] =
    b"\0\0\x16\x07\0\0\0\0\0\x7f\xff\xff\xff\0\0\0\x0btoo_many_pings";

/// Counts how often the client of one connection has pinged too soon after its previous ping.
pub(super) struct PingPolicy {
    min_time: Duration,
    /// The time of the last ping. `None` if no ping has arrived since the server last sent a
    /// response.
    last_ping: Option<Instant>,
    strikes: u32,
}

impl PingPolicy {
    pub(super) fn new(min_time: Duration) -> Self {
        Self { min_time, last_ping: None, strikes: 0 }
    }

    /// Records a ping, and counts a strike if it follows the previous ping by less than `min_time`.
    pub(super) fn record_ping(&mut self, now: Instant) {
        if let Some(last_ping) = self.last_ping
            && now - last_ping < self.min_time
        {
            self.strikes += 1;
        }
        self.last_ping = Some(now);
    }

    /// Resets the count when a response is sent. gRPC clients ping after a response to measure the
    /// bandwidth, and those pings must not count as too early.
    pub(super) fn record_response(&mut self) {
        *self = Self::new(self.min_time);
    }

    pub(super) fn is_violated(&self) -> bool {
        self.strikes > STRIKES_MAX
    }
}
