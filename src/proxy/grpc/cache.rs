//! Keeps the small responses to serializable reads for a second at most.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use bytes::Bytes;
use castd_actors::framework::{Held, Pool};
use castd_client::relay::SMALL_BYTES_MAX;
use castd_proto::etcdserverpb::RangeRequest;
use castd_storage::KeyRange;
use prost::Message;

use super::caller::Caller;

/// The number is small, because each write is compared with all cached responses.
const RESPONSES_MAX: usize = 2048;

/// The cache is emptied this often. So a cached read is at most this much older than a read at a member.
const CACHE_TIME: Duration = Duration::from_secs(1);

/// A caller and its encoded request.
pub(super) type CacheKey = (Caller, Vec<u8>);

/// Changes whenever responses are removed. A read that was under way then may be outdated.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct Generation(u64);

pub(super) struct ReadCache {
    responses: HashMap<CacheKey, Cached>,
    generation: Generation,
    emptied_at: Instant,
    pool: Pool,
}

struct Cached {
    range: KeyRange,
    response: Bytes,
    _memory: Held,
}

impl ReadCache {
    pub(super) fn new(pool: Pool) -> Self {
        Self {
            responses: HashMap::new(),
            generation: Generation(0),
            emptied_at: Instant::now(),
            pool,
        }
    }

    pub(super) fn len(&self) -> usize {
        self.responses.len()
    }

    /// The response, or else the generation to pass to [`Self::insert`].
    pub(super) fn get(&mut self, key: &CacheKey) -> Result<Bytes, Generation> {
        if self.emptied_at.elapsed() >= CACHE_TIME {
            self.emptied_at = Instant::now();
            self.generation.0 += 1;
            self.responses.clear();
        }
        self.responses.get(key).map(|cached| cached.response.clone()).ok_or(self.generation)
    }

    pub(super) fn insert(
        &mut self,
        key: CacheKey,
        request: &RangeRequest,
        response: &Bytes,
        read_in: Generation,
    ) {
        let size_bytes = 2 * request.encoded_len() + response.len();
        let has_room = self.responses.len() < RESPONSES_MAX && response.len() <= SMALL_BYTES_MAX;
        if read_in == self.generation
            && has_room
            && let Some(_memory) = self.pool.try_take(size_bytes as u64)
        {
            let range = KeyRange::new(&request.key, &request.range_end);
            self.responses.insert(key, Cached { range, response: response.clone(), _memory });
        }
    }

    /// Removes the responses that overlap any of `ranges`, so that clients read their own writes.
    pub(super) fn invalidate(&mut self, ranges: &[KeyRange]) {
        if ranges.is_empty() {
            return;
        }
        self.generation.0 += 1;
        self.responses.retain(|_, cached| !ranges.iter().any(|range| cached.range.overlaps(range)));
    }
}
