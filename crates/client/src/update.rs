//! Read-modify-write of one key or of several keys, repeated after a conflict.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use castd_proto::etcdserverpb::response_op::Response;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

use crate::kv::{copy, get_request};
use crate::retry::{after, random};
use crate::{Client, Compare, CompareOp, Error, KeyValue, Op, Result};

/// The longest pause after a conflict doubles from the first of these to the second.
const CONFLICT_PAUSE_FIRST: Duration = Duration::from_millis(2);
const CONFLICT_PAUSE_MAX: Duration = Duration::from_secs(2);

impl Client {
    /// Replaces the value of a key by the result of `change`, and returns that result. `change` gets the
    /// current value, or `None` if the key does not exist. It runs again if another client has written the key
    /// meanwhile. The key keeps its lease.
    ///
    /// Of concurrent updates of one key, at most one succeeds in the time of a read and a write.
    ///
    /// ```no_run
    /// # async fn example(client: castd_client::Client) -> castd_client::Result<()> {
    /// client.update("log", |old| [old.unwrap_or_default(), b"one more line\n"].concat()).await?;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// [`Error::Conflict`] if conflicts last until the timeout. A write with an unknown outcome is not
    /// repeated, and returns [`Error::UnknownOutcome`].
    pub async fn update<V: AsRef<[u8]>>(
        &self,
        key: impl AsRef<[u8]>,
        mut change: impl FnMut(Option<&[u8]>) -> V,
    ) -> Result<V> {
        self.try_update(key, |old| Ok(change(old))).await
    }

    /// As [`update`](Self::update), but `change` may fail. Then nothing is written.
    ///
    /// # Errors
    /// That of `change`, or as [`update`](Self::update).
    pub async fn try_update<V: AsRef<[u8]>, E: From<Error>>(
        &self,
        key: impl AsRef<[u8]>,
        mut change: impl FnMut(Option<&[u8]>) -> Result<V, E>,
    ) -> Result<V, E> {
        let key = copy(key);
        let mut conflicts = Conflicts::new(self.timeout);
        loop {
            let transaction = Transaction::new(self);
            let old = transaction.get(&key).await?;
            let new = change(old.as_deref())?;
            transaction.put(&key, &new);
            if transaction.commit().await? {
                return Ok(new);
            }
            conflicts.pause().await?;
        }
    }

    /// Runs `body`, and applies its writes in one step if no key that it has read was changed meanwhile.
    /// Otherwise `body` runs again, so it should have no other effects. If it fails, nothing is written.
    ///
    /// # Errors
    /// That of `body`, or as [`update`](Self::update).
    pub async fn transaction<T, E: From<Error>, F: Future<Output = Result<T, E>>>(
        &self,
        mut body: impl FnMut(Transaction) -> F,
    ) -> Result<T, E> {
        let mut conflicts = Conflicts::new(self.timeout);
        loop {
            let transaction = Transaction::new(self);
            let result = body(transaction.clone()).await;
            let is_compacted = transaction.state.lock().is_compacted;
            if !is_compacted {
                let output = result?;
                if transaction.commit().await? {
                    return Ok(output);
                }
            }
            conflicts.pause().await?;
        }
    }
}

/// Random pauses, so that competing clients do not keep colliding.
struct Conflicts {
    deadline: Instant,
    pause_max: Duration,
}

impl Conflicts {
    fn new(timeout: Duration) -> Self {
        Self { deadline: after(Instant::now(), timeout), pause_max: CONFLICT_PAUSE_FIRST }
    }

    async fn pause(&mut self) -> Result<()> {
        if Instant::now() >= self.deadline {
            return Err(Error::Conflict);
        }
        let pause_max = self.pause_max.min(self.deadline - Instant::now());
        sleep(pause_max * random() / u32::MAX).await;
        self.pause_max = CONFLICT_PAUSE_MAX.min(2 * self.pause_max);
        Ok(())
    }
}

/// The reads and writes of one run of [`Client::transaction`]. All reads see the store at one revision, and
/// the transaction's own writes.
///
/// ```no_run
/// # use castd_client::{Client, Error};
/// # async fn example(client: Client, worker: String) -> Result<(), Error> {
/// client
///     .transaction(async |tx| {
///         if let Some(job) = tx.get("queue/next").await? {
///             tx.delete("queue/next");
///             tx.put(format!("running/{worker}"), job);
///         }
///         // The error may be any type that `Error` converts into.
///         Ok::<_, Error>(())
///     })
///     .await?;
/// # Ok(()) }
/// ```
#[derive(Clone, Debug)]
pub struct Transaction {
    client: Client,
    state: Arc<Mutex<State>>,
}

#[derive(Debug, Default)]
struct State {
    /// The revision of the first read.
    revision: Option<i64>,
    /// A read has failed because that revision was compacted.
    is_compacted: bool,
    /// `None` for a missing key.
    reads: BTreeMap<Bytes, Option<KeyValue>>,
    /// `None` for a deletion.
    writes: BTreeMap<Bytes, Option<Bytes>>,
    conditions: Vec<Compare>,
}

impl Transaction {
    fn new(client: &Client) -> Self {
        Self { client: client.clone(), state: Arc::default() }
    }

    /// The value of a key, or `None` if the key does not exist.
    ///
    /// # Errors
    /// That of the server or the connection.
    pub async fn get(&self, key: impl AsRef<[u8]>) -> Result<Option<Bytes>> {
        let mut request = get_request(key);
        loop {
            {
                let state = self.state.lock();
                if let Some(written) = state.writes.get(&request.key) {
                    return Ok(written.clone());
                }
                if let Some(read) = state.reads.get(&request.key) {
                    return Ok(read.as_ref().map(|pair| pair.value.clone()));
                }
                request.revision = state.revision.unwrap_or(0);
            }
            let result = self.client.send(request.clone()).await;
            let mut state = self.state.lock();
            state.is_compacted |= matches!(result, Err(Error::Compacted));
            let mut response = result?;
            let newest = response.header.unwrap_or_default().revision;
            let read_at = if request.revision == 0 { newest } else { request.revision };
            // If a concurrent first read has chosen another revision, the key is read again.
            if *state.revision.get_or_insert(read_at) == read_at {
                state.reads.insert(request.key.clone(), response.kvs.pop());
            }
        }
    }

    /// Writes a key at the end of the transaction. The key keeps its lease only if the transaction has read it.
    pub fn put(&self, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) {
        self.state.lock().writes.insert(copy(key), Some(copy(value)));
    }

    /// Deletes a key at the end of the transaction.
    pub fn delete(&self, key: impl AsRef<[u8]>) {
        self.state.lock().writes.insert(copy(key), None);
    }

    /// Adds conditions, such as the [fence](crate::LockGuard::fence) of a lock. If one does not hold at the end,
    /// the transaction fails with [`Error::ConditionFailed`], and is not repeated.
    pub fn when(&self, conditions: impl IntoIterator<Item = Compare>) {
        self.state.lock().conditions.extend(conditions);
    }

    /// Returns false after a conflict.
    async fn commit(&self) -> Result<bool> {
        let State { reads, writes, conditions, .. } = std::mem::take(&mut *self.state.lock());
        if writes.is_empty() && conditions.is_empty() {
            return Ok(true);
        }
        let mut txn = self.client.txn();
        for (key, read) in &reads {
            let revision = read.as_ref().map_or(0, |pair| pair.mod_revision);
            txn = txn.when([Compare::mod_revision(key, CompareOp::Equal, revision)]);
        }
        for (key, value) in writes {
            let lease = reads.get(&key).and_then(Option::as_ref).map_or(0, |pair| pair.lease);
            txn = txn.then([match value {
                Some(value) => self.client.put(key, value).lease(lease).into(),
                None => Op::delete(key),
            }]);
        }
        if conditions.is_empty() {
            return Ok(txn.commit().await?.succeeded());
        }
        let outer = self.client.txn().when(conditions).then([txn]).commit().await?;
        match outer.into_response().responses.pop().and_then(|op| op.response) {
            Some(Response::ResponseTxn(inner)) => Ok(inner.succeeded),
            _ => Err(Error::ConditionFailed),
        }
    }
}
