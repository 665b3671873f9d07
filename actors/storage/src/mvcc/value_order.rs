//! Sorts records by their values, without holding all values in memory at once.
//!
//! A pass picks one value as the pivot, reads each value once, and keeps only a small *rank* for
//! it. The rank consists of three things: whether the value is below or above the pivot, the length
//! of the prefix that it shares with the pivot, and the next few bytes after that prefix. Records
//! are sorted by rank, and only records of equal rank need another pass. So equal values and long
//! common prefixes cost no more than other values.

use std::cmp::{Ordering, Reverse};
use std::ops::Range;

/// Number of values that one call reads.
const READ_VALUES: usize = 16_384;

/// Maximum number of bytes in a [`Head`].
const HEAD_LEN: usize = 24;

/// The first bytes of a value after the prefix that it shares with the pivot.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Head {
    /// The value's bytes, padded with zeros to `HEAD_LEN`.
    bytes: [u8; HEAD_LEN],
    /// Number of bytes before the padding. It distinguishes the padding from real zero bytes.
    len: u8,
}

/// A short sort key that places a value relative to the pivot. The `u32` is the length of the
/// prefix that the value shares with the pivot. A longer shared prefix sorts closer to the pivot,
/// so `Above` wraps the length in `Reverse`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Rank {
    Below(u32, Head),
    Equal,
    Above(Reverse<u32>, Head),
}

impl Rank {
    fn new(value: &[u8], pivot: &[u8]) -> Self {
        let shared = common_prefix_len(value, pivot);
        let head_end = value.len().min(shared + HEAD_LEN);
        let head_bytes = &value[shared..head_end];
        let mut head = Head { bytes: [0; HEAD_LEN], len: head_bytes.len() as u8 };
        head.bytes[..head_bytes.len()].copy_from_slice(head_bytes);
        // The first byte after the shared prefix decides. A missing byte (`None`) sorts first.
        match value.get(shared).cmp(&pivot.get(shared)) {
            Ordering::Less => Self::Below(shared as u32, head),
            Ordering::Equal => Self::Equal,
            Ordering::Greater => Self::Above(Reverse(shared as u32), head),
        }
    }

    /// Whether the rank describes the value up to its last byte. If so, all values with this rank
    /// are equal, and need no further sorting.
    fn is_exact(self) -> bool {
        match self {
            Self::Below(_, head) | Self::Above(_, head) => usize::from(head.len) < HEAD_LEN,
            Self::Equal => true,
        }
    }
}

fn common_prefix_len(a: &[u8], b: &[u8]) -> usize {
    // For speed, compare whole chunks first, and only the rest byte by byte.
    const CHUNK_LEN: usize = 64;
    let chunk_pairs = std::iter::zip(a.as_chunks::<CHUNK_LEN>().0, b.as_chunks::<CHUNK_LEN>().0);
    let equal_chunks = chunk_pairs.take_while(|(a, b)| a == b).count();
    let rest_start = equal_chunks * CHUNK_LEN;
    let byte_pairs = a[rest_start..].iter().zip(&b[rest_start..]);
    rest_start + byte_pairs.take_while(|(a, b)| a == b).count()
}

/// Sorts `items` by their values. The sort is stable. `read` passes each index of the given items to
/// its second argument, with the value of that item, in any order.
pub(super) fn sort_by_value<T: Copy, E>(
    items: &mut [T],
    mut read: impl FnMut(&[T], &mut dyn FnMut(usize, &[u8])) -> Result<(), E>,
) -> Result<(), E> {
    // The ranges of `items` that still need sorting.
    let mut unsorted: Vec<Range<usize>> = Vec::new();
    if items.len() > 1 {
        unsorted.push(0..items.len());
    }
    while let Some(range) = unsorted.pop() {
        let mut start = range.start;
        let group = &mut items[range];
        // Sort the group by rank: a short sort key that places each value relative to the pivot.
        let mut pivot = Vec::new();
        read(&[group[group.len() / 2]], &mut |_, value| pivot = value.to_vec())?;
        let mut ranked: Vec<(Rank, T)> = group.iter().map(|item| (Rank::Equal, *item)).collect();
        for (items, ranked) in group.chunks(READ_VALUES).zip(ranked.chunks_mut(READ_VALUES)) {
            read(items, &mut |index, value| ranked[index].0 = Rank::new(value, &pivot))?;
        }
        ranked.sort_by_key(|(rank, _)| *rank);
        for (place, (_, item)) in group.iter_mut().zip(&ranked) {
            *place = *item;
        }
        // Items of equal rank may still have different values, so they need another pass.
        for ties in ranked.chunk_by(|(a, _), (b, _)| a == b) {
            let (rank, _) = ties[0];
            if ties.len() > 1 && !rank.is_exact() {
                unsorted.push(start..start + ties.len());
            }
            start += ties.len();
        }
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn sort_with(items: &mut [usize], mut value_of: impl FnMut(usize) -> Vec<u8>) {
        let sorted = sort_by_value(items, |items, visit| {
            for (index, item) in items.iter().enumerate().rev() {
                visit(index, &value_of(*item));
            }
            Ok::<_, ()>(())
        });
        sorted.unwrap();
    }

    proptest! {
        #[test]
        fn sort_by_value_matches_a_stable_sort(
            runs in prop::collection::vec(prop::collection::vec((0u8..3, 0usize..70), 0..4), 0..80),
        ) {
            let value = |runs: &Vec<(u8, usize)>| {
                runs.iter().flat_map(|(byte, len)| vec![*byte; *len]).collect()
            };
            let values: Vec<Vec<u8>> = runs.iter().map(value).collect();
            let mut sorted: Vec<usize> = (0..values.len()).collect();
            let mut expected = sorted.clone();
            sort_with(&mut sorted, |at| values[at].clone());
            expected.sort_by_key(|at| &values[*at]);
            prop_assert_eq!(sorted, expected);
        }
    }

    #[test]
    fn values_with_a_long_common_prefix_are_read_once() {
        let mut items: Vec<usize> = (0..2 * READ_VALUES + 1).collect();
        let mut reads: usize = 0;
        sort_with(&mut items, |n| {
            reads += 1;
            format!("{:01000}", n * 7919 % 5000).into()
        });
        assert!(items.is_sorted_by_key(|n| n * 7919 % 5000));
        assert_eq!(reads, 1 + items.len());
    }
}
