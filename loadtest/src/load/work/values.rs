//! The values of puts. A value without watchers is a slice of a shared buffer of random letters.

use std::ops::RangeInclusive;
use std::sync::Arc;

use bytes::Bytes;
use castd_proto::etcdserverpb::ResponseHeader;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use super::watch::Journal;

/// The buffer is this much longer than one value, so that values differ.
const SPREAD_BYTES: usize = 4096;

#[derive(Debug, Clone)]
pub(crate) struct Values {
    letters: Bytes,
    /// Each size has the same probability.
    sizes: RangeInclusive<usize>,
    /// Stamps each value, and learns which writes the watchers have to see.
    pub(super) journal: Option<Arc<Journal>>,
}

impl Values {
    pub(crate) fn new(value_bytes: usize) -> Self {
        Self::with_sizes(value_bytes..=value_bytes)
    }

    pub(crate) fn with_sizes(sizes: RangeInclusive<usize>) -> Self {
        let mut random = SmallRng::seed_from_u64(*sizes.end() as u64);
        let letters = (0..sizes.end() + SPREAD_BYTES).map(|_| random.random_range(b'!'..=b'~'));
        Self { letters: letters.collect(), sizes, journal: None }
    }

    pub(crate) fn bytes_max(&self) -> usize {
        *self.sizes.end()
    }

    /// A value for the key with this index.
    pub(crate) fn next(&self, key: u64, random: &mut SmallRng) -> Bytes {
        let start = random.random_range(0..SPREAD_BYTES);
        let letters = self.letters.slice(start..start + random.random_range(self.sizes.clone()));
        match &self.journal {
            Some(journal) => journal.stamp(key, &letters),
            None => letters,
        }
    }

    /// `header` is that of the response which has acknowledged the put of `value`.
    pub(super) fn record_put(&self, value: &[u8], header: Option<ResponseHeader>) {
        if let Some(journal) = &self.journal {
            journal.record_put(value, header.unwrap_or_default().revision);
        }
    }

    /// Before a call that may delete one key.
    pub(super) fn announce_delete(&self) {
        if let Some(journal) = &self.journal {
            journal.announce_delete();
        }
    }

    /// After a call that has deleted one key.
    pub(super) fn record_delete(&self, key: &[u8], header: Option<ResponseHeader>) {
        if let Some(journal) = &self.journal {
            journal.record_delete(key, header.unwrap_or_default().revision);
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::*;

    #[test]
    fn values_have_all_their_sizes_and_differ() {
        let mut random = SmallRng::seed_from_u64(1);
        let values = Values::new(256);
        assert_ne!(values.next(0, &mut random), values.next(0, &mut random));
        let values = Values::with_sizes(0..=2);
        let sizes: BTreeSet<usize> = (0..99).map(|_| values.next(0, &mut random).len()).collect();
        assert_eq!(sizes, [0, 1, 2].into());
    }
}
