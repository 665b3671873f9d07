//! The leases of a workload, and until when the cluster has promised to keep each.
//!
//! All leases are granted before the run, renewed until it begins, and checked when it has ended.

use std::cell::Cell;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, Instant};

use castd_proto::etcdserverpb::{
    LeaseGrantRequest, LeaseRevokeRequest, LeaseTimeToLiveRequest, ResponseHeader,
};
use futures_util::future::join_all;
use parking_lot::Mutex;
use tonic::Code;

use super::Outcome;
use crate::client::{CallError, Channel, KeepAlives, Violation};
use crate::error::LoadError;
use crate::load::driver::{Client, Done, Partition, Plan, Workload, measure};
use crate::runtime::{block_on, until};

/// Calls in flight before and after the run.
const CLIENTS: usize = 100;
/// The longest time for a call of the check after the run.
const CHECK_TIMEOUT: Duration = Duration::from_secs(5);
/// Before the run. The first renewal in the run may be most of a TTL away.
const RENEWALS_PER_TTL: u32 = 10;
/// What a store needs for a lease, roughly.
const LEASE_BYTES: u64 = 64;

#[derive(Debug, Clone, Copy, Default)]
struct Lease {
    /// The earliest time at which it may expire. `None` if it has to be granted.
    promised_until: Option<Instant>,
    /// When the response to its last grant arrived.
    granted_at: Option<Instant>,
    /// A revocation may take effect at any time: one without a response, or one that the server
    /// has queued when the lease expired. It also hits a new lease with the same id.
    is_doubtful: bool,
}

/// Leases with consecutive ids. The generator chooses the ids, so that it can also revoke a lease
/// whose grant had no response. Clones share the state.
#[derive(Debug, Clone)]
pub(crate) struct Leases {
    first_id: i64,
    ttl: Duration,
    /// Consecutive keys that share a lease.
    keys_per_lease: u64,
    leases: Arc<Mutex<Vec<Lease>>>,
    /// Leases that were found lost before or after the run.
    lost: Arc<AtomicU64>,
    /// Whether a lease that was given up may have expired.
    has_forgotten: Arc<AtomicBool>,
}

impl Leases {
    pub(crate) fn new(first_id: i64, count: u64, ttl: Duration, keys_per_lease: u64) -> Self {
        let ttl = Duration::from_secs(ttl.as_secs_f64().ceil() as u64);
        let leases = Arc::new(Mutex::new(vec![Lease::default(); count as usize]));
        Self {
            first_id,
            ttl,
            keys_per_lease,
            leases,
            lost: Arc::default(),
            has_forgotten: Arc::default(),
        }
    }

    /// The index of a key's lease.
    pub(super) fn of_key(&self, key: u64) -> usize {
        (key / self.keys_per_lease) as usize
    }

    pub(super) fn id(&self, index: usize) -> i64 {
        self.first_id + index as i64
    }

    pub(super) fn is_granted(&self, index: usize) -> bool {
        self.leases.lock()[index].promised_until.is_some()
    }

    pub(super) fn may_have_expired(&self) -> bool {
        let now = Instant::now();
        self.has_forgotten.load(Ordering::Relaxed)
            || self.leases.lock().iter().any(|it| it.promised_until.is_some_and(|end| end <= now))
    }

    /// Marks the lease as not granted. Returns whether the cluster was still obliged to keep it.
    pub(super) fn forget(&self, index: usize) -> bool {
        self.has_forgotten.store(true, Ordering::Relaxed);
        let lease = &mut self.leases.lock()[index];
        let Some(until) = lease.promised_until.take() else { return false };
        lease.is_doubtful |= until <= Instant::now();
        !lease.is_doubtful
    }

    fn record_revoked(&self, index: usize) {
        let lease = &mut self.leases.lock()[index];
        if lease.promised_until.take().is_some_and(|until| until <= Instant::now()) {
            lease.is_doubtful = true;
            self.has_forgotten.store(true, Ordering::Relaxed);
        }
    }

    /// Records that a call sent at `sent` got `lease not found`. Fails if the TTL had not passed.
    pub(super) fn record_missing(&self, index: usize, sent: Instant) -> Result<(), Violation> {
        // Another client may have granted it since.
        let is_new = self.leases.lock()[index].granted_at > Some(sent);
        if !is_new && self.forget(index) { Err(Violation::LeaseLost) } else { Ok(()) }
    }

    /// Grants a lease unless it exists.
    pub(super) async fn grant(&self, channel: &Channel, index: usize) -> Result<(), CallError> {
        let sent = Instant::now();
        let request = LeaseGrantRequest { id: self.id(index), ttl: self.ttl.as_secs() as i64 };
        let until = match channel.call(&request).await {
            Ok(_) => sent + self.ttl,
            Err(error) if error.has_code(Code::FailedPrecondition) => sent,
            Err(error) => return Err(error),
        };
        let lease = &mut self.leases.lock()[index];
        lease.promised_until = lease.promised_until.max(Some(until));
        lease.granted_at = Some(Instant::now());
        Ok(())
    }

    pub(super) async fn renew(
        &self,
        streams: &mut KeepAlives,
        channel: &Channel,
        index: usize,
    ) -> Result<(), CallError> {
        let sent = Instant::now();
        if !streams.renew(channel, self.id(index)).await? {
            self.record_missing(index, sent)?;
            return Err(tonic::Status::not_found("a lease expired between two renewals").into());
        }
        if let Some(until) = &mut self.leases.lock()[index].promised_until {
            *until = sent + self.ttl;
        }
        Ok(())
    }

    /// Returns the header of the response, or `None` if the lease had expired.
    pub(super) async fn revoke(
        &self,
        channel: &Channel,
        index: usize,
    ) -> Result<Option<ResponseHeader>, CallError> {
        let sent = Instant::now();
        match channel.call(&LeaseRevokeRequest { id: self.id(index) }).await {
            Ok(response) => {
                self.record_revoked(index);
                Ok(response.header)
            }
            Err(error) if error.has_code(Code::NotFound) => {
                self.record_missing(index, sent)?;
                Ok(None)
            }
            Err(error) if error.has_no_effect() => Err(error),
            Err(error) => {
                self.leases.lock()[index] = Lease { is_doubtful: true, ..Lease::default() };
                Err(error)
            }
        }
    }

    /// Grants all leases, and calls `work`, which waits at the plan's gate.
    pub(crate) fn kept_alive(
        &self,
        plan: &Plan,
        work: impl FnOnce() -> Result<Outcome, LoadError>,
    ) -> Result<Outcome, LoadError> {
        let has_ended = AtomicBool::new(false);
        let has_begun = || plan.gate.as_ref().is_none_or(|gate| gate.is_open());
        let keep = async || {
            tokio::select! {
                () = self.renew_for_ever(plan) => {}
                () = until(|| has_begun() || has_ended.load(Ordering::Relaxed)) => {}
            }
            Ok(())
        };
        let mut outcome = std::thread::scope(|scope| {
            scope.spawn(|| block_on(keep()));
            let outcome = self.grant_all(plan).and_then(|()| work());
            has_ended.store(true, Ordering::Relaxed);
            outcome
        })?;
        if !plan.is_stopped() {
            block_on(async {
                self.check_all(plan).await;
                Ok(())
            })?;
        }
        let lost = self.lost.load(Ordering::Relaxed);
        outcome.calls.recorder.count_violations(Violation::LeaseLost.to_string(), lost);
        Ok(outcome)
    }

    fn grant_all(&self, plan: &Plan) -> Result<(), LoadError> {
        let count = self.leases.lock().len() as u64;
        let plan = Plan { threads: 1, ..plan.preparation(CLIENTS).counted(count) };
        measure(self, &plan)?.complete("cannot grant the leases").map(drop)
    }

    async fn renew_for_ever(&self, plan: &Plan) {
        loop {
            tokio::time::sleep(self.ttl / RENEWALS_PER_TTL).await;
            self.renew_all(plan).await;
        }
    }

    /// Counts only lost leases: failed calls outside the run are not part of its result.
    async fn renew_all(&self, plan: &Plan) {
        let Some(channel) = open_any(plan).await else { return };
        let count = self.leases.lock().len();
        let clients = (0..CLIENTS).map(async |first| {
            let mut streams = KeepAlives::default();
            for index in (first..count).step_by(CLIENTS).filter(|index| self.is_granted(*index)) {
                if let Err(CallError::Violation(_)) =
                    self.renew(&mut streams, &channel, index).await
                {
                    self.lost.fetch_add(1, Ordering::Relaxed);
                }
            }
        });
        join_all(clients).await;
    }

    /// Counts the lost leases, until a call fails. It does not renew them, because etcd's proxy
    /// holds each renewal for half a second.
    async fn check_all(&self, plan: &Plan) {
        let Some(channel) = open_any(plan).await else { return };
        let count = self.leases.lock().len();
        let clients = (0..CLIENTS).map(async |first| {
            for index in (first..count).step_by(CLIENTS).filter(|index| self.is_granted(*index)) {
                let request = LeaseTimeToLiveRequest { id: self.id(index), keys: false };
                let call = tokio::time::timeout(CHECK_TIMEOUT, channel.call(&request));
                let Ok(Ok(response)) = call.await else { return };
                if response.ttl < 0 && self.forget(index) {
                    self.lost.fetch_add(1, Ordering::Relaxed);
                }
            }
        });
        join_all(clients).await;
    }
}

/// A channel to the first member that is up.
async fn open_any(plan: &Plan) -> Option<Rc<Channel>> {
    for endpoint in plan.endpoints.chunks(1) {
        if let Ok(channel) = Channel::open(endpoint, 0, plan.fails_over).await {
            return Some(channel);
        }
    }
    None
}

/// Grants the lease with the next index in each call.
#[derive(Debug)]
pub(crate) struct GrantClient {
    leases: Leases,
    next: Rc<Cell<usize>>,
    channel: Rc<Channel>,
}

impl Workload for Leases {
    type State = Cell<usize>;
    type Client = GrantClient;
    type Output = ();

    fn call_bytes(&self) -> u64 {
        LEASE_BYTES
    }

    fn state(&self, _: Partition) -> Cell<usize> {
        Cell::default()
    }

    fn client(&self, next: &Rc<Cell<usize>>, _: usize, channel: Rc<Channel>) -> GrantClient {
        GrantClient { leases: self.clone(), next: Rc::clone(next), channel }
    }
}

impl Client for GrantClient {
    async fn call(&mut self) -> Result<Done, CallError> {
        let index = self.next.replace(self.next.get() + 1);
        self.leases.grant(&self.channel, index).await.map(|()| Done::ONE)
    }
}
