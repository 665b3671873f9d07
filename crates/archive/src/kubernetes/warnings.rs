//! Names what a plan cannot bring back, because it is outside of the store or has another user by now.

use std::collections::{BTreeSet, HashMap};

use super::Incident;
use super::object::{Claim, Meta, Service, ServiceSpec, Volume, decode, encryption_prefix};
use crate::{Error, Step};

const SERVICES: &str = "services/specs";
const CLAIMS: &str = "persistentvolumeclaims";

/// A fact that needs a person's attention.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord, thiserror::Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum Warning {
    #[error(
        "no live value is encrypted with {0}. If that key was retired, the API server could no longer list these kinds"
    )]
    UnknownEncryption(String),
    #[error("the volume {volume:?} of the claim {claim:?} is gone: restore its data from a backup")]
    VolumeGone { claim: String, volume: String },
    #[error(
        "the volume {volume:?} of the claim {claim:?} is now bound to another claim: free the volume, and remove its claimRef"
    )]
    VolumeTaken { claim: String, volume: String },
    #[error("the Service {0:?} needs a new load balancer, which may get another address")]
    LoadBalancer(String),
    #[error(
        "the {what} of the Service {service:?} now belongs to {holder:?}: delete one of them, and create it again"
    )]
    Taken { service: String, what: String, holder: String },
    #[error(
        "the Service {0:?} has NodePorts: restart an API server afterwards, which reserves them again"
    )]
    NodePorts(String),
    #[error("{0:?} is encrypted, so its volume or addresses were not checked")]
    Unchecked(String),
    #[error("the namespace {0:?} comes back without its other contents: undelete it next")]
    EmptyNamespace(String),
    #[error("the definition {0:?} comes back without its objects: undelete it next")]
    EmptyDefinition(String),
    #[error(
        "the garbage collector may still delete {0} dependents that exist now: repeat the command when it has finished"
    )]
    Survivors(usize),
    #[error(
        "{key:?} is gone too, but is encrypted, so its owner is unknown: 'rollback KEY --to-rev {revision} --apply' brings it back, with the same --archive"
    )]
    UnknownOwner { key: String, revision: i64 },
    #[error(
        "{0:?} is gone too, and its owner is encrypted: roll it back in the same way, after its owner"
    )]
    EncryptedOwner(String),
    #[error(
        "a running garbage collector remembers the owners as deleted, and can delete their dependents again: stop each kube-controller-manager before --apply, and start it afterwards"
    )]
    GarbageCollector,
    #[error(
        "objects of the kinds {kinds:?} were deleted just before, as by 'kubectl delete -f': if that was part of the mistake, use --rev {revision}"
    )]
    EarlierStart { kinds: Vec<String>, revision: i64 },
}

impl Incident {
    pub(super) fn warnings(&self, steps: &[Step<'_>]) -> Result<BTreeSet<Warning>, Error> {
        let mut prefixes: BTreeSet<String> = BTreeSet::new();
        let mut holders: HashMap<String, String> = HashMap::new();
        for (key, slot) in self.current.entries() {
            let value = self.current.read(slot)?.value;
            prefixes.extend(encryption_prefix(&value));
            if self.registry.path(key).resource == SERVICES
                && let Some(Service { spec }) = decode(&value)
            {
                holders.extend(allocations(&spec).map(|what| (what, self.name(key))));
            }
        }
        let mut warnings: BTreeSet<Warning> = BTreeSet::new();
        for step in steps.iter().filter(|step| step.is_planned()) {
            let value = step.read(&self.past)?.unwrap_or_default().value;
            let (resource, name) = (self.registry.path(step.key).resource, self.name(step.key));
            let meta = Meta::of(&value);
            // An encrypted object may have owners too.
            if meta.as_ref().is_none_or(|meta| !meta.owner_references.is_empty()) {
                warnings.insert(Warning::GarbageCollector);
            }
            if let Some(prefix) = encryption_prefix(&value) {
                if !prefixes.contains(&prefix) {
                    warnings.insert(Warning::UnknownEncryption(prefix));
                }
                warnings.extend(
                    [SERVICES, CLAIMS].contains(&resource).then_some(Warning::Unchecked(name)),
                );
            } else if resource == SERVICES
                && let Some(Service { spec }) = decode(&value)
            {
                warnings.extend(allocations(&spec).filter_map(|what| {
                    Some(Warning::Taken {
                        holder: holders.get(&what)?.clone(),
                        service: name.clone(),
                        what,
                    })
                }));
                warnings.extend(spec.node_ports().map(|_| Warning::NodePorts(name.clone())));
                warnings
                    .extend((spec.r#type == "LoadBalancer").then_some(Warning::LoadBalancer(name)));
            } else if resource == CLAIMS
                && let Some(Claim { spec }) = decode(&value)
                && !spec.volume_name.is_empty()
            {
                let uid = meta.unwrap_or_default().uid;
                warnings.extend(self.check_volume(spec.volume_name, name, &uid)?);
            }
        }
        Ok(warnings)
    }

    fn check_volume(
        &self,
        volume: String,
        claim: String,
        claim_uid: &str,
    ) -> Result<Option<Warning>, Error> {
        let live =
            self.current.get(&self.registry.cluster_scoped_key("persistentvolumes", &volume))?;
        let Some(live) =
            live.filter(|it| Meta::of(&it.value).is_none_or(|meta| !meta.is_terminating()))
        else {
            return Ok(Some(Warning::VolumeGone { claim, volume }));
        };
        let holder = decode::<Volume>(&live.value).unwrap_or_default().spec.claim_ref.uid;
        let is_taken = !holder.is_empty() && holder != claim_uid;
        Ok(is_taken.then_some(Warning::VolumeTaken { claim, volume }))
    }

    fn name(&self, key: &[u8]) -> String {
        let path = self.registry.path(key);
        format!("{}/{}", path.namespace.unwrap_or_default(), path.name)
    }
}

/// What only one Service can have.
fn allocations(spec: &ServiceSpec) -> impl Iterator<Item = String> {
    let addresses = spec.addresses().map(|it| format!("address {}", it.escape_debug()));
    addresses.chain(spec.node_ports().map(|port| format!("NodePort {port}")))
}
