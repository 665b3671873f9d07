//! A client that reads keys at old, compacted and future revisions.

use castd_check::{Key, RangeRead, Recording};
use castd_proto::etcdserverpb::{RangeRequest, RangeResponse};
use castd_storage::Error;
use rand::RngExt;

use super::Client;
use super::kv::{call_number, member_number};
use crate::keys;
use crate::request::{CallId, Failure, Reply, Request};
use crate::time::{MS, Nanos, SECOND};
use crate::world::World;

const REQUEST_TIMEOUT: Nanos = 8 * SECOND;

struct PendingCall {
    call: CallId,
    member: u64,
    incarnation: u16,
    called: Nanos,
    first: Key,
    last: Key,
    request: RangeRequest,
    /// The highest applied revision when the request was sent.
    newest: i64,
    /// The highest compacted revision when the request was sent.
    compacted: i64,
}

pub(crate) struct HistoryReader {
    keys: Key,
    member: u64,
    pending: Option<PendingCall>,
    reads: Vec<RangeRead>,
    wrong: Vec<String>,
    stopping: bool,
}

impl HistoryReader {
    /// It reads keys below `keys`.
    pub(crate) fn new(keys: Key, member: u64) -> Self {
        let reads = Vec::new();
        let wrong = Vec::new();
        Self { keys, member, pending: None, reads, wrong, stopping: false }
    }

    fn read(&mut self, world: &mut World, number: usize) {
        let newest = world.monitor.revision();
        let compacted = world.monitor.compacted;
        let rng = &mut world.rng;
        let requested_revision = match rng.random_range(0..10) {
            0..6 => (newest - rng.random_range(0..100)).max(1),
            6 => rng.random_range(1..=newest),
            7 => (compacted + rng.random_range(-1..=1)).max(1),
            8 => newest + rng.random_range(1..20),
            _ => 0,
        };
        let first = rng.random_range(0..self.keys);
        let last = rng.random_range(first..self.keys);
        let request = RangeRequest {
            key: keys::key(first),
            range_end: keys::end_after(last),
            revision: requested_revision,
            limit: rng.random_range(0..5),
            serializable: rng.random_bool(0.5),
            ..RangeRequest::default()
        };
        let member = self.member;
        let called = world.now;
        let incarnation = world.incarnation_of(member);
        let call = world.call(number, member, Request::Read(request.clone()), REQUEST_TIMEOUT);
        let pending = PendingCall {
            call,
            member,
            incarnation,
            called,
            first,
            last,
            request,
            newest,
            compacted,
        };
        self.pending = Some(pending);
    }

    fn record_read(
        &mut self,
        world: &World,
        number: usize,
        pending: &PendingCall,
        revision: i64,
        found: &RangeResponse,
    ) {
        let RangeRequest { revision: requested_revision, limit, serializable, .. } =
            pending.request;
        if requested_revision > revision {
            self.wrong.push(format!(
                "a member at revision {revision} returned revision {requested_revision}"
            ));
        }
        if requested_revision > 0 && !serializable && requested_revision < pending.compacted {
            let compacted = pending.compacted;
            self.wrong.push(format!(
                "revision {requested_revision} was read, but {compacted} is compacted"
            ));
        }
        // If the member has restarted, the response may come from either process.
        let same = world.incarnation_of(pending.member) == pending.incarnation;
        self.reads.push(RangeRead {
            call_number: call_number(pending.call),
            client: u16::try_from(number).unwrap_or(u16::MAX),
            member: member_number(pending.member),
            incarnation: if same { pending.incarnation } else { 0 },
            called: pending.called,
            returned: world.now,
            keys: pending.first..=pending.last,
            serializable,
            requested_revision,
            limit: u64::try_from(limit).unwrap_or(0),
            revision,
            pairs: found.kvs.iter().map(|kv| (keys::key_number(&kv.key), keys::kv(kv))).collect(),
            count: u64::try_from(found.count).unwrap_or(0),
        });
    }

    /// Checks that an error is justified.
    fn check_error(&mut self, world: &World, pending: &PendingCall, error: Error) {
        let RangeRequest { revision: requested_revision, serializable, .. } = pending.request;
        let is_valid = match error {
            Error::Compacted => {
                requested_revision > 0 && requested_revision < world.monitor.compacted
            }
            Error::FutureRevision => {
                requested_revision > 0 && (serializable || requested_revision > pending.newest)
            }
            _ => true,
        };
        if !is_valid {
            let member = pending.member;
            let newest = pending.newest;
            let compacted = world.monitor.compacted;
            self.wrong.push(format!(
                "m{member} has no revision {requested_revision} (newest {newest}, compacted \
                 {compacted}): {error}"
            ));
        }
    }
}

impl Client for HistoryReader {
    fn on_wake(&mut self, world: &mut World, number: usize) {
        if self.pending.is_none() && !self.stopping {
            self.read(world, number);
        }
    }

    fn on_response(
        &mut self,
        world: &mut World,
        number: usize,
        call: CallId,
        outcome: Result<Reply, Failure>,
    ) {
        let Some(pending) = self.pending.take_if(|pending| pending.call == call) else { return };
        match outcome {
            Ok(Reply::Range(revision, found)) => {
                world.monitor.count("old revision read");
                self.record_read(world, number, &pending, revision, &found);
            }
            Ok(_) => self.wrong.push("the response to a read is not a range".to_owned()),
            Err(Failure::Rejected(error)) => {
                world.monitor.count("old revision refused");
                self.check_error(world, &pending, error);
            }
            Err(_) => {}
        }
        self.member = world.random_active_member().unwrap_or(self.member);
        let pause = world.rng.random_range(10 * MS..300 * MS);
        world.wake_client(number, pause);
    }

    fn stop(&mut self) {
        self.stopping = true;
    }

    fn is_idle(&self, _world: &World) -> bool {
        self.pending.is_none()
    }

    fn describe(&self) -> String {
        format!("old revisions, call {:?}", self.pending.as_ref().map(|pending| pending.call))
    }

    fn record_into(&mut self, recording: &mut Recording) {
        recording.records.range_reads.append(&mut self.reads);
        recording.records.wrong.append(&mut self.wrong);
    }
}
