//! Shortcuts into the histories of keys.
//!
//! Each record links to the previous change of its key, so a read of an old revision walks back
//! through the changes. About one in [`SPACING`] changes is listed here, by key and revision. The
//! walk jumps to the first listed change after the wanted revision, so it is short however long the
//! history is.

use super::index::{Entry, Index};
use super::record::Record;
use crate::Revision;

/// The average number of changes of a key between two shortcuts.
const SPACING: u64 = 8;

/// Length of a shortcut's key in the index: a hash of the key, followed by the revision.
const NAME_LEN: usize = 4 + 8 + 4;

/// The shortcuts to records after the compact revision. Cloning copies one pointer.
#[derive(Clone, Debug, Default)]
pub(super) struct Shortcuts(Index);

impl Shortcuts {
    pub(super) fn memory_bytes(&self) -> u64 {
        self.0.memory().own_bytes()
    }

    pub(super) fn add(&mut self, record: &Record) {
        if is_listed(record) {
            let entry = Entry { revision: record.revision, ..Entry::default() };
            self.0.set(&name(&record.key, record.revision), entry);
        }
    }

    pub(super) fn remove(&mut self, record: &Record) {
        if is_listed(record) {
            self.0.remove(&name(&record.key, record.revision));
        }
    }

    /// The revisions of the listed changes of `key` after `revision`, in order. Also includes the
    /// changes of other keys with the same hash.
    pub(super) fn after(&self, key: &[u8], revision: Revision) -> impl Iterator<Item = Revision> {
        let first = name(key, revision.successor());
        let of_hash = self.0.iter_from(&first).take_while(move |(name, _)| name[..4] == first[..4]);
        of_hash.map(|(_, entry)| entry.revision)
    }
}

/// Whether a record gets a shortcut. A hash of the revision decides. The key's version would not
/// do, because it restarts after each deletion. The plain revision would not do either, because
/// keys that are written round-robin have revisions with a fixed remainder.
fn is_listed(record: &Record) -> bool {
    let Revision { main, sub } = record.revision;
    let mixed = (main.cast_unsigned() ^ u64::from(sub) << 40).wrapping_mul(0x9e37_79b9_7f4a_7c15);
    let mixed = (mixed ^ mixed >> 32).wrapping_mul(0xd6e8_feb8_6659_fd93);
    record.previous != Revision::ZERO && mixed < u64::MAX / SPACING
}

fn name(key: &[u8], revision: Revision) -> [u8; NAME_LEN] {
    let mut name = [0; NAME_LEN];
    name[..4].copy_from_slice(&crc32c::crc32c(key).to_be_bytes());
    name[4..12].copy_from_slice(&revision.main.to_be_bytes());
    name[12..].copy_from_slice(&revision.sub.to_be_bytes());
    name
}
