//! Reads and writes of keys: the namespace, and a cache for serializable reads.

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

use super::caller::Caller;
use super::metrics::Metrics;
use crate::error::ServiceError;

/// Limits of the cache. Each write is compared with all cached responses.
const CACHE_RESPONSES: u64 = 2048;
const CACHE_BYTES: u64 = 64 << 20;

/// How long a response stays in the cache. The cache makes a serializable read at most this much
/// more stale.
const CACHE_TIME: Duration = Duration::from_secs(1);

/// Serves the KV service.
pub(super) struct Keys {
    client: Client,
    namespace: Namespace,
    cache: Mutex<ReadCache>,
    metrics: Arc<Metrics>,
}

struct ReadCache {
    /// Cached responses, keyed by caller and encoded range request.
    responses: Cache<(Caller, Bytes), Arc<Cached>, Size>,
    /// Number of finished writes. If the number changes during a read, the read may have missed a
    /// write, and is not cached.
    writes: u64,
}

#[derive(Clone)]
struct Size;

impl Weighter<(Caller, Bytes), Arc<Cached>> for Size {
    fn weight(&self, (_, request): &(Caller, Bytes), cached: &Arc<Cached>) -> u64 {
        ((request.len() + cached.size_bytes) as u64).max(CACHE_BYTES / CACHE_RESPONSES)
    }
}

struct Cached {
    size_bytes: usize,
    read: Instant,
    key: Bytes,
    range_end: Bytes,
    response: RangeResponse,
}

impl Keys {
    pub(super) fn new(client: Client, namespace: Namespace, metrics: Arc<Metrics>) -> Self {
        let responses = Cache::with_weighter(CACHE_BYTES, Size);
        Self { client, namespace, cache: Mutex::new(ReadCache { responses, writes: 0 }), metrics }
    }

    pub(super) async fn range(
        &self,
        caller: Caller,
        mut request: RangeRequest,
    ) -> Result<RangeResponse, Status> {
        require_key(&request.key)?;
        self.namespace.add_to_get(&mut request);
        if !request.serializable {
            return self.read(&caller, request).await;
        }
        let entry = (caller, Bytes::from(request.encode_to_vec()));
        let (cached, writes) = {
            let cache = self.cache.lock();
            (cache.responses.get(&entry).cloned(), cache.writes)
        };
        if let Some(cached) = cached.filter(|cached| cached.read.elapsed() < CACHE_TIME) {
            self.metrics.cache_hits.inc();
            return Ok(cached.response.clone());
        }
        self.metrics.cache_misses.inc();
        let read = Instant::now();
        let key = request.key.clone();
        let range_end = request.range_end.clone();
        let response = self.read(&entry.0, request).await?;
        let size_bytes = response.encoded_len() + size_of_val(&response.kvs[..]);
        let cached = Cached { size_bytes, read, key, range_end, response: response.clone() };
        let mut cache = self.cache.lock();
        if cache.writes == writes {
            cache.responses.insert(entry, Arc::new(cached));
        }
        Ok(response)
    }

    async fn read(&self, caller: &Caller, request: RangeRequest) -> Result<RangeResponse, Status> {
        let mut response = caller.client(&self.client).call(request).await?;
        self.namespace.strip_range(&mut response);
        Ok(response)
    }

    /// Number of responses in the cache.
    pub(super) fn cached(&self) -> usize {
        self.cache.lock().responses.len()
    }

    pub(super) async fn put(
        &self,
        caller: Caller,
        mut request: PutRequest,
    ) -> Result<PutResponse, Status> {
        require_key(&request.key)?;
        self.namespace.add(&mut request.key);
        let key = request.key.clone();
        let response = caller.client(&self.client).call(request).await;
        self.forget(&[(key, Bytes::new())]);
        let mut response = response?;
        if let Some(previous) = &mut response.prev_kv {
            self.namespace.strip(&mut previous.key);
        }
        Ok(response)
    }

    pub(super) async fn delete_range(
        &self,
        caller: Caller,
        mut request: DeleteRangeRequest,
    ) -> Result<DeleteRangeResponse, Status> {
        require_key(&request.key)?;
        self.namespace.add_to_range(&mut request.key, &mut request.range_end);
        let range = (request.key.clone(), request.range_end.clone());
        let response = caller.client(&self.client).call(request).await;
        self.forget(&[range]);
        let mut response = response?;
        for kv in &mut response.prev_kvs {
            self.namespace.strip(&mut kv.key);
        }
        Ok(response)
    }

    pub(super) async fn txn(
        &self,
        caller: Caller,
        mut request: TxnRequest,
    ) -> Result<TxnResponse, Status> {
        self.namespace.add_to_txn(&mut request);
        let mut written = Vec::new();
        add_written(&request, &mut written);
        let compared = request.compare.iter().map(|it| (it.key.clone(), it.range_end.clone()));
        let compared: Vec<(Bytes, Bytes)> = compared.collect();
        let response = caller.client(&self.client).call(request).await;
        if response.as_ref().is_ok_and(|response| !response.succeeded) {
            // The client may have compared with a cached response, and reads again before its next
            // attempt.
            written.extend(compared);
        }
        self.forget(&written);
        let mut response = response?;
        self.namespace.strip_txn(&mut response);
        Ok(response)
    }

    /// Removes responses that may contain these ranges, so that clients read their own writes.
    fn forget(&self, written: &[(Bytes, Bytes)]) {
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

fn add_written(txn: &TxnRequest, written: &mut Vec<(Bytes, Bytes)>) {
    for op in txn.success.iter().chain(&txn.failure) {
        match &op.request {
            Some(Op::RequestPut(put)) => written.push((put.key.clone(), Bytes::new())),
            Some(Op::RequestDeleteRange(delete)) => {
                written.push((delete.key.clone(), delete.range_end.clone()));
            }
            Some(Op::RequestTxn(txn)) => add_written(txn, written),
            Some(Op::RequestRange(_)) | None => {}
        }
    }
}

/// Whether two ranges of requests have a key in common.
fn overlap(a: (&Bytes, &Bytes), b: (&Bytes, &Bytes)) -> bool {
    let ends_after = |(key, end): (&Bytes, &Bytes), other: &Bytes| match &end[..] {
        b"" => key >= other,
        b"\0" => true,
        end => end > &other[..],
    };
    ends_after(a, b.0) && ends_after(b, a.0)
}

/// Refuses an empty key, as a member does. With the prefix of a namespace, the member would accept
/// it.
fn require_key(key: &[u8]) -> Result<(), Status> {
    if key.is_empty() { Err(ServiceError::from(Error::EmptyKey).into()) } else { Ok(()) }
}

#[cfg(test)]
#[test]
fn ranges_overlap_if_they_share_a_key() {
    let range = |key: &'static str, end: &'static str| (Bytes::from(key), Bytes::from(end));
    let overlaps = |a: (Bytes, Bytes), b: (Bytes, Bytes)| {
        let there = overlap((&a.0, &a.1), (&b.0, &b.1));
        assert_eq!(there, overlap((&b.0, &b.1), (&a.0, &a.1)));
        there
    };
    assert!(overlaps(range("a", ""), range("a", "")));
    assert!(!overlaps(range("a", ""), range("b", "")));
    assert!(overlaps(range("a", "c"), range("b", "")));
    assert!(!overlaps(range("a", "c"), range("c", "")));
    assert!(overlaps(range("a", "\0"), range("z", "")));
    assert!(!overlaps(range("b", "\0"), range("a", "")));
}
