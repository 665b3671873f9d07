//! The keys that an operation has put or deleted, for the audit log.

use super::store::Store;

/// Further keys of an operation are only counted.
const KEYS_MAX: usize = 128;
/// Longer keys are shortened.
const KEY_BYTES_MAX: usize = 256;

/// A key that an operation has put or deleted.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ChangedKey {
    /// A copy, so that the request's buffer can be freed.
    pub key: Box<[u8]>,
    /// Whether `key` is only the beginning of the key.
    pub is_shortened: bool,
    /// Whether the key was deleted.
    pub is_deleted: bool,
}

/// The keys that an operation has changed, in bounded memory.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ChangedKeys {
    /// The first keys, in the order of their changes.
    pub first: Vec<ChangedKey>,
    /// The number of further keys.
    pub more: u64,
}

impl ChangedKeys {
    /// Adds a change.
    pub fn add(&mut self, key: &[u8], is_deleted: bool) {
        if self.first.len() == KEYS_MAX {
            self.more += 1;
            return;
        }
        let is_shortened = key.len() > KEY_BYTES_MAX;
        let key = key[..key.len().min(KEY_BYTES_MAX)].into();
        self.first.push(ChangedKey { key, is_shortened, is_deleted });
    }

    /// The allocated memory.
    pub fn heap_bytes(&self) -> usize {
        let key_bytes: usize = self.first.iter().map(|changed| changed.key.len()).sum();
        key_bytes + self.first.capacity() * size_of::<ChangedKey>()
    }
}

impl Store {
    /// Collects the changed keys from now on, until [`Self::take_changed_keys`].
    pub fn collect_changed_keys(&mut self) {
        self.batch.changed_keys = Some(ChangedKeys::default());
    }

    /// Ends the collection.
    pub fn take_changed_keys(&mut self) -> ChangedKeys {
        self.batch.changed_keys.take().unwrap_or_default()
    }
}
