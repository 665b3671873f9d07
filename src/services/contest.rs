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
use castd_actors::auth::Caller;
use castd_actors::{ActorSystem, Chunk, Code, Error, StreamRequest, WatchStreamHandle};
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
use futures::TryStreamExt;
use tokio::sync::mpsc;

use super::{Call, ServiceError, Services, kv, lease, watch};

/// TTL of the lease of an entrant that names no lease, in seconds, as in etcd.
const DEFAULT_TTL_S: i64 = 60;

/// Attempts to delete the key of a client that has gone, and the pause between them.
const WITHDRAWAL_ATTEMPTS: u32 = 60;
const WITHDRAWAL_PAUSE: Duration = Duration::from_secs(1);

/// A range of keys: its start and its end. The range of one key has an empty end.
pub(super) type KeyRange = (Bytes, Bytes);

/// The keys of a contest.
pub(super) fn keys_of(name: &[u8]) -> KeyRange {
    // '0' follows '/'.
    ([name, b"/"].concat().into(), [name, b"0"].concat().into())
}

/// The key of an entrant with this lease: `name/`, and the id in hexadecimal as Go prints it.
fn key_of(contest: &KeyRange, lease: i64) -> Bytes {
    let sign = if lease < 0 { "-" } else { "" };
    let id = format!("{sign}{:x}", lease.unsigned_abs());
    [&contest.0[..], id.as_bytes()].concat().into()
}

/// Returns the lease `id`, or grants a new lease if `id` is 0.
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

/// An entrant. Its creation revision distinguishes its key from a later key with the same name.
#[derive(Clone, Debug)]
pub(super) struct Entrant {
    pub(super) key: Bytes,
    pub(super) created: i64,
    pub(super) lease: i64,
}

impl Entrant {
    /// Enters the contest and waits until this entrant leads it. `kind` is for error texts. If
    /// `value` is `None`, an existing key keeps its value.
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
        let lease = lease_or_new(call, lease).await?;
        let range = keys_of(name);
        // A separate task, because the transaction continues even if the client disconnects. The
        // task's result is then dropped, which deletes the key.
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
        entry.withdrawal.0 = None;
        Ok((entry.entrant, entry.header))
    }

    /// Waits until no older key is left. The same read checks that the entrant's own key still
    /// exists, because its lease may expire during the wait. Returns `None` if the key is gone.
    ///
    /// `written` is the revision at which this call put the key. If another call has put the key
    /// since, for example after a lost connection, the key is put once more. Otherwise the end of
    /// the other call would delete it.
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
            let Some(older) = found(&read, 1) else {
                if own.mod_revision == written {
                    return Ok(read.header);
                }
                let request =
                    PutRequest { ignore_value: true, ..put(&self.key, Bytes::new(), self.lease) };
                let put_again = transact(call, self.is_in(), Request::RequestPut(request)).await?;
                return Ok(if put_again.succeeded { put_again.header } else { None });
            };
            let watched = [older.key.clone(), self.key.clone()].map(|key| (key, Bytes::new()));
            let mut events = Events::after(call, read.header, watched).await?;
            while events.next().await?.is_some_and(|(_, event)| !is_deletion(&event)) {}
        }
    }

    /// Changes the value.
    ///
    /// # Errors
    /// When the key is not this entrant's any more; the errors of the transaction.
    pub(super) async fn proclaim(
        &self,
        call: &Call,
        value: Bytes,
    ) -> Result<Option<ResponseHeader>, ServiceError> {
        let put = put(&self.key, value, self.lease);
        let response = transact(call, self.is_in(), Request::RequestPut(put)).await?;
        if !response.succeeded {
            return Err(ServiceError::new(Code::Unknown, "election: not leader"));
        }
        Ok(response.header)
    }

    /// Leaves the contest, if the key is still this entrant's.
    ///
    /// # Errors
    /// The errors of the transaction.
    pub(super) async fn resign(&self, call: &Call) -> Result<Option<ResponseHeader>, ServiceError> {
        Ok(transact(call, self.is_in(), delete(&self.key)).await?.header)
    }

    fn is_in(&self) -> Compare {
        compare(&self.key, TargetUnion::CreateRevision(self.created))
    }
}

/// An entrant whose key was just put.
struct Entry {
    entrant: Entrant,
    leads: bool,
    header: Option<ResponseHeader>,
    withdrawal: Withdrawal,
}

impl Entry {
    /// Puts the entrant's key. An existing key, for example after a lost connection, is put again.
    /// It then belongs to this call, and the end of the earlier call does not delete it.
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
        let with_reads = |put| {
            let reads = [own.clone(), first_of(&range, true)].map(Request::RequestRange);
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
        // The leader may call again, and goes on leading when that call is cancelled.
        let led_before = leads && !response.succeeded;
        let written = revision_of(response.header);
        let actors = call.services.actors.clone();
        let withdrawal = if led_before {
            Withdrawal(None)
        } else {
            Withdrawal(Some((actors, key.clone(), written)))
        };
        let entrant = Entrant { key, created, lease };
        Ok(Self { entrant, leads, header: response.header, withdrawal })
    }
}

/// Deletes a key when dropped, if nothing has written it since this revision.
struct Withdrawal(Option<(ActorSystem, Bytes, i64)>);

impl Drop for Withdrawal {
    fn drop(&mut self) {
        let Some((actors, key, written)) = self.0.take() else { return };
        let unchanged = compare(&key, TargetUnion::ModRevision(written));
        let withdraw = Op::Txn(conditional(unchanged, delete(&key)));
        tokio::spawn(async move {
            for _ in 0..WITHDRAWAL_ATTEMPTS {
                // As the member itself, because the client's token may have expired.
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

/// The revision in a header, which every response has.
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

/// Compares the key's create revision or mod revision with `revision`. Both are 0 for an absent
/// key.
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

async fn transact(
    call: &Call,
    condition: Compare,
    then: Request,
) -> Result<TxnResponse, ServiceError> {
    kv::txn(call.clone(), conditional(condition, then)).await?.into_message().await
}

/// The first key that an operation of a transaction has found.
fn found(response: &TxnResponse, operation: usize) -> Option<&KeyValue> {
    match response.responses.get(operation)?.response.as_ref()? {
        Response::ResponseRange(range) => range.kvs.first(),
        _ => None,
    }
}

/// The request for the oldest key of a contest.
fn first_of(range: &KeyRange, keys_only: bool) -> RangeRequest {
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

/// Reads the oldest key of a contest.
///
/// # Errors
/// The errors of the read.
pub(super) async fn leader(call: &Call, range: &KeyRange) -> Result<RangeResponse, ServiceError> {
    kv::range(call.clone(), first_of(range, false)).await?.into_message().await
}

pub(super) fn is_deletion(event: &Event) -> bool {
    event.r#type() == castd_proto::mvccpb::event::EventType::Delete
}

/// The events of some keys.
pub(super) struct Events {
    /// Keeps the watch open.
    _stream: WatchStreamHandle,
    services: Arc<Services>,
    responses: mpsc::Receiver<Box<Chunk>>,
    received: VecDeque<(Option<ResponseHeader>, Event)>,
}

impl Events {
    /// Watches each of the ranges after the revision of a response.
    ///
    /// # Errors
    /// `Stopped` when the member stops, and the errors of the client's token.
    pub(super) async fn after(
        call: &Call,
        header: Option<ResponseHeader>,
        ranges: impl IntoIterator<Item = KeyRange>,
    ) -> Result<Self, ServiceError> {
        let start_revision = revision_of(header) + 1;
        let access = call.access().await?;
        let (stream, responses) =
            call.services.actors.watch_as(call.record.client_name().into()).await?;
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

    /// The next event, with the header of its response. `None` when the watch was cancelled, as
    /// after a compaction: then the keys have to be read again.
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
