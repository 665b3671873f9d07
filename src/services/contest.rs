//! The shared logic of locks and elections, called a *contest* here. Each *entrant* (a client that
//! wants the lock or the leadership) puts a key under `name/`. The entrant with the oldest key
//! leads. If an entrant dies, its lease expires and deletes its key.
//!
//! The keys have the format of etcd's client libraries, so that those libraries and this service
//! can compete for the same name.

use std::collections::VecDeque;
use std::iter;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use castd_actors::actor_system::ActorSystem;
use castd_actors::messages::watch_hub::{Chunk, StreamRequest, WatchStreamHandle};
use castd_proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use castd_proto::etcdserverpb::internal_raft_request::Op;
use castd_proto::etcdserverpb::range_request::{SortOrder, SortTarget};
use castd_proto::etcdserverpb::request_op::Request;
use castd_proto::etcdserverpb::response_op::Response;
use castd_proto::etcdserverpb::{
    Compare, DeleteRangeRequest, LeaseGrantRequest, PutRequest, RangeRequest, RangeResponse,
    RequestOp, ResponseHeader, TxnRequest, TxnResponse, WatchCreateRequest,
};
use castd_proto::mvccpb::{Event, KeyValue};
use castd_storage::auth::Caller;
use castd_storage::{Code, Error};
use futures_util::TryStreamExt;
use tokio::sync::mpsc;

use super::{Call, ServiceError, Services, kv, lease, watch};
use crate::limits::Demand;

/// TTL in seconds of the lease that is granted if a lock or campaign request names no lease. The
/// value is etcd's.
const DEFAULT_TTL_S: i64 = 60;

/// Number of attempts to delete the key of a client that has disconnected.
const WITHDRAWAL_ATTEMPTS: u32 = 60;
/// Pause between two attempts to delete the key of a client that has disconnected.
const WITHDRAWAL_PAUSE: Duration = Duration::from_secs(1);

/// A range of keys, as `(key, range_end)`. For a single key, `range_end` is empty.
pub(super) type KeyRange = (Bytes, Bytes);

/// The range of all keys with the prefix `name/`, which are the keys of the lock or election
/// `name`.
pub(super) fn keys_of(name: &[u8]) -> KeyRange {
    // '0' is the byte after '/', so `name0` is the first key after the prefix `name/`.
    ([name, b"/"].concat().into(), [name, b"0"].concat().into())
}

/// Builds a client's key for a lock or election: the prefix `name/`, followed by the lease id in
/// hexadecimal. As in Go, a negative id is printed with a minus sign.
fn key_of(contest: &KeyRange, lease: i64) -> Bytes {
    let sign = if lease < 0 { "-" } else { "" };
    let id = format!("{sign}{:x}", lease.unsigned_abs());
    [&contest.0[..], id.as_bytes()].concat().into()
}

/// Returns `id` unchanged if it is not 0. Otherwise grants a new lease, and returns the new lease's
/// id.
///
/// # Errors
/// The errors of the grant.
pub(super) async fn lease_or_new(call: &Call, id: i64) -> Result<i64, ServiceError> {
    if id != 0 {
        return Ok(id);
    }
    call.require_user().await?;
    let request = LeaseGrantRequest { ttl: DEFAULT_TTL_S, id: 0 };
    Ok(lease::grant(call.clone(), request).await?.into_message().await?.id)
}

/// A client that holds or waits for a lock, or for the leadership of an election.
#[derive(Clone, Debug)]
pub(super) struct Entrant {
    pub(super) key: Bytes,
    /// The create revision of `key`. It distinguishes this key from a later key with the same name.
    pub(super) created: i64,
    pub(super) lease: i64,
}

impl Entrant {
    /// Puts a key under `name/`, and waits until that key is the oldest, which means that the
    /// client holds the lock or leads the election. `kind` ("mutex" or "election") is the prefix of
    /// error messages. If `value` is `None`, an existing key keeps its value.
    ///
    /// If the client disconnects while it waits, the key is deleted, unless another call has put
    /// the key since.
    ///
    /// # Errors
    /// When the key is deleted during the wait, for example because its lease expires. `NoLeader`
    /// if the call requires a leader and the member loses its leader. Also the errors of the
    /// underlying requests.
    pub(super) async fn enter(
        call: &Call,
        kind: &str,
        name: &[u8],
        lease: i64,
        value: Option<Bytes>,
    ) -> Result<(Self, Option<ResponseHeader>), ServiceError> {
        let bytes = name.len() + value.as_ref().map_or(0, Bytes::len);
        call.check_limits(Demand::Write { bytes: bytes as u64 }).await?;
        let call = &call.clone().unlimited();
        let lease = lease_or_new(call, lease).await?;
        let range = keys_of(name);
        // Put the key in a separate task without the client's timeout, because the put is applied
        // even if the client disconnects. The task then still finishes, and its result, an `Entry`,
        // deletes the key when it is dropped.
        let task_call = Call { timeout: None, ..call.clone() };
        let entering = tokio::spawn(Entry::make(task_call, range.clone(), lease, value));
        let mut entry = entering.await.map_err(|_| Error::Stopped)??;
        if !entry.leads {
            let interruption = call.services.stream_interruption(call.waits_only_with_leader, true);
            entry.header = tokio::select! {
                header = entry.entrant.wait(call, &range, revision_of(entry.header)) => header?,
                error = interruption => return Err(error.into()),
            };
            if entry.header.is_none() {
                let text = format!("{kind}: session is expired");
                return Err(ServiceError::new(Code::Unknown, text));
            }
        }
        // The client now holds the lock or leads the election. Disarm the guard that would delete
        // its key.
        entry.withdrawal.target = None;
        Ok((entry.entrant, entry.header))
    }

    /// Waits until this client's key is the oldest key in `range`. Returns `None` if the client's
    /// key disappears first, for example because its lease expires.
    ///
    /// `written` is the revision at which this call put the key. Another call may have put the same
    /// key since then, for example a retry after a lost connection. In that case this call puts the
    /// key once more before it returns. A cancelled call deletes the key only if its own put was
    /// the last, so the new put protects the key if the other call is cancelled.
    async fn wait(
        &self,
        call: &Call,
        range: &KeyRange,
        written: i64,
    ) -> Result<Option<ResponseHeader>, ServiceError> {
        let own = RangeRequest {
            key: self.key.clone(),
            min_create_revision: self.created,
            max_create_revision: self.created,
            keys_only: true,
            ..RangeRequest::default()
        };
        let next_older = RangeRequest {
            key: range.0.clone(),
            range_end: range.1.clone(),
            max_create_revision: self.created - 1,
            sort_order: SortOrder::Descend.into(),
            sort_target: SortTarget::Create.into(),
            limit: 1,
            keys_only: true,
            ..RangeRequest::default()
        };
        let reads = [own, next_older].map(|range| operation(Request::RequestRange(range)));
        let reads = TxnRequest { success: reads.into(), ..TxnRequest::default() };
        loop {
            let read = kv::txn(call.clone(), reads.clone()).await?.into_message().await?;
            let Some(own) = found(&read, 0) else { return Ok(None) };
            // If there is no older key, this client holds the lock or leads the election.
            let Some(older) = found(&read, 1) else {
                if own.mod_revision == written {
                    return Ok(read.header);
                }
                let request =
                    PutRequest { ignore_value: true, ..put(&self.key, Bytes::new(), self.lease) };
                let put_again =
                    transact(call, self.key_still_exists(), Request::RequestPut(request)).await?;
                return Ok(if put_again.succeeded { put_again.header } else { None });
            };
            // Wait until the next older key or this client's key is deleted, then read again.
            let watched = [older.key.clone(), self.key.clone()].map(|key| (key, Bytes::new()));
            let mut events = Events::after(call, read.header, watched).await?;
            while let Some((_, event)) = events.next().await? {
                if is_deletion(&event) {
                    break;
                }
            }
        }
    }

    /// Lets an elected leader announce a new value, by putting `value` into the leader's key.
    ///
    /// # Errors
    /// When the key has been deleted or recreated, or the transaction fails.
    pub(super) async fn proclaim(
        &self,
        call: &Call,
        value: Bytes,
    ) -> Result<Option<ResponseHeader>, ServiceError> {
        let put = put(&self.key, value, self.lease);
        let response = transact(call, self.key_still_exists(), Request::RequestPut(put)).await?;
        if !response.succeeded {
            return Err(ServiceError::new(Code::Unknown, "election: not leader"));
        }
        Ok(response.header)
    }

    /// Gives up the leadership by deleting this client's key. Does nothing if the key has already
    /// been deleted or recreated.
    ///
    /// # Errors
    /// The errors of the transaction.
    pub(super) async fn resign(&self, call: &Call) -> Result<Option<ResponseHeader>, ServiceError> {
        Ok(transact(call, self.key_still_exists(), delete(&self.key)).await?.header)
    }

    /// A transaction condition that holds if this client's key has not been deleted or recreated.
    fn key_still_exists(&self) -> Compare {
        compare(&self.key, TargetUnion::CreateRevision(self.created))
    }
}

/// The result of putting a client's key for a lock or election.
struct Entry {
    entrant: Entrant,
    leads: bool,
    header: Option<ResponseHeader>,
    withdrawal: Withdrawal,
}

impl Entry {
    /// Puts the client's key, and checks whether it is the oldest key in `range`.
    ///
    /// The key may exist already, for example if the client retries after a lost connection. The
    /// key is then put again, which changes its mod revision. A cancelled call deletes the key only
    /// if the mod revision is unchanged, so the earlier call can no longer delete it.
    async fn make(
        call: Call,
        range: KeyRange,
        lease: i64,
        value: Option<Bytes>,
    ) -> Result<Self, ServiceError> {
        let key = key_of(&range, lease);
        let ignore_value = value.is_none();
        let put = put(&key, value.unwrap_or_default(), lease);
        let put_again = PutRequest { ignore_value, ..put.clone() };
        let own = RangeRequest { key: key.clone(), keys_only: true, ..RangeRequest::default() };
        // Builds one branch of the transaction: the put (index 0), a read of the client's key
        // (index 1), and a read of the oldest key (index 2).
        let with_reads = |put| {
            let reads = [own.clone(), oldest_key_request(&range, true)].map(Request::RequestRange);
            iter::once(Request::RequestPut(put)).chain(reads).map(operation).collect()
        };
        let request = TxnRequest {
            compare: vec![compare(&key, TargetUnion::CreateRevision(0))],
            success: with_reads(put),
            failure: with_reads(put_again),
        };
        let response = kv::txn(call.clone(), request).await?.into_message().await?;

        let created = found(&response, 1).map_or(0, |own| own.create_revision);
        let leads = found(&response, 2).is_some_and(|leader| leader.key == key);
        // If the key existed and is the oldest, the client already had the lock or the leadership,
        // and has only repeated its request. Cancelling that request must not delete the key.
        let led_before = leads && !response.succeeded;
        let written = revision_of(response.header);
        let actors = call.services.actors.clone();
        let withdrawal = if led_before {
            Withdrawal { target: None }
        } else {
            Withdrawal { target: Some((actors, key.clone(), written)) }
        };
        let entrant = Entrant { key, created, lease };
        Ok(Self { entrant, leads, header: response.header, withdrawal })
    }
}

/// A guard that deletes a client's lock or election key when the guard is dropped. The key stays if
/// it has been put again in the meantime.
struct Withdrawal {
    /// What is needed to delete the key: the actor system, the key, and the revision at which the
    /// key was put. `None` if the key must not be deleted.
    target: Option<(ActorSystem, Bytes, i64)>,
}

impl Drop for Withdrawal {
    fn drop(&mut self) {
        let Some((actors, key, written)) = self.target.take() else { return };
        let unchanged = compare(&key, TargetUnion::ModRevision(written));
        let withdraw = Op::Txn(conditional(unchanged, delete(&key)));
        tokio::spawn(async move {
            for _ in 0..WITHDRAWAL_ATTEMPTS {
                // Propose with the member's own privileges, because the client's token may have
                // expired.
                match actors.propose(&Caller::internal(), withdraw.clone()).await {
                    Ok(_) | Err(Error::Stopped) => return,
                    Err(_) => tokio::time::sleep(WITHDRAWAL_PAUSE).await,
                }
            }
            let key = key.escape_ascii();
            tracing::warn!(%key, "the key of a client that has gone stays until its lease ends");
        });
    }
}

/// Returns the revision in `header`. Every response has a header, so the fallback of 0 is never
/// used.
fn revision_of(header: Option<ResponseHeader>) -> i64 {
    header.map_or(0, |header| header.revision)
}

fn operation(request: Request) -> RequestOp {
    RequestOp { request: Some(request) }
}

fn put(key: &Bytes, value: Bytes, lease: i64) -> PutRequest {
    PutRequest { key: key.clone(), value, lease, ..PutRequest::default() }
}

fn delete(key: &Bytes) -> Request {
    let request = DeleteRangeRequest { key: key.clone(), ..DeleteRangeRequest::default() };
    Request::RequestDeleteRange(request)
}

/// Builds the condition that the key's create revision or mod revision equals `revision`. The
/// variant of `revision` selects which of the two is compared. Both are 0 for a key that does not
/// exist.
fn compare(key: &Bytes, revision: TargetUnion) -> Compare {
    let target = match revision {
        TargetUnion::ModRevision(_) => CompareTarget::Mod,
        _ => CompareTarget::Create,
    };
    Compare {
        result: CompareResult::Equal.into(),
        target: target.into(),
        key: key.clone(),
        target_union: Some(revision),
        ..Compare::default()
    }
}

fn conditional(condition: Compare, then: Request) -> TxnRequest {
    TxnRequest { compare: vec![condition], success: vec![operation(then)], failure: Vec::new() }
}

/// Runs a transaction that executes `then` only if `condition` holds.
async fn transact(
    call: &Call,
    condition: Compare,
    then: Request,
) -> Result<TxnResponse, ServiceError> {
    kv::txn(call.clone(), conditional(condition, then)).await?.into_message().await
}

/// Returns the first key-value pair in the result of one range operation. `operation` is the index
/// of that operation in the transaction.
fn found(response: &TxnResponse, operation: usize) -> Option<&KeyValue> {
    match response.responses.get(operation)?.response.as_ref()? {
        Response::ResponseRange(range) => range.kvs.first(),
        _ => None,
    }
}

/// Builds a request for the key with the lowest create revision in `range`.
fn oldest_key_request(range: &KeyRange, keys_only: bool) -> RangeRequest {
    RangeRequest {
        key: range.0.clone(),
        range_end: range.1.clone(),
        sort_order: SortOrder::Ascend.into(),
        sort_target: SortTarget::Create.into(),
        limit: 1,
        keys_only,
        ..RangeRequest::default()
    }
}

/// Reads the oldest key in `range`, which belongs to the lock's holder or the election's leader.
///
/// # Errors
/// The errors of the read.
pub(super) async fn leader(call: &Call, range: &KeyRange) -> Result<RangeResponse, ServiceError> {
    kv::range(call.clone(), oldest_key_request(range, false)).await?.into_message().await
}

pub(super) fn is_deletion(event: &Event) -> bool {
    event.r#type() == castd_proto::mvccpb::event::EventType::Delete
}

/// An internal watch on some key ranges, which yields their events one at a time.
pub(super) struct Events {
    /// Keeps the watch open.
    _stream: WatchStreamHandle,
    services: Arc<Services>,
    responses: mpsc::Receiver<Box<Chunk>>,
    received: VecDeque<(Option<ResponseHeader>, Event)>,
}

impl Events {
    /// Starts to watch `ranges` for events after the revision in `header`.
    ///
    /// # Errors
    /// `Stopped` when the member stops, or an error from checking the client's auth token.
    pub(super) async fn after(
        call: &Call,
        header: Option<ResponseHeader>,
        ranges: impl IntoIterator<Item = KeyRange>,
    ) -> Result<Self, ServiceError> {
        let start_revision = revision_of(header) + 1;
        let access = call.access().await?;
        let (stream, responses) =
            call.services.actors.watch_as(call.record.client_name().into(), None).await?;
        let create = |(key, range_end)| {
            let watch = WatchCreateRequest { key, range_end, start_revision, ..Default::default() };
            StreamRequest::Create(watch, access.clone(), Default::default())
        };
        if !stream.ask(ranges.into_iter().map(create).collect()).await {
            return Err(Error::Stopped.into());
        }
        Ok(Self {
            _stream: stream,
            services: Arc::clone(&call.services),
            responses,
            received: VecDeque::new(),
        })
    }

    /// Waits for the next event, and returns it with the header of its watch response. Returns
    /// `None` if the watch was cancelled, for example by a compaction. The caller may then have
    /// missed events, and has to read the keys again.
    ///
    /// # Errors
    /// `Stopped` when the member stops.
    pub(super) async fn next(
        &mut self,
    ) -> Result<Option<(Option<ResponseHeader>, Event)>, ServiceError> {
        while self.received.is_empty() {
            let mut chunk = self.responses.recv().await.ok_or(Error::Stopped)?;
            if let Some(events) = chunk.deferred.take() {
                let pieces = watch::read_deferred(Arc::clone(&self.services), events);
                let Ok(parts) = pieces.map_ok(|piece| piece.parts).try_concat().await else {
                    return Ok(None);
                };
                chunk.parts.extend(parts);
            }
            for response in chunk.decode().unwrap_or_default() {
                if response.canceled {
                    return Ok(None);
                }
                let header = response.header;
                self.received.extend(response.events.into_iter().map(|event| (header, event)));
            }
        }
        Ok(self.received.pop_front())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn contest_keys_match_go_client() {
        let contest = keys_of(b"job");
        assert_eq!(contest, (Bytes::from("job/"), Bytes::from("job0")));
        assert_eq!(key_of(&contest, 0x2a), "job/2a");
        assert_eq!(key_of(&contest, -1), "job/-1");
    }
}
