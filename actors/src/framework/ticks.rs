//! A timer's ticks, as a stream.

use std::time::Duration;

use futures_util::stream::{Stream, StreamExt};
use tokio::time::{Instant, MissedTickBehavior, interval_at};
use tokio_stream::wrappers::IntervalStream;

/// A stream that ticks once per `interval`, first at one `interval` from now. If the process was
/// paused for several intervals, the missed ticks are merged into one. A burst of ticks would look
/// like elapsed time, and cause false timeouts.
pub fn ticks(interval: Duration) -> impl Stream<Item = ()> {
    let mut ticks = interval_at(Instant::now() + interval, interval);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
    IntervalStream::new(ticks).map(|_tick_time| ())
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn missed_ticks_come_as_one() {
        let interval = Duration::from_millis(100);
        let mut ticks = Box::pin(ticks(interval));
        assert!(ticks.next().now_or_never().is_none(), "the first tick is an interval away");
        for _ in 0..3 {
            tokio::time::advance(30 * interval).await;
            assert!(ticks.next().now_or_never().is_some());
            assert!(ticks.next().now_or_never().is_none(), "one tick for the whole pause");
        }
        tokio::time::advance(interval).await;
        assert!(ticks.next().now_or_never().is_some());
    }
}
