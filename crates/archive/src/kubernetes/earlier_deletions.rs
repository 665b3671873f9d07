//! Notices a mistake that began before the subject's deletion, as with `kubectl delete -f`.
//!
//! Such deletions may have been intended, so they only cause a warning.

use std::collections::{BTreeSet, HashSet};

use castd_proto::mvccpb::KeyValue;

use super::object::Meta;
use super::{Incident, Registry, Subject, Warning};
use crate::Error;

/// Deletions are looked for this far before the subject's deletion.
pub(super) const LOOK_BACK_REVISIONS: i64 = 10_000;
/// Deletions with more revisions between them do not count as one mistake.
const GAP_REVISIONS_MAX: i64 = 500;
/// Resources that Kubernetes routinely deletes by itself.
const SHORT_LIVED: [&str; 2] = ["events", "leases"];

#[derive(Debug, Default)]
pub(super) struct EarlierDeletions {
    /// The revisions at which a deletion began or ended, with its key.
    deletions: BTreeSet<(i64, Box<[u8]>)>,
    /// The keys that were seen with a controller.
    controlled: HashSet<Box<[u8]>>,
}

impl EarlierDeletions {
    /// Records a put or a deletion. The order of the calls does not matter.
    pub(super) fn record(&mut self, registry: &Registry, change: &KeyValue) {
        let meta = Meta::of(&change.value).unwrap_or_default();
        // A Pod counts when it begins to terminate, because a tombstone does not show its controller.
        let is_deleted = change.version == 0 && registry.path(&change.key).resource != "pods";
        if is_deleted || meta.is_terminating() {
            self.deletions.insert((change.mod_revision, change.key[..].into()));
        }
        if meta.is_controlled() {
            self.controlled.insert(change.key[..].into());
        }
    }

    /// Names the subject's contents whose deletions lead up to the incident.
    pub(super) fn warning(&self, incident: &Incident) -> Result<Option<Warning>, Error> {
        let Incident { registry, past, subject, .. } = incident;
        let (mut kinds, mut revision): (BTreeSet<String>, i64) = (BTreeSet::new(), past.revision);
        for (deleted, key) in
            self.deletions.iter().rev().filter(|(_, key)| incident.belongs_to_subject(key))
        {
            if revision - deleted >= GAP_REVISIONS_MAX {
                break;
            }
            // Controllers delete old Jobs and ReplicaSets. A mistake begins with the owner's deletion.
            let is_routine = SHORT_LIVED.contains(&registry.path(key).resource)
                || matches!(subject, Subject::Namespace(_)) && self.controlled.contains(key);
            let is_back = past.get(key)?.is_some_and(|it| it.create_revision > *deleted);
            if !is_routine && !is_back {
                kinds.insert(registry.kind(key));
                revision = deleted - 1;
            }
        }
        Ok((!kinds.is_empty())
            .then(|| Warning::EarlierStart { kinds: Vec::from_iter(kinds), revision }))
    }
}
