//! The client that sends the requests of a transcript.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;

use castd_actors::messages::watch_hub::{Chunk, StreamRequest, WatchStreamHandle};
use castd_check::Recording;
use castd_proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use castd_proto::etcdserverpb::internal_raft_request::Op;
use castd_proto::etcdserverpb::request_op::Request as TxnOp;
use castd_proto::etcdserverpb::response_op::Response as TxnAnswer;
use castd_proto::etcdserverpb::{
    CompactionRequest, Compare, DeleteRangeRequest, LeaseGrantRequest, LeaseRevokeRequest,
    PutRequest, RangeRequest, RequestOp, TxnRequest, WatchCreateRequest, WatchResponse,
};
use castd_proto::mvccpb::KeyValue;
use castd_proto::mvccpb::event::EventType;
use castd_storage::auth::Access;
use castd_storage::cluster::MemberChange;
use castd_storage::mvcc::Outcome;
use castd_storage::{Error, MemberId};
use tokio::sync::mpsc::Receiver;
use tokio::sync::mpsc::error::TryRecvError;

use super::command::{Action, Call};
use crate::clients::Client;
use crate::request::{CallId, Failure, Reply, Request};
use crate::world::{World, joining_member};

/// Longer values are printed as their length.
const TEXT_BYTES_MAX: usize = 40;

/// The pending requests and open watches, which the runner polls.
#[derive(Default)]
pub(super) struct ClientState {
    pub(super) pending: BTreeMap<CallId, Call>,
    watches: Vec<Watch>,
}

struct Watch {
    number: usize,
    member: u64,
    chunks: Receiver<Box<Chunk>>,
    /// Dropping it ends the stream.
    _handle: WatchStreamHandle,
    ended: bool,
}

pub(super) struct ScriptClient(pub(super) Rc<RefCell<ClientState>>);

impl Client for ScriptClient {
    fn on_wake(&mut self, _world: &mut World, _number: usize) {}

    fn on_response(
        &mut self,
        world: &mut World,
        _number: usize,
        call: CallId,
        outcome: Result<Reply, Failure>,
    ) {
        let mut state = self.0.borrow_mut();
        let Some(call) = state.pending.remove(&call) else { return };
        let result = match outcome {
            Ok(Reply::Watch(handle, chunks)) => state.add_watch(call.member, handle, chunks),
            Ok(reply) => describe_reply(&reply),
            Err(failure) => {
                return world.trace.record(world.now, || describe_failure(&call, failure));
            }
        };
        let Call { member, text, .. } = call;
        world.trace.record(world.now, || format!("m{member} -> client: {text}: {result}"));
    }

    fn stop(&mut self) {}

    fn describe(&self) -> String {
        "the script".to_owned()
    }

    fn is_idle(&self, _world: &World) -> bool {
        self.0.borrow().pending.is_empty()
    }

    fn record_into(&mut self, _recording: &mut Recording) {}
}

impl ClientState {
    fn add_watch(
        &mut self,
        member: u64,
        handle: WatchStreamHandle,
        chunks: Receiver<Box<Chunk>>,
    ) -> String {
        let number = self.watches.len() + 1;
        self.watches.push(Watch { number, member, chunks, _handle: handle, ended: false });
        format!("watcher {number}")
    }

    /// The watch responses received since the last call, as text.
    pub(super) fn poll_watches(&mut self) -> Vec<String> {
        self.watches.iter_mut().flat_map(Watch::poll).collect()
    }
}

impl Watch {
    fn poll(&mut self) -> Vec<String> {
        let mut lines = Vec::new();
        let number = self.number;
        let member = self.member;
        while !self.ended {
            match self.chunks.try_recv() {
                Ok(chunk) => {
                    let responses = chunk.decode().unwrap_or_default();
                    let texts = responses.iter().flat_map(describe_response);
                    lines
                        .extend(texts.map(|text| format!("m{member} -> watcher {number}: {text}")));
                }
                Err(TryRecvError::Empty) => break,
                Err(TryRecvError::Disconnected) => {
                    self.ended = true;
                    lines.push(format!("watcher {number} lost its connection to m{member}"));
                }
            }
        }
        lines
    }
}

fn describe_response(response: &WatchResponse) -> Vec<String> {
    let revision = response.header.as_ref().map_or(0, |header| header.revision);
    if response.canceled {
        return match response.compact_revision {
            0 => vec![format!("cancelled: {}", response.cancel_reason)],
            oldest => vec![format!("cancelled: compacted, oldest revision {oldest}")],
        };
    }
    if response.created {
        return vec![format!("created at revision {revision}")];
    }
    if response.events.is_empty() {
        return vec![format!("progress, revision {revision}")];
    }
    let events = response.events.iter().map(|event| {
        let pair = event.kv.clone().unwrap_or_default();
        match event.r#type() {
            EventType::Put => format!("put {}", describe_pair(&pair)),
            EventType::Delete => {
                format!("delete {} at revision {}", text(&pair.key), pair.mod_revision)
            }
        }
    });
    events.collect()
}

pub(super) fn request(action: &Action) -> Request {
    match action {
        Action::Put { key, value, lease } => Request::Write(Op::Put(put(key, value, *lease))),
        Action::Delete(key) => {
            let delete = DeleteRangeRequest { key: bytes(key), ..Default::default() };
            Request::Write(Op::DeleteRange(delete))
        }
        Action::Get { key, serializable, revision } => Request::Read(RangeRequest {
            serializable: *serializable,
            revision: *revision,
            ..get(key)
        }),
        Action::Txn { key, expected, put: (other, value) } => {
            let success = TxnOp::RequestPut(put(other, value, 0));
            Request::Write(Op::Txn(TxnRequest {
                compare: vec![compare(key, expected)],
                success: vec![RequestOp { request: Some(success) }],
                failure: vec![RequestOp { request: Some(TxnOp::RequestRange(get(key))) }],
            }))
        }
        Action::Watch { keys, from } => Request::Watch(vec![StreamRequest::Create(
            watch(keys, *from),
            Access::unrestricted(),
            Default::default(),
        )]),
        Action::Grant { lease, ttl_s } => {
            Request::Write(Op::LeaseGrant(LeaseGrantRequest { id: *lease, ttl: *ttl_s }))
        }
        Action::KeepAlive(lease) => Request::KeepAlive(*lease),
        Action::Revoke(lease) => Request::Write(Op::LeaseRevoke(LeaseRevokeRequest { id: *lease })),
        Action::Compact(revision) => Request::Write(Op::Compaction(CompactionRequest {
            revision: *revision,
            physical: false,
        })),
        Action::Transfer(to) => Request::TransferLeader(*to),
        Action::AddLearner(id) => {
            let member = joining_member(*id, true);
            Request::ChangeMembers(MemberChange::Add { member, max_learners: 0 })
        }
        Action::Promote(id) => Request::Promote(*id),
        Action::Remove(id) => {
            Request::ChangeMembers(MemberChange::Remove { id: MemberId::new(*id) })
        }
    }
}

fn bytes(text: &str) -> bytes::Bytes {
    text.to_owned().into()
}

fn put(key: &str, value: &str, lease: i64) -> PutRequest {
    PutRequest { key: bytes(key), value: bytes(value), lease, ..Default::default() }
}

fn get(key: &str) -> RangeRequest {
    RangeRequest { key: bytes(key), ..Default::default() }
}

fn compare(key: &str, expected: &str) -> Compare {
    Compare {
        result: CompareResult::Equal.into(),
        target: CompareTarget::Value.into(),
        key: bytes(key),
        target_union: Some(TargetUnion::Value(bytes(expected))),
        ..Default::default()
    }
}

/// Watches a key, or with `prefix*` all keys with a prefix.
fn watch(keys: &str, start_revision: i64) -> WatchCreateRequest {
    let (key, range_end) = match keys.strip_suffix('*') {
        None => (bytes(keys), bytes::Bytes::new()),
        Some(prefix) => {
            let mut end = prefix.as_bytes().to_vec();
            if let Some(last) = end.last_mut() {
                *last += 1;
            }
            (bytes(prefix), end.into())
        }
    };
    WatchCreateRequest { key, range_end, start_revision, ..Default::default() }
}

fn text(bytes: &[u8]) -> String {
    match bytes.len() {
        0..=TEXT_BYTES_MAX => String::from_utf8_lossy(bytes).into_owned(),
        length => format!("({length} bytes)"),
    }
}

fn describe_pair(pair: &KeyValue) -> String {
    format!("{} = {} at revision {}", text(&pair.key), text(&pair.value), pair.mod_revision)
}

fn describe_pairs(pairs: &[KeyValue]) -> String {
    let texts: Vec<String> = pairs.iter().map(describe_pair).collect();
    if texts.is_empty() { "not found".to_owned() } else { texts.join(", ") }
}

fn describe_reply(reply: &Reply) -> String {
    match reply {
        Reply::Applied(applied) => match &applied.outcome {
            Outcome::Txn(txn) if txn.succeeded => {
                format!("succeeded, revision {}", applied.revision)
            }
            Outcome::Txn(txn) => {
                let ranges = txn.responses.iter().filter_map(|part| match &part.response {
                    Some(TxnAnswer::ResponseRange(range)) => Some(describe_pairs(&range.kvs)),
                    _ => None,
                });
                format!("compare failed: {}", ranges.collect::<Vec<_>>().join(", "))
            }
            Outcome::LeaseGrant(grant) => format!("granted, TTL {} s", grant.ttl),
            _ => format!("done, revision {}", applied.revision),
        },
        Reply::Range(revision, found) => {
            format!("{}, as of revision {revision}", describe_pairs(&found.kvs))
        }
        Reply::KeptAlive(0) => "lease not found".to_owned(),
        Reply::KeptAlive(ttl) => format!("renewed, TTL {ttl} s"),
        Reply::Done => "done".to_owned(),
        Reply::Watch(..) => "a stream".to_owned(),
    }
}

fn describe_failure(call: &Call, failure: Failure) -> String {
    let Call { member, text, action, .. } = call;
    let is_read =
        matches!(action, Action::Get { .. } | Action::Watch { .. } | Action::KeepAlive(_));
    let effect = match (is_read, failure.is_definite()) {
        (true, _) => "",
        (false, true) => " (not applied)",
        (false, false) => " (may have been applied)",
    };
    match failure {
        Failure::Unreachable => format!("client cannot connect to m{member}: {text}{effect}"),
        Failure::Rejected(error) => {
            format!("m{member} -> client: {text}: {}{effect}", reason(error))
        }
        Failure::ConnectionLost => {
            format!("client lost its connection to m{member}: {text}{effect}")
        }
        Failure::TimedOut => format!("client times out at m{member}: {text}{effect}"),
    }
}

/// An error's text without the common prefixes.
fn reason(error: Error) -> String {
    let text = error.to_string();
    let short = text.trim_start_matches("etcdserver: ").trim_start_matches("mvcc: ");
    format!("error: {short}")
}
