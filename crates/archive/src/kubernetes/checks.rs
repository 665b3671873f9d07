//! The checks of a plan that writes objects of Kubernetes, before its writes.

use std::collections::BTreeSet;
use std::time::Duration;

use castd_proto::mvccpb::KeyValue;
use tokio::time::sleep;

use super::contents::ContentCheck;
use super::object::{Meta, is_same_object, is_terminating};
use super::readability::Readable;
use super::registry::{NAMESPACES, PODS};
use super::{Omission, Registry, Warning};
use crate::{Action, Error, KeyRange, Outcome, Plan, State, Step};

/// A controller manager renews its Lease every 2 s by default.
const LEASE_RENEWAL_MAX: Duration = Duration::from_secs(3);

impl Registry {
    /// The key of the namespace `kube-system`, whose UID tells one cluster of Kubernetes from another.
    pub fn identity(&self) -> KeyRange {
        KeyRange {
            key: self.cluster_scoped_key(NAMESPACES, "kube-system").into(),
            is_prefix: false,
        }
    }

    /// Compares the [identity](Self::identity), if both states have it.
    ///
    /// # Errors
    /// [`Error::OtherKubernetes`], or that of a temporary file.
    pub fn check_same_cluster(&self, saved: &State, current: &State) -> Result<(), Error> {
        let key = self.identity().key;
        let Some((old, live)) = saved.get(&key)?.zip(current.get(&key)?) else { return Ok(()) };
        let is_hidden = Meta::of(&old.value).is_none() || Meta::of(&live.value).is_none();
        let is_same_key = old.create_revision == live.create_revision;
        if is_same_object(&old, &live) || is_hidden && is_same_key {
            return Ok(());
        }
        Err(Error::OtherKubernetes)
    }
}

impl<'a> Plan<'a> {
    /// Whether the plan writes an object of Kubernetes.
    pub fn writes_objects(&self) -> bool {
        self.planned_objects().next().is_some()
    }

    pub(super) fn planned_objects(&self) -> impl Iterator<Item = &Step<'a>> {
        let is_put = |step: &&Step<'_>| step.is_planned() && step.action != Action::Delete;
        self.steps.iter().filter(is_put).filter(|step| self.registry.contains(step.key))
    }

    pub(super) fn value_of(&self, step: &Step<'_>) -> Result<KeyValue, Error> {
        Ok(step.read(self.target)?.unwrap_or_default())
    }

    /// Leaves out the values that are marked for deletion, and names all that needs attention. `live` has the
    /// current keys of Kubernetes.
    ///
    /// # Errors
    /// That of the server, or of a temporary file.
    pub async fn check_objects(&mut self, live: &State) -> Result<BTreeSet<Warning>, Error> {
        let mut warnings = self.omit_terminating()?;
        warnings.extend(self.check_readability(live)?);
        let mut contents = ContentCheck::new(self, live)?;
        let mut is_at_risk = false;
        for step in self.planned_objects() {
            let pair = self.value_of(step)?;
            is_at_risk |= may_have_owner(&pair);
            contents.check(step.action, &pair)?;
        }
        warnings.extend(contents.finish());
        match self.is_controller_manager_running(live).await? {
            Some(true) => warnings.extend([Warning::ControllerManagerRuns]),
            None if is_at_risk => warnings.extend([Warning::GarbageCollector]),
            _ => {}
        }
        Ok(warnings)
    }

    fn omit_terminating(&mut self) -> Result<BTreeSet<Warning>, Error> {
        let mut warnings = BTreeSet::new();
        for step in &mut self.steps {
            if !step.is_planned() || !self.registry.contains(step.key) {
                continue;
            }
            if step.read(self.target)?.is_some_and(|pair| is_terminating(&pair)) {
                step.outcome = Outcome::Omitted(Omission::WasTerminating);
                // Some Pods are terminating at any time.
                if self.registry.path(step.key).resource != PODS {
                    let key = String::from_utf8_lossy(step.key).into_owned();
                    warnings.insert(Warning::WasTerminating(key));
                }
            }
        }
        Ok(warnings)
    }

    fn check_readability(&self, live: &State) -> Result<Vec<Warning>, Error> {
        let mut readable = Readable::new(&self.registry, live)?;
        let mut found = Vec::new();
        for step in self.planned_objects().filter(|step| self.registry.is_definition(step.key)) {
            found.extend(readable.define(&self.value_of(step)?));
        }
        for step in self.planned_objects() {
            let reason = readable.check(&self.value_of(step)?);
            found.extend(reason.map(|reason| (self.registry.kind(step.key), reason)));
        }
        Ok(found.into_iter().map(|(kind, reason)| Warning::Unreadable { kind, reason }).collect())
    }

    /// `None` if the controller managers have no Lease.
    async fn is_controller_manager_running(&self, live: &State) -> Result<Option<bool>, Error> {
        let key = self.registry.cluster_scoped_key("leases/kube-system", "kube-controller-manager");
        let Some(before) = live.slot(&key) else { return Ok(None) };
        sleep(LEASE_RENEWAL_MAX).await;
        let now = self.cluster.client.get(key).await.map_err(tonic::Status::from)?;
        Ok(Some(now.is_some_and(|lease| lease.mod_revision != before.revision)))
    }
}

/// An encrypted object may have owners too.
pub(super) fn may_have_owner(pair: &KeyValue) -> bool {
    Meta::of(&pair.value).is_none_or(|meta| !meta.owner_references.is_empty())
}
