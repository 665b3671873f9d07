//! The sizes of the stored keys and values, from a sample.
//!
//! A read of one key also returns the number of keys in its range. So the sample first splits the
//! largest range again and again. It then reads short pages of all ranges, until it has read
//! every key or has reached its limits.

use std::time::Duration;

use bytes::Bytes;
use castd_client::prefix_end;
use castd_proto::etcdserverpb::{RangeRequest, RangeResponse};
use castd_proto::mvccpb::KeyValue;

use super::traffic::Traffic;
use crate::client::{CallError, Session};

const SPLITS_MAX: usize = 64;
const PAGES_MAX: usize = 400;
/// The most keys that the splits make the server count. etcd visits each key in its index.
const COUNTED_KEYS_MAX: f64 = 2e6;
const READ_BYTES_MAX: usize = 16 << 20;
const PAGE_KEYS_MAX: usize = 128;
/// The size of a page whose values are all as large as the largest value so far.
const PAGE_BYTES: usize = 4 << 20;
const READ_PAUSE: Duration = Duration::from_millis(10);
/// As the start of a range, the first key. As its end, no limit.
const OPEN: Bytes = Bytes::from_static(b"\0");

/// Estimated sizes of the stored keys and values, in bytes.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) struct Sizes {
    pub(super) key_mean: f64,
    pub(super) value_mean: f64,
    pub(super) value_min: f64,
    /// Whether every key was read.
    pub(super) is_complete: bool,
}

#[derive(Debug)]
struct PairSize {
    key_bytes: usize,
    value_bytes: usize,
}

#[derive(Debug)]
struct Range {
    first_key: Bytes,
    end: Bytes,
    keys: usize,
    /// The sizes of the keys from `first_key` to `last_key`.
    read: Vec<PairSize>,
    last_key: Bytes,
    /// All keys share this many bytes with the first key.
    shared_bytes: usize,
    /// The next split tries a prefix that is this much longer.
    step_bytes: usize,
}

/// `None` if the store has no keys, or so many that one read would be too expensive.
pub(super) async fn sample(
    session: &Session,
    stored_keys: f64,
) -> Result<Option<Sizes>, CallError> {
    if stored_keys > COUNTED_KEYS_MAX {
        return Ok(None);
    }
    let Some(all) = read(session, OPEN, OPEN).await? else { return Ok(None) };
    let mut ranges = split(session, all).await?;
    read_pages(session, &mut ranges).await?;
    let total = ranges.iter().map(|range| range.keys).sum::<usize>() as f64;
    let mean = |of: fn(&PairSize) -> usize| {
        ranges.iter().map(|range| range.estimate(of)).sum::<f64>() / total
    };
    Ok(Some(Sizes {
        key_mean: mean(|pair| pair.key_bytes),
        value_mean: mean(|pair| pair.value_bytes),
        value_min: pairs(&ranges).map(|pair| pair.value_bytes).min().unwrap_or(0) as f64,
        is_complete: ranges.iter().all(|range| range.unread_keys() == 0),
    }))
}

async fn split(session: &Session, all: Range) -> Result<Vec<Range>, CallError> {
    let mut counted_keys = all.keys;
    let mut ranges = vec![all];
    for _ in 0..SPLITS_MAX {
        let is_full = read_bytes(&ranges) > READ_BYTES_MAX / 2;
        let divisible = ranges.iter_mut().filter(|range| range.keys > 1);
        let Some(largest) = divisible.max_by_key(|range| range.keys) else { break };
        if is_full || (counted_keys + largest.keys) as f64 > COUNTED_KEYS_MAX {
            break;
        }
        if let Some(rest) = largest.split(session).await? {
            counted_keys += rest.keys;
            ranges.push(rest);
        }
    }
    Ok(ranges)
}

/// Reads pages up to the limits, each from the range with the largest share of unread keys.
async fn read_pages(session: &Session, ranges: &mut [Range]) -> Result<(), CallError> {
    let mut counted_keys: usize = 0;
    for _ in 0..PAGES_MAX {
        if read_bytes(ranges) > READ_BYTES_MAX || counted_keys as f64 > 4.0 * COUNTED_KEYS_MAX {
            break;
        }
        let largest_bytes = pairs(ranges).map(PairSize::bytes).fold(1, usize::max);
        let unfinished = ranges.iter_mut().filter(|range| range.unread_keys() > 0);
        let Some(range) = unfinished.max_by_key(|range| range.keys / range.read.len()) else {
            break;
        };
        counted_keys += range.unread_keys();
        // The first page is short, because the first key tells little about the next values.
        let limit = (PAGE_BYTES / largest_bytes).min(16 * range.read.len()).clamp(1, PAGE_KEYS_MAX);
        let page = read_page(session, after(&range.last_key), range.end.clone(), limit).await?;
        range.keys = range.read.len() + page.kvs.len().max(page.count as usize);
        range.read.extend(page.kvs.iter().map(PairSize::of));
        if let Some(last) = page.kvs.last() {
            range.last_key = Bytes::copy_from_slice(&last.key);
        }
    }
    Ok(())
}

fn pairs(ranges: &[Range]) -> impl Iterator<Item = &PairSize> {
    ranges.iter().flat_map(|range| &range.read)
}

fn read_bytes(ranges: &[Range]) -> usize {
    pairs(ranges).map(PairSize::bytes).sum()
}

/// The smallest key after `key`.
fn after(key: &[u8]) -> Bytes {
    [key, b"\0"].concat().into()
}

impl Sizes {
    /// The bytes of all current keys and values.
    pub(super) fn stored_bytes(self, traffic: &Traffic) -> f64 {
        let bytes = traffic.keys * (self.key_mean + self.value_mean);
        if self.is_complete { bytes } else { bytes.min(traffic.used_bytes) }
    }
}

impl PairSize {
    fn of(pair: &KeyValue) -> Self {
        Self { key_bytes: pair.key.len(), value_bytes: pair.value.len() }
    }

    fn bytes(&self) -> usize {
        self.key_bytes + self.value_bytes
    }
}

impl Range {
    fn unread_keys(&self) -> usize {
        self.keys.saturating_sub(self.read.len())
    }

    /// Estimates the sum of a size over all keys. The first key after a prefix is often special, so
    /// it stands for the unread keys only if no other key was read.
    fn estimate(&self, size: fn(&PairSize) -> usize) -> f64 {
        let sum = |pairs: &[PairSize]| pairs.iter().map(size).sum::<usize>() as f64;
        let typical = if self.read.len() > 1 { &self.read[1..] } else { &self.read };
        sum(&self.read) + self.unread_keys() as f64 * sum(typical) / typical.len() as f64
    }

    /// Keeps the keys that share a longer prefix with the first key. Returns the others.
    async fn split(&mut self, session: &Session) -> Result<Option<Self>, CallError> {
        let prefix_bytes = self.first_key.len().min(self.shared_bytes + self.step_bytes);
        let middle = if self.shared_bytes < self.first_key.len() {
            prefix_end(&self.first_key[..prefix_bytes])
        } else {
            // The first key is a prefix of the others.
            after(&self.first_key)
        };
        let mut rest = None;
        if middle != OPEN && (self.end == OPEN || middle < self.end) {
            rest = read(session, middle.clone(), self.end.clone()).await?;
        }
        self.step_bytes = self.first_key.len().min(2 * self.step_bytes);
        if let Some(rest) = &mut rest {
            rest.shared_bytes = self.shared_bytes;
            // Keys may have been added since this range was counted.
            rest.keys = rest.keys.min(self.keys - 1);
            self.keys -= rest.keys;
            self.end = middle;
            self.step_bytes = 1;
        }
        self.shared_bytes = prefix_bytes;
        Ok(rest)
    }
}

/// Reads the first key of a range. `None` if the range is empty.
async fn read(session: &Session, key: Bytes, end: Bytes) -> Result<Option<Range>, CallError> {
    let response = read_page(session, key, end.clone(), 1).await?;
    Ok(response.kvs.first().map(|pair| Range {
        first_key: Bytes::copy_from_slice(&pair.key),
        last_key: Bytes::copy_from_slice(&pair.key),
        end,
        keys: response.count as usize,
        read: vec![PairSize::of(pair)],
        shared_bytes: 0,
        step_bytes: 1,
    }))
}

async fn read_page(
    session: &Session,
    key: Bytes,
    range_end: Bytes,
    limit: usize,
) -> Result<RangeResponse, CallError> {
    tokio::time::sleep(READ_PAUSE).await;
    let request = RangeRequest {
        key,
        range_end,
        limit: limit as i64,
        serializable: true,
        ..Default::default()
    };
    session.call_any(&request).await
}
