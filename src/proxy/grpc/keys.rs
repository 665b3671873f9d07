//! The proxy's KV service. It adds the prefix of `--namespace` to keys, and caches serializable reads.

use std::sync::atomic::Ordering::Relaxed;

use castd_client::Rpc;
use castd_proto::etcdserverpb::request_op::Request as Op;
use castd_proto::etcdserverpb::{DeleteRangeRequest, PutRequest, RangeRequest, TxnRequest};
use castd_storage::{Error, KeyRange};
use prost::Message;
use tonic::Status;

use super::Proxy;
use super::caller::Caller;
use super::replies::{Call, Reply};
use super::wire::Shape;
use crate::error::ServiceError;

impl Proxy {
    /// An ordered read that is older than an earlier read is repeated as a linearizable read.
    pub(super) async fn range(
        &self,
        caller: &Caller,
        mut request: RangeRequest,
    ) -> Result<Reply, Status> {
        require_key(&request.key)?;
        self.replies.prefix.namespace.add_to_get(&mut request);
        let revision_min = self.ordered_revision.as_ref().map(|revision| revision.load(Relaxed));
        if request.serializable && revision_min != Some(0) {
            let reply = self.read_through_cache(caller, &request).await?;
            if revision_min.is_none_or(|revision| reply.revision() >= revision) {
                return Ok(self.record_order(reply));
            }
        }
        request.serializable = false;
        Ok(self.record_order(self.read(caller, &request).await?))
    }

    fn record_order(&self, reply: Reply) -> Reply {
        if let Some(revision) = &self.ordered_revision {
            revision.fetch_max(reply.revision(), Relaxed);
        }
        reply
    }

    async fn read_through_cache(
        &self,
        caller: &Caller,
        request: &RangeRequest,
    ) -> Result<Reply, Status> {
        let key = (caller.clone(), request.encode_to_vec());
        let cached = self.cache.lock().get(&key);
        let generation = match cached {
            Ok(response) => {
                self.metrics.cache_hits.inc();
                return Ok(Reply::Whole(response));
            }
            Err(generation) => generation,
        };
        self.metrics.cache_misses.inc();
        let reply = self.read(caller, request).await?;
        if let Reply::Whole(response) = &reply {
            self.cache.lock().insert(key, request, response, generation);
        }
        Ok(reply)
    }

    async fn read(&self, caller: &Caller, request: &RangeRequest) -> Result<Reply, Status> {
        let is_single = request.range_end.is_empty() || request.count_only || request.limit == 1;
        let call = Call { shape: Shape::Range, is_write: false, is_piped: !is_single };
        self.replies.fetch(&caller.client(&self.waiting_client), request, call).await
    }

    pub(super) async fn put(
        &self,
        caller: &Caller,
        mut request: PutRequest,
    ) -> Result<Reply, Status> {
        require_key(&request.key)?;
        self.replies.prefix.namespace.add(&mut request.key);
        let call = Call { shape: Shape::Put, is_write: true, is_piped: request.prev_kv };
        self.write(caller, &request, call, &[KeyRange::Single(request.key.clone())]).await
    }

    pub(super) async fn delete_range(
        &self,
        caller: &Caller,
        mut request: DeleteRangeRequest,
    ) -> Result<Reply, Status> {
        require_key(&request.key)?;
        self.replies.prefix.namespace.add_to_range(&mut request.key, &mut request.range_end);
        let call = Call { shape: Shape::DeleteRange, is_write: true, is_piped: request.prev_kv };
        self.write(caller, &request, call, &[KeyRange::new(&request.key, &request.range_end)]).await
    }

    pub(super) async fn txn(
        &self,
        caller: &Caller,
        mut request: TxnRequest,
    ) -> Result<Reply, Status> {
        self.replies.prefix.namespace.add_to_txn(&mut request);
        // A transaction may write, so it cannot be repeated when its revision is too low.
        if self.ordered_revision.is_some() {
            for op in request.success.iter_mut().chain(&mut request.failure) {
                if let Some(Op::RequestRange(range)) = &mut op.request {
                    range.serializable = false;
                }
            }
        }
        let mut call = Call { shape: Shape::Txn, is_write: false, is_piped: false };
        // A comparison may fail because its client has read an old value from the cache.
        let compared = request.compare.iter().map(|it| KeyRange::new(&it.key, &it.range_end));
        let mut stale_ranges = compared.collect();
        inspect_operations(&request, &mut call, &mut stale_ranges);
        Ok(self.record_order(self.write(caller, &request, call, &stale_ranges).await?))
    }

    async fn write(
        &self,
        caller: &Caller,
        request: &impl Rpc,
        call: Call,
        stale_ranges: &[KeyRange],
    ) -> Result<Reply, Status> {
        let reply = self.replies.fetch(&caller.client(&self.waiting_client), request, call).await;
        // A write that has failed may have been applied too.
        self.cache.lock().invalidate(stale_ranges);
        reply
    }
}

/// Notes in `call` what the operations of both branches do, and adds the ranges that they write.
fn inspect_operations(txn: &TxnRequest, call: &mut Call, written: &mut Vec<KeyRange>) {
    for op in txn.success.iter().chain(&txn.failure) {
        match &op.request {
            Some(Op::RequestRange(_)) => call.is_piped = true,
            Some(Op::RequestPut(put)) => {
                call.is_write = true;
                call.is_piped |= put.prev_kv;
                written.push(KeyRange::Single(put.key.clone()));
            }
            Some(Op::RequestDeleteRange(delete)) => {
                call.is_write = true;
                call.is_piped |= delete.prev_kv;
                written.push(KeyRange::new(&delete.key, &delete.range_end));
            }
            Some(Op::RequestTxn(nested)) => inspect_operations(nested, call, written),
            None => {}
        }
    }
}

/// Refuses an empty key, as a member does. The proxy has to check this itself, because the member
/// sees the key with the namespace prefix, which is not empty.
fn require_key(key: &[u8]) -> Result<(), Status> {
    if key.is_empty() { Err(ServiceError::from(Error::EmptyKey).into()) } else { Ok(()) }
}
