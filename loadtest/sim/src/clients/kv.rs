//! A client that reads and writes a few keys, one request at a time.

use castd_check::{
    Input, Key, Kv, NEVER, Operation, Output, RangeRead, Recording, Records, Seen, Value,
};
use castd_proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use castd_proto::etcdserverpb::internal_raft_request::Op;
use castd_proto::etcdserverpb::request_op::Request as TxnOp;
use castd_proto::etcdserverpb::response_op::Response as TxnAnswer;
use castd_proto::etcdserverpb::{
    Compare, DeleteRangeRequest, PutRequest, RangeRequest, RangeResponse, RequestOp, TxnRequest,
    TxnResponse,
};
use castd_proto::mvccpb::KeyValue;
use castd_storage::Error;
use castd_storage::mvcc::{Applied, Outcome};
use rand::RngExt;

use super::Client;
use crate::keys;
use crate::request::{CallId, Failure, Reply, Request};
use crate::time::{MS, Nanos, SECOND};
use crate::world::World;

const REQUEST_TIMEOUT: Nanos = 8 * SECOND;
/// A failure within this time is not the member's request timeout, even on a fast clock.
const EARLY: Nanos = 6 * SECOND;

struct PendingCall {
    call: CallId,
    client: u16,
    member: u64,
    incarnation: u16,
    called: Nanos,
    action: Action,
}

#[derive(Clone)]
enum Action {
    /// Operations on single keys, made by one request.
    Keys(Vec<(Key, Input)>),
    /// A read of all keys from `first` to `last`.
    Range { first: Key, last: Key, serializable: bool },
}

pub(crate) struct KvClient {
    /// Number of keys, from 0 on.
    keys: Key,
    /// The longest pause between two requests.
    pause: Nanos,
    /// Where it sends requests until one fails.
    member: u64,
    pending: Option<PendingCall>,
    /// The latest known mod revision of each key.
    mod_revisions: Vec<i64>,
    calls: u32,
    /// The values of writes that have failed early since the last successful write.
    failed_early: Vec<Value>,
    records: Records,
    stopping: bool,
}

impl KvClient {
    pub(crate) fn new(keys: Key, pause: Nanos, member: u64) -> Self {
        let mod_revisions = vec![0; keys as usize];
        let records = Records::default();
        Self {
            keys,
            pause,
            member,
            pending: None,
            mod_revisions,
            calls: 0,
            failed_early: Vec::new(),
            records,
            stopping: false,
        }
    }

    fn next_value(&self, number: usize) -> Value {
        (number as u64 + 1) << 32 | u64::from(self.calls)
    }

    fn draw_request(&mut self, world: &mut World, number: usize) -> (Action, Request) {
        self.calls += 1;
        let value = self.next_value(number);
        let keys = self.keys;
        let rng = &mut world.rng;
        let key = rng.random_range(0..keys);
        let padding = rng.random_range(0..200);
        match rng.random_range(0..100) {
            0..30 => {
                let action = Action::Keys(vec![(key, Input::Put(value))]);
                (action, Request::Write(Op::Put(put(key, value, padding))))
            }
            30..36 => {
                let delete =
                    DeleteRangeRequest { key: keys::key(key), prev_kv: true, ..Default::default() };
                (Action::Keys(vec![(key, Input::Delete)]), Request::Write(Op::DeleteRange(delete)))
            }
            36..60 => (Action::Keys(vec![(key, Input::Get)]), read(key, false)),
            60..68 => (Action::Keys(vec![(key, Input::GetStale)]), read(key, true)),
            68..84 => self.compare_and_swap(key, None, value, padding),
            84..90 => self.compare_and_swap(key, Some((key + 1) % keys), value, padding),
            _ => {
                let first = rng.random_range(0..keys);
                let last = rng.random_range(first..keys);
                let serializable = rng.random_bool(0.3);
                let range = RangeRequest {
                    key: keys::key(first),
                    range_end: keys::end_after(last),
                    serializable,
                    ..Default::default()
                };
                (Action::Range { first, last, serializable }, Request::Read(range))
            }
        }
    }

    /// A transaction: if the key has its known mod revision, put it, and another key if given;
    /// else get them.
    fn compare_and_swap(
        &self,
        key: Key,
        other: Option<Key>,
        value: Value,
        padding: usize,
    ) -> (Action, Request) {
        let expected = self.mod_revisions[key as usize];
        let mut action = vec![(key, Input::Swap(expected, value))];
        let mut success = vec![op(TxnOp::RequestPut(put(key, value, padding)))];
        let mut failure = vec![op(TxnOp::RequestRange(get(key)))];
        if let Some(other) = other.filter(|other| *other != key) {
            let joined = value | 1 << 31;
            action.push((other, Input::Join(joined)));
            success.push(op(TxnOp::RequestPut(put(other, joined, padding))));
            failure.push(op(TxnOp::RequestRange(get(other))));
        }
        let compare = Compare {
            result: CompareResult::Equal.into(),
            target: CompareTarget::Mod.into(),
            key: keys::key(key),
            target_union: Some(TargetUnion::ModRevision(expected)),
            ..Default::default()
        };
        let txn = TxnRequest { compare: vec![compare], success, failure };
        (Action::Keys(action), Request::Write(Op::Txn(txn)))
    }

    fn next_call(&mut self, world: &mut World, number: usize) {
        if self.stopping {
            return;
        }
        let (action, request) = self.draw_request(world, number);
        let member = self.member;
        let called = world.now;
        let incarnation = world.incarnation_of(member);
        let call = world.call(number, member, request, REQUEST_TIMEOUT);
        let client = u16::try_from(number).unwrap_or(u16::MAX);
        self.pending = Some(PendingCall { call, client, member, incarnation, called, action });
    }

    fn record_reply(&mut self, now: Nanos, pending: &PendingCall, reply: &Reply) {
        let results = match (&pending.action, reply) {
            (Action::Keys(parts), Reply::Applied(applied)) => write_results(parts, applied),
            (Action::Keys(parts), Reply::Range(revision, found)) => {
                let seen = Seen::Kv(found.kvs.first().map(keys::kv));
                Some((*revision, parts.iter().map(|_| (seen, false)).collect()))
            }
            (Action::Range { first, last, serializable }, Reply::Range(revision, found)) => {
                let read = pending.range(now, (*first, *last, *serializable), *revision, found);
                return self.records.range_reads.push(read);
            }
            _ => None,
        };
        let Action::Keys(parts) = &pending.action else { return };
        let Some((revision, results)) = results else {
            let text = format!("{reply:?} is no response to {parts:?}");
            return self.records.wrong.push(text);
        };
        for ((key, input), (seen, effect)) in parts.iter().zip(results) {
            self.update_mod_revision(*key, revision, seen, effect);
            let output = Output::Done { revision, seen, effect };
            self.records.operations.push(pending.operation(*key, *input, now, output));
        }
    }

    fn update_mod_revision(&mut self, key: Key, revision: i64, seen: Seen, effect: bool) {
        self.mod_revisions[key as usize] = match seen {
            _ if effect => revision,
            Seen::Kv(kv) => kv.map_or(0, |kv: Kv| kv.modified),
            Seen::NotAsked => return,
        };
    }

    fn record_failure(&mut self, pending: &PendingCall, failure: Failure) {
        let Action::Keys(parts) = &pending.action else { return };
        for (key, input) in parts {
            match (input.written(), failure.is_definite()) {
                (Some(value), true) => self.records.refused.push((*key, value)),
                (_, false) if input.is_write() => {
                    let unknown = pending.operation(*key, *input, NEVER, Output::Unknown);
                    self.records.operations.push(unknown);
                }
                _ => {}
            }
        }
    }
}

impl PendingCall {
    fn operation(&self, key: Key, input: Input, returned: Nanos, output: Output) -> Operation {
        Operation {
            call_number: call_number(self.call),
            client: self.client,
            member: member_number(self.member),
            incarnation: self.incarnation,
            key,
            called: self.called,
            returned,
            input,
            output,
        }
    }

    fn range(
        &self,
        now: Nanos,
        (first, last, serializable): (Key, Key, bool),
        revision: i64,
        found: &RangeResponse,
    ) -> RangeRead {
        let pair = |pair: &KeyValue| (keys::key_number(&pair.key), keys::kv(pair));
        RangeRead {
            call_number: call_number(self.call),
            client: self.client,
            member: member_number(self.member),
            incarnation: self.incarnation,
            called: self.called,
            returned: now,
            keys: first..=last,
            serializable,
            requested_revision: 0,
            limit: 0,
            revision,
            pairs: found.kvs.iter().map(pair).collect(),
            count: u64::try_from(found.count).unwrap_or(0),
        }
    }
}

impl Client for KvClient {
    fn on_wake(&mut self, world: &mut World, number: usize) {
        if self.pending.is_none() {
            self.next_call(world, number);
        }
    }

    fn on_response(
        &mut self,
        world: &mut World,
        number: usize,
        call: CallId,
        outcome: Result<Reply, Failure>,
    ) {
        let Some(mut pending) = self.pending.take_if(|pending| pending.call == call) else {
            return;
        };
        if world.incarnation_of(pending.member) != pending.incarnation {
            // The response may come from either process.
            pending.incarnation = 0;
        }
        let mut pause = world.rng.random_range(0..self.pause.max(1));
        match outcome {
            Ok(reply) => {
                self.records.tally.ok += 1;
                self.record_reply(world.now, &pending, &reply);
                if let Reply::Applied(Applied { revision, .. }) = reply {
                    let overtaken = self.failed_early.drain(..).map(|value| (value, revision));
                    world.monitor.overtaken_writes.extend(overtaken);
                }
            }
            Err(failure) => {
                self.record_failure(&pending, failure);
                if matches!(failure, Failure::Rejected(error) if error != Error::Stopped)
                    && world.now - pending.called < EARLY
                    && let Action::Keys(parts) = &pending.action
                {
                    self.failed_early.extend(parts.iter().filter_map(|(_, input)| input.written()));
                }
                let count = if failure.is_definite() {
                    &mut self.records.tally.failed
                } else {
                    &mut self.records.tally.unknown
                };
                *count += 1;
                pause += 20 * MS;
                self.member = world.random_active_member().unwrap_or(self.member);
            }
        }
        world.wake_client(number, pause);
    }

    fn stop(&mut self) {
        self.stopping = true;
    }

    fn is_idle(&self, _world: &World) -> bool {
        self.pending.is_none()
    }

    fn describe(&self) -> String {
        format!("keys, call {:?}", self.pending.as_ref().map(|pending| pending.call))
    }

    fn record_into(&mut self, recording: &mut Recording) {
        if let Some(pending) = self.pending.take() {
            self.record_failure(&pending, Failure::TimedOut);
        }
        let Records { operations, range_reads, refused, wrong, tally, .. } =
            std::mem::take(&mut self.records);
        let records = &mut recording.records;
        records.operations.extend(operations);
        records.range_reads.extend(range_reads);
        records.refused.extend(refused);
        records.wrong.extend(wrong);
        records.tally.ok += tally.ok;
        records.tally.failed += tally.failed;
        records.tally.unknown += tally.unknown;
    }
}

/// What the response to a write tells about each of its operations: the key, and whether it
/// changed.
fn write_results(parts: &[(Key, Input)], applied: &Applied) -> Option<(i64, Vec<(Seen, bool)>)> {
    let results = match &applied.outcome {
        Outcome::Put(_) => vec![(Seen::NotAsked, true)],
        Outcome::DeleteRange(answer) => {
            let before = answer.prev_kvs.first().map(keys::kv);
            vec![(Seen::Kv(before), answer.deleted > 0)]
        }
        Outcome::Txn(answer) => txn_results(parts, answer)?,
        _ => return None,
    };
    (results.len() == parts.len()).then_some((applied.revision, results))
}

fn txn_results(parts: &[(Key, Input)], answer: &TxnResponse) -> Option<Vec<(Seen, bool)>> {
    if answer.succeeded {
        return Some(parts.iter().map(|_| (Seen::NotAsked, true)).collect());
    }
    let seen = answer.responses.iter().map(|response| match &response.response {
        Some(TxnAnswer::ResponseRange(range)) => {
            Some((Seen::Kv(range.kvs.first().map(keys::kv)), false))
        }
        _ => None,
    });
    seen.collect()
}

fn put(key: Key, value: Value, padding: usize) -> PutRequest {
    PutRequest { key: keys::key(key), value: keys::value(value, padding), ..Default::default() }
}

fn get(key: Key) -> RangeRequest {
    RangeRequest { key: keys::key(key), ..Default::default() }
}

fn read(key: Key, serializable: bool) -> Request {
    Request::Read(RangeRequest { serializable, ..get(key) })
}

fn op(request: TxnOp) -> RequestOp {
    RequestOp { request: Some(request) }
}

pub(super) fn call_number(call: CallId) -> u32 {
    u32::try_from(call).unwrap_or(u32::MAX)
}

/// The number of a member in `castd_check`, from 0 on.
pub(super) fn member_number(id: u64) -> u8 {
    u8::try_from(id - 1).unwrap_or(u8::MAX)
}
