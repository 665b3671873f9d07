//! The warnings about Services, volumes and Jobs that a plan writes.

use std::collections::{BTreeMap, HashMap};

use castd_proto::mvccpb::KeyValue;

use super::object::{Claim, Job, Meta, Service, ServiceSpec, Volume, decode, is_terminating};
use super::registry::{CLAIMS, CRON_JOBS, JOBS, SERVICES, VOLUMES};
use super::{Registry, Warning};
use crate::{Action, Error, Plan, State};

/// Names what a plan cannot bring back, because it is outside of the store or has another user by now.
pub(super) struct ContentCheck<'a> {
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
    pub(super) fn new(plan: &'a Plan<'a>, live: &'a State) -> Result<Self, Error> {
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
                && let Some(volume) = decode::<Volume>(&live.read(slot)?.value)
                && volume.is_reclaimable()
                && volume.is_released()
            {
                warnings.push(Warning::VolumeReleased(registry.name(key)));
            }
        }
        Ok(Self { plan, registry, live, holders, unchecked: BTreeMap::new(), warnings })
    }

    pub(super) fn check(&mut self, action: Action, pair: &KeyValue) -> Result<(), Error> {
        let name = self.registry.name(&pair.key);
        let resource = self.registry.path(&pair.key).resource;
        if resource == CRON_JOBS {
            self.warnings.push(Warning::CronJobRunsAgain(name.clone()));
        }
        let Some(meta) = Meta::of(&pair.value) else {
            self.unchecked.entry(self.registry.kind(&pair.key)).or_default().push(name);
            return Ok(());
        };
        match resource {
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
        if let Some(live) = self.live.get(&key)?.filter(|live| !is_terminating(live)) {
            let holder = decode::<Volume>(&live.value).unwrap_or_default().spec.claim_ref.uid;
            let is_taken = !holder.is_empty() && holder != claim_uid;
            return Ok(is_taken.then_some(Warning::VolumeTaken { claim, volume }));
        }
        let position = self.plan.steps.binary_search_by_key(&&key[..], |step| step.key);
        let is_planned = position.is_ok_and(|position| self.plan.steps[position].is_planned());
        Ok((!is_planned).then_some(Warning::VolumeDeleted { claim, volume }))
    }

    pub(super) fn finish(self) -> impl Iterator<Item = Warning> {
        let unchecked = self.unchecked.into_iter();
        unchecked.map(|(kind, names)| Warning::Unchecked { kind, names }).chain(self.warnings)
    }
}

/// What only one Service can have.
fn allocations(spec: &ServiceSpec) -> impl Iterator<Item = String> {
    let addresses = spec.addresses().map(|it| format!("address {}", it.escape_debug()));
    addresses.chain(spec.node_ports().map(|port| format!("NodePort {port}")))
}
