//! An immutable table of numbers, in which each column is only as wide as its largest number.

use std::sync::Arc;

const NUMBER_LEN: usize = size_of::<u64>();

/// Rows of `N` numbers. Cloning copies one pointer.
#[derive(Clone, Debug)]
pub(super) struct NumberTable<const N: usize> {
    /// The rows, with little-endian numbers. [`NUMBER_LEN`] zero bytes of padding follow the last
    /// row, because each number is read as 8 bytes, even if its column is narrower.
    bytes: Arc<[u8]>,
    columns: [Column; N],
    row_len: u8,
}

/// Where a column is in each row.
#[derive(Clone, Copy, Debug, Default)]
struct Column {
    /// Offset from the start of the row, in bytes.
    offset: u8,
    /// Width in bytes.
    width: u8,
}

impl<const N: usize> NumberTable<N> {
    /// Packs `rows` into a table. Each column gets as many bytes as its largest number needs.
    pub(super) fn new(rows: &[[u64; N]]) -> Self {
        const { assert!(N * NUMBER_LEN <= u8::MAX as usize, "the offsets fit into a byte") };
        // For each column, the bitwise OR of its numbers. The highest set bit gives the width.
        let mut used_bits = [0u64; N];
        for row in rows {
            for (bits, number) in used_bits.iter_mut().zip(row) {
                *bits |= number;
            }
        }
        let mut row_len = 0;
        let mut columns = [Column::default(); N];
        for (column, bits) in columns.iter_mut().zip(used_bits) {
            let width_bits = u64::BITS - bits.leading_zeros();
            let width = width_bits.div_ceil(8) as u8;
            *column = Column { offset: row_len, width };
            row_len += width;
        }
        let mut bytes = vec![0; rows.len() * usize::from(row_len) + NUMBER_LEN];
        for (at, row) in rows.iter().enumerate() {
            // Each number is written as 8 bytes, even if its column is narrower. The excess bytes
            // are zero, and the following numbers overwrite them.
            for (number, Column { offset, .. }) in row.iter().zip(columns) {
                let start = at * usize::from(row_len) + usize::from(offset);
                bytes[start..start + NUMBER_LEN].copy_from_slice(&number.to_le_bytes());
            }
        }
        Self { bytes: bytes.into(), columns, row_len }
    }

    pub(super) fn get(&self, row: usize, column: usize) -> u64 {
        let Column { offset, width } = self.columns[column];
        let start = row * usize::from(self.row_len) + usize::from(offset);
        let word = self.bytes[start..].first_chunk().expect("the row exists");
        // Keep only the low `width` bytes. The other bytes belong to the following numbers.
        let excess_bits = u64::MAX.unbounded_shl(8 * u32::from(width));
        u64::from_le_bytes(*word) & !excess_bits
    }

    pub(super) fn row(&self, row: usize) -> [u64; N] {
        std::array::from_fn(|column| self.get(row, column))
    }

    pub(super) fn memory_bytes(&self) -> usize {
        self.bytes.len()
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn table_returns_its_numbers_for_any_widths(
            shifts in prop::array::uniform3(0u32..=64),
            rows in prop::collection::vec(any::<[u64; 3]>(), 1..20),
        ) {
            let narrow = |row: &[u64; 3]| [0, 1, 2].map(|at| row[at].unbounded_shr(shifts[at]));
            let rows: Vec<[u64; 3]> = rows.iter().map(narrow).collect();
            let table = NumberTable::new(&rows);
            prop_assert_eq!(Vec::from_iter((0..rows.len()).map(|at| table.row(at))), rows);
        }
    }
}
