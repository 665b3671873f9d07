//! Keys that live as long as their leases are renewed, as in a service registry.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::rc::Rc;

use castd_proto::etcdserverpb::{LeaseGrantRequest, LeaseRevokeRequest, PutRequest};
use rand::rngs::SmallRng;
use rand::{Rng, SeedableRng};
use tonic::Code;

use crate::client::{CallError, Channel, KeepAlives};
use crate::error::LoadError;
use crate::load::driver::{Client, Done, Measured, Partition, Plan, Workload, measure};
use crate::load::keys::{KeySpace, Values};

/// Leases with consecutive ids. The generator chooses the ids, so that it can also revoke a lease
/// whose grant had no response.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Leases {
    pub(crate) first_id: i64,
    pub(crate) ttl_seconds: i64,
}

impl Leases {
    pub(super) fn id(self, index: u64) -> i64 {
        self.first_id + index as i64
    }

    /// Grants a lease unless it exists.
    pub(super) async fn grant(self, channel: &Channel, index: u64) -> Result<(), CallError> {
        match channel.call(&LeaseGrantRequest { id: self.id(index), ttl: self.ttl_seconds }).await {
            Err(error) if !error.has_code(Code::FailedPrecondition) => Err(error),
            _ => Ok(()),
        }
    }

    /// Revokes a lease if it exists.
    pub(super) async fn revoke(self, channel: &Channel, index: u64) -> Result<(), CallError> {
        match channel.call(&LeaseRevokeRequest { id: self.id(index) }).await {
            Err(error) if !error.has_code(Code::NotFound) => Err(error),
            _ => Ok(()),
        }
    }
}

/// Each key has a lease. Each call renews the lease that has waited longest.
#[derive(Debug, Clone)]
pub(crate) struct LeaseWorkload {
    pub(crate) keys: KeySpace,
    pub(crate) values: Values,
    pub(crate) leases: Leases,
    /// Share of the calls that revoke the lease, grant it again and put its key instead.
    pub(crate) churn: f64,
}

impl LeaseWorkload {
    /// Grants all leases and puts their keys.
    pub(crate) fn prefill(&self, plan: &Plan) -> Result<(), LoadError> {
        let plan = plan.preparation(plan.clients).counted(self.keys.count());
        self.measure(&plan)?.complete("cannot grant the leases").map(|_| ())
    }

    /// Runs on one thread, which gives each lease to one client at a time.
    pub(crate) fn measure(&self, plan: &Plan) -> Result<Measured<()>, LoadError> {
        let clients = plan.clients.min(self.keys.count() as usize);
        measure(self, &Plan { clients, threads: 1, ..plan.clone() })
    }
}

/// Indexes of the leases without a call in flight, and whether the last call for each succeeded.
type IdleLeases = RefCell<VecDeque<(u64, bool)>>;

#[derive(Debug)]
pub(crate) struct LeaseClient {
    workload: LeaseWorkload,
    idle: Rc<IdleLeases>,
    random: SmallRng,
    keep_alives: KeepAlives,
    channel: Rc<Channel>,
}

impl Workload for LeaseWorkload {
    type State = IdleLeases;
    type Client = LeaseClient;
    type Output = ();

    fn call_bytes(&self) -> u64 {
        self.keys.put_bytes(0) + self.keys.put_bytes(self.values.value_bytes)
    }

    fn state(&self, _: Partition) -> IdleLeases {
        RefCell::new((0..self.keys.count()).map(|index| (index, false)).collect())
    }

    fn client(&self, idle: &Rc<IdleLeases>, number: usize, channel: Rc<Channel>) -> LeaseClient {
        let (random, keep_alives) = (SmallRng::seed_from_u64(number as u64), KeepAlives::default());
        LeaseClient { workload: self.clone(), idle: Rc::clone(idle), random, keep_alives, channel }
    }

    fn output(&self, _: &IdleLeases) {}
}

impl Client for LeaseClient {
    async fn call(&mut self) -> Result<Done, CallError> {
        let next = self.idle.borrow_mut().pop_front();
        let (index, was_alive) = next.expect("there are no more clients than leases");
        let result = self.renew(index, was_alive).await;
        self.idle.borrow_mut().push_back((index, result.is_ok()));
        result.map(|()| Done::ONE)
    }
}

impl LeaseClient {
    async fn renew(&mut self, index: u64, was_alive: bool) -> Result<(), CallError> {
        let leases = self.workload.leases;
        let lease = leases.id(index);
        if self.random.random_bool(self.workload.churn) {
            leases.revoke(&self.channel, index).await?;
        } else if self.keep_alives.renew(&self.channel, lease).await? {
            return Ok(());
        } else if was_alive {
            return Err(tonic::Status::not_found("a lease expired between two renewals").into());
        }
        leases.grant(&self.channel, index).await?;
        let key = self.workload.keys.key(index);
        let value = self.workload.values.next(&mut self.random);
        self.channel.call(&PutRequest { key, value, lease, ..Default::default() }).await?;
        self.workload.values.count_stored();
        Ok(())
    }
}
