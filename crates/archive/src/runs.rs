//! Groups deletions into *runs*, to tell one mistake from the deletions that were intended.
//!
//! A run is a sequence of deletions of single keys, with no other change of the range between them.
//! A revision that deletes several keys is a run by itself.

use std::collections::BTreeMap;

use crate::{Step, Timestamp};

/// Deletions that may be one mistake.
#[derive(Debug, PartialEq, Eq)]
pub struct Run<'a> {
    /// The revision of its first deletion.
    pub first: i64,
    /// The revision of its last deletion.
    pub last: i64,
    /// The time of its first deletion, if that is known.
    pub time: Option<Timestamp>,
    /// The key of its first deletion.
    pub key: &'a [u8],
    /// The number of its keys that would come back.
    pub keys: usize,
}

/// What the revisions have done to a range of keys. The same change may be recorded twice.
#[derive(Debug, Default)]
pub(crate) struct Timeline(BTreeMap<i64, Effect>);

#[derive(Debug, PartialEq, Eq)]
enum Effect {
    /// The revision has deleted only this key.
    OneDeletion(Box<[u8]>),
    Other,
}

impl Timeline {
    pub(crate) fn record_deletion(&mut self, revision: i64, key: &[u8]) {
        let deletion = Effect::OneDeletion(key.into());
        let has_other_change = self.0.get(&revision).is_some_and(|known| *known != deletion);
        self.0.insert(revision, if has_other_change { Effect::Other } else { deletion });
    }

    /// Records a put, or a gap in the history. One entry stands for all of them between two deletions.
    pub(crate) fn record_other(&mut self, revision: i64) {
        let previous = self.0.range(..=revision).next_back();
        if previous.is_none_or(|(_, effect)| *effect != Effect::Other) {
            self.0.insert(revision, Effect::Other);
        }
    }

    /// Forgets `revision` and all later revisions.
    pub(crate) fn forget_from(&mut self, revision: i64) {
        self.0.split_off(&revision);
    }

    /// The runs of the deletions that `steps` would undo, oldest first.
    pub(crate) fn runs<'a>(&self, steps: &[Step<'a>]) -> Vec<Run<'a>> {
        let mut planned: Vec<&Step<'a>> = steps.iter().filter(|step| step.is_planned()).collect();
        planned.sort_by_key(|step| step.revision);
        let mut runs: Vec<Run<'a>> = Vec::new();
        for &Step { key, revision, time, .. } in planned {
            match runs.last_mut() {
                Some(run) if run.last == revision || self.are_neighbours(run.last, revision) => {
                    run.last = revision;
                    run.keys += 1;
                }
                _ => runs.push(Run { first: revision, last: revision, time, key, keys: 1 }),
            }
        }
        runs
    }

    /// Whether both revisions delete one key, and nothing lies between them.
    fn are_neighbours(&self, earlier: i64, later: i64) -> bool {
        let deletes_one =
            |revision: i64| matches!(self.0.get(&revision), Some(Effect::OneDeletion(_)));
        deletes_one(earlier)
            && deletes_one(later)
            && self.0.range(earlier + 1..later).next().is_none()
    }
}
