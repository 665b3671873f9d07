//! Brings keys back to an earlier state, with guarded transactions.

use std::collections::BTreeSet;
use std::time::Duration;

use bytes::Bytes;
use castd_proto::LIMITS_KEY;
use castd_proto::etcdserverpb::compare::{CompareTarget, TargetUnion};
use castd_proto::etcdserverpb::request_op::Request;
use castd_proto::etcdserverpb::{
    Compare, DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest,
};
use castd_proto::mvccpb::KeyValue;
use futures_util::{StreamExt, TryStreamExt, stream};
use tonic::{Code, Status};

use crate::cluster::LEASE_NOT_FOUND;
use crate::kubernetes::{Omission, Registry, sort_steps};
use crate::state::{Slot, has_same_content};
use crate::{Cluster, Difference, Error, Observer, State, Timestamp};

/// The default of `--max-txn-ops`.
const BATCH_KEYS: usize = 128;
/// A third of the default of `--max-request-bytes`.
const BATCH_BYTES: usize = 512 << 10;
const CONCURRENT_BATCHES: usize = 4;
/// The time for API servers to serve a new definition. Until then they tell the garbage collector that its objects
/// do not exist. The store does not show when they are ready.
const DEFINITION_PAUSE: Duration = Duration::from_secs(1);
/// The time for the garbage collector to see the owners of the previous stage.
const STAGE_PAUSE: Duration = Duration::from_secs(1);

/// What a rollback may do besides recreating missing keys.
#[derive(Clone, Copy, Debug)]
pub struct Scope {
    /// Change keys that exist.
    pub overwrites: bool,
    /// Delete keys that the target does not have.
    pub deletes: bool,
}

/// What brings one key to the target.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Action {
    /// The key is missing.
    Recreate,
    /// The key has another value or lease.
    Overwrite,
    /// The target does not have the key.
    Delete,
}

/// What has become of an action.
#[derive(Clone, Debug)]
pub enum Outcome {
    /// The action is planned, and not known to be applied.
    Planned,
    /// The [`Scope`] excludes the action. An undelete changes no key that exists.
    LeftAlone,
    /// The key's lease has ended, so the key is skipped.
    LeaseEnded,
    /// A compaction has removed the key's last value.
    ValueLost,
    /// The key was deleted in a gap of the history, so its last value is unknown.
    DeletedInGap,
    /// The key was deleted before the archive began, perhaps within the wanted time.
    TimeUnknown,
    /// The object of Kubernetes is not to come back.
    Omitted(Omission),
    /// A client has written the key since the snapshot file was saved.
    WrittenSince,
    /// Kubernetes has deleted the object while the plan was applied, or just afterwards.
    Undone,
    /// The key is as in the target.
    Done,
    /// Another client has changed the key since the plan was made.
    Conflict,
    /// The server refuses to write this key.
    Refused(Status),
}

/// A key that differs from the target.
#[derive(Debug)]
pub struct Step<'a> {
    /// The key.
    pub key: &'a [u8],
    /// What brings the key to the target.
    pub action: Action,
    /// What has become of the action.
    pub outcome: Outcome,
    /// In an undelete, the revision of the deletion, or the last revision before a gap. In a rollback, the mod
    /// revision of the value that is written or deleted.
    pub revision: i64,
    /// The last mark before the deletion, if an archive has one.
    pub time: Option<Timestamp>,
    /// Whether the step deletes a key with a lease, which may be a held lock.
    pub deletes_leased_key: bool,
    /// The value to write.
    pub(crate) value: Option<Slot>,
    /// The key's mod revision when the plan was made; 0 for a missing key.
    pub(crate) guard: i64,
}

impl<'a> Step<'a> {
    /// The step that gives a missing key this value.
    pub(crate) fn recreate(key: &'a [u8], value: Slot, outcome: Outcome) -> Self {
        Self {
            key,
            action: Action::Recreate,
            outcome,
            revision: value.revision,
            time: None,
            deletes_leased_key: false,
            value: Some(value),
            guard: 0,
        }
    }

    /// Whether the step is still to be written.
    pub fn is_planned(&self) -> bool {
        matches!(self.outcome, Outcome::Planned)
    }

    /// The size of the record that the step adds to the store.
    pub fn size_bytes(&self) -> usize {
        self.value.map_or(self.key.len(), |slot| slot.size_bytes)
    }

    /// The lease of the value to write, or 0.
    pub fn lease(&self) -> i64 {
        self.value.map_or(0, |slot| slot.lease)
    }

    pub(crate) fn read(&self, target: &State) -> Result<Option<KeyValue>, Error> {
        self.value.map(|slot| target.read(slot)).transpose()
    }
}

/// A rollback or an undelete. It holds the target's values, so a later compaction does not disturb it.
#[derive(Debug)]
pub struct Plan<'a> {
    /// In the order of their keys.
    pub steps: Vec<Step<'a>>,
    /// The keys that are written one at a time, in an order that Kubernetes accepts.
    pub registry: Registry,
    pub(crate) target: &'a State,
    pub(crate) cluster: &'a Cluster,
}

impl<'a> Plan<'a> {
    /// Compares the states, and asks which leases have ended. Writes nothing.
    ///
    /// # Errors
    /// That of the server, or of a temporary file.
    pub async fn new(
        cluster: &'a Cluster,
        current: &'a State,
        target: &'a State,
        scope: Scope,
    ) -> Result<Self, Error> {
        let mut steps = Vec::new();
        for difference in current.diff(target) {
            let Difference { key, old, new } = difference?;
            let (action, is_allowed) = match (&old, &new) {
                (None, _) => (Action::Recreate, true),
                (_, None) => (Action::Delete, scope.deletes),
                _ => (Action::Overwrite, scope.overwrites),
            };
            let outcome = if is_allowed { Outcome::Planned } else { Outcome::LeftAlone };
            let value = target.slot(key);
            let deletes_leased_key = new.is_none() && old.as_ref().is_some_and(|it| it.lease != 0);
            let guard = old.map_or(0, |it| it.mod_revision);
            let revision = value.map_or(guard, |slot| slot.revision);
            steps.push(Step {
                key,
                action,
                outcome,
                revision,
                time: None,
                deletes_leased_key,
                value,
                guard,
            });
        }
        Self::with_steps(cluster, steps, target).await
    }

    /// Skips the steps whose leases have ended. Leaves out the rules of `castctl limit`, which may be
    /// holding back the client that did the damage. The values are in the file of `target`.
    pub(crate) async fn with_steps(
        cluster: &'a Cluster,
        mut steps: Vec<Step<'a>>,
        target: &'a State,
    ) -> Result<Self, Error> {
        steps.retain(|step| step.key != LIMITS_KEY);
        let leases: BTreeSet<i64> = steps
            .iter()
            .filter(|step| step.is_planned())
            .map(Step::lease)
            .filter(|id| *id != 0)
            .collect();
        let ttls: Vec<(i64, Option<i64>)> =
            cluster.lease_ttls(leases.into_iter().collect()).try_collect().await?;
        let ended: BTreeSet<i64> =
            ttls.iter().filter(|(_, ttl)| ttl.is_none()).map(|(id, _)| *id).collect();
        for step in steps.iter_mut().filter(|step| step.is_planned()) {
            if ended.contains(&step.lease()) {
                step.outcome = Outcome::LeaseEnded;
            }
        }
        Ok(Self { steps, registry: Registry::default(), target, cluster })
    }

    /// Leaves the keys alone that were written after the target's revision. If the cluster is `now` at a lower
    /// revision, it has another history, and any key may have been written later.
    pub fn spare_later_writes(&mut self, now: i64) {
        let last_safe = if now < self.target.revision { 0 } else { self.target.revision };
        for step in self.steps.iter_mut().filter(|step| step.is_planned()) {
            if step.guard > last_safe {
                step.outcome = Outcome::WrittenSince;
            }
        }
    }

    /// Writes the planned steps, and sets their outcomes.
    ///
    /// # Errors
    /// When the cluster accepts no more writes. The steps that are done by then stay done.
    pub async fn apply(&mut self, observer: &dyn Observer) -> Result<(), Error> {
        self.apply_in_batches(observer).await?;
        self.apply_in_order(observer).await
    }

    /// An API server assumes that a revision changes one object. Otherwise its watchers can miss objects.
    async fn apply_in_order(&mut self, observer: &dyn Observer) -> Result<(), Error> {
        // A namespace that is still terminating would take its restored contents with it.
        for step in self.steps.iter_mut().filter(|step| step.is_planned()) {
            if step.action == Action::Overwrite && self.registry.is_namespace(step.key) {
                write(self.cluster, self.target, &mut [step]).await?;
            }
        }
        let planned = self.steps.iter_mut().filter(|step| step.is_planned());
        let mut steps: Vec<&mut Step<'a>> = planned.collect();
        let stage_starts = sort_steps(&self.registry, self.target, &mut steps)?;
        let total = steps.len() as u64;
        let mut follows_definition = false;
        for (done, step) in steps.into_iter().enumerate() {
            if stage_starts.contains(&done) {
                tokio::time::sleep(STAGE_PAUSE).await;
            }
            let is_definition =
                step.action == Action::Recreate && self.registry.is_definition(step.key);
            if follows_definition && !is_definition {
                tokio::time::sleep(DEFINITION_PAUSE).await;
            }
            follows_definition = is_definition;
            write(self.cluster, self.target, &mut [step]).await?;
            observer.progress("writing objects", done as u64, total);
        }
        Ok(())
    }

    async fn apply_in_batches(&mut self, observer: &dyn Observer) -> Result<(), Error> {
        let mut batches: Vec<Vec<&mut Step<'a>>> = Vec::new();
        let mut batch_bytes = 0;
        let planned = self.steps.iter_mut().filter(|step| step.is_planned());
        for step in planned.filter(|step| !self.registry.contains(step.key)) {
            let size_bytes = step.key.len() + step.size_bytes();
            batch_bytes += size_bytes;
            match batches
                .last_mut()
                .filter(|batch| batch.len() < BATCH_KEYS && batch_bytes <= BATCH_BYTES)
            {
                Some(batch) => batch.push(step),
                None => {
                    batches.push(vec![step]);
                    batch_bytes = size_bytes;
                }
            }
        }
        let total = batches.len() as u64;
        let writes =
            stream::iter(&mut batches).map(|batch| write(self.cluster, self.target, batch));
        let mut results = writes.buffer_unordered(CONCURRENT_BATCHES).enumerate();
        while let Some((done, result)) = results.next().await {
            result?;
            observer.progress("writing", done as u64, total);
        }
        Ok(())
    }
}

/// Halves a batch that fails, until the keys that cause the failure are alone.
async fn write(
    cluster: &Cluster,
    target: &State,
    batch: &mut [&mut Step<'_>],
) -> Result<(), Error> {
    let mut outcome = match cluster.call(transaction(target, batch)?).await {
        Ok(response) if response.succeeded => Outcome::Done,
        Ok(_) => Outcome::Conflict,
        Err(status) if status.message() == LEASE_NOT_FOUND => Outcome::LeaseEnded,
        Err(status) if depends_on_keys(&status) => Outcome::Refused(status),
        Err(status) => return Err(status.into()),
    };
    if batch.len() > 1 && !matches!(outcome, Outcome::Done) {
        let (first, second) = batch.split_at_mut(batch.len() / 2);
        Box::pin(write(cluster, target, first)).await?;
        return Box::pin(write(cluster, target, second)).await;
    }
    // A transaction that is repeated after a lost response conflicts with its own first attempt.
    if let (Outcome::Conflict, [step]) = (&outcome, &*batch) {
        let found = cluster
            .call(RangeRequest { key: Bytes::copy_from_slice(step.key), ..RangeRequest::default() })
            .await?;
        if has_same_content(found.kvs.first(), step.read(target)?.as_ref()) {
            outcome = Outcome::Done;
        }
    }
    for step in batch.iter_mut() {
        step.outcome = outcome.clone();
    }
    Ok(())
}

/// Whether a transaction with fewer or other keys may succeed.
fn depends_on_keys(status: &Status) -> bool {
    status.code() == Code::PermissionDenied
        || ["too many operations", "request is too large", "larger than max"]
            .iter()
            .any(|text| status.message().contains(text))
}

fn transaction(target: &State, batch: &[&mut Step<'_>]) -> Result<TxnRequest, Error> {
    let mut txn = TxnRequest::default();
    for step in batch {
        let key = Bytes::copy_from_slice(step.key);
        let target_union = Some(TargetUnion::ModRevision(step.guard));
        txn.compare.push(Compare {
            key: key.clone(),
            target: CompareTarget::Mod.into(),
            target_union,
            ..Compare::default()
        });
        let request = match step.read(target)? {
            Some(KeyValue { value, lease, .. }) => {
                Request::RequestPut(PutRequest { key, value, lease, ..PutRequest::default() })
            }
            None => Request::RequestDeleteRange(DeleteRangeRequest {
                key,
                ..DeleteRangeRequest::default()
            }),
        };
        txn.success.push(RequestOp { request: Some(request) });
    }
    Ok(txn)
}
