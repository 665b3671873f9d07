//! A hash table with linear hashing: it grows and shrinks by one bucket at a time, so no insertion
//! rehashes the whole table.
//!
//! The table stores only hashes and ids, because the keys would take most of its memory. To compare
//! keys, it calls the caller's function `key_of`, which returns the key of an id.

use std::hash::{BuildHasher, RandomState};

/// An index into `KeyTable::entries`, or [`NIL`] for no entry.
type Link = u32;

const NIL: Link = u32::MAX;

/// Vectors with a smaller capacity than this are never shrunk.
const SHRINK_CAPACITY_MIN: usize = 1024;

#[derive(Debug)]
struct Entry {
    hash: u32,
    /// The next entry of the bucket.
    next: Link,
    id: u32,
}

/// Maps keys to ids.
#[derive(Debug, Default)]
pub(super) struct KeyTable {
    hasher: RandomState,
    /// First entry of each bucket's linked list.
    buckets: Vec<Link>,
    /// The entries of all buckets. When an entry is removed, the last entry moves into its place,
    /// so the vector has no gaps.
    entries: Vec<Entry>,
}

impl KeyTable {
    #[cfg(test)]
    pub(super) fn len(&self) -> usize {
        self.entries.len()
    }

    /// The id of `key`. `key_of` returns the key of an id.
    pub(super) fn get<'a>(&self, key: &[u8], key_of: impl Fn(u32) -> &'a [u8]) -> Option<u32> {
        self.find(key, key_of).map(|at| self.entry(at).id)
    }

    /// Adds a key, which must be new.
    pub(super) fn insert(&mut self, key: &[u8], id: u32) {
        let at = Link::try_from(self.entries.len()).ok().filter(|at| *at != NIL);
        let at = at.expect("there are fewer than 2^32 - 1 keys");
        let hash = self.hash(key);
        self.entries.push(Entry { hash, next: NIL, id });
        if self.entries.len() > self.buckets.len() {
            self.grow();
        }
        self.link_entry(at);
    }

    /// Removes a key; returns its id. `key_of` must still return the key for that id.
    pub(super) fn remove<'a>(
        &mut self,
        key: &[u8],
        key_of: impl Fn(u32) -> &'a [u8],
    ) -> Option<u32> {
        let at = self.find(key, key_of)?;
        // Unlink the entry from its bucket's list.
        let successor = self.entry(at).next;
        *self.link_to(at) = successor;
        // `swap_remove` will move the last entry to `at`. So the link that points to the last entry
        // must now point to `at`.
        let last = (self.entries.len() - 1) as Link;
        if at != last {
            *self.link_to(last) = at;
        }
        let id = self.entries.swap_remove(at as usize).id;
        while self.entries.len() < self.buckets.len() / 2 {
            self.shrink();
        }
        shrink_capacity(&mut self.buckets);
        shrink_capacity(&mut self.entries);
        Some(id)
    }

    /// Returns the position of the entry for `key`. `key_of` returns the key of an id.
    fn find<'a>(&self, key: &[u8], key_of: impl Fn(u32) -> &'a [u8]) -> Option<Link> {
        let hash = self.hash(key);
        let bucket = bucket_of(hash, self.buckets.len());
        let mut at = *self.buckets.get(bucket)?;
        while at != NIL {
            let entry = self.entry(at);
            if entry.hash == hash && key_of(entry.id) == key {
                return Some(at);
            }
            at = entry.next;
        }
        None
    }

    /// The link that points to the entry at `at`: either the head of the entry's bucket, or the
    /// `next` field of the preceding entry.
    fn link_to(&mut self, at: Link) -> &mut Link {
        let bucket = bucket_of(self.entry(at).hash, self.buckets.len());
        let mut previous = NIL;
        let mut next = self.buckets[bucket];
        while next != at {
            previous = next;
            next = self.entry(next).next;
        }
        match previous {
            NIL => &mut self.buckets[bucket],
            previous => &mut self.entries[previous as usize].next,
        }
    }

    /// Inserts the entry at `at` into its bucket's list.
    fn link_entry(&mut self, at: Link) {
        let bucket = bucket_of(self.entry(at).hash, self.buckets.len());
        self.entries[at as usize].next = self.buckets[bucket];
        self.buckets[bucket] = at;
    }

    /// Adds a bucket by splitting an existing bucket; see [`split_source`]. The entries of the
    /// existing bucket are divided between the two.
    fn grow(&mut self) {
        self.buckets.push(NIL);
        let source = split_source(self.buckets.len() - 1);
        let first_entry = std::mem::replace(&mut self.buckets[source], NIL);
        self.link_chain(first_entry);
    }

    /// Removes the last bucket, and moves its entries back to the bucket from which it was split.
    fn shrink(&mut self) {
        if let Some(first_entry) = self.buckets.pop() {
            self.link_chain(first_entry);
        }
    }

    /// Inserts the entry at `at` and its successors into the lists of their buckets.
    fn link_chain(&mut self, mut at: Link) {
        while at != NIL {
            let next = self.entry(at).next;
            self.link_entry(at);
            at = next;
        }
    }

    fn hash(&self, key: &[u8]) -> u32 {
        // 32 bits suffice: the table has fewer than 2^32 keys.
        self.hasher.hash_one(key) as u32
    }

    fn entry(&self, at: Link) -> &Entry {
        &self.entries[at as usize]
    }
}

/// The bucket of `hash` in a table with `count` buckets. The low bits of the hash select the
/// bucket. If that bucket does not exist yet, one bit fewer is used.
fn bucket_of(hash: u32, count: usize) -> usize {
    let mask = count.next_power_of_two() - 1;
    let bucket = hash as usize & mask;
    if bucket < count { bucket } else { bucket & (mask >> 1) }
}

/// Returns the existing bucket that is split when the table adds `bucket`. The result is `bucket`
/// with its highest set bit cleared.
fn split_source(bucket: usize) -> usize {
    let Some(highest_bit) = bucket.checked_ilog2() else { return 0 };
    bucket - (1 << highest_bit)
}

/// Frees spare capacity if a large vector is less than a quarter full.
fn shrink_capacity<T>(vector: &mut Vec<T>) {
    if vector.capacity() >= SHRINK_CAPACITY_MIN && vector.len() < vector.capacity() / 4 {
        vector.shrink_to(vector.len() * 2);
    }
}

#[cfg(test)]
impl KeyTable {
    /// Asserts that each entry is listed exactly once, in the right bucket, and that there are
    /// about one to two buckets per entry.
    pub(super) fn check<'a>(&self, key_of: impl Fn(u32) -> &'a [u8]) {
        let mut seen = vec![false; self.entries.len()];
        for (bucket, &first) in self.buckets.iter().enumerate() {
            let mut at = first;
            while at != NIL {
                let entry = self.entry(at);
                assert_eq!(entry.hash, self.hash(key_of(entry.id)));
                assert_eq!(bucket_of(entry.hash, self.buckets.len()), bucket);
                assert!(!seen[at as usize]);
                seen[at as usize] = true;
                at = entry.next;
            }
        }
        assert!(seen.iter().all(|seen| *seen));
        assert!((self.len()..=2 * self.len() + 1).contains(&self.buckets.len()));
    }

    /// Whether the capacity of both vectors is below [`SHRINK_CAPACITY_MIN`].
    pub(super) fn is_small(&self) -> bool {
        self.buckets.capacity() < SHRINK_CAPACITY_MIN
            && self.entries.capacity() < SHRINK_CAPACITY_MIN
    }
}
