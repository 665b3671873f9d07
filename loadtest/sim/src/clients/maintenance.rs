//! A client that compacts, defragments, transfers the leadership, and raises the NOSPACE alarm,
//! under which puts must fail.

use castd_check::{FIRST_LEASE_KEY, Key, Recording};
use castd_proto::etcdserverpb::alarm_request::AlarmAction;
use castd_proto::etcdserverpb::internal_raft_request::Op;
use castd_proto::etcdserverpb::{
    AlarmRequest, AlarmType, CompactionRequest, DeleteRangeRequest, PutRequest,
};
use castd_storage::Error;
use rand::RngExt;

use super::Client;
use crate::keys;
use crate::request::{CallId, Failure, Reply, Request};
use crate::time::{MS, Nanos, SECOND};
use crate::world::World;

const REQUEST_TIMEOUT: Nanos = 8 * SECOND;
/// A request without a response takes effect within this time or never, as no member is paused
/// for longer.
const IN_FLIGHT_MAX: Nanos = 30 * SECOND;
/// The first key that it puts during an alarm.
const FIRST_KEY: Key = FIRST_LEASE_KEY + (1 << 29);
/// The member for which it raises the alarm.
const ALARM_MEMBER: u64 = 1;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Action {
    /// With the highest applied and compacted revisions when the request was sent.
    Compact {
        revision: i64,
        newest: i64,
        compacted: i64,
    },
    Defragment,
    TransferLeader,
    ActivateAlarm,
    Put,
    Delete,
    DeactivateAlarm,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Alarm {
    Off,
    /// Active, for this number of further writes.
    On(u32),
    /// Possibly active, and to be deactivated.
    Deactivating,
}

pub(crate) struct MaintenanceClient {
    pending: Option<(CallId, Action)>,
    alarm: Alarm,
    attempts: u32,
    /// No alarm is raised before, as a request to deactivate it may still be in flight.
    alarm_pending_until: Nanos,
    wrong: Vec<String>,
    stopping: bool,
}

impl MaintenanceClient {
    pub(crate) fn new() -> Self {
        Self {
            pending: None,
            alarm: Alarm::Off,
            attempts: 0,
            alarm_pending_until: 0,
            wrong: Vec::new(),
            stopping: false,
        }
    }

    fn next_request(&mut self, world: &mut World) -> Option<(Action, Request)> {
        match self.alarm {
            Alarm::Off if is_alarmed(world) => Some(deactivate_alarm()),
            Alarm::Off if self.stopping => None,
            Alarm::Off => draw_request(world, self.alarm_pending_until),
            Alarm::On(0) | Alarm::Deactivating => Some(deactivate_alarm()),
            Alarm::On(attempts) => {
                self.alarm = Alarm::On(attempts - 1);
                Some(self.write_during_alarm(world))
            }
        }
    }

    /// Draws a put, which must fail, or a delete, which must not.
    fn write_during_alarm(&mut self, world: &mut World) -> (Action, Request) {
        self.attempts += 1;
        let key = keys::key(FIRST_KEY + self.attempts);
        if world.rng.random_bool(0.3) {
            let delete = DeleteRangeRequest { key, ..Default::default() };
            return (Action::Delete, Request::Write(Op::DeleteRange(delete)));
        }
        let value = keys::value(u64::MAX - u64::from(self.attempts), 0);
        let put = PutRequest { key, value, ..Default::default() };
        (Action::Put, Request::Write(Op::Put(put)))
    }

    fn send_next(&mut self, world: &mut World, number: usize) {
        let Some((action, request)) = self.next_request(world) else {
            return world.wake_client(number, 100 * MS);
        };
        let member = match action {
            Action::TransferLeader => world.leader(),
            _ => world.random_active_member(),
        };
        match member {
            Some(member) => {
                let call = world.call(number, member, request, REQUEST_TIMEOUT);
                self.pending = Some((call, action));
            }
            None => world.wake_client(number, 100 * MS),
        }
    }

    /// Checks that a compaction succeeded or failed for a valid reason.
    fn check_compaction(
        &mut self,
        world: &World,
        (revision, newest, before): (i64, i64, i64),
        outcome: &Result<Reply, Failure>,
    ) {
        let is_valid = match outcome {
            Ok(_) => revision > before && revision <= world.monitor.revision(),
            Err(Failure::Rejected(Error::Compacted)) => revision <= world.monitor.compacted,
            Err(Failure::Rejected(Error::FutureRevision)) => revision > newest,
            Err(_) => true,
        };
        if !is_valid {
            let newest = world.monitor.revision();
            let compacted = world.monitor.compacted;
            self.wrong.push(format!(
                "compaction to {revision} (newest {newest}, compacted {before}, now {compacted}): \
                 {outcome:?}"
            ));
        }
    }

    fn check_response(
        &mut self,
        world: &mut World,
        action: Action,
        outcome: &Result<Reply, Failure>,
    ) {
        let is_rejected = matches!(outcome, Err(Failure::Rejected(Error::NoSpace)));
        match action {
            Action::Compact { revision, newest, compacted } => {
                self.check_compaction(world, (revision, newest, compacted), outcome);
            }
            Action::Defragment | Action::TransferLeader => {}
            Action::ActivateAlarm => {
                let attempts = world.rng.random_range(1..6);
                self.alarm =
                    if outcome.is_ok() { Alarm::On(attempts) } else { Alarm::Deactivating };
            }
            Action::Put if outcome.is_ok() => {
                self.wrong.push("a put succeeded during a NOSPACE alarm".to_owned());
            }
            Action::Delete if is_rejected => {
                self.wrong.push("a delete failed during a NOSPACE alarm".to_owned());
            }
            Action::Put | Action::Delete => {}
            Action::DeactivateAlarm => {
                if outcome.as_ref().is_err_and(|failure| !failure.is_definite()) {
                    self.alarm_pending_until = world.now + IN_FLIGHT_MAX;
                }
                self.alarm = if outcome.is_ok() { Alarm::Off } else { Alarm::Deactivating };
            }
        }
    }
}

fn draw_request(world: &mut World, alarm_pending_until: Nanos) -> Option<(Action, Request)> {
    let newest = world.monitor.revision();
    let compacted = world.monitor.compacted;
    let request = match world.rng.random_range(0..100) {
        0..60 => {
            let revision = match world.rng.random_range(0..20) {
                0 => newest + world.rng.random_range(1..100),
                1 => compacted.max(1),
                _ => (newest - world.rng.random_range(0..200)).max(1),
            };
            let physical = world.rng.random_bool(0.3);
            let request = CompactionRequest { revision, physical };
            let action = Action::Compact { revision, newest, compacted };
            (action, Request::Write(Op::Compaction(request)))
        }
        60..75 => (Action::Defragment, Request::Defragment),
        75..95 => {
            let to = world.random_active_member().filter(|_| world.rng.random_bool(0.7));
            (Action::TransferLeader, Request::TransferLeader(to.unwrap_or(0)))
        }
        _ if world.now < alarm_pending_until => return None,
        _ => (Action::ActivateAlarm, alarm(AlarmAction::Activate)),
    };
    Some(request)
}

fn deactivate_alarm() -> (Action, Request) {
    (Action::DeactivateAlarm, alarm(AlarmAction::Deactivate))
}

fn alarm(action: AlarmAction) -> Request {
    Request::Write(Op::Alarm(AlarmRequest {
        action: action.into(),
        member_id: ALARM_MEMBER,
        alarm: AlarmType::Nospace.into(),
    }))
}

/// Whether a member knows of an alarm. It may come from a request that had no response.
fn is_alarmed(world: &World) -> bool {
    world.latest_view().is_some_and(|view| view.cluster().has_alarm(AlarmType::Nospace))
}

impl Client for MaintenanceClient {
    fn on_wake(&mut self, world: &mut World, number: usize) {
        if self.pending.is_none() {
            self.send_next(world, number);
        }
    }

    fn on_response(
        &mut self,
        world: &mut World,
        number: usize,
        call: CallId,
        outcome: Result<Reply, Failure>,
    ) {
        let Some((_, action)) = self.pending.take_if(|(pending, _)| *pending == call) else {
            return;
        };
        if outcome.is_ok() {
            world.monitor.count(counter_name(action));
        }
        self.check_response(world, action, &outcome);
        let pause = match self.alarm {
            Alarm::Off => world.rng.random_range(100 * MS..2 * SECOND),
            Alarm::On(_) | Alarm::Deactivating => world.rng.random_range(MS..100 * MS),
        };
        world.wake_client(number, pause);
    }

    fn stop(&mut self) {
        self.stopping = true;
    }

    fn is_idle(&self, world: &World) -> bool {
        self.pending.is_none() && self.alarm == Alarm::Off && !is_alarmed(world)
    }

    fn describe(&self) -> String {
        format!("maintenance: {:?}, alarm {:?}", self.pending, self.alarm)
    }

    fn record_into(&mut self, recording: &mut Recording) {
        recording.records.wrong.append(&mut self.wrong);
    }
}

fn counter_name(action: Action) -> &'static str {
    match action {
        Action::Compact { .. } => "compaction",
        Action::Defragment => "defragmentation",
        Action::TransferLeader => "leader transferred",
        Action::ActivateAlarm => "alarm activated",
        Action::Put | Action::Delete => "write during alarm",
        Action::DeactivateAlarm => "alarm deactivated",
    }
}
