//! The run queues of a shard, which decide the order in which streams are served. Serving a stream
//! once, with one chunk of responses, is called a *turn*.
//!
//! A synced watcher group reads from an event log in memory, which takes microseconds. An unsynced
//! group reads from the store, which takes a hundred times as long. With a single queue, a thousand
//! clients that reconnect together would delay all streams while their history is read. So synced
//! turns go first, and unsynced turns get a fixed share of the time. While no synced turn waits,
//! unsynced turns get all the time.

use std::collections::VecDeque;

use crate::messages::watch_hub::StreamId;

/// Cost of serving a stream once if that requires a read from the store. Without such a read, the
/// cost is 1. The costs determine how the shard's time is divided between the run queues.
pub(super) const UNSYNCED_TURN_COST: usize = 16;

/// Ratio of the shard's time for the synced queue to its time for the unsynced queue, while both
/// queues have streams. So the unsynced queue gets an eighth of the time.
const SYNCED_WEIGHT: usize = 7;

/// When `RunQueues::credit` reaches this value, an unsynced stream is served next.
const CREDIT_MAX: usize = UNSYNCED_TURN_COST * SYNCED_WEIGHT;

/// Distinguishes synced from unsynced work. The shard has one queue of streams for each kind, and
/// each stream has one queue of watcher groups for each kind.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum QueueKind {
    /// For responses to create, cancel and progress requests, and for events from the in-memory
    /// event logs.
    Synced,
    /// For events that must be read from the store.
    Unsynced,
}

impl QueueKind {
    pub(super) const ALL: [Self; 2] = [Self::Synced, Self::Unsynced];
}

/// A stream in a run queue.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct ScheduledStream {
    pub(super) slot: u32,
    /// The stream's id. If the stream in `slot` has another id, the slot has been reused.
    pub(super) id: StreamId,
}

#[derive(Debug)]
struct Entry {
    connection: u64,
    stream: ScheduledStream,
}

/// A queue of streams that is served in passes. At the start of each pass, the queued streams are
/// sorted by connection, so that the streams of one connection are served consecutively. Streams
/// that are added later wait for the next pass.
#[derive(Debug, Default)]
struct RunQueue {
    streams: VecDeque<Entry>,
    /// The number of streams at the front that belong to the current pass.
    remaining_in_pass: usize,
}

impl RunQueue {
    fn is_empty(&self) -> bool {
        self.streams.is_empty()
    }

    fn pop(&mut self) -> Option<ScheduledStream> {
        if self.remaining_in_pass == 0 {
            // Begin a new pass.
            self.streams.make_contiguous().sort_by_key(|entry| entry.connection);
            self.remaining_in_pass = self.streams.len();
        }
        let entry = self.streams.pop_front()?;
        self.remaining_in_pass -= 1;
        Some(entry.stream)
    }
}

#[derive(Debug, Default)]
pub(super) struct RunQueues {
    /// The synced and the unsynced queue, indexed by [`QueueKind`].
    queues: [RunQueue; 2],
    /// Credit that the unsynced queue earns while it waits. Serving a synced stream adds the cost
    /// of that work. At [`CREDIT_MAX`], an unsynced stream is served, which subtracts the cost of
    /// that work times [`SYNCED_WEIGHT`].
    credit: usize,
}

impl RunQueues {
    pub(super) fn push(&mut self, kind: QueueKind, connection: u64, stream: ScheduledStream) {
        self.queues[kind as usize].streams.push_back(Entry { connection, stream });
    }

    /// Removes and returns the stream to serve next, together with the kind of its queue.
    pub(super) fn pop(&mut self) -> Option<(QueueKind, ScheduledStream)> {
        let [synced, unsynced] = &self.queues;
        let kind = if unsynced.is_empty() {
            QueueKind::Synced
        } else if synced.is_empty() {
            self.credit = 0;
            QueueKind::Unsynced
        } else if self.credit >= CREDIT_MAX {
            QueueKind::Unsynced
        } else {
            QueueKind::Synced
        };
        let stream = self.queues[kind as usize].pop()?;
        Some((kind, stream))
    }

    /// Updates the unsynced queue's credit after a stream from the `kind` queue was served at this
    /// `cost`.
    pub(super) fn charge(&mut self, kind: QueueKind, cost: usize) {
        self.credit = match kind {
            QueueKind::Synced => (self.credit + cost).min(CREDIT_MAX),
            QueueKind::Unsynced => self.credit.saturating_sub(cost * SYNCED_WEIGHT),
        };
        // The unsynced queue keeps its credit only while it has waiting streams.
        if self.queues[QueueKind::Unsynced as usize].is_empty() {
            self.credit = 0;
        }
    }

    #[cfg(test)]
    pub(super) fn iter(&self, kind: QueueKind) -> impl Iterator<Item = &ScheduledStream> {
        self.queues[kind as usize].streams.iter().map(|entry| &entry.stream)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn stream(slot: u32) -> ScheduledStream {
        ScheduledStream { slot, id: slot.into() }
    }

    /// Serves a stream `turns` times, and queues each served stream again. Returns the total costs
    /// as `[synced, unsynced]`.
    fn costs(queues: &mut RunQueues, turns: usize, unsynced_cost: usize) -> [usize; 2] {
        let mut costs = [0; 2];
        for _ in 0..turns {
            let Some((kind, stream)) = queues.pop() else { break };
            let cost = if kind == QueueKind::Synced { 1 } else { unsynced_cost };
            costs[kind as usize] += cost;
            queues.push(kind, 0, stream);
            queues.charge(kind, cost);
        }
        costs
    }

    #[test]
    fn unsynced_streams_get_an_eighth_while_synced_streams_wait() {
        for unsynced_cost in [1, UNSYNCED_TURN_COST] {
            let mut queues = RunQueues::default();
            for n in 0..3 {
                queues.push(QueueKind::Unsynced, 0, stream(n));
            }
            assert_eq!(costs(&mut queues, 100, unsynced_cost), [0, 100 * unsynced_cost]);
            for n in 3..5 {
                queues.push(QueueKind::Synced, 0, stream(n));
            }
            assert_eq!(costs(&mut queues, 100, unsynced_cost), [100, 0], "synced turns go first");
            let [synced, unsynced] = costs(&mut queues, 10_000, unsynced_cost);
            let share = unsynced as f64 / (synced + unsynced) as f64;
            assert!((0.12..0.13).contains(&share), "{share}");
        }
    }

    #[test]
    fn streams_of_a_connection_follow_each_other_once_in_each_pass() {
        let mut queues = RunQueues::default();
        let push = |queues: &mut RunQueues, n: u32| {
            queues.push(QueueKind::Synced, u64::from(n % 2), stream(n));
        };
        for n in 0..4 {
            push(&mut queues, n);
        }
        let mut turns = Vec::new();
        for _ in 0..8 {
            let (_, next) = queues.pop().unwrap();
            push(&mut queues, next.slot);
            turns.push(next.slot);
        }
        assert_eq!(turns, [0, 2, 1, 3, 0, 2, 1, 3]);
    }

    #[test]
    fn streams_of_one_queue_take_equal_turns() {
        let mut queues = RunQueues::default();
        for n in 0..3 {
            queues.push(QueueKind::Unsynced, 0, stream(n));
        }
        queues.push(QueueKind::Synced, 0, stream(9));
        let mut turns = [0; 3];
        for _ in 0..3000 {
            let Some((kind, stream)) = queues.pop() else { break };
            if kind == QueueKind::Unsynced {
                turns[stream.slot as usize] += 1;
            }
            queues.push(kind, 0, stream);
            queues.charge(kind, if kind == QueueKind::Synced { 1 } else { UNSYNCED_TURN_COST });
        }
        assert!(turns[2] > 5 && turns[0] - turns[2] <= 1, "{turns:?}");
    }
}
