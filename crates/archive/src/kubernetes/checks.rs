//! The checks of a plan that writes objects of Kubernetes, before and after its writes.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::time::Duration;

use castd_proto::mvccpb::KeyValue;
use tokio::time::sleep;

use super::object::{
    Claim, Job, Meta, Service, ServiceSpec, Volume, decode, is_same_object, is_terminating,
};
use super::readability::Readable;
use super::registry::{CLAIMS, JOBS, NAMESPACES, PODS, SERVICES, VOLUMES};
use super::{Omission, Registry, Warning};
use crate::{Action, Error, KeyRange, Observer, Outcome, Plan, State, Step};

/// A controller manager renews its Lease every 2 s by default.
const LEASE_RENEWAL_MAX: Duration = Duration::from_secs(3);
/// How long a running garbage collector may take to delete a restored object.
const COLLECTOR_DELAY_MAX: Duration = Duration::from_secs(15);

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

    fn planned_objects(&self) -> impl Iterator<Item = &Step<'_>> {
        let is_put = |step: &&Step<'_>| step.is_planned() && step.action != Action::Delete;
        self.steps.iter().filter(is_put).filter(|step| self.registry.contains(step.key))
    }

    fn value_of(&self, step: &Step<'_>) -> Result<KeyValue, Error> {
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

    /// After the writes, waits for a garbage collector that may be running. Marks the objects that were deleted again.
    ///
    /// # Errors
    /// That of the server, or of a temporary file.
    pub async fn confirm_objects(&mut self, observer: &dyn Observer) -> Result<(), Error> {
        let mut may_be_collected = false;
        // The namespace controller may still be emptying these namespaces, which were terminating.
        let mut saved_namespaces: BTreeSet<&[u8]> = BTreeSet::new();
        for step in self.steps.iter().filter(|step| self.is_written_object(step)) {
            may_be_collected |= may_have_owner(&self.value_of(step)?);
            if step.action == Action::Overwrite && self.registry.is_namespace(step.key) {
                saved_namespaces.insert(step.key);
            }
        }
        if !may_be_collected && saved_namespaces.is_empty() {
            return Ok(());
        }
        let untouched = self.untouched_contents(&saved_namespaces);
        let written = self.steps.iter().filter(|step| self.is_written_object(step));
        let mut watched: BTreeSet<&[u8]> = written.map(|step| step.key).collect();
        watched.extend(untouched.iter().map(|step| step.key));
        let range = shared_prefix(watched.iter().copied());
        let written_at = self.cluster.header(&range).await?.revision;
        observer.note(&format!("checking for {COLLECTOR_DELAY_MAX:?} that the objects stay"));
        sleep(COLLECTOR_DELAY_MAX).await;

        let now = self.cluster.current_state(&range, observer).await?;
        let is_gone = |key: &[u8]| -> Result<bool, Error> {
            let is_doomed =
                |live: KeyValue| live.create_revision > written_at || is_terminating(&live);
            Ok(now.get(key)?.is_none_or(is_doomed))
        };
        for step in self.steps.iter_mut().filter(|step| watched.contains(step.key)) {
            if is_gone(step.key)? {
                step.outcome = Outcome::Undone;
            }
        }
        for step in untouched {
            if is_gone(step.key)? {
                self.steps.push(step);
            }
        }
        self.steps.sort_by_key(|step| step.key);
        Ok(())
    }

    fn is_written_object(&self, step: &Step<'_>) -> bool {
        let is_put = matches!(step.outcome, Outcome::Done) && step.action != Action::Delete;
        is_put && self.registry.contains(step.key)
    }

    /// The lasting objects in these namespaces that needed no step, each as the step that reports its loss.
    fn untouched_contents(&self, namespaces: &BTreeSet<&[u8]>) -> Vec<Step<'a>> {
        let mut steps = Vec::new();
        for (key, slot) in self.target.entries() {
            if self.registry.namespace_of(key).is_some_and(|it| namespaces.contains(&it[..]))
                && self.steps.binary_search_by_key(&key, |step| step.key).is_err()
                && self.registry.path(key).resource != PODS
                && slot.lease == 0
            {
                let action = Action::Recreate;
                let outcome = Outcome::Undone;
                steps.push(Step {
                    key,
                    action,
                    outcome,
                    revision: slot.revision,
                    time: None,
                    value: Some(slot),
                    guard: 0,
                });
            }
        }
        steps
    }
}

/// An encrypted object may have owners too.
fn may_have_owner(pair: &KeyValue) -> bool {
    Meta::of(&pair.value).is_none_or(|meta| !meta.owner_references.is_empty())
}

/// The smallest range with all these keys. They are sorted, and at least one.
fn shared_prefix<'a>(mut keys: impl Iterator<Item = &'a [u8]>) -> KeyRange {
    let first = keys.next().unwrap_or_default();
    let Some(last) = keys.last() else {
        return KeyRange { key: first.to_vec().into(), is_prefix: false };
    };
    let shared_bytes = first.iter().zip(last).take_while(|(a, b)| a == b).count();
    KeyRange { key: first[..shared_bytes].to_vec().into(), is_prefix: true }
}

/// Names what a plan cannot bring back, because it is outside of the store or has another user by now.
struct ContentCheck<'a> {
    plan: &'a Plan<'a>,
    registry: &'a Registry,
    live: &'a State,
    /// The Service that has each address and NodePort now.
    holders: HashMap<String, String>,
    /// The names of the objects that cannot be decoded, by kind.
    unchecked: BTreeMap<String, Vec<String>>,
    warnings: Vec<Warning>,
}

impl<'a> ContentCheck<'a> {
    fn new(plan: &'a Plan<'a>, live: &'a State) -> Result<Self, Error> {
        let registry = &plan.registry;
        let mut holders = HashMap::new();
        let mut warnings = Vec::new();
        for (key, slot) in live.entries() {
            let resource = registry.path(key).resource;
            if resource == SERVICES
                && let Some(Service { spec }) = decode(&live.read(slot)?.value)
            {
                holders.extend(allocations(&spec).map(|what| (what, registry.name(key))));
            }
            if resource == VOLUMES
                && let Some(Volume { spec, status }) = decode(&live.read(slot)?.value)
                && spec.reclaim_policy == "Delete"
                && matches!(&*status.phase, "Released" | "Failed")
            {
                warnings.push(Warning::VolumeReleased(registry.name(key)));
            }
        }
        Ok(Self { plan, registry, live, holders, unchecked: BTreeMap::new(), warnings })
    }

    fn check(&mut self, action: Action, pair: &KeyValue) -> Result<(), Error> {
        let name = self.registry.name(&pair.key);
        let Some(meta) = Meta::of(&pair.value) else {
            self.unchecked.entry(self.registry.kind(&pair.key)).or_default().push(name);
            return Ok(());
        };
        match self.registry.path(&pair.key).resource {
            SERVICES => {
                if let Some(Service { spec }) = decode(&pair.value) {
                    self.check_service(action, &name, &spec);
                }
            }
            CLAIMS => {
                if let Some(Claim { spec }) = decode(&pair.value)
                    && !spec.volume_name.is_empty()
                {
                    let warning = self.check_volume(spec.volume_name, name, &meta.uid)?;
                    self.warnings.extend(warning);
                }
            }
            JOBS if decode::<Job>(&pair.value).is_some_and(|job| !job.is_finished()) => {
                self.warnings.push(Warning::JobRunsAgain(name));
            }
            _ => {}
        }
        Ok(())
    }

    fn check_service(&mut self, action: Action, name: &str, spec: &ServiceSpec) {
        for what in allocations(spec) {
            if let Some(holder) = self.holders.get(&what).filter(|holder| *holder != name) {
                let holder = holder.clone();
                self.warnings.push(Warning::Taken { service: name.to_owned(), what, holder });
            }
        }
        if action == Action::Recreate && spec.node_ports().next().is_some() {
            self.warnings.push(Warning::NodePorts(name.to_owned()));
        }
        if action == Action::Recreate && spec.r#type == "LoadBalancer" {
            self.warnings.push(Warning::LoadBalancer(name.to_owned()));
        }
    }

    fn check_volume(
        &self,
        volume: String,
        claim: String,
        claim_uid: &str,
    ) -> Result<Option<Warning>, Error> {
        let key = self.registry.cluster_scoped_key(VOLUMES, &volume);
        let spec_of = |pair: &KeyValue| decode::<Volume>(&pair.value).unwrap_or_default().spec;
        let has_data = match self.live.get(&key)? {
            Some(live) if !is_terminating(&live) => {
                let holder = spec_of(&live).claim_ref.uid;
                let is_taken = !holder.is_empty() && holder != claim_uid;
                return Ok(is_taken.then_some(Warning::VolumeTaken { claim, volume }));
            }
            Some(_) => true,
            None => self
                .plan
                .target
                .get(&key)?
                .is_some_and(|old| spec_of(&old).reclaim_policy == "Retain"),
        };
        if !has_data {
            return Ok(Some(Warning::VolumeGone { claim, volume }));
        }
        let position = self.plan.steps.binary_search_by_key(&&key[..], |step| step.key);
        let is_planned = position.is_ok_and(|position| self.plan.steps[position].is_planned());
        Ok((!is_planned).then_some(Warning::VolumeRetained { claim, volume }))
    }

    fn finish(self) -> impl Iterator<Item = Warning> {
        let unchecked = self.unchecked.into_iter();
        unchecked.map(|(kind, names)| Warning::Unchecked { kind, names }).chain(self.warnings)
    }
}

/// What only one Service can have.
fn allocations(spec: &ServiceSpec) -> impl Iterator<Item = String> {
    let addresses = spec.addresses().map(|it| format!("address {}", it.escape_debug()));
    addresses.chain(spec.node_ports().map(|port| format!("NodePort {port}")))
}
