//! A client that acquires a lock as etcd's clients do: it creates a key with a lease, if there is
//! none.

use std::collections::BTreeMap;

use castd_check::{FIRST_LEASE_KEY, Key, LockHold, Recording};
use castd_proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use castd_proto::etcdserverpb::internal_raft_request::Op;
use castd_proto::etcdserverpb::request_op::Request as TxnOp;
use castd_proto::etcdserverpb::{
    Compare, DeleteRangeRequest, LeaseGrantRequest, LeaseRevokeRequest, PutRequest, RequestOp,
    TxnRequest,
};
use castd_storage::mvcc::Outcome;
use rand::RngExt;

use super::{Client, lease_id};
use crate::keys;
use crate::request::{CallId, Failure, Reply, Request};
use crate::time::{MS, Nanos, SECOND};
use crate::world::World;

const REQUEST_TIMEOUT: Nanos = 2 * SECOND;
const FIRST_LOCK: Key = FIRST_LEASE_KEY + (1 << 30);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Action {
    Grant,
    Acquire,
    Renew,
    Release,
}

#[derive(Debug)]
struct Lease {
    id: i64,
    ttl: Nanos,
    /// It lives at least until then.
    expires_at: Nanos,
    renew_at: Nanos,
}

#[derive(Debug)]
struct HeldLock {
    acquired_at: Nanos,
    /// The revision that created the key.
    revision: i64,
    release_at: Nanos,
}

pub(crate) struct LockClient {
    lock: Key,
    member: u64,
    pending: BTreeMap<CallId, (Nanos, i64, Action)>,
    lease: Option<Lease>,
    held: Option<HeldLock>,
    /// When to try again.
    retry_at: Nanos,
    leases: u32,
    values: u32,
    holds: Vec<LockHold>,
    stopping: bool,
}

impl LockClient {
    /// `lock` is the lock's number.
    pub(crate) fn new(lock: Key, member: u64) -> Self {
        Self {
            lock: FIRST_LOCK + lock,
            member,
            pending: BTreeMap::new(),
            lease: None,
            held: None,
            retry_at: 0,
            leases: 0,
            values: 0,
            holds: Vec::new(),
            stopping: false,
        }
    }

    fn call(&mut self, world: &mut World, number: usize, action: Action, request: Request) {
        let id = lease_id(number, self.leases);
        let call = world.call(number, self.member, request, REQUEST_TIMEOUT);
        self.pending.insert(call, (world.now, id, action));
    }

    fn is_waiting_for(&self, action: Action) -> bool {
        self.pending.values().any(|(_, _, pending)| *pending == action)
    }

    fn grant(&mut self, world: &mut World, number: usize) {
        self.leases += 1;
        let ttl = world.rng.random_range(2..=6);
        let grant = LeaseGrantRequest { ttl, id: lease_id(number, self.leases) };
        self.call(world, number, Action::Grant, Request::Write(Op::LeaseGrant(grant)));
    }

    fn acquire(&mut self, world: &mut World, number: usize, lease: i64) {
        self.values += 1;
        let value = keys::value((number as u64 + 1) << 32 | u64::from(self.values), 0);
        let put = PutRequest { key: keys::key(self.lock), value, lease, ..Default::default() };
        let txn = self.if_created_at(0, TxnOp::RequestPut(put));
        self.call(world, number, Action::Acquire, Request::Write(Op::Txn(txn)));
    }

    /// A transaction that does something if the key was created at a revision, or does not exist
    /// (0).
    fn if_created_at(&self, revision: i64, then: TxnOp) -> TxnRequest {
        let compare = Compare {
            result: CompareResult::Equal.into(),
            target: CompareTarget::Create.into(),
            key: keys::key(self.lock),
            target_union: Some(TargetUnion::CreateRevision(revision)),
            ..Default::default()
        };
        let success = vec![RequestOp { request: Some(then) }];
        TxnRequest { compare: vec![compare], success, failure: Vec::new() }
    }

    /// Releases the lock by deleting its key or revoking the lease.
    fn release(&mut self, world: &mut World, number: usize) {
        let now = world.now;
        let held = self.held.take();
        self.record_hold(held.as_ref(), now, number);
        let Some(lease) = self.lease.take() else { return };
        let revoke = Op::LeaseRevoke(LeaseRevokeRequest { id: lease.id });
        let delete = DeleteRangeRequest { key: keys::key(self.lock), ..Default::default() };
        let op = match held.filter(|_| world.rng.random_bool(0.5)) {
            Some(held) => {
                Op::Txn(self.if_created_at(held.revision, TxnOp::RequestDeleteRange(delete)))
            }
            None => revoke,
        };
        self.call(world, number, Action::Release, Request::Write(op));
        self.retry_at = now + world.rng.random_range(0..2 * SECOND);
    }

    /// Records a hold that has ended, as far as the client knows.
    fn record_hold(&mut self, held: Option<&HeldLock>, now: Nanos, number: usize) {
        let (Some(held), Some(lease)) = (held, &self.lease) else { return };
        self.holds.push(LockHold {
            lock: self.lock,
            holder: u16::try_from(number).unwrap_or(u16::MAX),
            lease: lease.id,
            from: held.acquired_at,
            promised: lease.expires_at,
            released: now,
        });
    }

    fn on_grant(&mut self, sent: Nanos, id: i64, ttl_s: i64) {
        let ttl = u64::try_from(ttl_s).unwrap_or(0) * SECOND;
        self.lease = Some(Lease { id, ttl, expires_at: sent + ttl, renew_at: sent + ttl / 3 });
    }

    fn on_acquire(&mut self, world: &mut World, succeeded: bool, revision: i64) {
        if succeeded {
            let release_at = world.now + world.rng.random_range(100 * MS..8 * SECOND);
            self.held = Some(HeldLock { acquired_at: world.now, revision, release_at });
        } else {
            self.retry_at = world.now + world.rng.random_range(20 * MS..300 * MS);
        }
    }

    fn on_renewal(&mut self, world: &mut World, number: usize, sent: Nanos, ttl_left_s: i64) {
        let Some(lease) = &mut self.lease else { return };
        if ttl_left_s > 0 {
            lease.expires_at = lease.expires_at.max(sent + lease.ttl);
            return;
        }
        // The lease has expired, and the lock with it.
        let held = self.held.take();
        self.record_hold(held.as_ref(), world.now, number);
        self.lease = None;
    }

    fn on_failure(&mut self, world: &mut World, number: usize, action: Action) {
        self.member = world.random_active_member().unwrap_or(self.member);
        match action {
            // The client may have the lock without knowing it. Revoking the lease releases it.
            Action::Acquire => self.release(world, number),
            Action::Renew => {
                if let Some(lease) = &mut self.lease {
                    lease.renew_at = world.now + 50 * MS;
                }
            }
            Action::Grant | Action::Release => self.retry_at = world.now + 100 * MS,
        }
    }

    fn continue_with_lease(&mut self, world: &mut World, number: usize) {
        let Some(lease) = &mut self.lease else { return };
        let id = lease.id;
        let now = world.now;
        if now >= lease.renew_at {
            lease.renew_at = now + lease.ttl / 3;
            self.call(world, number, Action::Renew, Request::KeepAlive(id));
        }
        match &self.held {
            Some(held) if now >= held.release_at || self.stopping => self.release(world, number),
            Some(_) => {}
            None if self.is_waiting_for(Action::Acquire) => {}
            None if self.stopping => self.release(world, number),
            None if now >= self.retry_at => self.acquire(world, number, id),
            None => {}
        }
    }
}

impl Client for LockClient {
    fn on_wake(&mut self, world: &mut World, number: usize) {
        let pause = world.rng.random_range(10 * MS..60 * MS);
        world.wake_client(number, pause);
        if self.lease.is_some() {
            self.continue_with_lease(world, number);
        } else if !self.stopping
            && world.now >= self.retry_at
            && !self.is_waiting_for(Action::Grant)
        {
            self.grant(world, number);
        }
    }

    fn on_response(
        &mut self,
        world: &mut World,
        number: usize,
        call: CallId,
        outcome: Result<Reply, Failure>,
    ) {
        let Some((sent, id, action)) = self.pending.remove(&call) else { return };
        let is_current = self.lease.as_ref().is_some_and(|lease| lease.id == id);
        match (action, outcome) {
            (Action::Grant, Ok(Reply::Applied(applied))) => {
                if let Outcome::LeaseGrant(grant) = &applied.outcome {
                    self.on_grant(sent, id, grant.ttl);
                }
            }
            (Action::Acquire, Ok(Reply::Applied(applied))) if is_current => {
                if let Outcome::Txn(txn) = &applied.outcome {
                    self.on_acquire(world, txn.succeeded, applied.revision);
                }
            }
            (Action::Renew, Ok(Reply::KeptAlive(ttl_left_s))) if is_current => {
                self.on_renewal(world, number, sent, ttl_left_s);
            }
            (Action::Acquire | Action::Renew, Err(_)) if !is_current => {}
            (_, Err(_)) => self.on_failure(world, number, action),
            (_, Ok(_)) => {}
        }
    }

    fn stop(&mut self) {
        self.stopping = true;
    }

    fn is_idle(&self, world: &World) -> bool {
        let idle = self.pending.is_empty() && self.lease.is_none();
        idle && !world.monitor.has_key(self.lock)
    }

    fn describe(&self) -> String {
        let Self { lock, pending, lease, held, .. } = self;
        format!("lock {lock}: {pending:?}, {lease:?}, {held:?}")
    }

    fn record_into(&mut self, recording: &mut Recording) {
        recording.lock_holds.append(&mut self.holds);
    }
}
