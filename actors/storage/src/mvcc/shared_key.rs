//! A key that all its revisions share.

use std::ops::Deref;

use bytes::Bytes;
use triomphe::ThinArc;

use super::index::is_long_key;

/// One pointer to the bytes of a key.
#[derive(Clone, Debug)]
pub(super) struct SharedKey(ThinArc<(), u8>);

impl SharedKey {
    /// Memory of a key in addition to its bytes: the reference count, the length, and the
    /// allocator's rounding.
    pub(super) const OVERHEAD_BYTES: u64 = 24;

    pub(super) fn new(key: &[u8]) -> Self {
        Self(ThinArc::from_header_and_slice((), key))
    }

    /// Copies a short key, and shares a long one.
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
