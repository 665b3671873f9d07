//! The client of the lasting faults. It writes and renews a lease at a steady pace, without waiting
//! for responses. It abandons a second lease, and may make one membership change.

use castd_check::Recording;
use castd_proto::etcdserverpb::internal_raft_request::Op;
use castd_proto::etcdserverpb::{DeleteRangeRequest, LeaseGrantRequest};
use castd_storage::cluster::MemberChange;

use super::{Client, lease_id};
use crate::request::{CallId, Failure, Reply, Request};
use crate::time::{Nanos, SECOND};
use crate::world::World;

/// The name under which the monitor counts this client's renewals.
pub(crate) const RENEWAL: &str = "lease renewed under lasting faults";
/// The id of a lease that is granted just before the renewed lease, and never renewed.
pub(crate) const ABANDONED_LEASE: i64 = i64::MAX;

const REQUEST_TIMEOUT: Nanos = 8 * SECOND;
const RENEWAL_INTERVAL: Nanos = SECOND;
const TTL_S: i64 = 10;

pub(crate) struct SteadyClient {
    write_interval: Nanos,
    padding_bytes: usize,
    write_at: Nanos,
    renew_at: Nanos,
    /// The membership change, until a member has applied it.
    change: Option<MemberChange>,
    change_at: Nanos,
    /// When the lease was first renewed.
    renewed_at: Option<Nanos>,
    stopping: bool,
}

impl SteadyClient {
    pub(crate) fn new(
        write_interval: Nanos,
        padding_bytes: usize,
        change: Option<MemberChange>,
        change_at: Nanos,
    ) -> Self {
        Self {
            write_interval,
            padding_bytes,
            write_at: 0,
            renew_at: 0,
            change,
            change_at,
            renewed_at: None,
            stopping: false,
        }
    }

    /// Repeats the membership change until a member has applied it.
    fn change_members(&mut self, world: &mut World, number: usize) {
        let Some(change) = self.change.clone() else { return };
        let Some(view) = world.latest_view() else { return };
        let members = &view.cluster().members;
        let is_applied = match &change {
            MemberChange::Add { member, .. } => members.contains_key(&member.id),
            MemberChange::Remove { id } => !members.contains_key(id),
            _ => unreachable!("a schedule only adds or removes a member"),
        };
        if is_applied {
            world.start_added_members(view.cluster());
            self.change = None;
        } else if world.now >= self.change_at {
            self.change_at = world.now + REQUEST_TIMEOUT;
            call_leader(world, number, Request::ChangeMembers(change));
        }
    }
}

fn call_leader(world: &mut World, number: usize, request: Request) {
    if let Some(leader) = world.leader() {
        world.call(number, leader, request, REQUEST_TIMEOUT);
    }
}

/// Sends a request to each member, because some members cannot reach the leader.
fn call_all(world: &mut World, number: usize, request: &Request) {
    for member in world.active_members() {
        world.call(number, member, request.clone(), REQUEST_TIMEOUT);
    }
}

impl Client for SteadyClient {
    fn on_wake(&mut self, world: &mut World, number: usize) {
        world.wake_client(number, self.write_interval.min(RENEWAL_INTERVAL));
        self.change_members(world, number);
        if self.stopping {
            return;
        }
        if world.now >= self.write_at {
            self.write_at = world.now + self.write_interval;
            // The key does not exist, so the write needs no place in the checked history.
            let key = format!("absent{}", "-".repeat(self.padding_bytes));
            let delete = DeleteRangeRequest { key: key.into(), ..Default::default() };
            call_leader(world, number, Request::Write(Op::DeleteRange(delete)));
        }
        if world.now >= self.renew_at {
            self.renew_at = world.now + RENEWAL_INTERVAL;
            let id = lease_id(number, 1);
            if self.renewed_at.is_none() {
                for id in [ABANDONED_LEASE, id] {
                    let grant = Op::LeaseGrant(LeaseGrantRequest { ttl: TTL_S, id });
                    call_leader(world, number, Request::Write(grant));
                }
            }
            call_all(world, number, &Request::KeepAlive(id));
        }
    }

    fn on_response(
        &mut self,
        world: &mut World,
        _number: usize,
        _call: CallId,
        outcome: Result<Reply, Failure>,
    ) {
        let Ok(Reply::KeptAlive(ttl_s)) = outcome else { return };
        if ttl_s > 0 {
            self.renewed_at.get_or_insert(world.now);
            world.monitor.count(RENEWAL);
        } else if self.renewed_at.is_some_and(|at| world.now > at + REQUEST_TIMEOUT) {
            // An earlier response could belong to a keep-alive that was sent before the grant.
            world.monitor.report("leases are renewed while faults last", "the lease has ended");
        }
    }

    fn stop(&mut self) {
        self.stopping = true;
    }

    fn is_idle(&self, _world: &World) -> bool {
        self.change.is_none()
    }

    fn describe(&self) -> String {
        format!("waits for {:?}", self.change)
    }

    fn record_into(&mut self, _recording: &mut Recording) {}
}
