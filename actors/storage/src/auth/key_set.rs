//! A set of keys that is built as the union of key ranges.

/// A set of keys, as sorted ranges that neither overlap nor touch.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(super) struct KeySet {
    ranges: Vec<Range>,
    /// The ranges from which the set was built, in their order.
    pub(super) granted: Vec<Range>,
}

/// The keys from `start` up to, but not including, `end`. Without an end, all keys from `start` on.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Range {
    pub(super) start: Vec<u8>,
    pub(super) end: Option<Vec<u8>>,
}

impl Range {
    /// Converts a request's `key` and `range_end` to a range.
    fn new(key: &[u8], range_end: &[u8]) -> Self {
        let end = match range_end {
            // A single key. The range ends at the next possible key: `key` plus a zero byte.
            [] => Some([key, &[0]].concat()),
            // In etcd's API, this means all keys from `key` on.
            [0] => None,
            end => Some(end.to_vec()),
        };
        Self { start: key.to_vec(), end }
    }

    /// Whether the range ends before `key`, with a gap in between. If the exclusive end equals
    /// `key`, there is no gap and the result is false, so that adjacent ranges are merged.
    fn ends_before(&self, key: &[u8]) -> bool {
        self.end.as_ref().is_some_and(|end| end.as_slice() < key)
    }
}

impl<'a> FromIterator<(&'a [u8], &'a [u8])> for KeySet {
    /// Builds the union of the given ranges. Each range is a pair of `key` and `range_end`, as in a
    /// request.
    fn from_iter<I: IntoIterator<Item = (&'a [u8], &'a [u8])>>(ranges: I) -> Self {
        let mut ranges: Vec<Range> =
            ranges.into_iter().map(|(key, range_end)| Range::new(key, range_end)).collect();
        let granted = ranges.clone();
        // Drop ranges whose end is before their start.
        ranges.retain(|range| !range.ends_before(&range.start));
        ranges.sort_unstable_by(|a, b| a.start.cmp(&b.start));
        let mut merged: Vec<Range> = Vec::new();
        for range in ranges {
            match merged.last_mut() {
                Some(last) if !last.ends_before(&range.start) => {
                    // The ranges overlap or touch, so extend `last`. An end of `None` means that
                    // the range is unbounded.
                    let is_longer = range.end.is_none() || range.end > last.end;
                    if last.end.is_some() && is_longer {
                        last.end = range.end;
                    }
                }
                _ => merged.push(range),
            }
        }
        Self { ranges: merged, granted }
    }
}

impl KeySet {
    /// Whether the set contains all keys that a request's `key` and `range_end` select.
    pub(super) fn contains(&self, key: &[u8], range_end: &[u8]) -> bool {
        // Only the last range that starts at or before `key` can contain `key`.
        let first_after_key = self.ranges.partition_point(|range| range.start.as_slice() <= key);
        let Some(range) = self.ranges[..first_after_key].last() else { return false };
        // A range without an end contains all keys from its start on.
        let Some(end) = &range.end else { return true };
        let is_whole_range_inside = match range_end {
            // The request selects only `key`.
            [] => true,
            // The request has no upper bound, but `range` has one.
            [0] => false,
            range_end => range_end <= end.as_slice(),
        };
        key < end.as_slice() && is_whole_range_inside
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn key() -> impl Strategy<Value = Vec<u8>> {
        prop::collection::vec(0..3u8, 1..3)
    }

    fn range_end() -> impl Strategy<Value = Vec<u8>> {
        prop_oneof![Just(vec![]), Just(vec![0]), key()]
    }

    /// Whether the key is in the range of a request.
    fn is_in(key: &[u8], start: &[u8], end: &[u8]) -> bool {
        match end {
            [] => key == start,
            [0] => key >= start,
            end => start <= key && key < end,
        }
    }

    /// All keys that are one to three bytes long, and use only the byte values 0 to 3.
    fn all_keys() -> Vec<Vec<u8>> {
        let mut keys = vec![vec![]];
        for _ in 0..3 {
            let longer = keys.iter().flat_map(|key: &Vec<u8>| {
                (0..4u8).map(move |byte| [key.as_slice(), &[byte]].concat())
            });
            let longer: Vec<Vec<u8>> = longer.collect();
            keys.extend(longer);
        }
        keys.retain(|key| !key.is_empty());
        keys
    }

    proptest! {
        #[test]
        fn set_contains_a_range_when_it_contains_all_its_keys(
            ranges in prop::collection::vec((key(), range_end()), 0..5),
            (start, end) in (key(), range_end()),
        ) {
            let set: KeySet = ranges.iter().map(|(key, end)| (&key[..], &end[..])).collect();
            let wanted = all_keys().into_iter().filter(|key| is_in(key, &start, &end));
            let wanted: Vec<Vec<u8>> = wanted.collect();
            let is_permitted = |key: &Vec<u8>| ranges.iter().any(|(s, e)| is_in(key, s, e));
            // Skip a request that selects no keys. It reads nothing, so it may be permitted or
            // denied.
            if !wanted.is_empty() {
                prop_assert_eq!(set.contains(&start, &end), wanted.iter().all(is_permitted));
            }
        }
    }
}
