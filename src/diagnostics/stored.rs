//! Reports how many keys and bytes the store holds under each key prefix.

use castd_proto::castdpb::Stored;
use castd_storage::mvcc::View;
use castd_storage::prefix::KeyPrefix;

use super::tally::{Counts, Tally};

/// Maximum number of key prefixes that are counted separately while the store is scanned.
const ROWS_MAX: usize = 14_000;

impl Counts for Stored {
    fn add(&mut self, other: &Self) {
        self.keys += other.keys;
        self.bytes += other.bytes;
        self.history_bytes += other.history_bytes;
    }

    fn measures(&self) -> [u64; 3] {
        [self.bytes, self.keys, 0]
    }
}

/// Returns the prefixes with the most bytes or keys, the largest first. Scans every revision in the
/// store, but reads nothing from disk.
pub(crate) fn stored_by_prefix(view: &View) -> Vec<Stored> {
    let mut tally: Tally<KeyPrefix, Stored> = Tally::new(ROWS_MAX);
    for record in view.record_sizes() {
        let row = tally.row(KeyPrefix::of(record.key));
        row.bytes += record.bytes;
        if record.is_current {
            row.keys += 1;
        } else {
            row.history_bytes += record.bytes;
        }
    }
    let with_prefix =
        |(prefix, row): (KeyPrefix, Stored)| Stored { prefix: prefix.to_string(), ..row };
    tally.into_report().into_iter().map(with_prefix).collect()
}
