//! Reads a cluster through etcd's public API.

use std::time::Duration;

use castd_client::{Client, Rpc, is_connection_lost};
use castd_proto::etcdserverpb::{
    LeaseTimeToLiveRequest, RangeRequest, ResponseHeader, WatchCreateRequest,
};
use futures_util::{Stream, StreamExt, stream};
use tokio::time::{Instant, sleep, timeout};
use tonic::Status;

use crate::{Error, KeyRange, Observer, State};

const COMPACTED: &str = "etcdserver: mvcc: required revision has been compacted";
pub(crate) const LEASE_NOT_FOUND: &str = "etcdserver: requested lease not found";
const RETRY_PAUSE: Duration = Duration::from_millis(200);
/// How long a request is repeated. Longer than an election, and than etcd's own timeout of 7 s.
const RETRY_TIME: Duration = Duration::from_secs(10);
const LEASE_REQUESTS: usize = 128;

/// A cluster of castd or etcd.
#[derive(Clone, Debug)]
pub struct Cluster {
    pub(crate) client: Client,
    pub(crate) timeout: Duration,
}

impl Cluster {
    /// `timeout` applies to each response.
    pub fn new(client: &Client, timeout: Duration) -> Self {
        Self { client: client.require_leader(), timeout }
    }

    pub(crate) async fn in_time<T>(
        &self,
        response: impl Future<Output = Result<T, Status>>,
    ) -> Result<T, Status> {
        let late = |_| Status::deadline_exceeded("context deadline exceeded");
        timeout(self.timeout, response).await.map_err(late)?
    }

    /// Sends a request that is safe to repeat.
    pub(crate) async fn call<R: Rpc>(&self, request: R) -> Result<R::Response, Status> {
        let started = Instant::now();
        loop {
            match self.in_time(self.client.call(request.clone())).await {
                Err(status) if is_connection_lost(&status) && started.elapsed() < RETRY_TIME => {
                    sleep(RETRY_PAUSE).await
                }
                result => return result,
            }
        }
    }

    /// The cluster's id and current revision, from a linearizable read of the first key of `range`.
    ///
    /// # Errors
    /// That of the server or the connection.
    pub async fn header(&self, range: &KeyRange) -> Result<ResponseHeader, Error> {
        Ok(self.call(probe(range)).await?.header.unwrap_or_default())
    }

    /// The keys of a range at a revision.
    ///
    /// # Errors
    /// That of the server, or [`Error::Compacted`].
    pub async fn state(
        &self,
        range: &KeyRange,
        revision: i64,
        observer: &dyn Observer,
    ) -> Result<State, Error> {
        let mut state = State::new(revision, &std::env::temp_dir())?;
        let (key, range_end) = range.bounds();
        let client = self.client.with_timeout(self.timeout.max(RETRY_TIME));
        let mut list = client.list(key).range_end(range_end).revision(revision);
        let mut done = 0;
        while let Some(page) = list.next_page().await {
            if let Err(castd_client::Error::Compacted) = page {
                let oldest = self.oldest_revision(range).await?;
                return Err(Error::Compacted { revision, oldest });
            }
            let page = page.map_err(Status::from)?;
            observer.progress("reading keys", done, done + page.count.unsigned_abs());
            done += page.kvs.len() as u64;
            state.apply(&page.kvs)?;
        }
        Ok(state)
    }

    /// The keys of a range at the current revision. Starts again if a compaction overtakes the read.
    ///
    /// # Errors
    /// As [`Self::state`].
    pub async fn current_state(
        &self,
        range: &KeyRange,
        observer: &dyn Observer,
    ) -> Result<State, Error> {
        let read = async || self.state(range, self.header(range).await?.revision, observer).await;
        match read().await {
            Err(Error::Compacted { .. }) => read().await,
            result => result,
        }
    }

    /// The revision of the last compaction, or 1. Only a canceled watch names it to every user.
    ///
    /// # Errors
    /// That of the server.
    pub async fn oldest_revision(&self, range: &KeyRange) -> Result<i64, Status> {
        match self.call(RangeRequest { revision: 1, ..probe(range) }).await {
            Err(status) if status.message() == COMPACTED => {}
            result => return result.map(|_| 1),
        }
        let mut watcher = self.client.watch(watch_request(range, 1));
        loop {
            let response = self.in_time(watcher.next()).await?;
            match response.compact_revision {
                0 if response.canceled => return Err(Status::aborted(response.cancel_reason)),
                0 => {}
                oldest => return Ok(oldest),
            }
        }
    }

    /// Each id with its granted TTL in seconds, or with `None` if the lease has ended.
    pub(crate) fn lease_ttls(
        &self,
        ids: Vec<i64>,
    ) -> impl Stream<Item = Result<(i64, Option<i64>), Status>> + Unpin {
        let ask = move |id: i64| async move {
            match self.call(LeaseTimeToLiveRequest { id, keys: false }).await {
                Err(status) if status.message() == LEASE_NOT_FOUND => Ok((id, None)),
                result => Ok((id, Some(result?.granted_ttl).filter(|ttl_s| *ttl_s > 0))),
            }
        };
        stream::iter(ids).map(ask).buffer_unordered(LEASE_REQUESTS)
    }
}

/// A cheap read that needs no permission outside `range`.
pub(crate) fn probe(range: &KeyRange) -> RangeRequest {
    RangeRequest { key: range.bounds().0, count_only: true, ..RangeRequest::default() }
}

pub(crate) fn watch_request(range: &KeyRange, start_revision: i64) -> WatchCreateRequest {
    let (key, range_end) = range.bounds();
    WatchCreateRequest { key, range_end, start_revision, ..WatchCreateRequest::default() }
}
