//! Groups the deletions in a namespace, or of a kind, into bursts. The revision before a burst is a moment to
//! go back to. Deletions may have been intended, so the user chooses.

use std::collections::{BTreeMap, BTreeSet, HashMap, HashSet};
use std::fmt;

use castd_proto::mvccpb::KeyValue;

use super::content::Content;
use super::history::Times;
use super::object::{Meta, is_terminating};
use super::registry::{PODS, REMOVED_AT_ONCE, SECRETS};
use super::warnings::name_list;
use super::{Registry, Subject};
use crate::{Error, State, Timestamp};

/// Deletions with more revisions between them do not count as one burst.
const GAP_REVISIONS_MAX: i64 = 500;
/// A listing has only this many of the newest bursts.
const LISTED_MAX: usize = 20;
/// Resources that Kubernetes routinely deletes by itself.
const SHORT_LIVED: [&str; 2] = ["events", "leases"];
const ENDPOINTS: &str = "services/endpoints";
/// The label of the Endpoints that a controller writes, since Kubernetes 1.33.
const ENDPOINTS_MANAGER: &str = "endpoints.kubernetes.io/managed-by";
/// The start of the names of the Secrets in which Helm keeps its releases.
const HELM_RELEASE: &str = "sh.helm.release.";

type Key = Box<[u8]>;

/// Deletions that seem to have one cause.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Burst {
    /// The revision before the burst.
    pub(super) before: i64,
    last: i64,
    time: Option<Timestamp>,
    pub(super) kinds: BTreeSet<String>,
    /// Each as `KIND/NAME`, in the order of their deletion.
    names: Vec<String>,
}

impl Burst {
    /// Whether a deletion at this revision would belong to the burst.
    pub(super) fn reaches(&self, revision: i64) -> bool {
        revision - self.last <= GAP_REVISIONS_MAX
    }
}

/// Bursts of deletions, the oldest first. Each is displayed in a new line, with its `--at`.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Bursts(pub(super) Vec<Burst>);

impl fmt::Display for Bursts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for Burst { before, time, names, .. } in &self.0[self.0.len().saturating_sub(LISTED_MAX)..]
        {
            write!(f, "\n  --at {before} is before the deletion of {}", name_list(names))?;
            if let Some(time) = time {
                write!(f, " ({time})")?;
            }
        }
        Ok(())
    }
}

/// What a change of a key means here.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Event {
    Created,
    /// The object was marked for deletion, or Helm has marked its release as uninstalling.
    Marked,
    Removed,
    /// A release of Helm was updated, and cannot be decoded.
    HiddenReleaseUpdated,
}

/// The changes of the subjects' objects.
#[derive(Debug, Default)]
pub(super) struct DeletionLog {
    events: BTreeMap<(i64, Key), Event>,
    /// The keys of a namespace that were seen with a controller. Controllers delete old Jobs and ReplicaSets, and
    /// a mistake begins with the deletion of the owner.
    controlled: HashSet<Key>,
    /// The living values of each object, by revision.
    contents: HashMap<Key, BTreeMap<i64, Content>>,
    pub(super) times: Times,
}

impl DeletionLog {
    /// Records a put or a deletion. The order of the calls does not matter.
    pub(super) fn record(&mut self, registry: &Registry, subjects: &[Subject], change: &KeyValue) {
        let Some(subject) = subjects.iter().find(|it| it.covers(registry, &change.key)) else {
            return;
        };
        let path = registry.path(&change.key);
        let meta = Meta::of(&change.value);
        if matches!(subject, Subject::Namespace(_))
            && path.namespace.is_some()
            && meta.as_ref().is_some_and(|meta| has_controller(path.resource, meta))
        {
            self.controlled.insert(change.key[..].into());
        }
        self.record_content(registry, change);
        let is_release = is_release(registry, &change.key);
        let event = match meta {
            _ if SHORT_LIVED.contains(&path.resource) => return,
            // A Pod counts when it is marked, because a tombstone does not show its controller.
            _ if change.version == 0 && path.resource == PODS => return,
            _ if change.version == 0 => Event::Removed,
            _ if change.version == 1 => Event::Created,
            Some(meta) if meta.is_terminating() || is_release && is_uninstalling(&meta) => {
                Event::Marked
            }
            None if is_release => Event::HiddenReleaseUpdated,
            _ => return,
        };
        self.events.insert((change.mod_revision, change.key[..].into()), event);
    }

    fn record_content(&mut self, registry: &Registry, pair: &KeyValue) {
        if !is_terminating(pair)
            && let Some(content) = user_content(registry, pair)
        {
            self.contents
                .entry(pair.key[..].into())
                .or_default()
                .insert(pair.mod_revision, content);
        }
    }

    /// Records the values that the changed objects had in `state`. Without them, the first write of
    /// an object counts as a change of its content.
    pub(super) fn record_state(&mut self, registry: &Registry, state: &State) -> Result<(), Error> {
        for key in Vec::from_iter(self.contents.keys().cloned()) {
            if let Some(pair) = state.get(&key)? {
                self.record_content(registry, &pair);
            }
        }
        Ok(())
    }

    /// Whether an object had another content at `moment` than before its deletion.
    fn has_changed(&self, key: &[u8], moment: i64, deleted_at: i64) -> bool {
        let content_at = |revision: i64| {
            self.contents.get(key)?.range(..=revision).next_back().map(|(_, content)| *content)
        };
        content_at(moment) != content_at(deleted_at)
    }

    /// The bursts among the deletions for which `counts` holds. It gets the revision and the key.
    /// The moment before a burst has the last content of each of its objects.
    pub(super) fn bursts(
        &self,
        registry: &Registry,
        counts: impl Fn(i64, &[u8]) -> bool,
    ) -> Bursts {
        self.group(registry, counts, |key, moment, at| self.has_changed(key, moment, at))
    }

    /// As [`Self::bursts`], but a burst goes on even if its objects are changed meanwhile.
    pub(super) fn whole_bursts(
        &self,
        registry: &Registry,
        counts: impl Fn(i64, &[u8]) -> bool,
    ) -> Bursts {
        self.group(registry, counts, |_, _, _| false)
    }

    fn group(
        &self,
        registry: &Registry,
        counts: impl Fn(i64, &[u8]) -> bool,
        has_changed: impl Fn(&[u8], i64, i64) -> bool,
    ) -> Bursts {
        let uninstalls = self.hidden_uninstalls(registry);
        let mut bursts: Vec<Burst> = Vec::new();
        let mut created: HashMap<&[u8], i64> = HashMap::new();
        let mut is_uninstalling = false;
        let mut hooks: HashSet<&[u8]> = HashSet::new();
        let mut named: HashSet<&[u8]> = HashSet::new();
        for (&(revision, ref key), &event) in &self.events {
            if is_release(registry, key) {
                is_uninstalling = event == Event::Marked || uninstalls.contains(&revision);
            }
            // Helm's hooks create and delete objects in the middle of a burst.
            if event == Event::Created && is_uninstalling {
                hooks.insert(key);
            } else if event == Event::Created {
                created.insert(key, revision);
            }
            let is_deletion =
                matches!(event, Event::Marked | Event::Removed) || uninstalls.contains(&revision);
            if !is_deletion || self.controlled.contains(key) || !counts(revision, key) {
                continue;
            }
            // An object that did not exist before a burst cannot come back from there, so it begins the next one.
            // So does an object that would come back with an older content.
            let created_at = created.get(&key[..]).copied().unwrap_or(0);
            let joins = |burst: &mut Burst| {
                let is_recent = created_at > burst.before;
                let is_changed =
                    !hooks.contains(&key[..]) && has_changed(key, burst.before, revision);
                burst.reaches(revision) && !is_recent && !is_changed
            };
            let mut burst = bursts.pop_if(joins).unwrap_or_else(|| {
                named.clear();
                let time = self.times.range(..=revision).next_back().and_then(|(_, time)| *time);
                Burst {
                    before: revision - 1,
                    last: 0,
                    time,
                    kinds: BTreeSet::new(),
                    names: Vec::new(),
                }
            });
            burst.last = revision;
            if named.insert(key) {
                let kind = registry.kind(key);
                burst.names.push(format!("{kind}/{}", registry.path(key).name));
                burst.kinds.insert(kind);
            }
            bursts.push(burst);
        }
        Bursts(bursts)
    }

    /// The revisions at which Helm has marked an encrypted release as uninstalling. That is the last update of any
    /// release in its namespace, if the release is then removed while the namespace is alive.
    fn hidden_uninstalls(&self, registry: &Registry) -> HashSet<i64> {
        let mut uninstalls = HashSet::new();
        // By the name of the namespace.
        let mut last_updates: HashMap<&str, (i64, &[u8])> = HashMap::new();
        for (&(revision, ref key), &event) in &self.events {
            let path = registry.path(key);
            let namespace = path.namespace.unwrap_or(path.name);
            if event == Event::HiddenReleaseUpdated {
                last_updates.insert(namespace, (revision, key));
            } else if registry.is_namespace(key) {
                last_updates.remove(namespace);
            } else if let Some(&(updated, release)) = last_updates.get(namespace)
                && event == Event::Removed
                && release == &key[..]
            {
                uninstalls.insert(updated);
            }
        }
        uninstalls
    }
}

/// The content of an object. `None` if it is deleted, or if Kubernetes or Helm rewrites it by itself
/// during a deletion.
pub(super) fn user_content(registry: &Registry, pair: &KeyValue) -> Option<Content> {
    if pair.version == 0 || is_release(registry, &pair.key) {
        return None;
    }
    let resource = registry.path(&pair.key).resource;
    let has_content = match Meta::of(&pair.value) {
        // A write of any other encrypted object may be a status, or the mark of its deletion.
        None => REMOVED_AT_ONCE.contains(&resource),
        // Users write the addresses of a Service that has no selector.
        Some(meta) if [ENDPOINTS, "endpointslices"].contains(&resource) => {
            !has_controller(resource, &meta)
        }
        Some(_) => !SHORT_LIVED.contains(&resource),
    };
    has_content.then(|| Content::of(&pair.value))
}

fn has_controller(resource: &str, meta: &Meta) -> bool {
    meta.is_controlled() || resource == ENDPOINTS && meta.labels.contains_key(ENDPOINTS_MANAGER)
}

fn is_release(registry: &Registry, key: &[u8]) -> bool {
    let path = registry.path(key);
    path.resource == SECRETS && path.name.starts_with(HELM_RELEASE)
}

fn is_uninstalling(release: &Meta) -> bool {
    release.labels.get("status").is_some_and(|status| status == "uninstalling")
}
