//! An ordered list of keys in one buffer.

use super::is_long_key;
use crate::mvcc::shared_key::SharedKey;

/// Extra capacity that a node's key buffer gets when an insertion makes it grow, in bytes.
const SPARE_BYTES: usize = 128;
/// Extra capacity that a vector with one element per key gets when an insertion makes it grow.
pub(super) const SPARE_KEYS: usize = 8;

/// A sorted list of keys. Short keys are stored back to back in one buffer.
#[derive(Clone, Debug, Default)]
pub(super) struct PackedKeys {
    /// The short keys, concatenated.
    bytes: Vec<u8>,
    /// For each key, the offset in `bytes` at which it ends.
    ends: Vec<u32>,
    /// The long keys, which are not stored in `bytes`. `long[i]` is key number `i` if that key is
    /// long, and `None` if it is short. Trailing `None`s may be omitted, so this vector is usually
    /// empty.
    long: Vec<Option<SharedKey>>,
}

impl PackedKeys {
    pub(super) fn len(&self) -> usize {
        self.ends.len()
    }

    pub(super) fn get(&self, at: usize) -> &[u8] {
        let start = self.start(at);
        let end = self.ends[at] as usize;
        match &self.bytes[start..end] {
            // A key without bytes in the buffer is either a long key or the empty key.
            [] => self.long_key(at).map_or(&[], |key| key),
            key => key,
        }
    }

    /// Returns the key at `at`. A short key is copied; a long key shares its allocation.
    pub(super) fn to_shared(&self, at: usize) -> SharedKey {
        self.long_key(at).cloned().unwrap_or_else(|| SharedKey::new(self.get(at)))
    }

    fn long_key(&self, at: usize) -> Option<&SharedKey> {
        self.long.get(at)?.as_ref()
    }

    /// Index of the first key that is not below `key`.
    pub(super) fn lower_bound(&self, key: &[u8]) -> usize {
        let mut low = 0;
        let mut high = self.len();
        while low < high {
            let middle = low.midpoint(high);
            if self.get(middle) < key {
                low = middle + 1;
            } else {
                high = middle;
            }
        }
        low
    }

    /// Index of the first key above `key`.
    pub(super) fn upper_bound(&self, key: &[u8]) -> usize {
        let at = self.lower_bound(key);
        let is_present = at < self.len() && self.get(at) == key;
        if is_present { at + 1 } else { at }
    }

    pub(super) fn insert(&mut self, at: usize, key: &[u8]) {
        if is_long_key(key) {
            self.insert_shared(at, &SharedKey::new(key));
        } else {
            self.insert_packed(at, key);
        }
    }

    /// Inserts `key` at index `at`. A short key is copied; a long key shares its allocation.
    pub(super) fn insert_shared(&mut self, at: usize, key: &SharedKey) {
        if !is_long_key(key) {
            self.insert_packed(at, key);
            return;
        }
        // A long key has an empty placeholder in the buffer.
        self.insert_packed(at, b"");
        self.long.resize(self.long.len().max(at + 1), None);
        self.long[at] = Some(key.clone());
    }

    /// Copies `key` into the buffer as key number `at`, and shifts the later keys.
    fn insert_packed(&mut self, at: usize, key: &[u8]) {
        if at < self.long.len() {
            self.long.insert(at, None);
        }
        let start = self.start(at);
        let old_len = self.bytes.len();
        make_room(&mut self.bytes, key.len(), SPARE_BYTES);
        make_room(&mut self.ends, 1, SPARE_KEYS);
        // Open a gap at `start`, and copy the key into it.
        self.bytes.resize(old_len + key.len(), 0);
        self.bytes.copy_within(start..old_len, start + key.len());
        self.bytes[start..start + key.len()].copy_from_slice(key);
        // Insert the key's start offset. The loop turns it into the end offset, and also shifts the
        // offsets of the later keys.
        self.ends.insert(at, offset(start));
        for end in &mut self.ends[at..] {
            *end += offset(key.len());
        }
    }

    pub(super) fn push(&mut self, key: &SharedKey) {
        self.insert_shared(self.len(), key);
    }

    pub(super) fn remove(&mut self, at: usize) {
        let start = self.start(at);
        let end = self.ends[at] as usize;
        self.bytes.drain(start..end);
        self.ends.remove(at);
        if at < self.long.len() {
            self.long.remove(at);
        }
        for later_end in &mut self.ends[at..] {
            *later_end -= offset(end - start);
        }
    }

    /// Removes and returns the keys from `at` on.
    pub(super) fn split_off(&mut self, at: usize) -> Self {
        let start = self.start(at);
        let right = Self {
            bytes: self.bytes[start..].to_vec(),
            ends: self.ends[at..].iter().map(|end| end - offset(start)).collect(),
            long: self.long.split_off(at.min(self.long.len())),
        };
        self.bytes.truncate(start);
        self.ends.truncate(at);
        self.bytes.shrink_to_fit();
        right
    }

    /// Appends all keys of `other`.
    pub(super) fn append(&mut self, other: &Self) {
        if !other.long.is_empty() {
            // Pad `long` first, so that the appended long keys get the right indexes.
            self.long.resize(self.len(), None);
            self.long.extend_from_slice(&other.long);
        }
        let base = offset(self.bytes.len());
        make_room(&mut self.bytes, other.bytes.len(), 0);
        self.bytes.extend_from_slice(&other.bytes);
        self.ends.extend(other.ends.iter().map(|end| base + end));
    }

    /// The offset in `bytes` at which key `at` begins.
    fn start(&self, at: usize) -> usize {
        match at {
            0 => 0,
            at => self.ends[at - 1] as usize,
        }
    }
}

/// Makes sure that `vector` can take `more` elements. If it has to grow, it gets room for exactly
/// `more + spare` elements. The default growth doubles the capacity, which would waste much memory
/// over hundreds of thousands of nodes.
pub(super) fn make_room<T>(vector: &mut Vec<T>, more: usize, spare: usize) {
    if vector.capacity() - vector.len() < more {
        vector.reserve_exact(more + spare);
    }
}

/// Converts a byte count to an offset. 32 bits are enough, because a node's buffer has fewer than
/// 100 keys, and all of them are short.
fn offset(bytes: usize) -> u32 {
    u32::try_from(bytes).expect("the keys of one node stay below 4 GiB")
}
