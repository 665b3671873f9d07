//! Keys that live as long as their leases are renewed, as in a service registry.

use std::cell::RefCell;
use std::collections::VecDeque;
use std::rc::Rc;

use castd_proto::etcdserverpb::PutRequest;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};

use super::kv::prefill_with_leases;
use super::leases::Leases;
use super::revision::HighestRevision;
use super::watch::{Watchers, measure_watched};
use super::{Outcome, Values};
use crate::client::{CallError, Channel, KeepAlives};
use crate::error::LoadError;
use crate::load::driver::{Client, Done, Partition, Plan, Workload};
use crate::load::keys::KeySpace;

/// Each key has a lease. Each call renews the lease that has waited longest.
#[derive(Debug, Clone)]
pub(crate) struct RenewalWorkload {
    pub(crate) keys: KeySpace,
    pub(crate) values: Values,
    pub(crate) leases: Leases,
    /// Share of the calls that revoke the lease, grant it again and put its key instead.
    pub(crate) churn: f64,
}

impl RenewalWorkload {
    /// Puts the keys, and runs on one thread, which gives each lease to one client at a time.
    pub(crate) fn run(
        mut self,
        plan: &Plan,
        watchers: Option<&Watchers>,
    ) -> Result<Outcome, LoadError> {
        prefill_with_leases(&self.keys, &self.values, Some(self.leases.clone()), plan)?;
        self.values.journal = watchers.map(Watchers::journal);
        let clients = plan.clients.min(self.keys.count() as usize);
        measure_watched(&self, &Plan { clients, threads: 1, ..plan.clone() }, watchers)
    }
}

/// What the clients share.
#[derive(Debug)]
pub(crate) struct RenewalState {
    /// Indexes of the leases without a call in flight.
    idle: RefCell<VecDeque<usize>>,
    revision: HighestRevision,
}

#[derive(Debug)]
pub(crate) struct RenewalClient {
    workload: RenewalWorkload,
    state: Rc<RenewalState>,
    random: SmallRng,
    keep_alives: KeepAlives,
    channel: Rc<Channel>,
}

impl Workload for RenewalWorkload {
    type State = RenewalState;
    type Client = RenewalClient;
    type Output = ();

    fn call_bytes(&self) -> u64 {
        self.keys.put_bytes(0) + self.keys.put_bytes(self.values.bytes_max())
    }

    fn state(&self, _: Partition) -> RenewalState {
        let idle = RefCell::new((0..self.keys.count() as usize).collect());
        RenewalState { idle, revision: HighestRevision::default() }
    }

    fn client(
        &self,
        state: &Rc<RenewalState>,
        number: usize,
        channel: Rc<Channel>,
    ) -> RenewalClient {
        RenewalClient {
            workload: self.clone(),
            state: Rc::clone(state),
            random: SmallRng::seed_from_u64(number as u64),
            keep_alives: KeepAlives::default(),
            channel,
        }
    }
}

impl Client for RenewalClient {
    async fn call(&mut self) -> Result<Done, CallError> {
        let next = self.state.idle.borrow_mut().pop_front();
        let index = next.expect("there are no more clients than leases");
        let leases = &self.workload.leases;
        let result = if leases.is_granted(index) && !self.random.random_bool(self.workload.churn) {
            leases.renew(&mut self.keep_alives, &self.channel, index).await
        } else {
            self.replace(index).await
        };
        self.state.idle.borrow_mut().push_back(index);
        result.map(|()| Done::ONE)
    }
}

impl RenewalClient {
    async fn replace(&mut self, index: usize) -> Result<(), CallError> {
        let RenewalWorkload { keys, values, leases, .. } = &self.workload;
        let revision_before = self.state.revision.get();
        if leases.is_granted(index) {
            values.announce_delete();
            if let Some(header) = leases.revoke(&self.channel, index).await? {
                values.record_delete(&keys.key(index as u64), Some(header));
            }
        }
        leases.grant(&self.channel, index).await?;
        let key = keys.key(index as u64);
        let value = values.next(index as u64, &key, &mut self.random);
        let put = PutRequest { key, value, lease: leases.id(index), ..PutRequest::default() };
        let response = self.channel.call(&put).await.inspect_err(|_| {
            // The next call for this lease puts the key.
            leases.forget(index);
        })?;
        values.record_put(&put.value, response.header);
        Ok(self.state.revision.check(revision_before, response.header)?)
    }
}
