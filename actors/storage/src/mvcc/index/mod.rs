//! The key index: a persistent, counted B+ tree from keys to their newest change.
//!
//! *Persistent*: cloning copies one pointer, and a clone never changes. A node that is shared
//! with a clone is copied before it is changed, others are changed in place, so a batch copies
//! each node at most once. *Counted*: each inner node has the number of live keys below every
//! child, so ranks and counts cost O(log n). A leaf keeps all its keys in one buffer: copying a
//! leaf takes three memory copies. Only a *long* key has an allocation of its own, which all copies of the
//! leaf and all records of the key share.

mod iter;
mod node;
mod packed;
#[cfg(test)]
mod tests;

use std::sync::Arc;

use bytes::Bytes;

pub use iter::Iter;
use node::{Node, Updated};

use crate::{KeyRange, Revision};

/// Whether a key is shared instead of copied. For a shorter key, a copy costs less time.
pub(super) fn is_long_key(key: &[u8]) -> bool {
    key.len() > 128
}

/// Memory of a key in a leaf.
fn entry_bytes(key: &[u8]) -> u64 {
    (key.len() + size_of::<u32>() + size_of::<Entry>()) as u64
}

/// The newest change of a key.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Entry {
    /// The change's revision; `main` is the key's mod revision.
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

/// The tree.
#[derive(Clone, Debug, Default)]
pub struct Index {
    root: Arc<Node>,
    memory_bytes: u64,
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

    /// The index's own copy of a long key.
    pub(super) fn shared_key(&self, key: &[u8]) -> Option<Bytes> {
        let (leaf, at) = is_long_key(key).then(|| self.root.find(key))??;
        Some(leaf.keys.to_shared(at))
    }

    /// Memory of the keys and their entries.
    pub(super) fn memory_bytes(&self) -> u64 {
        self.memory_bytes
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
            self.memory_bytes += entry_bytes(key);
        }
        (before, after)
    }

    /// Sets the entry of `key` and returns the previous one.
    pub fn set(&mut self, key: &[u8], entry: Entry) -> Option<Entry> {
        self.update(key, |_| entry).0
    }

    /// Removes `key` and returns its entry.
    pub fn remove(&mut self, key: &[u8]) -> Option<Entry> {
        let before = Arc::make_mut(&mut self.root).remove(key)?;
        if let Some(only) = self.root.only_child() {
            self.root = only;
        }
        self.memory_bytes -= entry_bytes(key);
        Some(before)
    }

    /// Number of live keys below `key`.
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

    /// All keys from `start` on, in order, including deleted ones.
    pub fn iter_from(&self, start: &[u8]) -> Iter<'_> {
        Iter::new(&self.root, start, false)
    }

    /// The keys of `range` in order, including deleted ones.
    pub fn iter_range<'a>(
        &'a self,
        range: &'a KeyRange,
    ) -> impl Iterator<Item = (&'a [u8], Entry)> + 'a {
        self.iter_from(range.start())
            .take_while(|(key, _)| !range.is_past(key))
            .filter(|(key, _)| range.contains(key))
    }

    /// The live keys of `range` in order. Skips a long run of deleted keys in O(log n): clients
    /// that use a range as a queue leave such a run at its front until the next compaction.
    pub fn iter_live<'a>(
        &'a self,
        range: &'a KeyRange,
    ) -> impl Iterator<Item = (&'a [u8], Entry)> + 'a {
        Iter::new(&self.root, range.start(), true)
            .take_while(|(key, _)| !range.is_past(key))
            .filter(|(key, entry)| entry.is_live() && range.contains(key))
    }
}
