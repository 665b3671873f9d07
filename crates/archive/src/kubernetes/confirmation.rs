//! Checks after the writes that running controllers have not deleted the objects again.

use std::collections::BTreeSet;
use std::time::Duration;

use castd_proto::mvccpb::KeyValue;
use tokio::time::sleep;

use super::checks::may_have_owner;
use super::object::is_terminating;
use super::registry::PODS;
use crate::{Action, Error, KeyRange, Observer, Outcome, Plan, Step};

/// How long a running garbage collector may take to delete a restored object.
const COLLECTOR_DELAY_MAX: Duration = Duration::from_secs(15);

impl<'a> Plan<'a> {
    /// After the writes, waits for a garbage collector that may be running. Marks the objects that were deleted again.
    ///
    /// # Errors
    /// That of the server, or of a temporary file.
    pub async fn confirm_objects(&mut self, observer: &dyn Observer) -> Result<(), Error> {
        let mut may_be_collected = false;
        // The namespace controller may still be emptying these namespaces, which were terminating.
        let mut saved_namespaces: BTreeSet<&[u8]> = BTreeSet::new();
        for step in self.steps.iter().filter(|step| self.is_written_object(step)) {
            may_be_collected |= may_have_owner(&self.value_of(step)?);
            if step.action == Action::Overwrite && self.registry.is_namespace(step.key) {
                saved_namespaces.insert(step.key);
            }
        }
        if !may_be_collected && saved_namespaces.is_empty() {
            return Ok(());
        }
        let untouched = self.untouched_contents(&saved_namespaces);
        let written = self.steps.iter().filter(|step| self.is_written_object(step));
        let mut watched: BTreeSet<&[u8]> = written.map(|step| step.key).collect();
        watched.extend(untouched.iter().map(|step| step.key));
        let range = shared_prefix(watched.iter().copied());
        let written_at = self.cluster.header(&range).await?.revision;
        observer.note(&format!("checking for {COLLECTOR_DELAY_MAX:?} that the objects stay"));
        sleep(COLLECTOR_DELAY_MAX).await;

        let now = self.cluster.current_state(&range, observer).await?;
        let is_gone = |key: &[u8]| -> Result<bool, Error> {
            let is_doomed =
                |live: KeyValue| live.create_revision > written_at || is_terminating(&live);
            Ok(now.get(key)?.is_none_or(is_doomed))
        };
        for step in self.steps.iter_mut().filter(|step| watched.contains(step.key)) {
            if is_gone(step.key)? {
                step.outcome = Outcome::Undone;
            }
        }
        for step in untouched {
            if is_gone(step.key)? {
                self.steps.push(step);
            }
        }
        self.steps.sort_by_key(|step| step.key);
        Ok(())
    }

    fn is_written_object(&self, step: &Step<'_>) -> bool {
        let is_put = matches!(step.outcome, Outcome::Done) && step.action != Action::Delete;
        is_put && self.registry.contains(step.key)
    }

    /// The lasting objects in these namespaces that needed no step, each as the step that reports its loss.
    fn untouched_contents(&self, namespaces: &BTreeSet<&[u8]>) -> Vec<Step<'a>> {
        let mut steps = Vec::new();
        for (key, slot) in self.target.entries() {
            if self.registry.namespace_of(key).is_some_and(|it| namespaces.contains(&it[..]))
                && self.steps.binary_search_by_key(&key, |step| step.key).is_err()
                && self.registry.path(key).resource != PODS
                && slot.lease == 0
            {
                steps.push(Step::recreate(key, slot, Outcome::Undone));
            }
        }
        steps
    }
}

/// The smallest range with all these keys. They are sorted, and at least one.
fn shared_prefix<'a>(mut keys: impl Iterator<Item = &'a [u8]>) -> KeyRange {
    let first = keys.next().unwrap_or_default();
    let Some(last) = keys.last() else {
        return KeyRange { key: first.to_vec().into(), is_prefix: false };
    };
    let shared_bytes = first.iter().zip(last).take_while(|(a, b)| a == b).count();
    KeyRange { key: first[..shared_bytes].to_vec().into(), is_prefix: true }
}
