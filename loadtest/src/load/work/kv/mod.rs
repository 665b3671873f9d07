//! Reads, writes and transactions on the keys of one [`KeySpace`].

mod client;
mod prepare;
mod requests;

pub(crate) use prepare::{current_revision, fill, prefill, prefill_with_leases, read_revisions};

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicU64};

use bytes::Bytes;

use self::client::KvClient;
use super::leases::Leases;
use super::revision::HighestRevision;
use super::watch::{Watchers, measure_watched};
use super::{Outcome, Values};
use crate::client::Channel;
use crate::error::LoadError;
use crate::load::driver::{Partition, Plan, Workload};
use crate::load::keys::{Distribution, KeyPicker, KeySpace, KeyTable};
use crate::runtime::block_on;

/// The kind of the calls of [`Operation::Update`] whose key had changed.
pub(crate) const CONFLICT: &str = "conflict";
/// Keys that share a lease, as the events of Kubernetes do.
pub(crate) const KEYS_PER_LEASE: u64 = 1000;

/// What each call does. All but the puts need keys that exist.
#[derive(Debug, Clone, Copy, PartialEq)]
pub(crate) enum Operation {
    /// Puts one key.
    Put,
    /// Puts one random key, and in every other call several in a transaction.
    PutOrTxn { txn_keys: usize },
    /// Puts the next keys that no client has put yet: one in a plain put, several in a
    /// transaction.
    Fill { batch: u64 },
    /// Gets one key.
    Get { serializable: bool },
    /// Gets the next page of all keys.
    Pages,
    /// Counts all keys.
    Count,
    /// Updates one key as Kubernetes does: puts it if its mod revision is the last one seen,
    /// else gets it.
    Update,
    /// Gets one key, or puts it.
    Mixed { reads: f64 },
    /// Deletes one key. It is put again afterwards, which is not measured.
    Delete,
}

/// Variations of the operations.
#[derive(Debug, Clone, Default)]
pub(crate) struct KvOptions {
    /// All keys are put before the run.
    pub(crate) prefills: bool,
    pub(crate) distribution: Distribution,
    /// All reads may be stale.
    pub(crate) serializable: bool,
    /// Reads return no values.
    pub(crate) keys_only: bool,
    /// Keys in each response of [`Operation::Pages`].
    pub(crate) page_keys: Option<u32>,
    /// The leases of the keys that are put.
    pub(crate) leases: Option<Leases>,
}

#[derive(Debug, Clone)]
pub(crate) struct KvWorkload {
    operation: Operation,
    options: KvOptions,
    keys: KeySpace,
    values: Values,
    /// The last mod revision seen of each key, for [`Operation::Update`].
    revisions: Arc<[AtomicI64]>,
    /// The first key that no client has put, for [`Operation::Fill`].
    next_key: Arc<AtomicU64>,
    /// See [`Plan::prefilled_revision`].
    prefilled_revision: Arc<AtomicI64>,
}

impl KvWorkload {
    pub(crate) fn new(operation: Operation, keys: KeySpace, values: Values) -> Self {
        Self {
            operation,
            keys,
            values,
            options: KvOptions::default(),
            revisions: Arc::default(),
            next_key: Arc::default(),
            prefilled_revision: Arc::default(),
        }
    }

    pub(crate) fn with_options(self, options: KvOptions) -> Self {
        Self { options, ..self }
    }

    /// Prepares the keys, and measures the calls.
    pub(crate) fn run(
        mut self,
        plan: &Plan,
        watchers: Option<&Watchers>,
    ) -> Result<Outcome, LoadError> {
        if self.options.prefills {
            prefill_with_leases(&self.keys, &self.values, self.options.leases.clone(), plan)?;
        }
        if self.operation == Operation::Update {
            // Without the current mod revisions, the first update of each key would be a conflict.
            let read = block_on(read_revisions(&self.keys, &plan.endpoints[0]))?;
            let revision = |key| AtomicI64::new(read.get(&key).copied().unwrap_or(0));
            self.revisions = (0..self.keys.count()).map(revision).collect();
        }
        self.prefilled_revision = Arc::clone(&plan.prefilled_revision);
        self.values.journal = watchers.map(Watchers::journal);
        let plan = match self.operation {
            Operation::Fill { batch } => &plan.counted(self.keys.count().div_ceil(batch)),
            _ => plan,
        };
        measure_watched(&self, plan, watchers)
    }
}

/// What the clients of one thread share.
#[derive(Debug)]
pub(crate) struct KvState {
    workload: KvWorkload,
    partition: Partition,
    table: KeyTable,
    /// First key and end of the range of all keys.
    range: (Bytes, Bytes),
    cursor: Rc<Cell<u64>>,
    revision: HighestRevision,
    /// Where each unfinished list goes on. Any client reads its next page.
    page_starts: RefCell<Vec<Bytes>>,
}

impl Workload for KvWorkload {
    type State = KvState;
    type Client = KvClient;
    type Output = ();

    fn kinds(&self) -> &'static [&'static str] {
        match self.operation {
            Operation::Update => &["update", CONFLICT],
            Operation::Mixed { .. } => &["get", "put"],
            _ => &[],
        }
    }

    fn call_bytes(&self) -> u64 {
        let tombstone =
            if self.operation == Operation::Delete { self.keys.put_bytes(0) } else { 0 };
        self.call_changes() * self.keys.put_bytes(self.values.bytes_max()) + tombstone
    }

    fn call_changes(&self) -> u64 {
        match self.operation {
            Operation::Get { .. } | Operation::Pages | Operation::Count => 0,
            Operation::Put | Operation::Update | Operation::Mixed { .. } | Operation::Delete => 1,
            Operation::PutOrTxn { txn_keys } => txn_keys as u64,
            Operation::Fill { batch } => batch.min(self.keys.count()),
        }
    }

    fn state(&self, partition: Partition) -> KvState {
        KvState {
            workload: self.clone(),
            partition,
            table: self.keys.table(),
            range: self.keys.range(),
            cursor: Rc::default(),
            revision: HighestRevision::default(),
            page_starts: RefCell::default(),
        }
    }

    fn client(&self, state: &Rc<KvState>, number: usize, channel: Rc<Channel>) -> KvClient {
        let picker = KeyPicker::new(self.keys.count(), state.partition, number as u64)
            .with_distribution(self.options.distribution, &state.cursor);
        KvClient::new(Rc::clone(state), picker, channel)
    }
}
