//! Revisions and ranges of keys.

use std::fmt;

/// Identifies one change in the store's history. As in etcd, it consists of the transaction's
/// number and the change's index within that transaction.
#[derive(
    Clone,
    Copy,
    Debug,
    Default,
    PartialEq,
    Eq,
    PartialOrd,
    Ord,
    Hash,
    bincode::Encode,
    bincode::Decode,
)]
pub struct Revision {
    /// Number of the transaction; the empty store is at 1, and the first transaction gets 2.
    pub main: i64,
    /// Index of the change in its transaction.
    pub sub: u32,
}

impl Revision {
    /// The lowest possible revision. In a checkpoint, the revision range of the first volume
    /// (database of records) starts here.
    pub const MIN: Self = Self { main: i64::MIN, sub: 0 };
    /// A revision that is lower than the revision of any change.
    pub const ZERO: Self = Self { main: 0, sub: 0 };
    /// A revision that is higher than the revision of any change.
    pub const MAX: Self = Self { main: i64::MAX, sub: u32::MAX };

    /// The revision of change number `sub` in transaction `main`.
    pub const fn new(main: i64, sub: u32) -> Self {
        Self { main, sub }
    }

    /// The revision of the first change in transaction `main`.
    pub const fn start_of(main: i64) -> Self {
        Self { main, sub: 0 }
    }

    /// The highest possible revision in transaction `main`.
    pub const fn end_of(main: i64) -> Self {
        Self { main, sub: u32::MAX }
    }

    /// The next higher value; `MAX` is its own successor.
    #[must_use]
    pub fn successor(self) -> Self {
        match (self.sub.checked_add(1), self.main.checked_add(1)) {
            (Some(sub), _) => Self { main: self.main, sub },
            (None, Some(main)) => Self { main, sub: 0 },
            (None, None) => self,
        }
    }
}

impl fmt::Display for Revision {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}_{}", self.main, self.sub)
    }
}

/// A range of keys as in etcd's requests.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum KeyRange {
    /// One key.
    Single(bytes::Bytes),
    /// All keys from the first key up to, but not including, the second key.
    Between(bytes::Bytes, bytes::Bytes),
    /// This key and all greater keys.
    From(bytes::Bytes),
}

impl KeyRange {
    /// Creates the range from a request's `key` and `range_end`. An empty `range_end` selects only
    /// `key`. A `range_end` of `\0` selects `key` and all greater keys.
    pub fn new(key: &bytes::Bytes, range_end: &bytes::Bytes) -> Self {
        if range_end.is_empty() {
            return Self::Single(key.clone());
        }
        if range_end.as_ref() == [0] {
            return Self::From(key.clone());
        }
        Self::Between(key.clone(), range_end.clone())
    }

    /// The first key that may be in the range.
    pub fn start(&self) -> &[u8] {
        match self {
            Self::Single(key) | Self::Between(key, _) | Self::From(key) => key,
        }
    }

    /// Whether `key` is in the range.
    pub fn contains(&self, key: &[u8]) -> bool {
        match self {
            Self::Single(only) => only == key,
            Self::Between(from, to) => from.as_ref() <= key && key < to.as_ref(),
            Self::From(from) => from.as_ref() <= key,
        }
    }

    /// Whether `key` is after the range, so that iteration in key order may stop.
    pub fn is_past(&self, key: &[u8]) -> bool {
        match self {
            Self::Single(only) => only.as_ref() < key,
            Self::Between(_, to) => to.as_ref() <= key,
            Self::From(_) => false,
        }
    }

    /// Whether the two ranges share a key.
    pub fn overlaps(&self, other: &Self) -> bool {
        match (self, other) {
            (Self::Single(key), range) | (range, Self::Single(key)) => range.contains(key),
            // The ranges overlap unless one of them starts after the end of the other.
            _ => !self.is_past(other.start()) && !other.is_past(self.start()),
        }
    }
}

#[cfg(test)]
mod tests {
    use bytes::Bytes;

    use super::*;

    fn range(key: &'static str, end: &'static str) -> KeyRange {
        KeyRange::new(&Bytes::from_static(key.as_bytes()), &Bytes::from_static(end.as_bytes()))
    }

    #[test]
    fn revisions_order_by_transaction_then_index() {
        assert!(Revision::new(2, 9) < Revision::new(3, 0));
        assert!(Revision::new(3, 0) < Revision::new(3, 1));
        assert!(Revision::end_of(3) < Revision::start_of(4));
    }

    #[test]
    fn ranges_contain_keys_as_in_etcd() {
        assert!(range("a", "").contains(b"a") && !range("a", "").contains(b"aa"));
        assert!(range("a", "c").contains(b"b") && !range("a", "c").contains(b"c"));
        assert!(range("a", "\0").contains(b"zzz") && !range("b", "\0").contains(b"a"));
        assert!(range("a", "c").is_past(b"c") && !range("a", "\0").is_past(b"zzz"));
    }

    #[test]
    fn overlap_is_symmetric() {
        let cases = [
            (range("a", ""), range("a", "c"), true),
            (range("c", ""), range("a", "c"), false),
            (range("a", "c"), range("b", "d"), true),
            (range("a", "b"), range("b", "d"), false),
            (range("a", "\0"), range("x", "z"), true),
            (range("z", "\0"), range("a", "z"), false),
        ];
        for (one, two, expected) in cases {
            assert_eq!(one.overlaps(&two), expected, "{one:?} {two:?}");
            assert_eq!(two.overlaps(&one), expected, "{two:?} {one:?}");
        }
    }
}
