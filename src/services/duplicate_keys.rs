//! Rejects transactions that write a key twice: two puts of one key, or a put into a range that
//! is also deleted.
//!
//! Only one branch of a nested transaction is executed, so both branches may write the same key. As
//! in etcd, a nested put conflicts with deletions in the enclosing transaction and in earlier
//! nested transactions, but not in later nested transactions.

use std::collections::{BTreeMap, HashSet};
use std::ops::Bound;

use castd_proto::etcdserverpb::request_op::Request;
use castd_proto::etcdserverpb::{DeleteRangeRequest, RequestOp};
use castd_storage::Error;
use castd_storage::log_entry::puts_deleted_key;

/// Checks that one branch of a transaction writes no key twice.
///
/// # Errors
/// `DuplicateKey` if a key is put twice, or is both put and deleted.
pub(super) fn check(ops: &[RequestOp]) -> Result<(), Error> {
    match ops {
        [] => Ok(()),
        // A single operation cannot conflict with itself, unless it is a nested transaction.
        [only] if !matches!(only.request, Some(Request::RequestTxn(_))) => Ok(()),
        // A put with `ignore_value` or `ignore_lease` needs the key to exist, so it must not follow
        // a deletion of the key. The general check in `writes` misses this conflict if the
        // deletion's range end is `\0`.
        _ if puts_deleted_key(ops, |put| put.ignore_value || put.ignore_lease) => {
            Err(Error::DuplicateKey)
        }
        _ => writes(ops).map(drop),
    }
}

/// The keys that a list of operations can write.
#[derive(Default)]
struct Writes<'a> {
    puts: HashSet<&'a [u8]>,
    deleted: Intervals<'a>,
}

/// Collects the keys that `ops` can put or delete, or fails with `DuplicateKey` on a conflict. The
/// order is etcd's: first deletions, then nested transactions, then puts.
fn writes(ops: &[RequestOp]) -> Result<Writes<'_>, Error> {
    let mut all = Writes::default();
    for op in ops {
        if let Some(Request::RequestDeleteRange(delete)) = &op.request {
            all.deleted.insert_delete(delete);
        }
    }
    for op in ops {
        if let Some(Request::RequestTxn(nested)) = &op.request {
            let success = writes(&nested.success)?;
            let failure = writes(&nested.failure)?;
            all.add_nested(success, failure)?;
        }
    }
    for op in ops {
        if let Some(Request::RequestPut(put)) = &op.request {
            all.add_put(&put.key, never_repeats)?;
        }
    }
    Ok(all)
}

impl<'a> Writes<'a> {
    /// Adds the writes of both branches of a nested transaction. Fails if a put conflicts with an
    /// earlier write.
    fn add_nested(&mut self, success: Self, failure: Self) -> Result<(), Error> {
        for &key in &success.puts {
            self.add_put(key, never_repeats)?;
        }
        // Only one branch runs, so the failure branch may put the same keys as the success branch.
        for &key in &failure.puts {
            self.add_put(key, |key| success.puts.contains(key))?;
        }
        self.deleted.extend(success.deleted);
        self.deleted.extend(failure.deleted);
        Ok(())
    }

    /// Adds a put of `key`. Fails if the key is also deleted, or if the key was already put and
    /// `may_repeat(key)` is false.
    fn add_put(&mut self, key: &'a [u8], may_repeat: impl Fn(&[u8]) -> bool) -> Result<(), Error> {
        let was_put_before = !self.puts.insert(key);
        if was_put_before && !may_repeat(key) {
            return Err(Error::DuplicateKey);
        }
        if self.deleted.contains(key) { Err(Error::DuplicateKey) } else { Ok(()) }
    }
}

/// The end of an interval.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum End<'a> {
    /// Ends before this key.
    Excluded(&'a [u8]),
    /// Ends with this key.
    Included(&'a [u8]),
}

impl End<'_> {
    /// Whether an interval with this end extends far enough to include `key`.
    fn reaches(self, key: &[u8]) -> bool {
        match self {
            Self::Excluded(end) => key < end,
            Self::Included(end) => key <= end,
        }
    }
}

/// A set of keys, stored as disjoint intervals. Maps the first key of each interval to its end.
#[derive(Default)]
struct Intervals<'a>(BTreeMap<&'a [u8], End<'a>>);

impl<'a> Intervals<'a> {
    /// Adds the keys that `delete` deletes. A range end of `\0` normally means 'all keys from `key`
    /// on'. But etcd's check for duplicates treats such a range as empty, and so does this
    /// function.
    fn insert_delete(&mut self, delete: &'a DeleteRangeRequest) {
        let first = &delete.key[..];
        if delete.range_end.is_empty() {
            self.insert(first, End::Included(first));
        } else if first < &delete.range_end[..] {
            self.insert(first, End::Excluded(&delete.range_end));
        }
    }

    /// Adds the interval from `first` to `end`, and merges it with the intervals that it overlaps.
    fn insert(&mut self, first: &'a [u8], end: End<'a>) {
        if let Some((_, previous_end)) = self.last_starting_at_or_before(first)
            && previous_end.reaches(first)
        {
            self.extend_to(first, end);
            return;
        }
        self.0.insert(first, end);
        self.merge(first);
    }

    /// Extends the interval that contains `key`, so that it reaches at least `end`.
    fn extend_to(&mut self, key: &[u8], end: End<'a>) {
        let Some((first, old_end)) = self.last_starting_at_or_before(key) else { return };
        if extends_further(end, old_end) {
            self.0.insert(first, end);
            self.merge(first);
        }
    }

    /// Merges the interval that starts at the key `first` with all later intervals that overlap it.
    fn merge(&mut self, first: &'a [u8]) {
        let Some(mut end) = self.0.get(first).copied() else { return };
        let after_first = (Bound::Excluded(first), Bound::Unbounded);
        while let Some((&next_first, &next_end)) = self.0.range::<[u8], _>(after_first).next() {
            if !end.reaches(next_first) {
                break;
            }
            self.0.remove(next_first);
            if extends_further(next_end, end) {
                end = next_end;
            }
        }
        self.0.insert(first, end);
    }

    fn extend(&mut self, other: Self) {
        for (first, end) in other.0 {
            self.insert(first, end);
        }
    }

    fn contains(&self, key: &[u8]) -> bool {
        self.last_starting_at_or_before(key).is_some_and(|(_, end)| end.reaches(key))
    }

    /// The last interval that starts at or before `key`.
    fn last_starting_at_or_before(&self, key: &[u8]) -> Option<(&'a [u8], End<'a>)> {
        let up_to_key = (Bound::Unbounded, Bound::Included(key));
        let (&first, &end) = self.0.range::<[u8], _>(up_to_key).next_back()?;
        Some((first, end))
    }
}

/// The `may_repeat` argument of `Writes::add_put` that allows no key to be put twice.
fn never_repeats(_key: &[u8]) -> bool {
    false
}

/// Whether an interval that ends at `a` extends further than an interval that ends at `b`.
fn extends_further(a: End<'_>, b: End<'_>) -> bool {
    match (a, b) {
        (End::Excluded(a), End::Excluded(b)) | (End::Included(a), End::Included(b)) => a > b,
        (End::Included(a), End::Excluded(b)) => a >= b,
        (End::Excluded(a), End::Included(b)) => a > b,
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn point(key: &[u8]) -> DeleteRangeRequest {
        DeleteRangeRequest { key: key.to_vec().into(), ..Default::default() }
    }

    fn interval(key: &[u8], end: &[u8]) -> DeleteRangeRequest {
        DeleteRangeRequest { range_end: end.to_vec().into(), ..point(key) }
    }

    #[test]
    fn overlapping_intervals_are_merged() {
        let deletes =
            [interval(b"c", b"e"), interval(b"a", b"b"), point(b"b"), interval(b"a", b"d")];
        let mut set = Intervals::default();
        for delete in &deletes {
            set.insert_delete(delete);
        }
        assert_eq!(set.0.len(), 1);
        for (key, inside) in [("a", true), ("b", true), ("d9", true), ("e", false), ("9", false)] {
            assert_eq!(set.contains(key.as_bytes()), inside, "{key}");
        }
    }

    #[test]
    fn interval_that_ends_at_zero_byte_is_empty() {
        let delete = interval(b"a", b"\0");
        let mut set = Intervals::default();
        set.insert_delete(&delete);
        assert!(!set.contains(b"b"));
    }

    proptest! {
        #[test]
        fn set_contains_keys_of_all_intervals(
            deletes in prop::collection::vec((0u8..12, 0u8..12), 0..8),
        ) {
            let deletes: Vec<_> = deletes
                .iter()
                .map(|(a, b)| if a == b { point(&[*a]) } else { interval(&[*a], &[*b]) })
                .collect();
            let mut set = Intervals::default();
            for delete in &deletes {
                set.insert_delete(delete);
            }
            for key in 0u8..13 {
                let inside = deletes.iter().any(|delete| {
                    if delete.range_end.is_empty() {
                        delete.key[0] == key
                    } else {
                        delete.key[0] <= key && key < delete.range_end[0]
                    }
                });
                prop_assert_eq!(set.contains(&[key]), inside, "key {}", key);
            }
        }
    }
}
