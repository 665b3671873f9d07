//! Adapts the rate limit of outgoing snapshots, so that they are sent as fast as possible without
//! slowing down commits.
//!
//! A snapshot competes with raft for the network, the disks and the CPUs. A shortage of any of
//! these resources delays commits. So the rate grows while commits take their usual time, and falls
//! when commits are slow.
//!
//! PeerTransport owns the [`SnapshotPace`], because PeerTransport sees all of raft's outgoing
//! messages. Before each piece of a snapshot, the snapshot lane sends PeerTransport a
//! [`PaceRequest`].

use std::time::{Duration, Instant};

use castd_storage::LogIndex;
use raft::eraftpb::Message;
use tokio::sync::oneshot;

use super::token_bucket::TokenBucket;

/// The minimum time between two adjustments of the snapshot rate limit.
const STEP: Duration = Duration::from_millis(50);

/// The initial rate of a snapshot transfer, as a multiple of the minimum rate. Without this head
/// start, a small snapshot would spend much of its transfer time waiting for the rate to rise.
const FIRST_SPEEDUP: u64 = 4;

/// If no snapshot data was sent for this long, the transfer counts as ended.
const IDLE: Duration = Duration::from_secs(1);

/// A commit counts as slow if its latency exceeds `2 * usual latency + TOLERANCE`.
const TOLERANCE: Duration = Duration::from_millis(10);

/// Asks the rate limiter how long to wait before the next piece of a snapshot is sent.
#[derive(Debug)]
pub(crate) struct PaceRequest {
    /// The size of the piece.
    pub(crate) bytes: usize,
    /// Receives the time that the lane must wait before it sends the piece.
    pub(crate) reply: oneshot::Sender<Duration>,
}

/// The rate limit that all outgoing snapshots share.
#[derive(Debug)]
pub(crate) struct SnapshotPace {
    bucket: TokenBucket,
    /// The lowest rate, in bytes per second.
    rate_min: u64,
    /// The highest rate, in bytes per second.
    rate_max: u64,
    /// When the rate was last adjusted.
    changed_at: Instant,
    last_piece_at: Option<Instant>,
    timed_entry: Option<TimedEntry>,
    /// The moving average of the commit latency while no snapshot is sent.
    usual: Option<Duration>,
    /// Whether a commit was slow since the rate was last adjusted.
    has_slow_commit: bool,
}

/// The uncommitted entry whose commit latency is being measured.
#[derive(Clone, Copy, Debug)]
struct TimedEntry {
    index: LogIndex,
    /// When raft first sent the entry.
    sent_at: Instant,
}

impl SnapshotPace {
    pub(crate) fn new(rate_min: u64, speedup_max: u64, now: Instant) -> Self {
        Self {
            bucket: TokenBucket::new(rate_min, now),
            rate_min,
            rate_max: rate_min.saturating_mul(speedup_max.max(1)),
            changed_at: now,
            last_piece_at: None,
            timed_entry: None,
            usual: None,
            has_slow_commit: false,
        }
    }

    /// Measures the commit latency from raft's outgoing messages. One entry at a time is timed,
    /// from the first message that carries the entry to the first message whose commit index covers
    /// the entry.
    pub(crate) fn observe(&mut self, messages: &[Message], now: Instant) {
        for message in messages {
            // Finish the measurement if the timed entry is now committed.
            if let Some(timed) = self.timed_entry
                && timed.index <= LogIndex::new(message.commit)
            {
                self.timed_entry = None;
                let latency = now.saturating_duration_since(timed.sent_at);
                self.record_commit(latency, now);
            }
            // Start a measurement if none is running and the message has an uncommitted entry.
            if self.timed_entry.is_none()
                && let Some(last) = message.entries.last()
                && last.index > message.commit
            {
                self.timed_entry =
                    Some(TimedEntry { index: LogIndex::new(last.index), sent_at: now });
            }
        }
    }

    /// Counts a snapshot piece of `bytes` bytes against the rate limit, and returns how long to
    /// wait before sending the piece. Also adjusts the rate, at most once per [`STEP`]: the rate is
    /// halved after a slow commit, and otherwise grows by half.
    pub(crate) fn take(&mut self, bytes: usize, now: Instant) -> Duration {
        if self.is_idle(now) {
            // A new transfer begins.
            let initial_rate = self.rate_min.saturating_mul(FIRST_SPEEDUP);
            self.bucket.set_rate(initial_rate.min(self.rate_max));
            self.changed_at = now;
            self.has_slow_commit = false;
        } else if now.saturating_duration_since(self.changed_at) >= STEP {
            let rate = self.bucket.rate();
            let new_rate =
                if self.has_slow_commit { rate / 2 } else { rate.saturating_add(rate / 2) };
            self.bucket.set_rate(new_rate.clamp(self.rate_min, self.rate_max));
            self.changed_at = now;
            self.has_slow_commit = false;
        }
        self.last_piece_at = Some(now);
        self.bucket.take(bytes, now)
    }

    /// Whether no snapshot is being sent.
    fn is_idle(&self, now: Instant) -> bool {
        self.last_piece_at.is_none_or(|at| now.saturating_duration_since(at) > IDLE)
    }

    /// Records that a commit took the time `took`. While no snapshot is being sent, this updates
    /// the average of the usual latency. During a snapshot transfer, it checks whether the commit
    /// was slow compared with that average.
    fn record_commit(&mut self, took: Duration, now: Instant) {
        if self.is_idle(now) {
            let usual = self.usual.unwrap_or(took);
            // An exponential moving average, in which the new sample has a weight of 1/16.
            self.usual = Some((usual * 15 + took) / 16);
        } else {
            let slow_threshold = 2 * self.usual.unwrap_or_default() + TOLERANCE;
            self.has_slow_commit |= took > slow_threshold;
        }
    }
}

#[cfg(test)]
mod tests {
    use raft::eraftpb::Entry;

    use super::*;

    const MS: Duration = Duration::from_millis(1);

    fn commit(pace: &mut SnapshotPace, index: u64, now: Instant, took: Duration) {
        let entries = vec![Entry { index, ..Entry::default() }];
        pace.observe(&[Message { entries, commit: index - 1, ..Message::default() }], now);
        pace.observe(&[Message { commit: index, ..Message::default() }], now + took);
    }

    /// Returns the number of bytes sent in the fifth second of a transfer. The commit latency is
    /// `usual` before the transfer, and `took` during the transfer.
    fn rate(usual: Duration, took: Duration) -> u64 {
        let start = Instant::now();
        let mut pace = SnapshotPace::new(10_000, 16, start);
        let mut now = start;
        commit(&mut pace, 1, now, usual);
        let mut bytes = 0;
        for index in 2.. {
            now += pace.take(100, now);
            commit(&mut pace, index, now, took);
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
