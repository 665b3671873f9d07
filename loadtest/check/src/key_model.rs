//! The sequential specification of one key of an etcd store.
//!
//! Responses contain revisions and versions, which leave few possible orders: the revision of a
//! write orders it, and the version of a key counts the writes since its creation.

use super::search::Model;
use crate::history::{Event, Input, Kv, Operation, Output, Seen, Value};

#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub(super) struct KeyState {
    /// The key, if it exists. Revisions of writes without a response are 0 until a read shows
    /// them.
    kv: Option<Kv>,
    /// The lowest revision that the store can have: that of the last change or read of the key.
    /// The next change has a higher one.
    revision_min: i64,
    /// The revision of the key's last change. Only used if the stored events are known.
    changed_at: i64,
}

#[derive(Debug)]
pub(super) struct KeyModel<'a> {
    /// The stored events of the key in order, if they are known.
    pub(super) stored: Option<&'a [&'a Event]>,
}

impl KeyModel<'_> {
    /// Changes the key at a revision. Fails if that is not the next stored event.
    fn advance(&self, state: &mut KeyState, revision: i64) -> Option<()> {
        let Some(stored) = self.stored else { return Some(()) };
        let index = stored.binary_search_by_key(&revision, |event| event.revision);
        // Acknowledged writes that are not stored are reported by `stored_events`.
        let Ok(index) = index else { return Some(()) };
        let before = index.checked_sub(1).map_or(0, |before| stored[before].revision);
        (state.changed_at == before).then(|| state.changed_at = revision)
    }

    /// Reads the key at a revision. Fails if it had another state at that revision.
    fn read(&self, state: &mut KeyState, revision: i64) -> Option<()> {
        let Some(stored) = self.stored else {
            (revision >= state.revision_min).then_some(())?;
            state.revision_min = revision;
            return Some(());
        };
        // The order of reads of one state is checked by `revisions`.
        let count = stored.partition_point(|event| event.revision <= revision);
        let changed_at = count.checked_sub(1).map_or(0, |last| stored[last].revision);
        (state.changed_at == changed_at).then_some(())
    }
}

impl Model for KeyModel<'_> {
    type State = KeyState;
    type Operation = Operation;

    fn initial(&self) -> KeyState {
        KeyState { kv: None, revision_min: 0, changed_at: 0 }
    }

    fn step(&self, state: &KeyState, operation: &Operation) -> Option<KeyState> {
        match operation.output {
            Output::Unknown => state.apply_unknown(&operation.input),
            Output::Done { revision, seen, effect } => {
                let mut state = state.clone();
                if let Seen::Kv(kv) = seen {
                    state.match_response(kv)?;
                }
                match (effect, operation.input) {
                    (true, input) => {
                        self.advance(&mut state, revision)?;
                        state.apply(&input, revision)
                    }
                    (false, Input::Get | Input::Swap(..) | Input::Join(_) | Input::Delete) => {
                        self.read(&mut state, revision)?;
                        state.apply_without_effect(&operation.input)
                    }
                    // A put always has an effect. Serializable reads are checked elsewhere.
                    (false, Input::Put(_) | Input::GetStale) => None,
                }
            }
        }
    }
}

impl KeyState {
    /// Applies an operation without a response. Fails if it would change nothing, as it can then
    /// be left out.
    fn apply_unknown(&self, input: &Input) -> Option<Self> {
        let mut state = self.clone();
        match input {
            Input::Put(value) | Input::Join(value) => state.put(*value, 0),
            Input::Delete => {
                state.kv.take()?;
            }
            Input::Swap(expected, value) => {
                state.has_mod_revision(*expected).then_some(())?;
                state.put(*value, 0);
            }
            Input::Get | Input::GetStale => return None,
        }
        // Its revision is not known, only that it was a new one.
        state.revision_min += 1;
        Some(state)
    }

    /// Applies an operation that has changed the key.
    fn apply(mut self, input: &Input, revision: i64) -> Option<Self> {
        if revision <= self.revision_min {
            return None;
        }
        match input {
            Input::Put(value) | Input::Join(value) => self.put(*value, revision),
            Input::Delete => {
                self.kv.take()?;
            }
            Input::Swap(expected, value) => {
                self.has_mod_revision(*expected).then_some(())?;
                self.put(*value, revision);
            }
            Input::Get | Input::GetStale => return None,
        }
        self.revision_min = revision;
        Some(self)
    }

    fn apply_without_effect(self, input: &Input) -> Option<Self> {
        let is_possible = match input {
            Input::Delete => self.kv.is_none(),
            Input::Swap(expected, _) => self.kv.map_or(0, |kv| kv.modified) != *expected,
            _ => true,
        };
        is_possible.then_some(self)
    }

    fn put(&mut self, value: Value, revision: i64) {
        let (create, version) = self.kv.map_or((revision, 1), |kv| (kv.create, kv.version + 1));
        self.kv = Some(Kv { value, create, modified: revision, version });
    }

    /// Compares the key with a response, and fills in unknown revisions from it.
    fn match_response(&mut self, response: Option<Kv>) -> Option<()> {
        match (&mut self.kv, response) {
            (None, None) => Some(()),
            (Some(kv), Some(response)) => {
                let is_match = kv.value == response.value
                    && kv.version == response.version
                    && (kv.create == 0 || kv.create == response.create)
                    && (kv.modified == response.modified
                        || (kv.modified == 0 && response.modified >= self.revision_min));
                kv.create = response.create;
                kv.modified = response.modified;
                is_match.then_some(())
            }
            _ => None,
        }
    }

    /// Whether the key has a mod revision, 0 if it does not exist. An unknown mod revision is set
    /// to it, if that is possible.
    fn has_mod_revision(&mut self, revision: i64) -> bool {
        match &mut self.kv {
            None => revision == 0,
            Some(kv) if kv.modified == 0 && revision >= self.revision_min => {
                kv.modified = revision;
                true
            }
            Some(kv) => kv.modified == revision,
        }
    }
}
