//! The sizes of the stored keys and values, from a few of them.
//!
//! A read of one key also returns the number of keys in its range. So the sample splits the largest
//! range again and again, and the first key of each range stands for all keys in it.

use std::time::Duration;

use bytes::Bytes;
use castd_client::prefix_end;
use castd_proto::etcdserverpb::RangeRequest;

use crate::client::{CallError, Session};

const READS_MAX: usize = 64;
/// The most keys that all reads together make the server count. etcd visits each in its index.
const COUNTED_KEYS_MAX: f64 = 2e6;
const READ_BYTES_MAX: usize = 8 << 20;
const READ_PAUSE: Duration = Duration::from_millis(10);
/// The first key, and the end of a range without an end.
const OPEN: Bytes = Bytes::from_static(b"\0");

/// Estimated sizes of the stored keys and values, in bytes.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(super) struct Sizes {
    pub(super) key_mean: f64,
    pub(super) value_mean: f64,
    pub(super) value_min: f64,
}

#[derive(Debug)]
struct Range {
    first_key: Bytes,
    end: Bytes,
    keys: i64,
    /// The size of the first key's value.
    value_bytes: usize,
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
    let total = all.keys as f64;
    let mut counted = total;
    let mut ranges = vec![all];
    for _ in 1..READS_MAX {
        let read_bytes: usize = ranges.iter().map(|range| range.value_bytes).sum();
        let divisible = ranges.iter_mut().filter(|range| range.keys > 1);
        let Some(largest) = divisible.max_by_key(|range| range.keys) else { break };
        if counted + largest.keys as f64 > COUNTED_KEYS_MAX || read_bytes > READ_BYTES_MAX {
            break;
        }
        if let Some(rest) = largest.split(session).await? {
            counted += rest.keys as f64;
            ranges.push(rest);
        }
        tokio::time::sleep(READ_PAUSE).await;
    }
    let mean = |bytes: fn(&Range) -> usize| {
        ranges.iter().map(|it| bytes(it) as f64 * it.keys as f64).sum::<f64>() / total
    };
    Ok(Some(Sizes {
        key_mean: mean(|range| range.first_key.len()),
        value_mean: mean(|range| range.value_bytes),
        value_min: ranges.iter().map(|range| range.value_bytes).min().unwrap_or(0) as f64,
    }))
}

impl Range {
    /// Keeps the keys that share a longer prefix with the first key. Returns the others.
    async fn split(&mut self, session: &Session) -> Result<Option<Self>, CallError> {
        let prefix_bytes = self.first_key.len().min(self.shared_bytes + self.step_bytes);
        let middle = if self.shared_bytes < self.first_key.len() {
            prefix_end(&self.first_key[..prefix_bytes])
        } else {
            // The first key is a prefix of the others.
            [self.first_key.clone(), OPEN].concat().into()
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

async fn read(session: &Session, key: Bytes, end: Bytes) -> Result<Option<Range>, CallError> {
    let request = RangeRequest {
        key,
        range_end: end.clone(),
        limit: 1,
        serializable: true,
        ..Default::default()
    };
    let response = session.call_any(&request).await?;
    Ok(response.kvs.first().map(|pair| Range {
        first_key: Bytes::copy_from_slice(&pair.key),
        end,
        keys: response.count,
        value_bytes: pair.value.len(),
        shared_bytes: 0,
        step_bytes: 1,
    }))
}
