//! Get, put and delete.

use std::time::Duration;

use bytes::Bytes;
use castd_proto::etcdserverpb::{
    DeleteRangeRequest, DeleteRangeResponse, PutRequest, PutResponse, RangeRequest, RangeResponse,
};
use futures_util::future::BoxFuture;
use tokio::time::Instant;

use crate::namespace::widen_to_prefix;
use crate::{Client, Error, KeyValue, Result, SortOrder, SortTarget};

pub(crate) fn copy(bytes: impl AsRef<[u8]>) -> Bytes {
    Bytes::copy_from_slice(bytes.as_ref())
}

pub(crate) fn get_request(key: impl AsRef<[u8]>) -> RangeRequest {
    RangeRequest { key: copy(key), ..RangeRequest::default() }
}

pub(crate) fn put_request(key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> PutRequest {
    PutRequest { key: copy(key), value: copy(value), ..PutRequest::default() }
}

pub(crate) fn delete_request(key: impl AsRef<[u8]>) -> DeleteRangeRequest {
    DeleteRangeRequest { key: copy(key), ..DeleteRangeRequest::default() }
}

impl Client {
    /// Reads a key, or with [`Get::prefix`] several keys.
    pub fn get(&self, key: impl AsRef<[u8]>) -> Get {
        Get(Range { client: self.clone(), request: get_request(key) })
    }

    /// Writes a key.
    pub fn put(&self, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Put {
        Put { client: self.clone(), request: put_request(key, value) }
    }

    /// Deletes a key, or with [`Delete::prefix`] several keys.
    pub fn delete(&self, key: impl AsRef<[u8]>) -> Delete {
        Delete { client: self.clone(), request: delete_request(key) }
    }
}

/// A read of one key. Await it for the key and its value, or for `None` if the key does not exist.
///
/// ```no_run
/// # async fn example(client: castd_client::Client) -> Result<(), Box<dyn std::error::Error>> {
/// if let Some(pair) = client.get("greeting").await? {
///     println!("{} since revision {}", pair.value_str()?, pair.mod_revision);
/// }
/// # Ok(()) }
/// ```
#[derive(Clone, Debug)]
#[must_use = "it is sent when it is awaited"]
pub struct Get(pub(crate) Range);

impl Get {
    /// See [`Range::revision`].
    pub fn revision(self, revision: i64) -> Self {
        Self(self.0.revision(revision))
    }

    /// See [`Range::serializable`].
    pub fn serializable(self) -> Self {
        Self(self.0.serializable())
    }

    /// Reads all keys that begin with the key, in one response. [`Client::list`] reads them in pages.
    pub fn prefix(self) -> Range {
        let mut range = self.0;
        widen_to_prefix(&mut range.request.key, &mut range.request.range_end);
        range
    }

    /// Reads all keys from the key up to `end`, which is excluded. As in etcd, the end `"\0"` means no limit,
    /// and an empty end means only the key itself.
    pub fn range_end(self, end: impl AsRef<[u8]>) -> Range {
        let mut range = self.0;
        range.request.range_end = copy(end);
        range
    }
}

impl IntoFuture for Get {
    type Output = Result<Option<KeyValue>>;
    type IntoFuture = BoxFuture<'static, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        let Range { client, request } = self.0;
        Box::pin(async move { Ok(client.send(request).await?.kvs.pop()) })
    }
}

/// A read of several keys. Await it for the response.
///
/// ```no_run
/// # use castd_client::{SortOrder, SortTarget};
/// # async fn example(client: castd_client::Client) -> castd_client::Result<()> {
/// let newest = client.get("jobs/").prefix().sort(SortTarget::Create, SortOrder::Descend).limit(3).await?;
/// println!("{:?} of {}", newest.kvs, newest.count);
/// # Ok(()) }
/// ```
#[derive(Clone, Debug)]
#[must_use = "it is sent when it is awaited"]
pub struct Range {
    pub(crate) client: Client,
    pub(crate) request: RangeRequest,
}

impl Range {
    /// Reads the store as it was at this revision.
    pub fn revision(mut self, revision: i64) -> Self {
        self.request.revision = revision;
        self
    }

    /// Lets one member answer alone, also without a leader. The answer may lack the newest writes.
    pub fn serializable(mut self) -> Self {
        self.request.serializable = true;
        self
    }

    /// Returns at most this many keys. As in etcd, 0 means no limit.
    pub fn limit(mut self, keys: u32) -> Self {
        self.request.limit = keys.into();
        self
    }

    /// Sorts the keys before the limit applies. By default they are in ascending order.
    pub fn sort(mut self, target: SortTarget, order: SortOrder) -> Self {
        self.request.set_sort_target(target);
        self.request.set_sort_order(order);
        self
    }

    /// Leaves out the values.
    pub fn keys_only(mut self) -> Self {
        self.request.keys_only = true;
        self
    }

    /// Returns only the number of keys.
    pub fn count_only(mut self) -> Self {
        self.request.count_only = true;
        self
    }

    /// Leaves out the keys that were last written before this revision.
    pub fn min_mod_revision(mut self, revision: i64) -> Self {
        self.request.min_mod_revision = revision;
        self
    }

    /// Leaves out the keys that were last written after this revision.
    pub fn max_mod_revision(mut self, revision: i64) -> Self {
        self.request.max_mod_revision = revision;
        self
    }

    /// Leaves out the keys that were created before this revision.
    pub fn min_create_revision(mut self, revision: i64) -> Self {
        self.request.min_create_revision = revision;
        self
    }

    /// Leaves out the keys that were created after this revision.
    pub fn max_create_revision(mut self, revision: i64) -> Self {
        self.request.max_create_revision = revision;
        self
    }
}

impl IntoFuture for Range {
    type Output = Result<RangeResponse>;
    type IntoFuture = BoxFuture<'static, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(async move { self.client.send(self.request).await })
    }
}

/// A write of one key. Await it for the response.
///
/// ```no_run
/// # async fn example(client: castd_client::Client) -> castd_client::Result<()> {
/// let replaced = client.put("greeting", "hello").prev_kv().await?.prev_kv;
/// # Ok(()) }
/// ```
#[derive(Clone, Debug)]
#[must_use = "it is sent when it is awaited"]
pub struct Put {
    pub(crate) client: Client,
    pub(crate) request: PutRequest,
}

impl Put {
    /// Deletes the key when this lease ends.
    pub fn lease(mut self, id: i64) -> Self {
        self.request.lease = id;
        self
    }

    /// Sends the put with a new lease that nobody renews, so that the key is deleted after `ttl`. That is rounded
    /// up to whole seconds, and the server may raise it to its minimum.
    ///
    /// # Errors
    /// As for the put, or [`Error::InvalidInput`] if the put has another lease.
    pub async fn ttl(self, ttl: Duration) -> Result<PutResponse> {
        if self.request.lease != 0 || self.request.ignore_lease {
            return Err(Error::InvalidInput("a put cannot have both a lease and a TTL".to_owned()));
        }
        let started = Instant::now();
        let lease = self.client.grant(ttl).await?;
        let client =
            self.client.with_timeout(self.client.timeout.saturating_sub(started.elapsed()));
        client.send(self.lease(lease.id).request).await
    }

    /// Returns the previous key and value.
    pub fn prev_kv(mut self) -> Self {
        self.request.prev_kv = true;
        self
    }

    /// Keeps the current value. The key must exist, and the given value must be empty.
    pub fn ignore_value(mut self) -> Self {
        self.request.ignore_value = true;
        self
    }

    /// Keeps the current lease, which a put removes otherwise. The key must exist.
    pub fn ignore_lease(mut self) -> Self {
        self.request.ignore_lease = true;
        self
    }
}

impl IntoFuture for Put {
    type Output = Result<PutResponse>;
    type IntoFuture = BoxFuture<'static, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(async move { self.client.send(self.request).await })
    }
}

/// A deletion of keys. Await it for the response.
///
/// ```no_run
/// # async fn example(client: castd_client::Client) -> castd_client::Result<()> {
/// let count = client.delete("jobs/").prefix().await?.deleted;
/// # Ok(()) }
/// ```
#[derive(Clone, Debug)]
#[must_use = "it is sent when it is awaited"]
pub struct Delete {
    pub(crate) client: Client,
    pub(crate) request: DeleteRangeRequest,
}

impl Delete {
    /// Deletes all keys that begin with the key.
    pub fn prefix(mut self) -> Self {
        widen_to_prefix(&mut self.request.key, &mut self.request.range_end);
        self
    }

    /// Deletes a range of keys. See [`Get::range_end`].
    pub fn range_end(mut self, end: impl AsRef<[u8]>) -> Self {
        self.request.range_end = copy(end);
        self
    }

    /// Returns the deleted keys and values.
    pub fn prev_kv(mut self) -> Self {
        self.request.prev_kv = true;
        self
    }
}

impl IntoFuture for Delete {
    type Output = Result<DeleteRangeResponse>;
    type IntoFuture = BoxFuture<'static, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        Box::pin(async move { self.client.send(self.request).await })
    }
}
