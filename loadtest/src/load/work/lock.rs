//! Clients that compete for locks of the Lock service. A call ends when it has the lock.

use std::cell::{Cell, RefCell};
use std::collections::HashSet;
use std::rc::Rc;
use std::time::Duration;

use bytes::Bytes;
use castd_proto::v3lockpb::{LockRequest, UnlockRequest};

use super::leases::Leases;
use crate::client::{CallError, Channel, Violation};
use crate::load::driver::{Client, Done, Partition, Workload};
use crate::load::keys::{Distribution, KeyPicker, KeySpace};

/// Runs on one thread, which knows all holders.
#[derive(Debug, Clone)]
pub(crate) struct LockWorkload {
    pub(crate) names: KeySpace,
    pub(crate) distribution: Distribution,
    /// One for each client. They are not renewed, and have to outlast the run.
    pub(crate) leases: Leases,
    pub(crate) hold: Duration,
}

#[derive(Debug, Default)]
pub(crate) struct LockState {
    /// Indexes of the locks that have a holder.
    held: RefCell<HashSet<u64>>,
    cursor: Rc<Cell<u64>>,
}

#[derive(Debug)]
pub(crate) struct LockClient {
    workload: LockWorkload,
    state: Rc<LockState>,
    number: usize,
    picker: KeyPicker,
    /// Whether the client's lease is known to exist, without a key that blocks a lock.
    has_clean_lease: bool,
    /// Index and key of the lock that the last call has acquired.
    acquired: (u64, Bytes),
    channel: Rc<Channel>,
}

impl Workload for LockWorkload {
    type State = LockState;
    type Client = LockClient;
    type Output = ();

    fn call_bytes(&self) -> u64 {
        2 * self.names.put_bytes(0)
    }

    fn state(&self, _: Partition) -> LockState {
        LockState::default()
    }

    fn client(&self, state: &Rc<LockState>, number: usize, channel: Rc<Channel>) -> LockClient {
        let picker =
            KeyPicker::new(self.names.count(), Partition { index: 0, count: 1 }, number as u64);
        LockClient {
            workload: self.clone(),
            state: Rc::clone(state),
            number,
            picker: picker.with_distribution(self.distribution, &state.cursor),
            has_clean_lease: true,
            acquired: Default::default(),
            channel,
        }
    }
}

impl Client for LockClient {
    async fn before_call(&mut self) -> Result<(), CallError> {
        if !std::mem::take(&mut self.has_clean_lease) {
            self.workload.leases.revoke(&self.channel, self.number).await?;
            self.workload.leases.grant(&self.channel, self.number).await?;
        }
        Ok(())
    }

    async fn call(&mut self) -> Result<Done, CallError> {
        let index = self.picker.pick();
        let request = LockRequest {
            name: self.workload.names.key(index),
            lease: self.workload.leases.id(self.number),
        };
        self.acquired = (index, self.channel.call(&request).await?.key);
        Ok(Done::ONE)
    }

    async fn after_call(&mut self) -> Result<(), CallError> {
        let (index, key) = std::mem::take(&mut self.acquired);
        let is_only_holder = self.state.held.borrow_mut().insert(index);
        if !self.workload.hold.is_zero() {
            tokio::time::sleep(self.workload.hold).await;
        }
        self.state.held.borrow_mut().remove(&index);
        self.channel.call(&UnlockRequest { key }).await?;
        self.has_clean_lease = true;
        if is_only_holder { Ok(()) } else { Err(Violation::LockShared.into()) }
    }
}
