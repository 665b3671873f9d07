//! Chooses the objects that come back with the subjects. Nothing else does: an object outside of them, such as
//! a role binding, may have been deleted for a good reason.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use super::object::{Meta, Owner, is_same_object, is_terminating};
use super::registry::PODS;
use super::subject::resource_of;
use super::{Danger, Incident, Refusal, Subject, Warning};
use crate::state::Slot;
use crate::{Action, Cluster, Error, Outcome, Plan, Step};

/// Why a missing or terminating object does not come back.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Omission {
    /// The key has a lease, as events do.
    Leased,
    /// A controller owns this Pod, and replaces it.
    OwnedPod,
    /// The Pod is terminating, so its containers are being stopped.
    TerminatingPod,
    /// The value is marked for deletion.
    WasTerminating,
    /// After the incident, the object was brought back and then deleted once more.
    DeletedAgain,
    /// The object was edited after the moment, which the user has not chosen.
    Changed,
    /// The object's namespace, its definition, or each of its owners stays missing. It would be deleted again, and a
    /// later undelete would then skip it.
    Orphan,
}

/// What has become of an object since the moment.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Fate {
    Alive,
    /// It has changed, and cannot be decoded.
    Hidden,
    Terminating,
    Missing,
    /// Another object has its key.
    Replaced,
}

/// An object as it was at the moment.
struct Object<'a> {
    key: &'a [u8],
    slot: Slot,
    meta: Option<Meta>,
    /// The positions of the objects that name this object as an owner.
    dependents: Vec<usize>,
}

impl Object<'_> {
    fn owners(&self) -> &[Owner] {
        self.meta.as_ref().map_or(&[], |meta| &meta.owner_references)
    }

    fn key_text(&self) -> String {
        String::from_utf8_lossy(self.key).into_owned()
    }
}

/// `objects` are in the order of their keys.
fn position_of(objects: &[Object<'_>], key: &[u8]) -> Option<usize> {
    objects.binary_search_by_key(&key, |object| object.key).ok()
}

impl Incident {
    /// Plans to bring back the objects of the subjects. Writes nothing.
    ///
    /// # Errors
    /// If a temporary file cannot be read, or if Kubernetes would delete a recreated subject as an orphan.
    pub async fn plan<'a>(
        &'a self,
        cluster: &'a Cluster,
    ) -> Result<(Plan<'a>, BTreeSet<Warning>), Error> {
        let objects = self.objects()?;
        let mut warnings: BTreeSet<Warning> = self.warnings.iter().cloned().collect();
        let mut outcomes: BTreeMap<usize, Outcome> = BTreeMap::new();
        let selected = self.select(&objects);
        warnings.extend(self.unknown_owners(&objects, &selected));
        warnings.extend(self.missing_outside(&objects, &selected));
        for position in selected {
            let object = &objects[position];
            let fate = self.fate(object)?;
            let outcome = self.outcome(object, fate);
            warnings.extend(self.warning(object, fate, outcome.as_ref()));
            outcomes.extend(outcome.map(|outcome| (position, outcome)));
        }
        self.omit_orphans(&objects, &mut outcomes)?;
        let mut steps: Vec<Step<'a>> = Vec::new();
        for (position, outcome) in outcomes {
            let Object { key, slot, .. } = objects[position];
            if let (Outcome::Planned, Some(&revision)) = (&outcome, self.changed_at.get(key)) {
                warnings.insert(Warning::OlderContent {
                    object: self.registry.object_name(key),
                    revision,
                });
            }
            let live = self.current.slot(key);
            let is_marked = live.is_some() && !matches!(outcome, Outcome::LeftAlone);
            let action = if is_marked { Action::Overwrite } else { Action::Recreate };
            let guard = live.map_or(0, |live| live.revision);
            steps.push(Step { action, guard, ..Step::recreate(key, slot, outcome) });
        }
        let mut plan = Plan::with_steps(cluster, steps, &self.past).await?;
        plan.registry = self.registry.clone();
        warnings.extend(plan.check_objects(&self.current).await?);
        for danger in self.check_result(&plan, &self.current)? {
            if let Danger::Volume(volume) = &danger {
                warnings.remove(&Warning::VolumeReleased(volume.clone()));
            }
            if let Danger::MayBeMarked { object, .. } = &danger {
                warnings.remove(&Warning::MayBeTerminating(object.key.clone()));
            }
            warnings.insert(Warning::Danger(danger));
        }
        Ok((plan, warnings))
    }

    /// The keys of the moment that belong to the subjects.
    pub(super) fn selected_keys(&self) -> Result<BTreeSet<&[u8]>, Error> {
        let objects = self.objects()?;
        Ok(self.select(&objects).into_iter().map(|position| objects[position].key).collect())
    }

    /// In the order of their keys.
    fn objects(&self) -> Result<Vec<Object<'_>>, Error> {
        let mut objects: Vec<Object<'_>> = Vec::new();
        for (key, slot) in self.past.entries() {
            let meta = Meta::of(&self.past.read(slot)?.value);
            objects.push(Object { key, slot, meta, dependents: Vec::new() });
        }
        objects.sort_unstable_by_key(|object| object.key);
        let mut by_uid: HashMap<&str, usize> = HashMap::new();
        // The UID of an encrypted object is unknown. Its namespace and name stand for it, with its resource, or
        // for a custom object with its group.
        let mut by_name: HashMap<(&str, Option<&str>, &str), usize> = HashMap::new();
        for (position, object) in objects.iter().enumerate() {
            let path = self.registry.path(object.key);
            if let Some(meta) = &object.meta {
                by_uid.insert(&meta.uid, position);
            } else if self.is_covered(object.key) {
                let group = path.resource.split('/').next().unwrap_or_default();
                by_name.insert((group, path.namespace, path.name), position);
            }
        }
        let mut edges: Vec<(usize, usize)> = Vec::new();
        for (position, object) in objects.iter().enumerate() {
            let namespace = self.registry.path(object.key).namespace;
            for owner in object.owners() {
                let group = owner.api_version.split('/').next().unwrap_or_default();
                let resource = resource_of(&owner.kind);
                let mut places =
                    [(group, namespace), (group, None), (&resource, namespace)].into_iter();
                let named = places
                    .find_map(|(group, scope)| by_name.get(&(group, scope, &owner.name)).copied());
                edges.extend(
                    by_uid.get(&*owner.uid).copied().or(named).map(|owner| (owner, position)),
                );
            }
        }
        for (owner, dependent) in edges {
            objects[owner].dependents.push(dependent);
        }
        Ok(objects)
    }

    fn is_covered(&self, key: &[u8]) -> bool {
        self.subjects.iter().any(|subject| subject.covers(&self.registry, key))
    }

    pub(super) fn is_subject(&self, key: &[u8]) -> bool {
        self.subjects.iter().any(|subject| subject.key(&self.registry) == key)
    }

    /// The positions of the subjects, their contents and, except for a namespace, their dependents.
    fn select(&self, objects: &[Object<'_>]) -> BTreeSet<usize> {
        let covered = |subject: &Subject| -> Vec<usize> {
            (0..objects.len())
                .filter(|it| subject.covers(&self.registry, objects[*it].key))
                .collect()
        };
        let (namespaces, owners): (Vec<&Subject>, Vec<&Subject>) =
            self.subjects.iter().partition(|subject| matches!(subject, Subject::Namespace(_)));
        let mut pending: Vec<usize> = owners.into_iter().flat_map(covered).collect();
        let mut selected: BTreeSet<usize> = pending.iter().copied().collect();
        while let Some(object) = pending.pop().map(|position| &objects[position]) {
            pending.extend(object.dependents.iter().filter(|it| selected.insert(**it)));
        }
        selected.extend(namespaces.into_iter().flat_map(covered));
        selected
    }

    /// The objects that are missing, are not selected, and have no lease.
    fn other_missing<'a, 'b>(
        &self,
        objects: &'a [Object<'b>],
        selected: &BTreeSet<usize>,
    ) -> impl Iterator<Item = &'a Object<'b>> {
        let others = (0..objects.len()).filter(|it| !selected.contains(it)).map(|it| &objects[it]);
        others.filter(|object| object.slot.lease == 0 && self.current.slot(object.key).is_none())
    }

    /// Names the missing objects that may be dependents of a subject, but cannot be decoded.
    fn unknown_owners(&self, objects: &[Object<'_>], selected: &BTreeSet<usize>) -> Vec<Warning> {
        let may_own = |subject: &Subject, key: &[u8]| match subject {
            Subject::Namespace(_) => false,
            Subject::Object { namespace: Some(own), .. } => {
                self.registry.path(key).namespace == Some(own)
            }
            Subject::Object { .. } | Subject::Definition(_) => true,
        };
        let hidden = self.other_missing(objects, selected).filter(|object| object.meta.is_none());
        let candidates =
            hidden.filter(|object| self.subjects.iter().any(|it| may_own(it, object.key)));
        candidates
            .map(|object| Warning::UnknownOwner(self.registry.object_name(object.key)))
            .collect()
    }

    /// Names the missing objects of the whole cluster that are often installed together with a namespace.
    fn missing_outside(
        &self,
        objects: &[Object<'_>],
        selected: &BTreeSet<usize>,
    ) -> Option<Warning> {
        let mut names = Vec::new();
        for object in self.other_missing(objects, selected) {
            let path = self.registry.path(object.key);
            let manager =
                object.meta.as_ref().and_then(|it| it.labels.get("app.kubernetes.io/managed-by"));
            let is_installed = manager.is_some()
                || self.registry.is_permission(object.key)
                || self.registry.is_definition(object.key);
            if path.namespace.is_none() && is_installed {
                names.push(format!("{}/{}", self.registry.kind(object.key), path.name));
            }
        }
        let has_namespace = self.subjects.iter().any(|it| matches!(it, Subject::Namespace(_)));
        (has_namespace && !names.is_empty()).then_some(Warning::Outside(names))
    }

    fn fate(&self, object: &Object<'_>) -> Result<Fate, Error> {
        let Some(live) = self.current.get(object.key)? else { return Ok(Fate::Missing) };
        let old = self.past.read(object.slot)?;
        if is_same_object(&old, &live) {
            return Ok(if is_terminating(&live) { Fate::Terminating } else { Fate::Alive });
        }
        let is_hidden = object.meta.is_none() || Meta::of(&live.value).is_none();
        let is_same_key = live.create_revision == old.create_revision
            || self.restored_at.get(object.key) == Some(&live.create_revision);
        Ok(if is_hidden && is_same_key { Fate::Hidden } else { Fate::Replaced })
    }

    /// `None` for an object that needs nothing.
    fn outcome(&self, object: &Object<'_>, fate: Fate) -> Option<Outcome> {
        let is_pod = self.registry.path(object.key).resource == PODS;
        let has_meta = |condition: fn(&Meta) -> bool| object.meta.as_ref().is_some_and(condition);
        let is_deleted_again = self.restored_at.get(object.key).is_some_and(|at| *at > self.end);
        let is_changed = !self.is_chosen && self.changed_at.contains_key(object.key);
        let omission = match fate {
            Fate::Alive | Fate::Hidden => return None,
            Fate::Replaced => return Some(Outcome::LeftAlone),
            _ if object.slot.lease != 0 => Omission::Leased,
            _ if is_pod && has_meta(Meta::is_controlled) => Omission::OwnedPod,
            _ if has_meta(Meta::is_terminating) => Omission::WasTerminating,
            Fate::Terminating if is_pod => Omission::TerminatingPod,
            _ if is_deleted_again => Omission::DeletedAgain,
            _ if is_changed => Omission::Changed,
            Fate::Missing | Fate::Terminating => return Some(Outcome::Planned),
        };
        Some(Outcome::Omitted(omission))
    }

    fn warning(
        &self,
        object: &Object<'_>,
        fate: Fate,
        outcome: Option<&Outcome>,
    ) -> Option<Warning> {
        let path = self.registry.path(object.key);
        let is_subject = self.is_subject(object.key);
        let is_namespace = self.registry.is_namespace(object.key);
        let is_definition = self.registry.is_definition(object.key);
        match outcome {
            None if fate == Fate::Hidden => Some(Warning::MayBeTerminating(object.key_text())),
            Some(Outcome::Planned) if is_namespace && !is_subject => {
                Some(Warning::EmptyNamespace(path.name.to_owned()))
            }
            Some(Outcome::Planned) if is_definition && !is_subject => {
                Some(Warning::EmptyDefinition(path.name.to_owned()))
            }
            Some(Outcome::Planned) => {
                let policy = self.old_policies.get(object.key)?.clone();
                Some(Warning::GetsRetain { volume: path.name.to_owned(), policy })
            }
            _ => None,
        }
    }

    /// Whether the object has owners, and none of them existed at the moment or exists now.
    fn has_lost_owners(&self, object: &Object<'_>) -> Result<bool, Error> {
        let namespace = self.registry.path(object.key).namespace;
        for owner in object.owners() {
            for state in [&self.past, &self.current] {
                for (key, slot) in state.entries() {
                    let path = self.registry.path(key);
                    if (path.namespace.is_none() || path.namespace == namespace)
                        && path.name == owner.name
                        && key != object.key
                        && Meta::of(&state.read(slot)?.value).is_none_or(|it| it.uid == owner.uid)
                    {
                        return Ok(false);
                    }
                }
            }
        }
        Ok(!object.owners().is_empty())
    }

    fn omit_orphans(
        &self,
        objects: &[Object<'_>],
        outcomes: &mut BTreeMap<usize, Outcome>,
    ) -> Result<(), Error> {
        let is_planned =
            |position: usize| matches!(outcomes.get(&position), Some(Outcome::Planned));
        // The namespaces and definitions that stay missing or terminating.
        let mut deleted_places: BTreeSet<&[u8]> = BTreeSet::new();
        for (position, Object { key, .. }) in objects.iter().enumerate() {
            if (self.registry.is_namespace(key) || self.registry.is_definition(key))
                && !is_planned(position)
                && self.current.get(key)?.is_none_or(|live| is_terminating(&live))
            {
                deleted_places.insert(key);
            }
        }
        // The final check names a changed subject, and the subjects that have to wait for it.
        let is_changed = |subject: &Subject| {
            let position = position_of(objects, &subject.key(&self.registry));
            matches!(
                position.and_then(|it| outcomes.get(&it)),
                Some(Outcome::Omitted(Omission::Changed))
            )
        };
        let checked_subjects =
            if self.subjects.iter().any(is_changed) { &[] } else { &self.subjects[..] };
        // A copy of a subject that is terminating would take the restored objects with it.
        for subject in checked_subjects {
            let key = subject.key(&self.registry);
            if deleted_places.contains(&key[..]) && self.current.slot(&key).is_some() {
                return Err(Error::Kubernetes(subject.clone(), Refusal::TerminatingCopy));
            }
        }
        let mut gone: Vec<usize> = Vec::new();
        for (position, object) in objects.iter().enumerate() {
            let is_gone = if is_planned(position) {
                self.registry.places_of(object.key).any(|place| deleted_places.contains(&place[..]))
            } else {
                !object.dependents.is_empty()
                    && !matches!(self.fate(object)?, Fate::Alive | Fate::Hidden)
            };
            gone.extend(is_gone.then_some(position));
        }
        let mut seen: BTreeSet<usize> = gone.iter().copied().collect();
        let mut owners_left: Vec<usize> = objects.iter().map(|it| it.owners().len()).collect();
        while let Some(position) = gone.pop() {
            for &dependent in &objects[position].dependents {
                owners_left[dependent] -= 1;
                if owners_left[dependent] == 0 && is_planned(dependent) && seen.insert(dependent) {
                    gone.push(dependent);
                }
            }
        }
        seen.retain(|position| is_planned(*position));
        for subject in checked_subjects {
            if let Some(position) = position_of(objects, &subject.key(&self.registry))
                && is_planned(position)
                && (seen.contains(&position) || self.has_lost_owners(&objects[position])?)
            {
                return Err(Error::Kubernetes(subject.clone(), Refusal::Orphan));
            }
        }
        outcomes.extend(seen.into_iter().map(|it| (it, Outcome::Omitted(Omission::Orphan))));
        Ok(())
    }
}
