//! The final check of an undelete. It judges the objects as the undelete leaves them, whatever the
//! accident was. The *target* is the subjects with their contents and dependents.

use std::collections::{BTreeMap, BTreeSet, HashSet};

use super::object::{Claim, Meta, Owner, Volume, decode, is_terminating};
use super::registry::{CLAIMS, PODS, SECRETS, VOLUMES};
use super::subject::resource_of;
use super::{Danger, Incident, Omission};
use crate::{Error, Outcome, Plan, State, Step};

/// An object after the undelete.
struct Object {
    /// `None` if the value cannot be decoded.
    meta: Option<Meta>,
    claim: Option<Claim>,
    volume: Option<Volume>,
}

type Objects<'a> = BTreeMap<&'a [u8], Object>;

impl Object {
    fn owners(&self) -> &[Owner] {
        self.meta.as_ref().map_or(&[], |meta| &meta.owner_references)
    }

    fn is_terminating(&self) -> bool {
        self.meta.as_ref().is_some_and(Meta::is_terminating)
    }
}

impl Incident {
    /// Names all that is lost or in danger if the steps that are still planned are written over `live`.
    ///
    /// # Errors
    /// If a temporary file cannot be read.
    pub fn check_result(&self, plan: &Plan<'_>, live: &State) -> Result<BTreeSet<Danger>, Error> {
        let objects = self.objects_after(plan, live)?;
        let target = self.target_keys(&objects)?;
        let needed = self.needed_keys(&objects, &target);
        let replaced = plan.steps.iter().filter(|step| matches!(step.outcome, Outcome::LeftAlone));
        let copies: HashSet<&[u8]> = replaced.map(|step| step.key).collect();
        let doomed = self.doomed_keys(&objects, |key| !copies.contains(key));
        // A volume must not depend on an encrypted owner, which may be terminating or a copy.
        let doubtful = self.doomed_keys(&objects, |_| false);
        let is_near = self.nearness(&target);
        // An encrypted volume hides its claim, so it counts unless a claim elsewhere names it.
        let far = objects.keys().copied().filter(|key| !is_near(key)).collect();
        let far_volumes = self.needed_keys(&objects, &far);
        let mut dangers =
            BTreeSet::from_iter(plan.steps.iter().filter_map(|it| self.left_out(it, &objects)));
        let changed = plan.steps.iter().filter(|step| step.is_changed_object());
        let changed: HashSet<&[u8]> = changed.map(|step| step.key).collect();
        for (key, &revision) in self.changed_at.iter().filter(|(key, _)| changed.contains(&key[..]))
        {
            dangers.insert(self.changed(key, revision)?);
        }
        for (&key, object) in &objects {
            let resource = self.registry.path(key).resource;
            let name = || self.registry.object_name(key);
            let claim_ref = object.volume.as_ref().map(|volume| &volume.spec.claim_ref);
            let claim_key = claim_ref.map(|it| self.registry.key(CLAIMS, &it.namespace, &it.name));
            let matters = target.contains(key)
                || needed.contains(key)
                || claim_key.as_deref().is_some_and(|it| target.contains(it));
            if object.is_terminating()
                && resource != PODS
                && !changed.contains(key)
                && (matters || self.is_newly_marked(key)?)
            {
                dangers.insert(if self.registry.is_definition(key) {
                    Danger::TerminatingDefinition(name())
                } else {
                    Danger::Terminating(name())
                });
            }
            if object.meta.is_none()
                && target.contains(key)
                && self.has_write_of_deletion(key, live)
            {
                dangers.insert(Danger::MayBeMarked { object: name(), moment: self.past.revision });
            }
            let may_be_marked = resource == CLAIMS
                && object.meta.is_none()
                && live.slot(key).is_some_and(|slot| slot.revision > self.past.revision);
            let may_matter = may_be_marked && is_near(key)
                || claim_key.as_deref().is_some_and(&is_near)
                || resource == VOLUMES && object.volume.is_none() && !far_volumes.contains(key);
            if !matters && !may_matter {
                continue;
            }
            let claim_key = claim_key.filter(|key| !doubtful.contains(&key[..]));
            let claim = claim_key.and_then(|key| objects.get(&key[..])?.meta.as_ref());
            dangers.extend(match (resource, &object.volume) {
                (VOLUMES, None) => Some(Danger::UnreadableVolume(self.registry.name(key))),
                (VOLUMES, Some(volume)) if volume.may_be_destroyed(claim) => {
                    Some(Danger::Volume(self.registry.name(key)))
                }
                (CLAIMS, _) if object.meta.is_none() => Some(Danger::UnreadableClaim(name())),
                (CLAIMS | SECRETS | VOLUMES, _)
                    if doomed.contains(key) && !object.is_terminating() =>
                {
                    Some(Danger::Orphan(name()))
                }
                _ => None,
            });
        }
        Ok(dangers)
    }

    /// Returns whether the target may own a claim. A claim that is gone or encrypted shows no owner.
    fn nearness(&self, target: &BTreeSet<&[u8]>) -> impl Fn(&[u8]) -> bool {
        let mut namespaces: HashSet<Vec<u8>> = HashSet::new();
        let mut may_own_any = false;
        for key in target {
            match self.registry.namespace_of(key) {
                Some(namespace) => _ = namespaces.insert(namespace),
                None if self.registry.is_namespace(key) => _ = namespaces.insert(key.to_vec()),
                None => may_own_any |= self.registry.path(key).resource != VOLUMES,
            }
        }
        move |key| {
            may_own_any
                || self.registry.namespace_of(key).is_some_and(|it| namespaces.contains(&it))
        }
    }

    fn objects_after<'a>(&self, plan: &Plan<'a>, live: &'a State) -> Result<Objects<'a>, Error> {
        let present = live.entries().map(|(key, slot)| (key, live.read(slot)));
        let planned = plan.planned_objects().map(|step| (step.key, plan.value_of(step)));
        let mut objects = Objects::new();
        for (key, pair) in present.chain(planned) {
            let value = pair?.value;
            let mut object = Object { meta: Meta::of(&value), claim: None, volume: None };
            match self.registry.path(key).resource {
                CLAIMS => object.claim = decode(&value),
                VOLUMES => object.volume = decode(&value),
                _ => {}
            }
            objects.insert(key, object);
        }
        Ok(objects)
    }

    /// The keys of the target, including contents and dependents that are younger than the moment.
    fn target_keys<'a>(&'a self, objects: &Objects<'a>) -> Result<BTreeSet<&'a [u8]>, Error> {
        let mut target = self.selected_keys()?;
        loop {
            let metas = target.iter().filter_map(|key| objects.get(key)?.meta.as_ref());
            let uids: HashSet<&str> = metas.map(|meta| &*meta.uid).collect();
            let count_before = target.len();
            for (&key, object) in objects {
                if self.registry.places_of(key).any(|place| target.contains(&place[..]))
                    || object.owners().iter().any(|owner| uids.contains(&*owner.uid))
                {
                    target.insert(key);
                }
            }
            if target.len() == count_before {
                return Ok(target);
            }
        }
    }

    /// The definitions and volumes of the target's objects.
    fn needed_keys(&self, objects: &Objects<'_>, target: &BTreeSet<&[u8]>) -> HashSet<Vec<u8>> {
        let mut needed = HashSet::new();
        for key in target {
            needed.insert(self.registry.definition_of(key));
            if let Some(Object { claim: Some(claim), .. }) = objects.get(key) {
                needed.insert(self.registry.cluster_scoped_key(VOLUMES, &claim.spec.volume_name));
            }
        }
        needed
    }

    /// The objects that Kubernetes will delete: each is terminating, or loses its namespace, its
    /// definition or all its owners. An encrypted object counts as an owner only if it `is_trusted`.
    fn doomed_keys<'a>(
        &self,
        objects: &Objects<'a>,
        is_trusted: impl Fn(&[u8]) -> bool,
    ) -> HashSet<&'a [u8]> {
        let mut doomed: HashSet<&[u8]> = HashSet::new();
        loop {
            let mut uids: HashSet<&str> = HashSet::new();
            // An encrypted object hides its UID. Its resource or group, and its name, stand for it.
            let mut hidden: HashSet<(&str, Option<&str>, &str)> = HashSet::new();
            for (key, object) in objects.iter().filter(|(key, _)| !doomed.contains(*key)) {
                let path = self.registry.path(key);
                match &object.meta {
                    Some(meta) => uids.insert(&meta.uid),
                    None if !is_trusted(key) => continue,
                    None => {
                        hidden.insert((first_segment(path.resource), path.namespace, path.name))
                    }
                };
            }
            let stays = |owner: &Owner, scope: Option<&str>| {
                uids.contains(&*owner.uid)
                    || hidden.contains(&(first_segment(&owner.api_version), scope, &*owner.name))
                    || hidden.contains(&(
                        first_segment(&resource_of(&owner.kind)),
                        scope,
                        &*owner.name,
                    ))
            };
            let count_before = doomed.len();
            for (&key, object) in objects {
                let owners = object.owners();
                let namespace = self.registry.path(key).namespace;
                let is_orphan = !owners.is_empty()
                    && !owners.iter().any(|it| stays(it, namespace) || stays(it, None));
                let loses_place = self.registry.places_of(key).any(|it| doomed.contains(&it[..]));
                if object.is_terminating() || is_orphan || loses_place {
                    doomed.insert(key);
                }
            }
            if doomed.len() == count_before {
                return doomed;
            }
        }
    }

    /// Whether an object's current value is a change that was written during the subjects' deletion.
    fn has_write_of_deletion(&self, key: &[u8], live: &State) -> bool {
        let Some(&changed_at) = self.changed_at.get(key) else { return false };
        let is_current = live.slot(key).is_some_and(|slot| slot.revision == changed_at);
        !self.is_chosen && is_current && changed_at <= self.end
    }

    /// Whether a terminating object is a definition or a volume that was marked after the moment.
    fn is_newly_marked(&self, key: &[u8]) -> Result<bool, Error> {
        let holds_data =
            self.registry.is_definition(key) || self.registry.path(key).resource == VOLUMES;
        Ok(holds_data && !self.past.get(key)?.as_ref().is_some_and(is_terminating))
    }

    /// Names an object that is left out because it was written after the moment.
    fn changed(&self, key: &[u8], revision: i64) -> Result<Danger, Error> {
        let object = self.registry.object_name(key);
        if self.past.get(key)?.is_some_and(|old| Meta::of(&old.value).is_none()) {
            return Ok(Danger::MayBeChanged { object, moment: self.past.revision, revision });
        }
        let is_inner = !self.registry.is_namespace(key) && !self.registry.is_definition(key);
        Ok(Danger::Changed { is_inner, object, revision })
    }

    /// Names a subject, claim or Secret that was alive at the moment, and does not come back.
    fn left_out(&self, step: &Step<'_>, objects: &Objects<'_>) -> Option<Danger> {
        let is_hidden = objects.get(step.key).is_some_and(|object| object.meta.is_none());
        let resource = self.registry.path(step.key).resource;
        if ![CLAIMS, SECRETS].contains(&resource) && !self.is_subject(step.key) {
            return None;
        }
        let name = self.registry.object_name(step.key);
        let is_place =
            self.registry.is_namespace(step.key) || self.registry.is_definition(step.key);
        match step.outcome {
            Outcome::Planned | Outcome::Done | Outcome::Omitted(Omission::WasTerminating) => None,
            // `Self::changed` names it.
            Outcome::Omitted(Omission::Changed) => None,
            // The contents return into a new namespace or definition.
            Outcome::LeftAlone if is_place => None,
            Outcome::LeftAlone if resource == CLAIMS => Some(Danger::CopyOfClaim(name)),
            Outcome::LeftAlone if is_hidden => Some(Danger::MayBeCopy(name)),
            Outcome::LeftAlone => Some(Danger::Copy(name)),
            Outcome::Omitted(Omission::DeletedAgain) | Outcome::Undone => {
                Some(Danger::DeletedAgain(name))
            }
            Outcome::Omitted(Omission::Orphan) => Some(Danger::Orphan(name)),
            _ => Some(Danger::LeftOut(name)),
        }
    }
}

impl Step<'_> {
    /// Whether this Kubernetes object is left out because it was edited after the moment.
    pub fn is_changed_object(&self) -> bool {
        matches!(self.outcome, Outcome::Omitted(Omission::Changed))
    }
}

fn first_segment(path: &str) -> &str {
    path.split('/').next().unwrap_or_default()
}
