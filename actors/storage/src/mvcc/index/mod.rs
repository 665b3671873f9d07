//! The key index: a persistent, counted B+ tree from keys to their newest change.
//!
//! *Persistent*: cloning the index copies one pointer, and later writes do not affect the clone. A
//! write copies a node that is shared with a clone, and changes other nodes in place. So a batch of
//! writes copies each node at most once.
//!
//! *Counted*: each inner node stores the number of live (not deleted) keys below each child. So
//! counting the keys of a range costs O(log n).
//!
//! A leaf keeps its keys in one buffer, so copying a leaf takes only three memory copies. *Long*
//! keys are the exception: the leaf and the key's records point to one shared allocation.

mod iter;
mod node;
mod packed;
#[cfg(test)]
mod tests;

use std::ops::{Add, Sub};
use std::sync::Arc;

pub use iter::Iter;
use node::{Node, Updated};

use super::shared_key::SharedKey;
use crate::{KeyRange, Revision};

/// Keys with more bytes than this are *long*.
const SHORT_KEY_LEN_MAX: usize = 128;

/// Whether a key is long enough to be shared instead of copied. Copying a short key is faster.
pub(super) fn is_long_key(key: &[u8]) -> bool {
    key.len() > SHORT_KEY_LEN_MAX
}

/// Memory of keys in an index.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct IndexMemory {
    /// Memory of the leaves. A write may need up to the same amount in addition, because it copies
    /// a leaf before changing it if a reader still uses that leaf.
    pub(super) leaves_bytes: u64,
    /// Memory of the long keys. The index and the records point to the same allocations.
    pub(super) long_keys_bytes: u64,
    /// Memory of the short keys that the records point to. The index's own copies of these keys
    /// count in `leaves_bytes`.
    pub(super) short_keys_bytes: u64,
}

impl IndexMemory {
    /// The memory that `key` takes.
    pub(super) fn of_key(key: &[u8]) -> Self {
        let shared_bytes = key.len() as u64 + SharedKey::OVERHEAD_BYTES;
        let is_long = is_long_key(key);
        // A leaf stores the key (or a pointer to a long key), the key's end offset, and its entry.
        let key_bytes = if is_long { size_of::<SharedKey>() } else { key.len() };
        let item_bytes = key_bytes + size_of::<u32>() + size_of::<Entry>();
        // Add 25 % for the spare capacity of vectors and for the node structs.
        let leaves_bytes = item_bytes as u64 * 5 / 4;
        if is_long {
            Self { leaves_bytes, long_keys_bytes: shared_bytes, short_keys_bytes: 0 }
        } else {
            Self { leaves_bytes, long_keys_bytes: 0, short_keys_bytes: shared_bytes }
        }
    }

    /// The memory of the index itself: its leaves and its long keys.
    pub(super) fn own_bytes(self) -> u64 {
        self.leaves_bytes + self.long_keys_bytes
    }

    /// Combines `self` and `other` field by field with `operation`, such as an addition.
    pub(super) fn combine(self, other: Self, operation: fn(u64, u64) -> u64) -> Self {
        Self {
            leaves_bytes: operation(self.leaves_bytes, other.leaves_bytes),
            long_keys_bytes: operation(self.long_keys_bytes, other.long_keys_bytes),
            short_keys_bytes: operation(self.short_keys_bytes, other.short_keys_bytes),
        }
    }
}

/// The newest change of a key.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Entry {
    /// The revision of the change. `revision.main` is the key's mod revision.
    pub revision: Revision,
    /// The revision that created the key; 0 for a deletion.
    pub create_revision: i64,
    /// Number of puts since the key was created; 0 for a deletion.
    pub version: i64,
    /// The lease the key is attached to; 0 for none.
    pub lease: i64,
}

impl Entry {
    /// Whether the key exists at the newest revision.
    pub fn is_live(&self) -> bool {
        self.version != 0
    }
}

/// Maps each key to its newest change.
#[derive(Clone, Debug, Default)]
pub struct Index {
    root: Arc<Node>,
    memory: IndexMemory,
}

impl Index {
    /// Number of live keys.
    pub fn live(&self) -> u64 {
        self.root.live()
    }

    /// The newest change of `key`, even if it is a deletion.
    pub fn get(&self, key: &[u8]) -> Option<Entry> {
        self.root.find(key).map(|(leaf, at)| leaf.entries[at])
    }

    /// Finds the keys of `range` that changed at or after revision `from`, and returns the revision
    /// of each key's newest change. Returns `None` if more than about `max` keys have changed.
    /// Unchanged subtrees are skipped, so the cost does not depend on the size of the range.
    pub(super) fn changed_since(
        &self,
        range: &KeyRange,
        from: i64,
        max: usize,
    ) -> Option<Vec<Revision>> {
        // The search spends one unit of the budget per changed key, and at least one per visited
        // leaf. Add 2 for the leaves at both ends of the range, whose changed keys may all be
        // outside of the range.
        let mut budget = max.saturating_add(2);
        let mut found = Vec::new();
        self.root.find_changed(range, from, &mut budget, &mut found)?;
        Some(found)
    }

    /// The index's shared allocation of `key`; `None` if the key is short or not in the index.
    pub(super) fn shared_key(&self, key: &[u8]) -> Option<SharedKey> {
        if !is_long_key(key) {
            return None;
        }
        let (leaf, at) = self.root.find(key)?;
        Some(leaf.keys.to_shared(at))
    }

    /// Memory of the keys and their entries.
    pub(super) fn memory(&self) -> IndexMemory {
        self.memory
    }

    /// Sets the entry of `key` to the result of `make`, which gets the previous entry. Returns the
    /// previous and the new entry.
    pub fn update(
        &mut self,
        key: &[u8],
        make: impl FnOnce(Option<Entry>) -> Entry,
    ) -> (Option<Entry>, Entry) {
        let Updated { before, after, split } = Arc::make_mut(&mut self.root).update(key, make);
        if let Some((separator, right)) = split {
            let left = std::mem::take(&mut self.root);
            self.root = Arc::new(Node::parent_of(left, &separator, right));
        }
        if before.is_none() {
            self.memory = self.memory.combine(IndexMemory::of_key(key), u64::add);
        }
        (before, after)
    }

    /// Sets the entry of `key` and returns the previous one.
    pub fn set(&mut self, key: &[u8], entry: Entry) -> Option<Entry> {
        let (previous, _) = self.update(key, |_| entry);
        previous
    }

    /// Removes `key` and returns its entry.
    pub fn remove(&mut self, key: &[u8]) -> Option<Entry> {
        let before = Arc::make_mut(&mut self.root).remove(key)?;
        // If the root has only one child left, that child becomes the root.
        if let Some(only) = self.root.only_child() {
            self.root = only;
        }
        self.memory = self.memory.combine(IndexMemory::of_key(key), u64::sub);
        Some(before)
    }

    /// Number of live keys that sort before `key`.
    pub fn rank(&self, key: &[u8]) -> u64 {
        self.root.rank(key)
    }

    /// Number of live keys in `range`.
    pub fn count(&self, range: &KeyRange) -> u64 {
        match range {
            KeyRange::Single(key) => u64::from(self.get(key).is_some_and(|entry| entry.is_live())),
            KeyRange::Between(from, to) if from >= to => 0,
            KeyRange::Between(from, to) => self.rank(to) - self.rank(from),
            KeyRange::From(from) => self.live() - self.rank(from),
        }
    }

    /// All keys from `start` on, in order, including deleted keys.
    pub fn iter_from(&self, start: &[u8]) -> Iter<'_> {
        let live_only = false;
        Iter::new(&self.root, start, live_only)
    }

    /// The keys of `range` in order, including deleted keys.
    pub fn iter_range<'a>(
        &'a self,
        range: &'a KeyRange,
    ) -> impl Iterator<Item = (&'a [u8], Entry)> + 'a {
        let live_only = false;
        self.iter(range, live_only)
    }

    /// The live keys of `range` in order. Skips a long run of deleted keys in O(log n). This
    /// matters for clients that use a range as a queue: the keys that they delete stay at the front
    /// of the range until the next compaction.
    pub fn iter_live<'a>(
        &'a self,
        range: &'a KeyRange,
    ) -> impl Iterator<Item = (&'a [u8], Entry)> + 'a {
        let live_only = true;
        self.iter(range, live_only)
    }

    /// [`Self::iter_live`] if `live_only`, and otherwise [`Self::iter_range`].
    pub(super) fn iter<'a>(
        &'a self,
        range: &'a KeyRange,
        live_only: bool,
    ) -> impl Iterator<Item = (&'a [u8], Entry)> + 'a {
        Iter::new(&self.root, range.start(), live_only)
            .take_while(|(key, _)| !range.is_past(key))
            .filter(move |(_, entry)| entry.is_live() || !live_only)
    }
}
