//! The keys and leases of one run.
//!
//! A run has a random id. Its keys start with `PREFIX` + `run-ID/`, and its lease ids count from
//! the id on. A marker with that key and the number of leases is put first and deleted last. So
//! [`clean`] finds all that a killed run left, without permission to list leases, and never
//! deletes keys that have no marker.

use bytes::Bytes;
use castd_client::prefix_end;
use castd_proto::etcdserverpb::{DeleteRangeRequest, LeaseRevokeRequest, PutRequest, RangeRequest};
use castd_proto::mvccpb::KeyValue;
use futures_util::{StreamExt, TryStreamExt};
use tonic::Code;

use super::CALL_TIMEOUT;
use crate::client::{CallError, Endpoint, Session};
use crate::error::LoadError;
use crate::runtime::block_on;

pub(crate) const DEFAULT_PREFIX: &str = "/loadtest/";
/// The value of a marker, before the number.
const MARKER_TEXT: &str = "loadtest run; leases: ";
/// Keys in each deletion. One large deletion would block the writes of other clients.
const DELETE_KEYS: i64 = 2000;
const CONCURRENT_REVOKES: usize = 64;

#[derive(Debug, PartialEq, Eq)]
pub(super) struct Sandbox {
    /// What all keys start with.
    pub(super) prefix: String,
    id: i64,
    leases: i64,
}

/// What was removed.
#[derive(Debug, Default)]
pub(crate) struct Removed {
    pub(crate) runs: u64,
    pub(crate) keys: u64,
    pub(crate) leases: u64,
}

impl Sandbox {
    pub(super) fn new(parent: &str) -> Self {
        Self::with_id(parent, rand::random_range(1..1 << 62), 0)
    }

    fn with_id(parent: &str, id: i64, leases: i64) -> Self {
        Self { prefix: format!("{parent}run-{id:016x}/"), id, leases }
    }

    fn from_marker(parent: &str, marker: &KeyValue) -> Option<Self> {
        let name = str::from_utf8(&marker.key).ok()?.strip_prefix(parent)?;
        let id = i64::from_str_radix(name.strip_prefix("run-")?.strip_suffix('/')?, 16).ok()?;
        let leases = str::from_utf8(&marker.value).ok()?.strip_prefix(MARKER_TEXT)?.parse().ok()?;
        Some(Self::with_id(parent, id, leases))
    }

    pub(super) fn marker_key(&self) -> Bytes {
        self.prefix.clone().into()
    }

    /// Returns the first of `count` lease ids. To be called before [`Sandbox::create`].
    pub(super) fn reserve_leases(&mut self, count: u64) -> i64 {
        let first = self.id + self.leases;
        self.leases += count as i64;
        first
    }

    pub(super) fn marker(&self) -> PutRequest {
        let value = format!("{MARKER_TEXT}{}", self.leases).into();
        PutRequest { key: self.marker_key(), value, ..PutRequest::default() }
    }

    /// Puts the marker.
    pub(super) async fn create(&self, session: &Session) -> Result<(), LoadError> {
        session.call_any(&self.marker()).await.map(|_| ()).map_err(prefix_error)
    }

    pub(super) async fn remove_marker(&self, session: &Session) -> Result<(), LoadError> {
        let action = "cannot remove the last key, use `loadtest clean`";
        let deleted = delete(session, self.marker_key(), Bytes::new()).await;
        deleted.map(drop).map_err(|source| LoadError::Call { action, source })
    }

    pub(super) async fn remove(
        &self,
        session: &Session,
        removed: &mut Removed,
    ) -> Result<(), CallError> {
        let ids = futures_util::stream::iter(self.id..self.id.saturating_add(self.leases));
        let mut revoked = ids.map(|id| revoke(session, id)).buffer_unordered(CONCURRENT_REVOKES);
        while let Some(existed) = revoked.try_next().await? {
            removed.leases += u64::from(existed);
        }
        let mut key = after(self.prefix.as_bytes());
        let end = prefix_end(self.prefix.as_bytes());
        loop {
            let page = RangeRequest {
                key: key.clone(),
                range_end: end.clone(),
                limit: DELETE_KEYS,
                keys_only: true,
                ..RangeRequest::default()
            };
            let Some(last) = session.call_any(&page).await?.kvs.pop() else { break };
            removed.keys += delete(session, key, after(&last.key)).await?;
            key = after(&last.key);
        }
        // The marker, and puts that were still in flight.
        removed.keys += delete(session, self.marker_key(), end).await?;
        removed.runs += 1;
        Ok(())
    }
}

/// The number of runs with this prefix. Fails if it has a key that belongs to no run.
pub(super) async fn count_runs(session: &Session, prefix: &str) -> Result<u64, LoadError> {
    let mut key = Bytes::from(prefix.to_owned());
    let end = prefix_end(prefix.as_bytes());
    let mut runs = 0;
    while let Some(pair) = first_pair(session, key, end.clone()).await.map_err(prefix_error)? {
        if Sandbox::from_marker(prefix, &pair).is_none() {
            return Err(LoadError::PrefixInUse(prefix.to_owned()));
        }
        runs += 1;
        key = prefix_end(&pair.key);
    }
    Ok(runs)
}

fn prefix_error(source: CallError) -> LoadError {
    LoadError::Call { action: "cannot use the keys of --prefix", source }
}

/// Removes the keys and leases of all runs with this prefix.
pub(crate) fn clean(endpoints: &[Endpoint], prefix: &str) -> Result<Removed, LoadError> {
    block_on(async {
        let failed = |source| LoadError::Call { action: "cannot clean up", source };
        let session = Session::new(endpoints, 0, CALL_TIMEOUT);
        let mut removed = Removed::default();
        let mut key = Bytes::from(format!("{prefix}run-"));
        let end = prefix_end(&key);
        while let Some(pair) = first_pair(&session, key, end.clone()).await.map_err(failed)? {
            if let Some(sandbox) = Sandbox::from_marker(prefix, &pair) {
                sandbox.remove(&session, &mut removed).await.map_err(failed)?;
            }
            key = after(&pair.key);
        }
        Ok(removed)
    })
}

/// The smallest key after `key`.
fn after(key: &[u8]) -> Bytes {
    [key, b"\0"].concat().into()
}

async fn first_pair(
    session: &Session,
    key: Bytes,
    range_end: Bytes,
) -> Result<Option<KeyValue>, CallError> {
    Ok(session
        .call_any(&RangeRequest { key, range_end, limit: 1, ..Default::default() })
        .await?
        .kvs
        .pop())
}

async fn delete(session: &Session, key: Bytes, range_end: Bytes) -> Result<u64, CallError> {
    Ok(session.call_any(&DeleteRangeRequest { key, range_end, prev_kv: false }).await?.deleted
        as u64)
}

/// Returns whether the lease existed.
async fn revoke(session: &Session, id: i64) -> Result<bool, CallError> {
    match session.call_any(&LeaseRevokeRequest { id }).await {
        Err(error) if error.has_code(Code::NotFound) => Ok(false),
        result => result.map(|_| true),
    }
}
