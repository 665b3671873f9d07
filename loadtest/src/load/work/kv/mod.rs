//! Reads, writes and transactions on the keys of one [`KeySpace`].

mod prepare;
mod requests;

pub(crate) use prepare::{fill, prefill, read_revisions};

use std::cell::Cell;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicU64, Ordering};
use std::time::Duration;

use bytes::Bytes;
use castd_proto::etcdserverpb::request_op::Request;
use castd_proto::etcdserverpb::{
    DeleteRangeRequest, PutRequest, RangeRequest, RangeResponse, TxnRequest,
};
use rand::Rng;
use tonic::Code;

use super::lease::Leases;
use crate::client::{CallError, Channel, Endpoint};
use crate::error::LoadError;
use crate::load::driver::{Client, Done, Partition, Workload};
use crate::load::keys::{Distribution, KeyPicker, KeySpace, KeyTable, Values};
use prepare::scan;
use requests::{mod_revision, next_page, op, update_request};

/// Keys that share a lease, as the events of Kubernetes do.
pub(crate) const KEYS_PER_LEASE: u64 = 1000;
/// The default of [`KvOptions::page_keys`].
const PAGE_KEYS: i64 = 1000;
/// A server under load may refuse a put of a fill, which is then repeated.
const FILL_ATTEMPTS: u32 = 50;
const FILL_RETRY_PAUSE: Duration = Duration::from_millis(20);

/// What each call does. All but `Put` and `Fill` need keys that exist.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) enum Operation {
    /// Puts one key.
    Put,
    /// Puts the next keys that no client has put yet: one in a plain put, several in a
    /// transaction.
    Fill { batch: u64 },
    /// Gets one key.
    Get { serializable: bool },
    /// Gets the next page of all keys.
    Pages,
    /// Counts all keys.
    Count,
    /// Updates one key as Kubernetes does: puts it if its mod revision is the last one seen,
    /// else gets it.
    Update,
    /// Gets one key, or puts it.
    Mixed { reads: f64 },
    /// Deletes one key. It is put again afterwards, which is not measured.
    Delete,
}

/// Variations of the operations.
#[derive(Debug, Clone, Copy, Default)]
pub(crate) struct KvOptions {
    pub(crate) distribution: Distribution,
    /// All reads may be stale.
    pub(crate) serializable: bool,
    /// Reads return no values.
    pub(crate) keys_only: bool,
    /// Keys in each response of [`Operation::Pages`].
    pub(crate) page_keys: Option<u32>,
    /// The leases of the keys of [`Operation::Put`].
    pub(crate) leases: Option<Leases>,
    /// See [`Values::has_timestamps`].
    pub(crate) has_timestamps: bool,
}

#[derive(Debug)]
pub(crate) struct KvWorkload {
    operation: Operation,
    options: KvOptions,
    keys: KeySpace,
    values: Values,
    /// The last mod revision seen of each key, for [`Operation::Update`].
    revisions: Arc<[AtomicI64]>,
    /// The first key that no client has put, for [`Operation::Fill`].
    next_key: Arc<AtomicU64>,
}

impl KvWorkload {
    pub(crate) fn new(operation: Operation, keys: KeySpace, value_bytes: usize) -> Self {
        let (values, revisions) = (Values::new(value_bytes), Arc::default());
        Self {
            operation,
            keys,
            values,
            revisions,
            options: KvOptions::default(),
            next_key: Arc::default(),
        }
    }

    pub(crate) fn with_options(mut self, options: KvOptions) -> Self {
        self.values.has_timestamps = options.has_timestamps;
        Self { options, ..self }
    }

    pub(crate) fn values(&self) -> &Values {
        &self.values
    }

    /// Reads the mod revisions of all keys, so that the first update of each succeeds as the
    /// later ones do.
    pub(crate) async fn read_revisions(&mut self, endpoint: &Endpoint) -> Result<(), LoadError> {
        let revisions: Arc<[_]> = (0..self.keys.count()).map(|_| AtomicI64::new(0)).collect();
        scan(&self.keys, endpoint, |kv| {
            if let Some(index) = self.keys.index(&kv.key) {
                revisions[index as usize].store(kv.mod_revision, Ordering::Relaxed);
            }
            Ok(())
        })
        .await?;
        self.revisions = revisions;
        Ok(())
    }
}

/// Keys and values of one thread.
#[derive(Debug)]
pub(crate) struct KvState {
    partition: Partition,
    table: KeyTable,
    values: Values,
    cursor: Rc<Cell<u64>>,
    revisions: Arc<[AtomicI64]>,
}

#[derive(Debug)]
pub(crate) struct KvClient {
    operation: Operation,
    options: KvOptions,
    state: Rc<KvState>,
    picker: KeyPicker,
    key_count: u64,
    next_key: Arc<AtomicU64>,
    /// First key and end of the range of all keys.
    range: (Bytes, Bytes),
    /// Where the next page starts.
    page_start: Bytes,
    /// The key that the last call has deleted.
    deleted: Option<u64>,
    channel: Rc<Channel>,
}

impl Workload for KvWorkload {
    type State = KvState;
    type Client = KvClient;
    type Output = ();

    fn kinds(&self) -> &'static [&'static str] {
        match self.operation {
            Operation::Update => &["update", "conflict"],
            Operation::Mixed { .. } => &["get", "put"],
            _ => &[],
        }
    }

    fn call_bytes(&self) -> u64 {
        let put = self.keys.put_bytes(self.values.value_bytes);
        match self.operation {
            Operation::Get { .. } | Operation::Pages | Operation::Count => 0,
            Operation::Put | Operation::Update | Operation::Mixed { .. } => put,
            Operation::Fill { batch } => batch.min(self.keys.count()) * put,
            Operation::Delete => self.keys.put_bytes(0) + put,
        }
    }

    fn call_changes(&self) -> u64 {
        self.call_bytes() / self.keys.put_bytes(self.values.value_bytes)
    }

    fn state(&self, partition: Partition) -> KvState {
        KvState {
            partition,
            table: self.keys.table(),
            values: self.values.clone(),
            cursor: Rc::default(),
            revisions: Arc::clone(&self.revisions),
        }
    }

    fn client(&self, state: &Rc<KvState>, number: usize, channel: Rc<Channel>) -> KvClient {
        let key_count = self.keys.count();
        let range = self.keys.range();
        KvClient {
            operation: self.operation,
            options: self.options,
            deleted: None,
            state: Rc::clone(state),
            picker: KeyPicker::new(key_count, state.partition, number as u64)
                .with_distribution(self.options.distribution, &state.cursor),
            key_count,
            next_key: Arc::clone(&self.next_key),
            page_start: range.0.clone(),
            range,
            channel,
        }
    }

    fn output(&self, _: &KvState) {}
}

impl Client for KvClient {
    async fn call(&mut self) -> Result<Done, CallError> {
        match self.operation {
            Operation::Put => self.put_random().await,
            Operation::Fill { batch } => self.fill(batch).await,
            Operation::Get { serializable } => self.get(serializable).await,
            Operation::Pages => self.page().await,
            Operation::Count => self.count().await,
            Operation::Update => self.update().await,
            Operation::Mixed { reads } => match self.picker.random.random_bool(reads) {
                true => self.get(false).await,
                false => self.put_random().await.map(|done| Done { kind: 1, ..done }),
            },
            Operation::Delete => self.delete().await,
        }
    }

    async fn after_call(&mut self) -> Result<(), CallError> {
        match self.deleted.take() {
            Some(key) => self.put(key).await,
            None => Ok(()),
        }
    }
}

impl KvClient {
    async fn put_random(&mut self) -> Result<Done, CallError> {
        let key = self.picker.pick();
        match (self.put(key).await, self.options.leases) {
            // The lease is used for the first time, or has expired.
            (Err(error), Some(leases)) if error.has_code(Code::NotFound) => {
                Box::pin(leases.grant(&self.channel, key / KEYS_PER_LEASE)).await?;
                self.put(key).await?;
            }
            (result, _) => result?,
        }
        Ok(Done::ONE)
    }

    async fn delete(&mut self) -> Result<Done, CallError> {
        let key = self.picker.pick();
        let request = DeleteRangeRequest { key: self.state.table.key(key), ..Default::default() };
        let response = self.channel.call(&request).await?;
        self.deleted = Some(key);
        Ok(Done::keys(response.deleted as u64))
    }

    async fn put(&mut self, key: u64) -> Result<(), CallError> {
        let request = self.put_request(key);
        self.channel.call(&request).await.map(|_| self.state.values.count_stored())
    }

    fn put_request(&mut self, key: u64) -> PutRequest {
        let value = self.state.values.next(&mut self.picker.random);
        let lease = self.options.leases.map_or(0, |leases| leases.id(key / KEYS_PER_LEASE));
        PutRequest { key: self.state.table.key(key), value, lease, ..PutRequest::default() }
    }

    async fn fill(&mut self, batch: u64) -> Result<Done, CallError> {
        let first = self.next_key.fetch_add(batch, Ordering::Relaxed);
        let mut attempt = 1;
        while let Err(error) = self.put_batch(first, batch).await {
            if attempt == FILL_ATTEMPTS || error.has_code(Code::InvalidArgument) {
                return Err(error);
            }
            attempt += 1;
            tokio::time::sleep(FILL_RETRY_PAUSE).await;
        }
        Ok(Done::keys(batch.min(self.key_count - first)))
    }

    async fn put_batch(&mut self, first: u64, batch: u64) -> Result<(), CallError> {
        if batch == 1 {
            return self.put(first).await;
        }
        let keys = first..(first + batch).min(self.key_count);
        let success = keys.map(|key| op(Request::RequestPut(self.put_request(key)))).collect();
        let request = TxnRequest { success, ..TxnRequest::default() };
        self.channel.call(&request).await.map(|_| ())
    }

    async fn get(&mut self, serializable: bool) -> Result<Done, CallError> {
        let key = self.state.table.key(self.picker.pick());
        let request = RangeRequest { key, serializable, ..Default::default() };
        let response = self.range(request).await?;
        match response.kvs.len() {
            1 => Ok(Done::ONE),
            count => Err(CallError::InvalidResponse(format!("a get returned {count} keys"))),
        }
    }

    async fn page(&mut self) -> Result<Done, CallError> {
        let (key, range_end) = (self.page_start.clone(), self.range.1.clone());
        let limit = self.options.page_keys.map_or(PAGE_KEYS, i64::from);
        let request = RangeRequest { key, range_end, limit, ..Default::default() };
        let response = self.range(request).await?;
        self.page_start = next_page(&response, &self.range.0)?;
        Ok(Done::keys(response.kvs.len() as u64))
    }

    async fn count(&mut self) -> Result<Done, CallError> {
        let (key, range_end) = self.range.clone();
        let request = RangeRequest { key, range_end, count_only: true, ..Default::default() };
        let count = self.range(request).await?.count;
        match u64::try_from(count).is_ok_and(|count| count >= self.key_count) {
            true => Ok(Done::keys(count as u64)),
            false => Err(CallError::InvalidResponse(format!("{count} of {} keys", self.key_count))),
        }
    }

    async fn range(&mut self, mut request: RangeRequest) -> Result<RangeResponse, CallError> {
        request.serializable |= self.options.serializable;
        request.keys_only = self.options.keys_only;
        self.channel.call(&request).await
    }

    async fn update(&mut self) -> Result<Done, CallError> {
        let key = self.picker.pick();
        let last_seen = self.state.revisions[key as usize].load(Ordering::Relaxed);
        let request = update_request(self.put_request(key), last_seen);
        let response = self.channel.call(&request).await?;
        if response.succeeded {
            self.state.values.count_stored();
        }
        self.state.revisions[key as usize].store(mod_revision(&response)?, Ordering::Relaxed);
        Ok(Done { kind: usize::from(!response.succeeded), keys: 1 })
    }
}
