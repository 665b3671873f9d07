//! Checks that the response to a write and all its events name the same revision.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::sync::atomic::{AtomicU64, Ordering};

use parking_lot::Mutex;

use super::events::Stamp;

/// About this many of the latest puts are remembered, so that the memory does not grow with the run.
const SLOTS: usize = 1 << 16;
/// Keeps the puts of different keys apart.
const SLOTS_PER_KEY: usize = 40_503;

#[derive(Debug, Clone, Copy)]
struct Put {
    stamp: Stamp,
    revision: i64,
    is_disputed: bool,
}

/// The revisions of the latest puts.
#[derive(Debug)]
pub(super) struct PutRevisions {
    slots: Box<[Mutex<Option<Put>>]>,
    disputed: AtomicU64,
}

impl Default for PutRevisions {
    fn default() -> Self {
        let slots = std::iter::repeat_with(Mutex::default).take(SLOTS).collect();
        Self { slots, disputed: AtomicU64::new(0) }
    }
}

impl PutRevisions {
    /// Records the revision that a response or an event names. Either may arrive first.
    pub(super) fn record(&self, stamp: Stamp, revision: i64) {
        let index = (stamp.key as usize * SLOTS_PER_KEY + stamp.number as usize) % SLOTS;
        match &mut *self.slots[index].lock() {
            Some(known) if known.stamp == stamp => {
                if known.revision != revision && !known.is_disputed {
                    known.is_disputed = true;
                    self.disputed.fetch_add(1, Ordering::Relaxed);
                }
            }
            Some(newer) if newer.stamp.sent_ns > stamp.sent_ns => {}
            slot => *slot = Some(Put { stamp, revision, is_disputed: false }),
        }
    }

    /// The number of puts for which different revisions were named.
    pub(super) fn disputed(&self) -> u64 {
        self.disputed.load(Ordering::Relaxed)
    }
}

/// A set of deletions. They have no [`Stamp`], so only whole sets can be compared.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(super) struct Deletions {
    pub(super) count: u64,
    checksum: u64,
}

impl Deletions {
    pub(super) fn add(&mut self, key: &[u8], revision: i64) {
        let mut hasher = DefaultHasher::new();
        (key, revision).hash(&mut hasher);
        self.checksum = self.checksum.wrapping_add(hasher.finish());
        self.count += 1;
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn stamp(number: usize) -> Stamp {
        Stamp { key: 7, number: number as u32, sent_ns: number as u64 }
    }

    #[test]
    fn put_with_two_revisions_counts_once() {
        let revisions = PutRevisions::default();
        for (number, revision) in [(0, 5), (0, 5), (1, 6), (1, 7), (1, 8), (1, 6)] {
            revisions.record(stamp(number), revision);
        }
        assert_eq!(revisions.disputed(), 1);
    }

    #[test]
    fn lagging_watcher_does_not_displace_a_newer_put() {
        let revisions = PutRevisions::default();
        for (number, revision) in [(0, 5), (SLOTS, 99), (0, 5), (SLOTS, 99)] {
            revisions.record(stamp(number), revision);
        }
        assert_eq!(revisions.disputed(), 0);
        revisions.record(stamp(0), 5);
        revisions.record(stamp(SLOTS), 100);
        assert_eq!(revisions.disputed(), 1);
    }
}
