//! The keys of calls. They are laid out before the run: a call takes a slice of a shared buffer.

use std::cell::Cell;
use std::rc::Rc;

use bytes::Bytes;
use clap::ValueEnum;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use serde::Deserialize;

use crate::error::LoadError;
use crate::load::driver::Partition;

/// Digits of a key's index.
const DIGITS: usize = 8;
/// Share of the calls that use the hot key.
const HOT_SHARE: f64 = 0.9;
/// What a store needs for a revision besides its key and value, roughly.
const REVISION_BYTES: usize = 64;
const KEY_BYTES_MAX: usize = u16::MAX as usize;

/// Keys of equal length: a prefix and an index with leading zeros.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(crate) struct KeySpace {
    prefix: String,
    digits: usize,
    count: u64,
}

impl KeySpace {
    /// Keys with an index of 8 digits.
    pub(crate) fn new(prefix: &str, count: u64) -> Result<Self, LoadError> {
        if count == 0 || count > 10_u64.pow(DIGITS as u32) {
            return Err(LoadError::Usage(format!(
                "{count} keys: from 1 to 100 million are possible"
            )));
        }
        Ok(Self { prefix: prefix.to_owned(), digits: DIGITS, count })
    }

    /// Keys of `key_bytes` bytes, prefix included. The default is 8, or as many as are needed.
    pub(crate) fn with_key_bytes(self, key_bytes: Option<usize>) -> Result<Self, LoadError> {
        let needed = self.key_bytes_min();
        let key_bytes = key_bytes.unwrap_or(needed.max(DIGITS));
        if !(needed..=KEY_BYTES_MAX).contains(&key_bytes) {
            let text = format!(
                "{} keys with the prefix {:?} need a key size of {needed} to {KEY_BYTES_MAX} bytes",
                self.count, self.prefix
            );
            return Err(LoadError::Usage(text));
        }
        Ok(Self { digits: key_bytes - self.prefix.len(), ..self })
    }

    pub(crate) fn key_bytes_min(&self) -> usize {
        self.prefix.len() + (self.count - 1).to_string().len()
    }

    pub(crate) fn key_bytes(&self) -> usize {
        self.prefix.len() + self.digits
    }

    /// Bytes that a put of one key adds to a store.
    pub(crate) fn put_bytes(&self, value_bytes: usize) -> u64 {
        (self.key_bytes() + value_bytes + REVISION_BYTES) as u64
    }

    pub(crate) fn count(&self) -> u64 {
        self.count
    }

    /// First key and end of the range that contains exactly these keys.
    pub(crate) fn range(&self) -> (Bytes, Bytes) {
        // ':' follows '9'.
        (Bytes::from(format!("{}0", self.prefix)), Bytes::from(format!("{}:", self.prefix)))
    }

    pub(crate) fn key(&self, index: u64) -> Bytes {
        Bytes::from(format!("{}{index:0digits$}", self.prefix, digits = self.digits))
    }

    /// The index of a key; `None` if it does not belong to this space.
    pub(crate) fn index(&self, key: &[u8]) -> Option<u64> {
        let digits = key.strip_prefix(self.prefix.as_bytes())?;
        let index = std::str::from_utf8(digits).ok()?.parse().ok()?;
        (digits.len() == self.digits && index < self.count).then_some(index)
    }

    /// Lays out all keys in memory.
    pub(crate) fn table(&self) -> KeyTable {
        let key_bytes = self.key_bytes();
        let mut keys = Vec::with_capacity(key_bytes * self.count as usize);
        (0..self.count).for_each(|index| keys.extend_from_slice(&self.key(index)));
        KeyTable { space: self.clone(), keys: keys.into(), key_bytes }
    }
}

/// All keys of a space in one buffer.
#[derive(Debug, Clone)]
pub(crate) struct KeyTable {
    space: KeySpace,
    keys: Bytes,
    key_bytes: usize,
}

impl KeyTable {
    pub(crate) fn key(&self, index: u64) -> Bytes {
        let start = index as usize * self.key_bytes;
        self.keys.slice(start..start + self.key_bytes)
    }

    pub(crate) fn contains(&self, key: &[u8]) -> bool {
        self.space.index(key).is_some_and(|index| self.is_at(index, key))
    }

    /// Whether `key` is the key at `index`.
    pub(crate) fn is_at(&self, index: u64, key: &[u8]) -> bool {
        let start = index as usize * self.key_bytes;
        self.keys.get(start..start + self.key_bytes) == Some(key)
    }
}

/// Which keys the calls use.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, ValueEnum, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Distribution {
    /// Each key with the same probability.
    #[default]
    #[value(name = "random", alias = "uniform")]
    Uniform,
    /// One after the other, and then again from the first.
    Sequential,
    /// Key number n with a probability proportional to 1/n.
    Zipf,
    /// The first key in 9 of 10 calls, else any.
    HotKey,
}

/// Picks keys. In the even distributions each thread picks from keys of its own, so that
/// transactions on different threads do not conflict.
#[derive(Debug)]
pub(crate) struct KeyPicker {
    count: u64,
    partition: Partition,
    distribution: Distribution,
    /// Number of sequential picks of all clients of the thread.
    cursor: Rc<Cell<u64>>,
    pub(crate) random: SmallRng,
}

impl KeyPicker {
    pub(crate) fn new(count: u64, partition: Partition, seed: u64) -> Self {
        let (distribution, cursor) = Default::default();
        Self { count, partition, distribution, cursor, random: SmallRng::seed_from_u64(seed) }
    }

    pub(crate) fn with_distribution(
        self,
        distribution: Distribution,
        cursor: &Rc<Cell<u64>>,
    ) -> Self {
        Self { distribution, cursor: Rc::clone(cursor), ..self }
    }

    pub(crate) fn pick(&mut self) -> u64 {
        let first = self.partition.index as u64;
        let step = self.partition.count as u64;
        // With fewer keys than threads some threads share a key.
        let own_keys = self.count.saturating_sub(first).div_ceil(step).max(1);
        let own = match self.distribution {
            Distribution::Zipf => return self.zipf(),
            Distribution::HotKey if self.random.random_bool(HOT_SHARE) => return 0,
            Distribution::Uniform | Distribution::HotKey => self.random.random_range(0..own_keys),
            Distribution::Sequential => self.cursor.replace(self.cursor.get() + 1) % own_keys,
        };
        (own * step + first) % self.count
    }

    /// Rejection sampling: rank n is proposed with a probability proportional to ln(1 + 1/n).
    fn zipf(&mut self) -> u64 {
        loop {
            let rank = ((self.count + 1) as f64).powf(self.random.random()).floor();
            if self.random.random::<f64>() * rank * rank.recip().ln_1p() <= std::f64::consts::LN_2 {
                return (rank as u64).min(self.count) - 1;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_have_equal_length_and_lie_in_the_range() {
        let space = KeySpace::new("k/", 10_000).unwrap();
        let table = space.table();
        let (first, end) = space.range();
        for index in [0, 1, 99, 9_999] {
            let key = table.key(index);
            assert_eq!((key.len(), &key), (10, &space.key(index)));
            assert!(table.is_at(index, &key) && !table.is_at(index + 1, &key));
            assert!(first <= key && key < end, "{key:?}");
            assert_eq!(space.index(&key), Some(index));
        }
        for other in ["k/42", "x/00000042", "k/00010000", "k/0000004x", ""] {
            assert_eq!(space.index(other.as_bytes()), None, "{other:?}");
        }
    }

    #[test]
    fn key_space_refuses_impossible_counts() {
        assert!(KeySpace::new("", 100_000_000).is_ok());
        assert!(KeySpace::new("", 100_000_001).is_err());
        assert!(KeySpace::new("", 0).is_err());
    }

    #[test]
    fn threads_pick_different_keys() {
        for index in 0..3 {
            let mut picker = KeyPicker::new(1001, Partition { index, count: 3 }, 7);
            assert!(
                (0..1000).map(|_| picker.pick()).all(|key| key < 1001 && key % 3 == index as u64)
            );
        }
        let mut picker = KeyPicker::new(2, Partition { index: 3, count: 4 }, 0);
        assert!((0..100).all(|_| picker.pick() < 2), "more threads than keys");
    }

    #[test]
    fn distributions_have_their_frequencies() {
        for (distribution, expected) in [
            (Distribution::Uniform, [0.25; 4]),
            (Distribution::Sequential, [0.25; 4]),
            (Distribution::Zipf, [0.48, 0.24, 0.16, 0.12]),
            (Distribution::HotKey, [0.925, 0.025, 0.025, 0.025]),
        ] {
            let mut picker = KeyPicker::new(4, Partition { index: 0, count: 1 }, 1)
                .with_distribution(distribution, &Rc::default());
            let mut shares = [0.0_f64; 4];
            (0..50_000).for_each(|_| shares[picker.pick() as usize] += 1.0 / 50_000.0);
            let is_near = shares.iter().zip(expected).all(|(share, it)| (share - it).abs() < 0.01);
            assert!(is_near, "{distribution:?}: {shares:?}");
        }
    }
}
