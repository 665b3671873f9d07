//! Chooses the objects that come back with a namespace or a definition. Nothing else does: an object outside of
//! them, such as a role binding, may have been deleted for a good reason.

use std::collections::{BTreeMap, BTreeSet, HashMap};

use super::object::{Meta, Owner, encryption_prefix};
use super::registry::NAMESPACES;
use super::{Incident, Refusal, Subject, Warning};
use crate::state::Slot;
use crate::{Action, Cluster, Error, Outcome, Plan, Step};

/// Why a missing object does not come back.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Omission {
    /// The key has a lease, as events do.
    Leased,
    /// A controller owns this Pod, and replaces it.
    OwnedPod,
    /// After the incident, the key was created and then deleted once more.
    DeletedAgain,
    /// The object's namespace, its definition, or each of its owners stays missing. It would be deleted again, and a
    /// later undelete would then skip it.
    Orphan,
}

/// An object as it was before the incident.
struct Object<'a> {
    key: &'a [u8],
    slot: Slot,
    meta: Option<Meta>,
    is_encrypted: bool,
    /// The positions of the objects that name this object as an owner.
    dependents: Vec<usize>,
}

impl Object<'_> {
    fn owners(&self) -> &[Owner] {
        self.meta.as_ref().map_or(&[], |meta| &meta.owner_references)
    }
}

impl Incident {
    /// Plans to recreate what vanished with the subject. Writes nothing.
    ///
    /// # Errors
    /// If a temporary file cannot be read, or if Kubernetes would delete the recreated subject as an orphan.
    pub async fn plan<'a>(
        &'a self,
        cluster: &'a Cluster,
    ) -> Result<(Plan<'a>, Vec<Warning>), Error> {
        let objects = self.objects()?;
        let (selected, mut warnings) = self.select(&objects)?;
        let mut outcomes: BTreeMap<usize, Outcome> = BTreeMap::new();
        for position in selected {
            outcomes.extend(self.outcome(&objects[position])?.map(|it| (position, it)));
        }
        self.omit_orphans(&objects, &mut outcomes)?;
        let step = |(position, outcome): (usize, Outcome)| {
            let Object { key, slot, .. } = objects[position];
            let (action, revision) = (Action::Recreate, slot.revision);
            Step { key, action, outcome, revision, time: None, value: Some(slot), guard: 0 }
        };
        let steps: Vec<Step<'a>> = outcomes.into_iter().map(step).collect();
        warnings.extend(self.earlier_deletions.warning(self)?);
        warnings.extend(self.warnings(&steps)?);
        let mut plan = Plan::with_steps(cluster, steps, &self.past).await?;
        plan.registry = self.registry.clone();
        Ok((plan, warnings))
    }

    /// In the order of their keys.
    fn objects(&self) -> Result<Vec<Object<'_>>, Error> {
        let mut objects: Vec<Object<'_>> = Vec::new();
        for (key, slot) in self.past.entries() {
            let value = self.past.read(slot)?.value;
            let (meta, is_encrypted) = (Meta::of(&value), encryption_prefix(&value).is_some());
            objects.push(Object { key, slot, meta, is_encrypted, dependents: Vec::new() });
        }
        objects.sort_unstable_by_key(|object| object.key);
        let mut by_uid: HashMap<&str, usize> = HashMap::new();
        // The UID of an encrypted custom object is unknown, so its group, namespace and name stand for it.
        let mut by_name: HashMap<(&str, Option<&str>, &str), usize> = HashMap::new();
        for (position, object) in objects.iter().enumerate() {
            let path = self.registry.path(object.key);
            if let Some(meta) = &object.meta {
                by_uid.insert(&meta.uid, position);
            } else if let Some((group, _)) = path.resource.split_once('/')
                && self.belongs_to_subject(object.key)
            {
                by_name.insert((group, path.namespace, path.name), position);
            }
        }
        let mut edges: Vec<(usize, usize)> = Vec::new();
        for (position, object) in objects.iter().enumerate() {
            for owner in object.owners() {
                let group = owner.api_version.split('/').next().unwrap_or_default();
                let mut scopes = [self.registry.path(object.key).namespace, None].into_iter();
                let named = scopes.find_map(|scope| by_name.get(&(group, scope, &owner.name)));
                edges.extend(by_uid.get(&*owner.uid).or(named).map(|owner| (*owner, position)));
            }
        }
        edges.into_iter().for_each(|(owner, dependent)| objects[owner].dependents.push(dependent));
        Ok(objects)
    }

    /// Whether the object is in the namespace, or of the definition's kind.
    pub(super) fn belongs_to_subject(&self, key: &[u8]) -> bool {
        match &self.subject {
            Subject::Namespace(name) => self.registry.path(key).namespace == Some(name),
            Subject::Definition(name) => self.registry.kind(key) == *name,
        }
    }

    /// The positions of the subject, its contents and, for a definition, their dependents.
    fn select(&self, objects: &[Object<'_>]) -> Result<(BTreeSet<usize>, Vec<Warning>), Error> {
        let subject = self.subject.key(&self.registry);
        let mut selected: BTreeSet<usize> = (0..objects.len())
            .filter(|it| objects[*it].key == subject || self.belongs_to_subject(objects[*it].key))
            .collect();
        let mut warnings: Vec<Warning> = Vec::new();
        if matches!(self.subject, Subject::Namespace(_)) {
            return Ok((selected, warnings));
        }
        let (mut pending, mut survivors): (Vec<usize>, usize) =
            (Vec::from_iter(selected.clone()), 0);
        while let Some(object) = pending.pop().map(|position| &objects[position]) {
            let (live, path) = (self.current.get(object.key)?, self.registry.path(object.key));
            if live.is_none() && path.resource == NAMESPACES {
                warnings.push(Warning::EmptyNamespace(path.name.to_owned()));
            }
            if live.is_none() && object.key != subject && self.registry.is_definition(object.key) {
                warnings.push(Warning::EmptyDefinition(path.name.to_owned()));
            }
            if live.is_some_and(|it| it.create_revision <= self.past.revision) {
                survivors += 1;
            } else {
                pending.extend(object.dependents.iter().filter(|it| selected.insert(**it)));
            }
        }
        warnings.extend((survivors > 0).then_some(Warning::Survivors(survivors)));
        warnings.extend(self.unknown_dependents(objects, &selected));
        Ok((selected, warnings))
    }

    /// Names the missing objects that may be dependents too, but whose chain of owners is encrypted.
    fn unknown_dependents(
        &self,
        objects: &[Object<'_>],
        selected: &BTreeSet<usize>,
    ) -> Vec<Warning> {
        let mut warnings: Vec<Warning> = Vec::new();
        let mut unknown: BTreeSet<(Option<&str>, &str)> = BTreeSet::new();
        for (position, Object { key, slot, is_encrypted, .. }) in objects.iter().enumerate() {
            let is_missing = slot.lease == 0 && self.current.slot(key).is_none();
            if *is_encrypted && is_missing && !selected.contains(&position) {
                let path = self.registry.path(key);
                unknown.insert((path.namespace, path.name));
                let (key, revision) = (String::from_utf8_lossy(key).into(), self.past.revision);
                warnings.push(Warning::UnknownOwner { key, revision });
            }
        }
        for (position, object) in objects.iter().enumerate() {
            let namespace = self.registry.path(object.key).namespace;
            if object.owners().iter().any(|it| unknown.contains(&(namespace, it.name.as_str())))
                && self.current.slot(object.key).is_none()
                && !selected.contains(&position)
            {
                warnings.push(Warning::EncryptedOwner(String::from_utf8_lossy(object.key).into()));
            }
        }
        warnings
    }

    /// `None` for an object that exists.
    fn outcome(&self, object: &Object<'_>) -> Result<Option<Outcome>, Error> {
        if self.current.slot(object.key).is_some() {
            return Ok((!self.is_still_live(object)?).then_some(Outcome::LeftAlone));
        }

        let is_controlled = object.meta.as_ref().is_some_and(Meta::is_controlled);
        Ok(Some(if object.slot.lease != 0 {
            Outcome::Omitted(Omission::Leased)
        } else if is_controlled && self.registry.path(object.key).resource == "pods" {
            Outcome::Omitted(Omission::OwnedPod)
        } else if self.recreated.contains(object.key) {
            Outcome::Omitted(Omission::DeletedAgain)
        } else {
            Outcome::Planned
        }))
    }

    /// Whether the key exists, and is not known to have another UID.
    fn is_still_live(&self, object: &Object<'_>) -> Result<bool, Error> {
        let Some(live) = self.current.get(object.key)? else { return Ok(false) };
        Ok(Meta::of(&live.value).zip(object.meta.as_ref()).is_none_or(|(a, b)| a.uid == b.uid))
    }

    /// Whether the object has owners, and all are gone. Searches `current`, because an owner that was
    /// deleted before the object is missing from `past`.
    fn has_lost_owners(&self, object: &Object<'_>) -> Result<bool, Error> {
        for owner in object.owners() {
            for (key, slot) in self.current.entries() {
                // Namespaces and definitions are cluster-scoped, so their owners are too.
                let path = self.registry.path(key);
                if path.namespace.is_none()
                    && path.name == owner.name
                    && Meta::of(&self.current.read(slot)?.value)
                        .is_none_or(|it| it.uid == owner.uid)
                {
                    return Ok(false);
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
        let stays_missing = |key: Vec<u8>| {
            let found = objects.binary_search_by_key(&&key[..], |object| object.key);
            found.is_ok_and(|position| !is_planned(position)) && self.current.slot(&key).is_none()
        };
        let mut gone: Vec<usize> = Vec::new();
        for (position, object) in objects.iter().enumerate() {
            let is_gone = if is_planned(position) {
                stays_missing(self.registry.definition_of(object.key))
                    || self.registry.namespace_of(object.key).is_some_and(stays_missing)
            } else {
                !object.dependents.is_empty() && !self.is_still_live(object)?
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
        let subject = self.subject.key(&self.registry);
        if let Ok(position) = objects.binary_search_by_key(&&subject[..], |object| object.key)
            && is_planned(position)
            && (seen.contains(&position) || self.has_lost_owners(&objects[position])?)
        {
            return Err(Error::Kubernetes(self.subject.clone(), Refusal::Orphan));
        }
        outcomes.extend(seen.into_iter().map(|it| (it, Outcome::Omitted(Omission::Orphan))));
        Ok(())
    }
}
