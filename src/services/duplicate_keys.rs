//! Rejects transactions that write a key twice: two puts of one key, or a put into a range that
//! is also deleted.
//!
//! Only one branch of a nested transaction is executed, so both branches may write the same key. As
//! in etcd, a nested put conflicts with deletions in the enclosing transaction and in earlier
//! nested transactions, but not in later nested transactions.

use std::collections::{BTreeMap, HashSet};
use std::ops::Bound;

use castd_actors::Error;
use castd_actors::log_entry::puts_deleted_key;
use castd_proto::etcdserverpb::request_op::Request;
use castd_proto::etcdserverpb::{DeleteRangeRequest, RequestOp};

/// Checks one branch of a transaction.
///
/// # Errors
/// `DuplicateKey`.
pub(super) fn check(ops: &[RequestOp]) -> Result<(), Error> {
    match ops {
        [] => Ok(()),
        [only] if !matches!(only.request, Some(Request::RequestTxn(_))) => Ok(()),
        // A deleted key has no value or lease that the put could keep.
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
            all.add_put(&put.key, |_| false)?;
        }
    }
    Ok(all)
}

impl<'a> Writes<'a> {
    /// Adds the writes of a nested transaction.
    fn add_nested(&mut self, success: Self, failure: Self) -> Result<(), Error> {
        for &key in &success.puts {
            self.add_put(key, |_| false)?;
        }
        for &key in &failure.puts {
            self.add_put(key, |key| success.puts.contains(key))?;
        }
        self.deleted.extend(success.deleted);
        self.deleted.extend(failure.deleted);
        Ok(())
    }

    /// Adds a put. `may_repeat` tells whether the key may have been put before.
    fn add_put(&mut self, key: &'a [u8], may_repeat: impl Fn(&[u8]) -> bool) -> Result<(), Error> {
        if !self.puts.insert(key) && !may_repeat(key) {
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
    fn is_after(self, key: &[u8]) -> bool {
        match self {
            Self::Excluded(end) => key < end,
            Self::Included(end) => key <= end,
        }
    }
}

/// A set of keys, as disjoint intervals by their first key.
#[derive(Default)]
struct Intervals<'a>(BTreeMap<&'a [u8], End<'a>>);

impl<'a> Intervals<'a> {
    /// As in etcd, a range end of `\0` makes an empty interval here, although it means the end of
    /// all keys.
    fn insert_delete(&mut self, delete: &'a DeleteRangeRequest) {
        let first = &delete.key[..];
        if delete.range_end.is_empty() {
            self.insert(first, End::Included(first));
        } else if first < &delete.range_end[..] {
            self.insert(first, End::Excluded(&delete.range_end));
        }
    }

    fn insert(&mut self, first: &'a [u8], end: End<'a>) {
        if let Some((_, reached)) = self.last_at(first)
            && reached.is_after(first)
        {
            self.extend_to(first, end);
            return;
        }
        self.0.insert(first, end);
        self.merge(first);
    }

    /// Extends the interval that contains `key` to `end`.
    fn extend_to(&mut self, key: &[u8], end: End<'a>) {
        let Some((first, reached)) = self.last_at(key) else { return };
        if is_later(end, reached) {
            self.0.insert(first, end);
            self.merge(first);
        }
    }

    /// Merges the interval at `first` with the intervals that start inside it.
    fn merge(&mut self, first: &'a [u8]) {
        let Some(mut end) = self.0.get(first).copied() else { return };
        while let Some((&next, &reached)) =
            self.0.range::<[u8], _>((Bound::Excluded(first), Bound::Unbounded)).next()
        {
            if !end.is_after(next) {
                break;
            }
            self.0.remove(next);
            end = if is_later(reached, end) { reached } else { end };
        }
        self.0.insert(first, end);
    }

    fn extend(&mut self, other: Self) {
        for (first, end) in other.0 {
            self.insert(first, end);
        }
    }

    fn contains(&self, key: &[u8]) -> bool {
        self.last_at(key).is_some_and(|(_, end)| end.is_after(key))
    }

    /// The last interval that starts at or before `key`.
    fn last_at(&self, key: &[u8]) -> Option<(&'a [u8], End<'a>)> {
        let upto = (Bound::Unbounded, Bound::Included(key));
        self.0.range::<[u8], _>(upto).next_back().map(|(first, end)| (*first, *end))
    }
}

/// Whether `a` is after `b`.
fn is_later(a: End<'_>, b: End<'_>) -> bool {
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
