//! All members have the same state.

use serde::Serialize;

use super::Problems;
use crate::history::Event;

/// A hash of a member's state.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize)]
pub struct Fingerprint {
    /// The member.
    pub member: u8,
    /// The incarnation of the member.
    pub incarnation: u16,
    /// The applied index.
    pub applied_index: u64,
    /// The revision of the store.
    pub revision: i64,
    /// The hash.
    pub hash: u64,
}

/// Equal applied indices have equal states, and the revision grows with the applied index.
/// Reports the first violation.
pub(super) fn check_fingerprints(fingerprints: &[Fingerprint], problems: &mut Problems) {
    let mut fingerprints: Vec<&Fingerprint> = fingerprints.iter().collect();
    fingerprints.sort_by_key(|one| (one.applied_index, one.member, one.incarnation));
    for pair in fingerprints.windows(2) {
        let one = pair[0];
        let other = pair[1];
        let is_valid = if one.applied_index == other.applied_index {
            (one.revision, one.hash) == (other.revision, other.hash)
        } else {
            one.revision <= other.revision
        };
        if !is_valid {
            let text = format!("\n    {}\n    {}", describe(one), describe(other));
            return problems.add("members agree", text);
        }
    }
}

fn describe(fingerprint: &Fingerprint) -> String {
    let Fingerprint { member, incarnation, applied_index, revision, hash } = fingerprint;
    format!(
        "m{} (incarnation {incarnation}) at applied index {applied_index}: revision {revision}, hash \
         {hash:016x}",
        member + 1
    )
}

/// All members have stored the same events.
pub(super) fn compare_events(stored: &[Vec<Event>], problems: &mut Problems) {
    let Some((first, others)) = stored.split_first() else { return };
    for (other, events) in others.iter().enumerate() {
        if events == first {
            continue;
        }
        let difference = first.iter().zip(events).position(|(one, other)| one != other);
        let index = difference.unwrap_or(first.len().min(events.len()));
        let text = format!(
            "m1 and m{} have different events ({} and {}), first:\n    {:?}\n    {:?}",
            other + 2,
            first.len(),
            events.len(),
            first.get(index),
            events.get(index)
        );
        problems.add("members agree", text);
    }
}
