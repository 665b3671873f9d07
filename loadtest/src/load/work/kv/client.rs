//! The calls of each [`Operation`], and the checks of their responses.

use std::rc::Rc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use castd_proto::etcdserverpb::request_op::Request;
use castd_proto::etcdserverpb::{
    DeleteRangeRequest, PutRequest, RangeRequest, RangeResponse, ResponseHeader, TxnRequest,
};
use rand::RngExt;
use tonic::Code;

use super::requests::{mod_revision, next_page, op, read_of, update_request};
use super::{KvState, KvWorkload, Operation};
use crate::client::{CallError, Channel, Violation};
use crate::load::driver::{Client, Done};
use crate::load::keys::KeyPicker;

/// The default of `page_keys`.
const PAGE_KEYS: i64 = 1000;
/// A server under load may refuse a put of a fill, which is then repeated.
const FILL_ATTEMPTS: u32 = 50;
const FILL_RETRY_PAUSE: Duration = Duration::from_millis(20);

#[derive(Debug)]
pub(crate) struct KvClient {
    state: Rc<KvState>,
    picker: KeyPicker,
    /// The key that the last call has deleted.
    deleted: Option<u64>,
    /// The highest revision that the thread had seen when the call began.
    revision_before: i64,
    channel: Rc<Channel>,
}

impl Client for KvClient {
    async fn call(&mut self) -> Result<Done, CallError> {
        if let Some(journal) = &self.state.workload.values.journal {
            journal.wait_for_watchers().await;
        }
        self.revision_before = self.state.revision.get();
        match self.state.workload.operation {
            Operation::Put => self.put_picked().await,
            Operation::PutOrTxn { txn_keys } => self.put_or_txn(txn_keys).await,
            Operation::Fill { batch } => self.fill(batch).await,
            Operation::Get { serializable } => self.get(serializable).await,
            Operation::Pages => self.page().await,
            Operation::Count => self.count().await,
            Operation::Update => self.update().await,
            Operation::Mixed { reads } if self.picker.random.random_bool(reads) => {
                self.get(false).await
            }
            Operation::Mixed { .. } => self.put_picked().await.map(|done| Done { kind: 1, ..done }),
            Operation::Delete => self.delete().await,
        }
    }

    async fn after_call(&mut self) -> Result<(), CallError> {
        match self.deleted.take() {
            Some(key) => self.put(&[key]).await.map(drop),
            None => Ok(()),
        }
    }
}

impl KvClient {
    pub(super) fn new(state: Rc<KvState>, picker: KeyPicker, channel: Rc<Channel>) -> Self {
        Self { state, picker, deleted: None, revision_before: 0, channel }
    }

    fn workload(&self) -> &KvWorkload {
        &self.state.workload
    }

    fn check_revision(&self, header: Option<ResponseHeader>) -> Result<(), Violation> {
        self.state.revision.check(self.revision_before, header)
    }

    async fn put_picked(&mut self) -> Result<Done, CallError> {
        let key = self.picker.pick();
        let sent = Instant::now();
        match (self.put(&[key]).await, &self.workload().options.leases) {
            (Err(error), Some(leases)) if error.has_code(Code::NotFound) => {
                leases.record_missing(leases.of_key(key), sent)?;
                Box::pin(leases.grant(&self.channel, leases.of_key(key))).await?;
                self.put(&[key]).await
            }
            (result, _) => result,
        }
    }

    async fn put_or_txn(&mut self, txn_keys: usize) -> Result<Done, CallError> {
        let number = self.state.cursor.replace(self.state.cursor.get() + 1);
        let all = self.workload().keys.count() as usize;
        let count = if number.is_multiple_of(2) { 1 } else { txn_keys.min(all) };
        let keys = rand::seq::index::sample(&mut self.picker.random, all, count);
        self.put(&Vec::from_iter(keys.into_iter().map(|key| key as u64))).await
    }

    async fn fill(&mut self, batch: u64) -> Result<Done, CallError> {
        let first = self.workload().next_key.fetch_add(batch, Ordering::Relaxed);
        let keys = Vec::from_iter(first..self.workload().keys.count().min(first + batch));
        for _ in 1..FILL_ATTEMPTS {
            match self.put(&keys).await {
                Err(error) if !error.has_code(Code::InvalidArgument) => {}
                result => return result,
            }
            tokio::time::sleep(FILL_RETRY_PAUSE).await;
        }
        self.put(&keys).await
    }

    /// Several keys are put in a transaction.
    async fn put(&mut self, keys: &[u64]) -> Result<Done, CallError> {
        if let [key] = *keys {
            let put = self.put_request(key);
            let header = self.channel.call(&put).await?.header;
            self.workload().values.record_put(&put.value, header);
            self.check_revision(header)?;
            return Ok(Done::ONE);
        }
        let puts: Vec<PutRequest> = keys.iter().map(|key| self.put_request(*key)).collect();
        let success = puts.iter().cloned().map(Request::RequestPut).map(op).collect();
        let header =
            self.channel.call(&TxnRequest { success, ..TxnRequest::default() }).await?.header;
        for put in puts.iter() {
            self.workload().values.record_put(&put.value, header);
        }
        self.check_revision(header)?;
        Ok(Done::keys(keys.len() as u64))
    }

    fn put_request(&mut self, index: u64) -> PutRequest {
        let KvWorkload { values, options, .. } = &self.state.workload;
        let key = self.state.table.key(index);
        let value = values.next(index, &key, &mut self.picker.random);
        let lease = options.leases.as_ref().map_or(0, |leases| leases.id(leases.of_key(index)));
        PutRequest { key, value, lease, ..PutRequest::default() }
    }

    async fn delete(&mut self) -> Result<Done, CallError> {
        let key = self.picker.pick();
        let request = DeleteRangeRequest { key: self.state.table.key(key), ..Default::default() };
        self.workload().values.announce_delete();
        let response = self.channel.call(&request).await?;
        self.deleted = Some(key);
        // Another client may have deleted the key just before.
        if response.deleted > 0 {
            self.workload().values.record_delete(&request.key, response.header);
        }
        self.check_revision(response.header)?;
        Ok(Done::keys(response.deleted as u64))
    }

    async fn update(&mut self) -> Result<Done, CallError> {
        let key = self.picker.pick();
        let put = self.put_request(key);
        let KvWorkload { values, revisions, .. } = self.workload();
        let last_seen = revisions[key as usize].load(Ordering::Relaxed);
        let response = self.channel.call(&update_request(put.clone(), last_seen)).await?;
        if response.succeeded {
            values.record_put(&put.value, response.header);
        }
        self.check_revision(response.header)?;
        let revision = mod_revision(&response)?;
        if revision < last_seen {
            revisions[key as usize].store(revision, Ordering::Relaxed);
            return Err(Violation::WriteLost.into());
        }
        revisions[key as usize].fetch_max(revision, Ordering::Relaxed);
        if let Some(read) = read_of(&response) {
            values.check_read(Some(&put.key), &read.kvs)?;
        }
        Ok(Done { kind: usize::from(!response.succeeded), keys: 1 })
    }

    async fn get(&mut self, serializable: bool) -> Result<Done, CallError> {
        let key = self.state.table.key(self.picker.pick());
        let response =
            self.range(RangeRequest { key, serializable, ..Default::default() }, 1).await?;
        Ok(Done::keys(response.kvs.len() as u64))
    }

    async fn page(&mut self) -> Result<Done, CallError> {
        let (first, range_end) = self.state.range.clone();
        let next = self.state.page_starts.borrow_mut().pop();
        // With `--no-prefill` there may be fewer keys.
        let expected = if next.is_none() && self.prefilled_revision() > 0 {
            self.workload().keys.count()
        } else {
            1
        };
        let key = next.unwrap_or(first);
        let limit = self.workload().options.page_keys.map_or(PAGE_KEYS, i64::from);
        let response = self
            .range(RangeRequest { key, range_end, limit, ..Default::default() }, expected)
            .await?;
        self.state.page_starts.borrow_mut().extend(next_page(&response));
        Ok(Done::keys(response.kvs.len() as u64))
    }

    async fn count(&mut self) -> Result<Done, CallError> {
        let (key, range_end) = self.state.range.clone();
        let request = RangeRequest { key, range_end, count_only: true, ..Default::default() };
        Ok(Done::keys(self.range(request, self.workload().keys.count()).await?.count as u64))
    }

    fn prefilled_revision(&self) -> i64 {
        self.workload().prefilled_revision.load(Ordering::Relaxed)
    }

    /// Fails if the range has fewer keys than `expected`.
    async fn range(
        &self,
        mut request: RangeRequest,
        expected: u64,
    ) -> Result<RangeResponse, CallError> {
        request.serializable |= self.workload().options.serializable;
        request.keys_only = self.workload().options.keys_only;
        let response = self.channel.call(&request).await?;
        // With `--experimental-leasing-prefix`, etcd's proxy has old headers for single keys.
        if !request.serializable && !request.range_end.is_empty() {
            self.check_revision(response.header)?;
        }
        if !request.keys_only {
            let single_key = request.range_end.is_empty().then_some(&request.key[..]);
            self.workload().values.check_read(single_key, &response.kvs)?;
        }
        let has_pairs = response.kvs.len() as i64 >= response.count.min(request.limit.max(1));
        let count = if request.count_only || has_pairs { response.count } else { 0 };
        // Behind a balancer, a serializable read may reach a member that lacks the keys yet.
        let revision = response.header.unwrap_or_default().revision;
        let may_be_stale = request.serializable && revision < self.prefilled_revision();
        if count >= expected as i64 || may_be_stale {
            Ok(response)
        } else if self.prefilled_revision() > 0 {
            Err(Violation::WriteLost.into())
        } else {
            Err(CallError::InvalidResponse(format!("{count} of {expected} keys")))
        }
    }
}
