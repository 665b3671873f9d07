//! Shortcuts into the histories of keys.
//!
//! Each record links to the previous change of its key, so a read of an old revision walks back
//! through the key's changes. To shorten that walk, about one in [`SPACING`] changes is listed in
//! an index, by key and revision. Such an entry is a *shortcut*. The walk jumps to the key's first
//! shortcut after the wanted revision, so only a few steps remain, even in a long history.

use super::index::{Entry, Index};
use super::record::Record;
use crate::Revision;

/// On average, one in this many changes of a key gets an entry in [`Shortcuts`].
const SPACING: u64 = 8;

/// Length of the hash of a record's key, in bytes.
const HASH_LEN: usize = 4;

/// Length of a shortcut's name, which is its key in the index: the hash of the record's key, the
/// main revision and the sub revision.
const NAME_LEN: usize = HASH_LEN + 8 + 4;

/// An index of some of each key's records after the compact revision. A read of an old revision
/// uses these *shortcuts* to skip most of the key's history. Cloning copies one pointer.
#[derive(Clone, Debug, Default)]
pub(super) struct Shortcuts {
    index: Index,
}

impl Shortcuts {
    pub(super) fn memory_bytes(&self) -> u64 {
        self.index.memory().own_bytes()
    }

    /// Adds a shortcut to `record`, if [`has_shortcut`] selects that record.
    pub(super) fn add(&mut self, record: &Record) {
        if has_shortcut(record) {
            let entry = Entry { revision: record.revision, ..Entry::default() };
            self.index.set(&name(&record.key, record.revision), entry);
        }
    }

    /// Removes the shortcut to `record`, if there is one.
    pub(super) fn remove(&mut self, record: &Record) {
        if has_shortcut(record) {
            self.index.remove(&name(&record.key, record.revision));
        }
    }

    /// The revisions of the shortcuts of `key` after `revision`, in order. The result may include
    /// shortcuts of other keys that have the same hash.
    pub(super) fn after(&self, key: &[u8], revision: Revision) -> impl Iterator<Item = Revision> {
        let first = name(key, revision.successor());
        let with_same_hash = self
            .index
            .iter_from(&first)
            .take_while(move |(name, _)| name[..HASH_LEN] == first[..HASH_LEN]);
        with_same_hash.map(|(_, entry)| entry.revision)
    }
}

/// Whether a record gets a shortcut. About one in [`SPACING`] records does, chosen by a hash of its
/// revision. A key's first record never does.
///
/// Simpler rules would leave some keys without shortcuts. Choosing every n-th version would not
/// work, because the version restarts after each deletion. Choosing every n-th revision would not
/// work either, because a key that is written in turn with other keys may never get such a
/// revision.
fn has_shortcut(record: &Record) -> bool {
    let Revision { main, sub } = record.revision;
    let combined = main.cast_unsigned() ^ (u64::from(sub) << 40);
    // A multiplicative hash. The two constants only serve to mix the bits.
    let mixed = combined.wrapping_mul(0x9e37_79b9_7f4a_7c15);
    let hash = (mixed ^ (mixed >> 32)).wrapping_mul(0xd6e8_feb8_6659_fd93);
    let is_first_record = record.previous == Revision::ZERO;
    !is_first_record && hash < u64::MAX / SPACING
}

/// The index key of a shortcut. Big-endian numbers make the shortcuts of a key sort by revision.
fn name(key: &[u8], revision: Revision) -> [u8; NAME_LEN] {
    let mut name = [0; NAME_LEN];
    name[..HASH_LEN].copy_from_slice(&crc32c::crc32c(key).to_be_bytes());
    name[HASH_LEN..HASH_LEN + 8].copy_from_slice(&revision.main.to_be_bytes());
    name[HASH_LEN + 8..].copy_from_slice(&revision.sub.to_be_bytes());
    name
}
