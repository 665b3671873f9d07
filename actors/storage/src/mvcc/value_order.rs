//! Sorts records by their values, without holding all values in memory at once.
//!
//! A pass picks one value as the pivot, reads each value once, and keeps only a small *rank* for
//! it. The rank consists of three things: whether the value is below or above the pivot, the length
//! of the prefix that it shares with the pivot, and the next few bytes after that prefix. Records
//! are sorted by rank, and only records of equal rank need another pass. So equal values and long
//! common prefixes cost no more than other values.

use std::cmp::{Ordering, Reverse};
use std::ops::Range;

use bytes::Bytes;

/// Maximum number of a value's bytes that its rank stores.
const HEAD_LEN: usize = 24;

/// The first bytes of a value after the prefix that it shares with the pivot.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Head {
    /// Padded with zeros.
    bytes: [u8; HEAD_LEN],
    /// Distinguishes a short value from a value that continues with zeros.
    len: u8,
}

/// The position of a value relative to the pivot. The `u32` is the length of the prefix that the
/// value shares with the pivot. A longer prefix means closer to the pivot, so `Above` reverses the
/// order of that length.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Rank {
    Below(u32, Head),
    Equal,
    Above(Reverse<u32>, Head),
}

impl Rank {
    fn new(value: &[u8], pivot: &[u8]) -> Self {
        let shared = common_prefix_len(value, pivot);
        let rest = &value[shared..value.len().min(shared + HEAD_LEN)];
        let mut head = Head { bytes: [0; HEAD_LEN], len: rest.len() as u8 };
        head.bytes[..rest.len()].copy_from_slice(rest);
        match value.get(shared).cmp(&pivot.get(shared)) {
            Ordering::Less => Self::Below(shared as u32, head),
            Ordering::Equal => Self::Equal,
            Ordering::Greater => Self::Above(Reverse(shared as u32), head),
        }
    }

    /// Whether the rank determines the whole value, so that values with this rank are equal and
    /// need no further pass.
    fn is_exact(self) -> bool {
        match self {
            Self::Below(_, head) | Self::Above(_, head) => usize::from(head.len) < HEAD_LEN,
            Self::Equal => true,
        }
    }
}

fn common_prefix_len(a: &[u8], b: &[u8]) -> usize {
    // For speed, compare whole chunks first, and only the rest byte by byte.
    const STEP: usize = 64;
    let steps = a.chunks_exact(STEP).zip(b.chunks_exact(STEP)).take_while(|(a, b)| a == b).count();
    let rest = a[steps * STEP..].iter().zip(&b[steps * STEP..]);
    steps * STEP + rest.take_while(|(a, b)| a == b).count()
}

/// Sorts `items` by the values that `read` returns. The sort is stable.
pub(super) fn sort_by_value<T: Copy>(items: &mut [T], mut read: impl FnMut(T) -> Bytes) {
    let mut unsorted: Vec<Range<usize>> = Vec::new();
    if items.len() > 1 {
        unsorted.push(0..items.len());
    }
    while let Some(range) = unsorted.pop() {
        let mut start = range.start;
        let group = &mut items[range];
        let pivot = read(group[group.len() / 2]);
        let mut ranked: Vec<(Rank, T)> =
            group.iter().map(|item| (Rank::new(&read(*item), &pivot), *item)).collect();
        ranked.sort_by_key(|(rank, _)| *rank);
        for (place, (_, item)) in group.iter_mut().zip(&ranked) {
            *place = *item;
        }
        for ties in ranked.chunk_by(|a, b| a.0 == b.0) {
            if ties.len() > 1 && !ties[0].0.is_exact() {
                unsorted.push(start..start + ties.len());
            }
            start += ties.len();
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn sort_by_value_matches_a_stable_sort(
            runs in prop::collection::vec(prop::collection::vec((0u8..3, 0usize..70), 0..4), 0..80),
        ) {
            let value = |runs: &Vec<(u8, usize)>| {
                runs.iter().flat_map(|(byte, len)| vec![*byte; *len]).collect()
            };
            let values: Vec<Bytes> = runs.iter().map(value).collect();
            let mut sorted: Vec<usize> = (0..values.len()).collect();
            let mut expected = sorted.clone();
            sort_by_value(&mut sorted, |at| values[at].clone());
            expected.sort_by_key(|at| &values[*at]);
            prop_assert_eq!(sorted, expected);
        }
    }

    #[test]
    fn values_with_a_long_common_prefix_are_read_once() {
        let mut items: Vec<usize> = (0..10_000).collect();
        let mut reads: usize = 0;
        sort_by_value(&mut items, |n| {
            reads += 1;
            format!("{:01000}", n * 7919 % 5000).into()
        });
        assert_eq!(reads, 1 + items.len());
    }
}
