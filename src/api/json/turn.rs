//! Lets large JSON requests take turns, so that they wait in their sockets instead of being refused.

use std::pin::pin;
use std::time::{Duration, Instant};

use castd_actors::framework::{Held, Pool};

use crate::api::received::SMALL_REQUEST_BYTES;

/// The assumed size of a body whose length is not known in advance.
const UNKNOWN_BODY_BYTES: u64 = 256 << 10;
/// About this many copies of a body are in memory while it is parsed and proposed.
const COPIES: u64 = 3;
/// After this time, a request makes no more progress for the pool. So a slow client, or a call that
/// waits for a lock, does not block the others.
const TURN_TIME: Duration = Duration::from_secs(2);

/// A request's share of the pool, and the time at which its turn ends.
#[derive(Debug, Default)]
pub(super) struct Turn(Option<(Held, Instant)>);

impl Turn {
    /// Waits until a body of this `length` may be read. A small body needs no turn.
    pub(super) async fn take(pool: &Pool, length: Option<u64>, max_bytes: usize) -> Self {
        let bytes = length.unwrap_or(UNKNOWN_BODY_BYTES).min(max_bytes as u64);
        if bytes <= SMALL_REQUEST_BYTES {
            return Self(None);
        }
        Self(Some((pool.take(bytes.saturating_mul(COPIES)).await, Instant::now() + TURN_TIME)))
    }

    /// Completes `work`, and gives the turn up if the pool asks. `progress` is the time of the
    /// body's last bytes, or `None` once it is complete.
    pub(super) async fn wait_for<T>(
        &mut self,
        progress: Option<Instant>,
        work: impl Future<Output = T>,
    ) -> T {
        let mut work = pin!(work);
        if let Some((share, end)) = &self.0 {
            let stalled = share.stall(progress.map_or(*end, |time| time.min(*end)));
            tokio::select! {
                biased;
                output = &mut work => return output,
                () = stalled.reclaimed() => self.0 = None,
            }
        }
        work.await
    }
}
