//! The rate of snapshots: as fast as possible, unless commits suffer.
//!
//! A snapshot competes with raft for the network, the disks and the CPUs. A shortage of any of them
//! delays commits. So the rate grows while commits take their usual time, and falls when they are slow.

use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use raft::eraftpb::Message;

use super::token_bucket::TokenBucket;

/// The time between two changes of the rate.
const STEP: Duration = Duration::from_millis(50);

/// A transfer begins at this multiple of the lowest rate. A small snapshot would otherwise spend much
/// of its time on raising the rate.
const FIRST_SPEEDUP: u64 = 4;

/// If no snapshot data was sent for this long, the transfer counts as ended.
const IDLE: Duration = Duration::from_secs(1);

/// A commit is slow if it takes this much longer than twice the usual time.
const TOLERANCE: Duration = Duration::from_millis(10);

/// The rate limit of all outgoing snapshots together. Clones share it.
#[derive(Clone, Debug)]
pub(crate) struct SnapshotPace(Arc<Mutex<State>>);

#[derive(Debug)]
struct State {
    bucket: TokenBucket,
    /// The lowest and the highest rate, in bytes a second.
    limits: (u64, u64),
    changed_at: Instant,
    last_piece_at: Option<Instant>,
    /// An entry that is not committed yet, and when it was first sent.
    timed_entry: Option<(u64, Instant)>,
    /// The smoothed time of commits while no snapshot is sent.
    usual: Option<Duration>,
    has_slow_commit: bool,
}

impl SnapshotPace {
    pub(crate) fn new(rate_min: u64, speedup_max: u64, now: Instant) -> Self {
        Self(Arc::new(Mutex::new(State {
            bucket: TokenBucket::new(rate_min, now),
            limits: (rate_min, rate_min.saturating_mul(speedup_max.max(1))),
            changed_at: now,
            last_piece_at: None,
            timed_entry: None,
            usual: None,
            has_slow_commit: false,
        })))
    }

    /// Times commits by the messages that raft sends.
    pub(crate) fn observe(&self, messages: &[Message], now: Instant) {
        let mut state = self.0.lock();
        for message in messages {
            if let Some((_, sent_at)) = state.timed_entry.take_if(|(at, _)| *at <= message.commit) {
                state.record_commit(now.saturating_duration_since(sent_at), now);
            }
            let last = message.entries.last().filter(|entry| entry.index > message.commit);
            state.timed_entry = state.timed_entry.or(last.map(|entry| (entry.index, now)));
        }
    }

    /// How long to wait before a piece of this size is sent.
    pub(crate) fn take(&self, bytes: usize, now: Instant) -> Duration {
        let mut state = self.0.lock();
        let (rate_min, rate_max) = state.limits;
        if state.is_idle(now) {
            state.bucket.set_rate(rate_min.saturating_mul(FIRST_SPEEDUP).min(rate_max));
            state.changed_at = now;
            state.has_slow_commit = false;
        } else if now.saturating_duration_since(state.changed_at) >= STEP {
            let rate = state.bucket.rate();
            let is_slow = std::mem::take(&mut state.has_slow_commit);
            let rate = if is_slow { rate / 2 } else { rate.saturating_add(rate / 2) };
            state.bucket.set_rate(rate.clamp(rate_min, rate_max));
            state.changed_at = now;
        }
        state.last_piece_at = Some(now);
        state.bucket.take(bytes, now)
    }
}

impl State {
    fn is_idle(&self, now: Instant) -> bool {
        self.last_piece_at.is_none_or(|at| now.saturating_duration_since(at) > IDLE)
    }

    fn record_commit(&mut self, took: Duration, now: Instant) {
        let usual = self.usual.unwrap_or(took);
        if self.is_idle(now) {
            self.usual = Some((usual * 15 + took) / 16);
        } else {
            self.has_slow_commit |= took > 2 * self.usual.unwrap_or_default() + TOLERANCE;
        }
    }
}

#[cfg(test)]
mod tests {
    use raft::eraftpb::Entry;

    use super::*;

    const MS: Duration = Duration::from_millis(1);

    fn commit(pace: &SnapshotPace, index: u64, now: Instant, took: Duration) {
        let entries = vec![Entry { index, ..Entry::default() }];
        pace.observe(&[Message { entries, commit: index - 1, ..Message::default() }], now);
        pace.observe(&[Message { commit: index, ..Message::default() }], now + took);
    }

    /// The bytes of the last of five seconds, if commits take `usual` before and `took` meanwhile.
    fn rate(usual: Duration, took: Duration) -> u64 {
        let start = Instant::now();
        let pace = SnapshotPace::new(10_000, 16, start);
        let mut now = start;
        commit(&pace, 1, now, usual);
        let mut bytes = 0;
        for index in 2.. {
            now += pace.take(100, now);
            commit(&pace, index, now, took);
            match (now - start).as_secs() {
                4 => bytes += 100,
                5.. => break,
                _ => {}
            }
        }
        bytes
    }

    #[test]
    fn rate_is_high_unless_commits_are_slower_than_usual() {
        assert!((155_000..165_000).contains(&rate(MS, 5 * MS)));
        assert!((155_000..165_000).contains(&rate(50 * MS, 60 * MS)));
        assert!((9_500..10_500).contains(&rate(MS, 60 * MS)));
    }
}
