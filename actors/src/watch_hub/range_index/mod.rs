//! An index that finds the key ranges that contain a key.
//!
//! Single keys are in a hash table, all other ranges in an interval tree. Both grow and shrink
//! gradually: no operation stops to rehash or move everything.

mod table;
#[cfg(test)]
mod tests;
mod tree;

use castd_storage::KeyRange;

use table::KeyTable;
use tree::{Bounds, IntervalTree};

/// Maps key ranges to ids that the caller chooses.
///
/// The index copies the bounds of each interval. To save memory, it does not store the key of a
/// single-key range. So lookups take a function `key_of`, which must return the key that was
/// inserted with a given id.
#[derive(Debug, Default)]
pub(super) struct RangeIndex {
    singles: KeyTable,
    ranges: IntervalTree,
}

impl RangeIndex {
    /// Returns the id of the range that equals `range`. `key_of` returns the key for the id of a
    /// single-key range.
    pub(super) fn get<'a>(
        &self,
        range: &KeyRange,
        key_of: impl Fn(u32) -> &'a [u8],
    ) -> Option<u32> {
        match Shape::of(range) {
            Shape::Key(key) => self.singles.get(key, key_of),
            Shape::Interval(bounds) => self.ranges.get(bounds),
        }
    }

    /// Adds a range, which must be new.
    pub(super) fn insert(&mut self, range: &KeyRange, id: u32) {
        match Shape::of(range) {
            Shape::Key(key) => self.singles.insert(key, id),
            Shape::Interval(bounds) => {
                let existing = self.ranges.insert(bounds, id);
                debug_assert_eq!(existing, None, "a range is added once");
            }
        }
    }

    /// Removes a range; returns its id.
    pub(super) fn remove<'a>(
        &mut self,
        range: &KeyRange,
        key_of: impl Fn(u32) -> &'a [u8],
    ) -> Option<u32> {
        match Shape::of(range) {
            Shape::Key(key) => self.singles.remove(key, key_of),
            Shape::Interval(bounds) => self.ranges.remove(bounds),
        }
    }

    /// Calls `found` with the id of each range that contains `key`.
    pub(super) fn for_each_containing<'a>(
        &self,
        key: &[u8],
        key_of: impl Fn(u32) -> &'a [u8],
        mut found: impl FnMut(u32),
    ) {
        if let Some(id) = self.singles.get(key, key_of) {
            found(id);
        }
        self.ranges.for_each_containing(key, &mut found);
    }

    /// Number of ranges.
    #[cfg(test)]
    pub(super) fn len(&self) -> usize {
        self.singles.len() + self.ranges.len()
    }
}

/// A range in the form that the index needs: a single key for the hash table, or an interval for
/// the tree.
enum Shape<'a> {
    Key(&'a [u8]),
    Interval(Bounds<'a>),
}

impl<'a> Shape<'a> {
    fn of(range: &'a KeyRange) -> Self {
        match range {
            KeyRange::Single(key) => Self::Key(key),
            KeyRange::Between(from, to) => Self::Interval(Bounds::new(from, Some(to))),
            KeyRange::From(from) => Self::Interval(Bounds::new(from, None)),
        }
    }
}
