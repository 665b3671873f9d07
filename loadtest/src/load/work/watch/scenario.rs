//! Which keys each watcher watches.

use std::ops::Range;
use std::time::Duration;

use bytes::{BufMut, Bytes, BytesMut};
use clap::{Args, ValueEnum};
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use serde::{Deserialize, Serialize};

use crate::load::keys::KeySpace;
use crate::load::work::ValueCheck;
use crate::load::work::kv::Operation;
use crate::parse::{duration, size};

#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum, Serialize, Deserialize)]
#[serde(rename_all = "kebab-case")]
pub(crate) enum Scenario {
    /// All watch one key.
    FanOut,
    /// Each watches its own key.
    OwnKeys,
    /// Overlapping keys, prefixes and ranges; every other write is a transaction.
    Mixed,
    /// As mixed; streams and connections are cut, and watchers resume.
    Resume,
    /// All watch all keys; further watchers stop reading for a while.
    Slow,
    /// All watch all keys from a revision before --history puts on.
    Past,
    /// All watch all keys of another workload, like the caches of Kubernetes' API servers.
    #[value(skip)]
    #[serde(skip_deserializing)]
    All,
}

#[derive(Debug, Clone, PartialEq, Eq, Args)]
pub(crate) struct WatchOptions {
    /// Which keys each watcher watches.
    #[arg(long, value_enum, default_value = "fan-out")]
    pub(crate) scenario: Scenario,
    /// Watchers that read all the time.
    #[arg(long, value_parser = size, default_value = "1000")]
    pub(crate) watchers: u64,
    /// Streams that these watchers share. They have --connections, and the writers as many.
    #[arg(long, default_value = "100")]
    pub(crate) streams: usize,
    /// Number of keys [default: fan-out: 1; own-keys: --watchers; slow: 100; others: 1000].
    #[arg(long, value_parser = size)]
    pub(crate) keys: Option<u64>,
    /// mixed, resume: keys in each transaction.
    #[arg(long, default_value = "4")]
    pub(crate) txn_keys: usize,
    /// resume: mean time between two cuts of a stream. One cut in four closes the connection.
    #[arg(long, value_parser = duration, default_value = "1s")]
    pub(crate) cut_every: Duration,
    /// slow: watchers that stop. Each watches one key on a stream of its own.
    #[arg(long, value_parser = size, default_value = "1000")]
    pub(crate) stopped: u64,
    /// slow: how long they stop. --duration is measured before it and again after it.
    #[arg(long, value_parser = duration, default_value = "30s")]
    pub(crate) stop_for: Duration,
    /// past: number of puts before the watchers are created.
    #[arg(long, value_parser = size, default_value = "1m")]
    pub(crate) history: u64,
    /// past: how long the watchers may take to receive these puts.
    #[arg(long, value_parser = duration, default_value = "5m")]
    pub(crate) patience: Duration,
    /// fan-out, past: puts that the watchers may lag behind before the writers wait.
    #[arg(long = "ahead", value_name = "PUTS", value_parser = size)]
    pub(crate) lag_max: Option<u64>,
    /// How long events are waited for after the last put.
    #[arg(long, value_parser = duration, default_value = "10s")]
    pub(crate) grace: Duration,
    /// What every key starts with.
    #[arg(long, default_value = "lt-watch/")]
    pub(crate) key_prefix: String,
    /// Events contain the previous value.
    #[arg(skip)]
    pub(crate) prev_kv: bool,
    /// Checks the values of the events.
    #[arg(skip)]
    pub(crate) value_check: Option<ValueCheck>,
    /// All connections go to the first endpoint, until they fail over.
    #[arg(skip)]
    pub(crate) starts_at_first_endpoint: bool,
}

/// The defaults of the command line.
impl Default for WatchOptions {
    fn default() -> Self {
        Self {
            scenario: Scenario::FanOut,
            watchers: 1000,
            streams: 100,
            keys: None,
            txn_keys: 4,
            cut_every: Duration::from_secs(1),
            stopped: 1000,
            stop_for: Duration::from_secs(30),
            history: 1_000_000,
            lag_max: None,
            patience: Duration::from_secs(300),
            grace: Duration::from_secs(10),
            key_prefix: "lt-watch/".into(),
            prev_kv: false,
            value_check: None,
            starts_at_first_endpoint: false,
        }
    }
}

impl WatchOptions {
    /// Number of keys that are written.
    pub(crate) fn key_count(&self) -> u64 {
        self.keys.unwrap_or(match self.scenario {
            Scenario::FanOut => 1,
            Scenario::OwnKeys => self.watchers,
            Scenario::Slow => 100,
            Scenario::Mixed | Scenario::Resume | Scenario::Past | Scenario::All => 1000,
        })
    }

    /// The writes of the scenario.
    pub(super) fn operation(&self) -> Operation {
        let has_txns = matches!(self.scenario, Scenario::Mixed | Scenario::Resume);
        if has_txns && self.txn_keys > 1 {
            Operation::PutOrTxn { txn_keys: self.txn_keys }
        } else {
            Operation::Put
        }
    }
}

impl Scenario {
    /// What watcher number `watcher` watches.
    pub(super) fn watched_range(self, keys: &KeySpace, watcher: usize) -> WatchedRange {
        match self {
            Self::FanOut | Self::OwnKeys => WatchedRange::key(keys, watcher as u64 % keys.count()),
            Self::Mixed | Self::Resume => WatchedRange::mixed(keys, watcher),
            Self::Slow | Self::Past | Self::All => WatchedRange::all(keys),
        }
    }
}

/// The keys of one watcher.
#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct WatchedRange {
    /// Indexes of the keys whose events are expected.
    pub(super) keys: Range<u32>,
    /// As in the watch request.
    pub(super) key: Bytes,
    pub(super) range_end: Bytes,
}

impl WatchedRange {
    pub(super) fn key(keys: &KeySpace, index: u64) -> Self {
        Self { key: keys.key(index), range_end: Bytes::new(), keys: indexes(index, index + 1) }
    }

    fn all(keys: &KeySpace) -> Self {
        let (key, range_end) = keys.range();
        Self { key, range_end, keys: indexes(0, keys.count()) }
    }

    /// The keys that differ from one key in the last `digits` digits only.
    fn prefix(keys: &KeySpace, index: u64, digits: usize) -> Self {
        let name = keys.key(index);
        let key = name.slice(..name.len() - digits);
        let size = 10_u64.pow(digits as u32);
        let first = index - index % size;
        // The last byte is a digit or part of the prefix, so it can be incremented.
        let mut range_end = BytesMut::from(&key[..key.len() - 1]);
        range_end.put_u8(key[key.len() - 1] + 1);
        let end = (first + size).min(keys.count());
        Self { key, range_end: range_end.freeze(), keys: indexes(first, end) }
    }

    /// The keys from `first` to `end`, which is excluded.
    fn range(keys: &KeySpace, first: u64, end: u64) -> Self {
        Self { key: keys.key(first), range_end: keys.key(end), keys: indexes(first, end) }
    }

    /// The keys from `first` on. The range has an end, because later keys belong to other clients.
    fn rest(keys: &KeySpace, first: u64) -> Self {
        let (_, range_end) = keys.range();
        Self { key: keys.key(first), range_end, keys: indexes(first, keys.count()) }
    }

    /// A mix of all kinds; the same number always gives the same range. Wide ranges are rare,
    /// or nearly all events would be theirs.
    fn mixed(keys: &KeySpace, watcher: usize) -> Self {
        let mut random = SmallRng::seed_from_u64(watcher as u64);
        let count = keys.count();
        let index = random.random_range(0..count);
        // Without all digits of the largest index a prefix contains every key.
        let digits_max = (count - 1).max(1).ilog10() as usize + 1;
        match watcher % 10 {
            0 if watcher == 0 => Self::rest(keys, index),
            0 => Self::prefix(keys, index, random.random_range(1..=digits_max)),
            1 | 2 => Self::prefix(keys, index, 1),
            3 if count > 1 => {
                let first = index.min(count - 2);
                let length = random.random_range(1..=(count / 10).max(1));
                Self::range(keys, first, (first + length).min(count - 1))
            }
            _ => Self::key(keys, index),
        }
    }
}

fn indexes(first: u64, end: u64) -> Range<u32> {
    let to_u32 = |index| u32::try_from(index).expect("a key space has at most 10^8 keys");
    to_u32(first)..to_u32(end)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn keys(count: u64) -> KeySpace {
        KeySpace::new("w/", count).unwrap()
    }

    /// Whether a server sends events of `key`.
    fn is_in(range: &WatchedRange, key: &Bytes) -> bool {
        match &range.range_end[..] {
            b"" => *key == range.key,
            end => *key >= range.key && &key[..] < end,
        }
    }

    #[test]
    fn expected_events_are_those_of_the_requested_range() {
        for count in [1, 2, 9, 10, 11, 100, 1234] {
            let keys = keys(count);
            for scenario in [Scenario::Mixed, Scenario::Slow, Scenario::OwnKeys] {
                for watcher in 0..200 {
                    let range = scenario.watched_range(&keys, watcher);
                    assert!(!range.keys.is_empty());
                    for index in 0..count {
                        let is_expected = range.keys.contains(&(index as u32));
                        let is_sent = is_in(&range, &keys.key(index));
                        assert_eq!(is_sent, is_expected, "{count} {watcher} {range:?} {index}");
                    }
                }
            }
        }
    }

    #[test]
    fn mix_has_all_kinds_of_ranges() {
        let keys = keys(1000);
        let all: Vec<_> = (0..1000).map(|watcher| WatchedRange::mixed(&keys, watcher)).collect();
        let count =
            |is: &dyn Fn(&WatchedRange) -> bool| all.iter().filter(|range| is(range)).count();
        assert_eq!(count(&|range| range.range_end == keys.range().1), 1);
        assert!(count(&|range| range.range_end.is_empty()) > 500);
        for length in [7, 8, 9] {
            let is_prefix = |r: &WatchedRange| !r.range_end.is_empty() && r.key.len() == length;
            assert!(count(&is_prefix) > 10, "{length}");
        }
        assert!(count(&|range| range.range_end.len() == 10) > 50, "ranges");
    }
}
