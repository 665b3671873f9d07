//! A client that holds one lease at a time: attaches keys to it, renews it for a while, and then
//! revokes or abandons it.

use std::collections::BTreeMap;
use std::time::Duration;

use castd_check::{FIRST_LEASE_KEY, Key, LeaseRecord, Recording};
use castd_proto::etcdserverpb::internal_raft_request::Op;
use castd_proto::etcdserverpb::{LeaseGrantRequest, LeaseRevokeRequest, PutRequest};
use castd_storage::mvcc::Outcome;
use rand::RngExt;

use super::{Client, lease_id};
use crate::keys;
use crate::request::{CallId, Failure, Reply, Request};
use crate::time::{MS, Nanos, SECOND};
use crate::world::World;

const REQUEST_TIMEOUT: Nanos = 3 * SECOND;
/// How long after its TTL an abandoned lease may still exist. The TTL counts from the end of all
/// faults, as another election may restart it, and a renewal may wait at a member without a
/// leader.
pub(crate) const EXPIRY_DELAY_MAX: Nanos = 30 * SECOND;
/// Distance between the first keys of two clients.
const KEYS_PER_CLIENT: Key = 1 << 16;

/// The purpose of a request. `Renew` has the index of the lease's record.
enum Action {
    Grant { id: i64 },
    Put,
    Renew(usize),
    Revoke,
}

struct HeldLease {
    /// Index of its record.
    record: usize,
    id: i64,
    ttl: Nanos,
    /// When to send the next renewal.
    renew_at: Nanos,
    /// When to revoke or abandon it.
    release_at: Nanos,
    /// Number of keys that are still to be attached.
    puts_left: u32,
}

pub(crate) struct LeaseHolder {
    member: u64,
    pending: BTreeMap<CallId, (Nanos, Action)>,
    held: Option<HeldLease>,
    records: Vec<LeaseRecord>,
    leases: u32,
    keys: Key,
    stopping: bool,
}

impl LeaseHolder {
    /// Sends requests to `member` until one fails.
    pub(crate) fn new(member: u64) -> Self {
        Self {
            member,
            pending: BTreeMap::new(),
            held: None,
            records: Vec::new(),
            leases: 0,
            keys: 0,
            stopping: false,
        }
    }

    fn call(&mut self, world: &mut World, number: usize, action: Action, request: Request) {
        let call = world.call(number, self.member, request, REQUEST_TIMEOUT);
        self.pending.insert(call, (world.now, action));
    }

    fn is_granting(&self) -> bool {
        self.pending.values().any(|(_, action)| matches!(action, Action::Grant { .. }))
    }

    fn grant(&mut self, world: &mut World, number: usize) {
        self.leases += 1;
        let id = lease_id(number, self.leases);
        let ttl = world.rng.random_range(2..=10);
        let grant = Op::LeaseGrant(LeaseGrantRequest { ttl, id });
        self.call(world, number, Action::Grant { id }, Request::Write(grant));
    }

    fn on_grant(&mut self, world: &mut World, sent: Nanos, id: i64, ttl_s: i64) {
        let ttl_s = u64::try_from(ttl_s).unwrap_or(0);
        let ttl = ttl_s * SECOND;
        self.records.push(LeaseRecord {
            id,
            keys: Vec::new(),
            ttl: Duration::from_secs(ttl_s),
            renewed: vec![(sent, world.now)],
            abandoned: None,
            revoked: None,
            denied: None,
        });
        let record = self.records.len() - 1;
        let release_at = world.now + world.rng.random_range(0..3 * ttl);
        let puts_left = world.rng.random_range(1..4);
        self.held =
            Some(HeldLease { record, id, ttl, renew_at: sent + ttl / 3, release_at, puts_left });
    }

    fn put(&mut self, world: &mut World, number: usize) {
        let Some(held) = self.held.as_mut().filter(|held| held.puts_left > 0) else { return };
        held.puts_left -= 1;
        let record = held.record;
        let lease = held.id;
        let key =
            FIRST_LEASE_KEY + u32::try_from(number).unwrap_or(0) * KEYS_PER_CLIENT + self.keys;
        self.keys += 1;
        // The stored events show whether the put took effect.
        self.records[record].keys.push(key);
        let value = keys::value((number as u64 + 1) << 32 | u64::from(self.keys), 0);
        let put = PutRequest { key: keys::key(key), value, lease, ..PutRequest::default() };
        self.call(world, number, Action::Put, Request::Write(Op::Put(put)));
    }

    /// Stops renewing the lease.
    fn abandon(&mut self, now: Nanos) -> Option<HeldLease> {
        let held = self.held.take()?;
        self.records[held.record].abandoned = Some(now);
        Some(held)
    }

    /// Abandons the lease, and sometimes revokes it.
    fn release(&mut self, world: &mut World, number: usize) {
        let revokes = world.rng.random_bool(0.3);
        let Some(held) = self.abandon(world.now).filter(|_| revokes) else { return };
        self.records[held.record].revoked = Some(world.now);
        let revoke = Op::LeaseRevoke(LeaseRevokeRequest { id: held.id });
        self.call(world, number, Action::Revoke, Request::Write(revoke));
    }

    fn on_renewal(&mut self, now: Nanos, sent: Nanos, record: usize, ttl_left_s: i64) {
        let entry = &mut self.records[record];
        if ttl_left_s > 0 {
            entry.renewed.push((sent, now));
            return;
        }
        entry.denied.get_or_insert(now);
        if self.held.as_ref().is_some_and(|held| held.record == record) {
            self.abandon(now);
        }
    }
}

impl Client for LeaseHolder {
    fn on_wake(&mut self, world: &mut World, number: usize) {
        let pause = world.rng.random_range(20 * MS..100 * MS);
        world.wake_client(number, pause);
        let Some(held) = &mut self.held else {
            if !self.stopping && !self.is_granting() {
                self.grant(world, number);
            }
            return;
        };
        if world.now >= held.release_at {
            return self.release(world, number);
        }
        if world.now >= held.renew_at {
            held.renew_at = world.now + held.ttl / 3;
            let record = held.record;
            let id = held.id;
            self.call(world, number, Action::Renew(record), Request::KeepAlive(id));
        }
        self.put(world, number);
    }

    fn on_response(
        &mut self,
        world: &mut World,
        _number: usize,
        call: CallId,
        outcome: Result<Reply, Failure>,
    ) {
        let Some((sent, action)) = self.pending.remove(&call) else { return };
        match (action, outcome) {
            (Action::Renew(record), Ok(Reply::KeptAlive(ttl_left_s))) => {
                self.on_renewal(world.now, sent, record, ttl_left_s);
            }
            (Action::Grant { id }, Ok(Reply::Applied(applied))) => {
                if let Outcome::LeaseGrant(grant) = &applied.outcome {
                    self.on_grant(world, sent, id, grant.ttl);
                }
            }
            (_, Ok(_)) => {}
            (_, Err(_)) => {
                self.member = world.random_active_member().unwrap_or(self.member);
                if let Some(held) = &mut self.held {
                    held.renew_at = held.renew_at.min(world.now + 100 * MS);
                }
            }
        }
        if self.stopping {
            self.abandon(world.now);
        }
    }

    fn stop(&mut self) {
        self.stopping = true;
        // It is abandoned or revoked at the next wake-up.
        if let Some(held) = &mut self.held {
            held.release_at = 0;
        }
    }

    fn is_idle(&self, world: &World) -> bool {
        let is_over = |record: &LeaseRecord| {
            let keys_gone = record.keys.iter().all(|key| !world.monitor.has_key(*key));
            let ttl = u64::try_from(record.ttl.as_nanos()).unwrap_or(u64::MAX);
            let abandoned_at = record.abandoned.max(world.faults_ended_at).unwrap_or(0);
            // If it still exists later, the check of the history reports that.
            keys_gone
                || world.now
                    > abandoned_at.saturating_add(ttl).saturating_add(EXPIRY_DELAY_MAX + 5 * SECOND)
        };
        self.pending.is_empty() && self.held.is_none() && self.records.iter().all(is_over)
    }

    fn describe(&self) -> String {
        format!("{} calls for {:?}", self.pending.len(), self.records.last())
    }

    fn record_into(&mut self, recording: &mut Recording) {
        recording.leases.append(&mut self.records);
    }
}
