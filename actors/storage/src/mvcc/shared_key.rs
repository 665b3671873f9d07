//! A reference-counted key, so that all records of a key can share one allocation.

use std::ops::Deref;

use bytes::Bytes;
use triomphe::ThinArc;

use super::index::is_long_key;

/// A reference-counted key. The struct is only one pointer wide, because the length is stored in
/// the allocation.
#[derive(Clone, Debug)]
pub(super) struct SharedKey(ThinArc<(), u8>);

impl SharedKey {
    /// Memory of a key in addition to its bytes: the reference count, the length, and the
    /// allocator's rounding.
    pub(super) const OVERHEAD_BYTES: u64 = 24;

    pub(super) fn new(key: &[u8]) -> Self {
        Self(ThinArc::from_header_and_slice((), key))
    }

    /// Converts the key to `Bytes`. A short key is copied; a long key shares its allocation.
    pub(super) fn to_bytes(&self) -> Bytes {
        if is_long_key(self) {
            Bytes::from_owner(self.clone())
        } else {
            Bytes::copy_from_slice(self)
        }
    }
}

impl Deref for SharedKey {
    type Target = [u8];

    fn deref(&self) -> &[u8] {
        &self.0.slice
    }
}

impl AsRef<[u8]> for SharedKey {
    fn as_ref(&self) -> &[u8] {
        self
    }
}
