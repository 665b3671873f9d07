//! Groups deletions into *runs*, to tell one mistake from the deletions that were intended.
//!
//! A run is a sequence of deletions of single keys, with no other change of the range between them.
//! A revision with several changes is a run by itself.

use std::collections::BTreeMap;

use crate::Timestamp;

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
    /// The number of its keys.
    pub keys: usize,
    /// Whether all its keys exist again.
    pub is_back: bool,
}

/// What the revisions have done to a range of keys. The same change may be recorded twice.
#[derive(Debug, Default)]
pub(crate) struct Timeline {
    effects: BTreeMap<i64, Effect>,
    /// The revision of the last [`Self::record_other`], which may have no entry in `effects`.
    last_other: i64,
}

#[derive(Debug, PartialEq, Eq)]
enum Effect {
    /// The revision has deleted only this key.
    OneDeletion(Box<[u8]>),
    Other,
}

impl Timeline {
    pub(crate) fn record_deletion(&mut self, revision: i64, key: &[u8]) {
        let deletion = Effect::OneDeletion(key.into());
        let has_other_change = revision == self.last_other
            || self.effects.get(&revision).is_some_and(|known| *known != deletion);
        self.effects.insert(revision, if has_other_change { Effect::Other } else { deletion });
    }

    /// Records a put, or a gap in the history. One entry stands for all of them between two deletions.
    pub(crate) fn record_other(&mut self, revision: i64) {
        self.last_other = revision;
        let previous = self.effects.range(..=revision).next_back();
        if previous.is_none_or(|(_, effect)| *effect != Effect::Other) {
            self.effects.insert(revision, Effect::Other);
        }
    }

    /// Forgets `revision` and all later revisions.
    pub(crate) fn forget_from(&mut self, revision: i64) {
        self.effects.split_off(&revision);
        self.last_other = 0;
    }

    /// Joins deletions, each given as a run of one key. Returns the runs oldest first.
    pub(crate) fn join<'a>(&self, mut deletions: Vec<Run<'a>>) -> Vec<Run<'a>> {
        deletions.sort_by_key(|deletion| deletion.first);
        let mut runs: Vec<Run<'a>> = Vec::new();
        for next in deletions {
            match runs.last_mut() {
                Some(run)
                    if run.last == next.first || self.are_neighbours(run.last, next.first) =>
                {
                    run.last = next.last;
                    run.keys += next.keys;
                    run.is_back &= next.is_back;
                }
                _ => runs.push(next),
            }
        }
        runs
    }

    /// Whether both revisions delete one key, and nothing lies between them.
    fn are_neighbours(&self, earlier: i64, later: i64) -> bool {
        let deletes_one =
            |revision: i64| matches!(self.effects.get(&revision), Some(Effect::OneDeletion(_)));
        deletes_one(earlier)
            && deletes_one(later)
            && self.effects.range(earlier + 1..later).next().is_none()
    }
}
