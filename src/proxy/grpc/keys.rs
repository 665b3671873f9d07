//! The proxy's KV service. It adds the `--namespace` prefix to keys, and caches the responses to
//! serializable reads.

use std::sync::Arc;
use std::time::{Duration, Instant};

use bytes::Bytes;
use castd_actors::Error;
use castd_client::{Client, Namespace};
use castd_proto::etcdserverpb::request_op::Request as Op;
use castd_proto::etcdserverpb::{
    DeleteRangeRequest, DeleteRangeResponse, PutRequest, PutResponse, RangeRequest, RangeResponse,
    TxnRequest, TxnResponse,
};
use parking_lot::Mutex;
use prost::Message;
use quick_cache::Weighter;
use quick_cache::unsync::Cache;
use tonic::Status;

use super::caller::{Call, Caller};
use super::metrics::Metrics;
use crate::error::ServiceError;

/// The maximum number of cached responses. It is small because each write has to be compared with
/// all cached responses.
const CACHE_RESPONSES: u64 = 2048;

/// How long a cached response stays valid. A read that is answered from the cache can therefore be
/// stale by at most this much more than a read at a member.
const CACHE_TIME: Duration = Duration::from_secs(1);

/// The proxy's KV service, with its cache of serializable reads.
pub(super) struct Keys {
    client: Client,
    namespace: Namespace,
    cache: Mutex<ReadCache>,
    metrics: Arc<Metrics>,
}

struct ReadCache {
    /// Cached responses, keyed by caller and encoded range request.
    responses: Cache<(Caller, Bytes), Arc<Cached>, SizeWeighter>,
    /// Number of writes through this proxy that have finished. If the number changes while a read
    /// is in flight, the response may lack that write, and is not cached.
    writes: u64,
}

/// Weighs a cache entry by its size in bytes. Each entry has a minimum weight, so that at most
/// [`CACHE_RESPONSES`] entries fit into the cache.
#[derive(Clone)]
struct SizeWeighter {
    weight_min: u64,
}

impl Weighter<(Caller, Bytes), Arc<Cached>> for SizeWeighter {
    fn weight(&self, (_, request): &(Caller, Bytes), cached: &Arc<Cached>) -> u64 {
        ((request.len() + cached.size_bytes) as u64).max(self.weight_min)
    }
}

struct Cached {
    size_bytes: usize,
    /// When the request was sent to the member.
    read_at: Instant,
    key: Bytes,
    range_end: Bytes,
    response: Arc<RangeResponse>,
}

impl Keys {
    /// `cache_bytes` limits the total size of the cached responses and their requests.
    pub(super) fn new(
        client: Client,
        namespace: Namespace,
        cache_bytes: u64,
        metrics: Arc<Metrics>,
    ) -> Self {
        let weighter = SizeWeighter { weight_min: cache_bytes / CACHE_RESPONSES };
        let responses = Cache::with_weighter(cache_bytes, weighter);
        Self { client, namespace, cache: Mutex::new(ReadCache { responses, writes: 0 }), metrics }
    }

    /// Serves a range request. A serializable request may be answered from the cache.
    pub(super) async fn range(
        &self,
        call: &Call,
        mut request: RangeRequest,
    ) -> Result<Arc<RangeResponse>, Status> {
        require_key(&request.key)?;
        self.namespace.add_to_get(&mut request);
        if !request.serializable {
            return self.read(call, request).await;
        }
        let cache_key = (call.caller.clone(), Bytes::from(request.encode_to_vec()));
        let (cached, writes_before) = {
            let cache = self.cache.lock();
            (cache.responses.get(&cache_key).cloned(), cache.writes)
        };
        if let Some(cached) = cached.filter(|cached| cached.read_at.elapsed() < CACHE_TIME) {
            self.metrics.cache_hits.inc();
            return Ok(Arc::clone(&cached.response));
        }
        self.metrics.cache_misses.inc();
        let read_at = Instant::now();
        let key = request.key.clone();
        let range_end = request.range_end.clone();
        let response = self.read(call, request).await?;
        let size_bytes = response.encoded_len() + size_of_val(&response.kvs[..]);
        let cached =
            Cached { size_bytes, read_at, key, range_end, response: Arc::clone(&response) };
        let mut cache = self.cache.lock();
        // If a write finished during the read, the response may be outdated, and is not cached.
        if cache.writes == writes_before {
            cache.responses.insert(cache_key, Arc::new(cached));
        }
        Ok(response)
    }

    /// Sends a range request to a member, bypassing the cache. Strips the namespace prefix from the
    /// response's keys.
    async fn read(&self, call: &Call, request: RangeRequest) -> Result<Arc<RangeResponse>, Status> {
        let mut response = call.client(&self.client).call(request).await?;
        self.namespace.strip_range(&mut response);
        Ok(Arc::new(response))
    }

    /// Number of responses in the cache.
    pub(super) fn cached(&self) -> usize {
        self.cache.lock().responses.len()
    }

    pub(super) async fn put(
        &self,
        call: &Call,
        mut request: PutRequest,
    ) -> Result<PutResponse, Status> {
        require_key(&request.key)?;
        self.namespace.add(&mut request.key);
        let key = request.key.clone();
        let response = call.client(&self.client).call(request).await;
        // Invalidate even after an error, because the write may have been applied anyway.
        self.invalidate(&[(key, Bytes::new())]);
        let mut response = response?;
        if let Some(previous) = &mut response.prev_kv {
            self.namespace.strip(&mut previous.key);
        }
        Ok(response)
    }

    pub(super) async fn delete_range(
        &self,
        call: &Call,
        mut request: DeleteRangeRequest,
    ) -> Result<DeleteRangeResponse, Status> {
        require_key(&request.key)?;
        self.namespace.add_to_range(&mut request.key, &mut request.range_end);
        let range = (request.key.clone(), request.range_end.clone());
        let response = call.client(&self.client).call(request).await;
        // Invalidate even after an error, because the deletion may have been applied anyway.
        self.invalidate(&[range]);
        let mut response = response?;
        for kv in &mut response.prev_kvs {
            self.namespace.strip(&mut kv.key);
        }
        Ok(response)
    }

    pub(super) async fn txn(
        &self,
        call: &Call,
        mut request: TxnRequest,
    ) -> Result<TxnResponse, Status> {
        self.namespace.add_to_txn(&mut request);
        let mut stale_ranges = Vec::new();
        collect_written_ranges(&request, &mut stale_ranges);
        let compared_ranges: Vec<(Bytes, Bytes)> = request
            .compare
            .iter()
            .map(|compare| (compare.key.clone(), compare.range_end.clone()))
            .collect();
        let response = call.client(&self.client).call(request).await;
        if response.as_ref().is_ok_and(|response| !response.succeeded) {
            // The comparison may have failed because the client took its expected values from a
            // stale cached response. Invalidate the compared keys too, so that the client reads
            // fresh values before it retries.
            stale_ranges.extend(compared_ranges);
        }
        self.invalidate(&stale_ranges);
        let mut response = response?;
        self.namespace.strip_txn(&mut response);
        Ok(response)
    }

    /// Removes the cached responses that overlap any of the `written` ranges, so that clients read
    /// their own writes. Each range is a `(key, range_end)` pair.
    fn invalidate(&self, written: &[(Bytes, Bytes)]) {
        if !written.is_empty() {
            let mut cache = self.cache.lock();
            cache.writes += 1;
            cache.responses.retain(|_, cached| {
                let range = (&cached.key, &cached.range_end);
                !written.iter().any(|(key, range_end)| overlap(range, (key, range_end)))
            });
        }
    }
}

/// Appends to `written` the `(key, range_end)` of each put and delete in `txn`, from both branches
/// and from nested transactions.
fn collect_written_ranges(txn: &TxnRequest, written: &mut Vec<(Bytes, Bytes)>) {
    for op in txn.success.iter().chain(&txn.failure) {
        match &op.request {
            Some(Op::RequestPut(put)) => written.push((put.key.clone(), Bytes::new())),
            Some(Op::RequestDeleteRange(delete)) => {
                written.push((delete.key.clone(), delete.range_end.clone()));
            }
            Some(Op::RequestTxn(txn)) => collect_written_ranges(txn, written),
            Some(Op::RequestRange(_)) | None => {}
        }
    }
}

/// Whether two `(key, range_end)` ranges have a key in common.
fn overlap(a: (&Bytes, &Bytes), b: (&Bytes, &Bytes)) -> bool {
    // Whether a range extends far enough to include the key `start` or a later key.
    let reaches = |(key, end): (&Bytes, &Bytes), start: &Bytes| match &end[..] {
        // The range is the single key `key`.
        b"" => key >= start,
        // The range has no upper limit.
        b"\0" => true,
        end => end > &start[..],
    };
    let (a_start, _) = a;
    let (b_start, _) = b;
    reaches(a, b_start) && reaches(b, a_start)
}

/// Refuses an empty key, as a member does. The proxy has to check this itself, because the member
/// sees the key with the namespace prefix, which is not empty.
fn require_key(key: &[u8]) -> Result<(), Status> {
    if key.is_empty() { Err(ServiceError::from(Error::EmptyKey).into()) } else { Ok(()) }
}

#[cfg(test)]
#[test]
fn ranges_overlap_if_they_share_a_key() {
    let range = |key: &'static str, end: &'static str| (Bytes::from(key), Bytes::from(end));
    let overlaps = |a: (Bytes, Bytes), b: (Bytes, Bytes)| {
        let a_overlaps_b = overlap((&a.0, &a.1), (&b.0, &b.1));
        let b_overlaps_a = overlap((&b.0, &b.1), (&a.0, &a.1));
        assert_eq!(a_overlaps_b, b_overlaps_a);
        a_overlaps_b
    };
    assert!(overlaps(range("a", ""), range("a", "")));
    assert!(!overlaps(range("a", ""), range("b", "")));
    assert!(overlaps(range("a", "c"), range("b", "")));
    assert!(!overlaps(range("a", "c"), range("c", "")));
    assert!(overlaps(range("a", "\0"), range("z", "")));
    assert!(!overlaps(range("b", "\0"), range("a", "")));
}
