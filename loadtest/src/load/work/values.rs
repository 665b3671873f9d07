//! The values of puts. A value without a stamp or a checksum is a slice of a shared buffer of random letters.

use std::ops::RangeInclusive;
use std::sync::Arc;

use bytes::Bytes;
use castd_proto::etcdserverpb::ResponseHeader;
use castd_proto::mvccpb::KeyValue;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use super::ValueCheck;
use super::watch::Journal;
use crate::client::Violation;

/// The buffer is this much longer than one value, so that values differ.
const SPREAD_BYTES: usize = 4096;

#[derive(Debug, Clone)]
pub(crate) struct Values {
    letters: Bytes,
    /// Each size has the same probability.
    sizes: RangeInclusive<usize>,
    /// Stamps each value, and learns which writes the watchers have to see.
    pub(super) journal: Option<Arc<Journal>>,
    /// `None` if the keys may have the values of other programs.
    check: Option<ValueCheck>,
}

impl Values {
    pub(crate) fn new(value_bytes: usize) -> Self {
        Self::with_sizes(value_bytes..=value_bytes)
    }

    pub(crate) fn with_sizes(sizes: RangeInclusive<usize>) -> Self {
        let mut random = SmallRng::seed_from_u64(*sizes.end() as u64);
        let letters = (0..sizes.end() + SPREAD_BYTES).map(|_| random.random_range(b'!'..=b'~'));
        Self { letters: letters.collect(), sizes, journal: None, check: None }
    }

    pub(crate) fn with_check(self, check: ValueCheck) -> Self {
        Self { check: Some(check), ..self }
    }

    pub(crate) fn bytes_max(&self) -> usize {
        *self.sizes.end()
    }

    /// A value for `key`, which has this index in its space.
    pub(crate) fn next(&self, index: u64, key: &[u8], random: &mut SmallRng) -> Bytes {
        let start = random.random_range(0..SPREAD_BYTES);
        let letters = self.letters.slice(start..start + random.random_range(self.sizes.clone()));
        let mut value = match &self.journal {
            Some(journal) => journal.stamp(index, &letters),
            None if self.check.is_some() => letters.to_vec(),
            None => return letters,
        };
        if let Some(check) = &self.check {
            check.write(key, &mut value);
        }
        value.into()
    }

    /// Fails if a value of a response was not put into its key. A read of a single key passes that key.
    pub(super) fn check_read(
        &self,
        key: Option<&[u8]>,
        pairs: &[KeyValue],
    ) -> Result<(), Violation> {
        let Some(check) = &self.check else { return Ok(()) };
        let is_right = |pair: &KeyValue| {
            key.is_none_or(|key| key == pair.key) && check.is_right(&pair.key, &pair.value)
        };
        if pairs.iter().all(is_right) { Ok(()) } else { Err(Violation::ValueWrong) }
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
        assert_ne!(values.next(0, b"k", &mut random), values.next(0, b"k", &mut random));
        let values = Values::with_sizes(0..=2);
        let sizes: BTreeSet<usize> =
            (0..99).map(|_| values.next(0, b"k", &mut random).len()).collect();
        assert_eq!(sizes, [0, 1, 2].into());
    }
}
