//! Checks the recorded history of a castd or etcd cluster for broken promises.
//!
//! Receives: what clients, watchers and lease holders have observed, the events that the members
//! have stored, and hashes of the members' states. The cluster may be real or simulated. Returns:
//! the broken promises as text. The same history gives the same text. Never does: talk to a
//! server.
//!
//! | file | content |
//! |---|---|
//! | `history`, `watch_history`, `leases`, `locks` | what is recorded |
//! | `linearizability`, `key_model`, `search` | for each key, some order of the operations explains all responses and respects real time |
//! | `revisions` | revisions respect real time across all keys, and no two writes have the same |
//! | `unknown_outcomes` | determines from the stored events which operations without a response were applied; transactions are atomic |
//! | `stored_events`, `ranges` | exactly the acknowledged writes are stored, and every read returned the state at its revision |
//! | `watches` | each watch delivered exactly the stored events it asked for, in order, and its progress responses were true |
//! | `leases` | leases live at least their TTL and expire soon after, and their keys are deleted together |
//! | `locks` | a lock has one holder at a time |
//! | `members` | all members have the same state |

#![forbid(unsafe_code)]

mod history;
mod key_model;
mod leases;
mod linearizability;
mod locks;
mod members;
mod ranges;
mod revisions;
mod search;
mod stored_events;
#[cfg(test)]
mod tests;
mod unknown_outcomes;
mod watch_history;
mod watches;

use std::fmt;

use serde::Serialize;

pub use history::{
    Event, FIRST_LEASE_KEY, Input, Key, Kv, NEVER, Nanos, Operation, Output, RangeRead, Records,
    Seen, Tally, Value,
};
pub use leases::LeaseRecord;
pub use locks::LockHold;
pub use members::Fingerprint;
pub use watch_history::{Response, WatchHistory, WatchOptions, WatchSession};

/// Problems that are reported for each promise; further ones are only counted.
const PROBLEMS_MAX: usize = 5;

/// A broken promise.
#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Problem {
    /// The promise.
    pub promise: &'static str,
    /// How it was broken, with the relevant part of the history.
    pub text: String,
}

impl Problem {
    /// Creates a problem.
    pub fn new(promise: &'static str, text: impl Into<String>) -> Self {
        Self { promise, text: text.into() }
    }
}

impl fmt::Display for Problem {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(out, "{}: {}", self.promise, self.text)
    }
}

/// Everything that was recorded of a cluster. Parts that are empty are not checked.
#[derive(Debug, Clone, Default)]
pub struct Recording {
    /// The requests of clients and their responses.
    pub records: Records,
    /// The responses of watches.
    pub watch_history: WatchHistory,
    /// Leases and their renewals.
    pub leases: Vec<LeaseRecord>,
    /// When keep-alives have reached the leader, answered or not, by lease.
    pub keep_alives_at_leader: std::collections::BTreeMap<i64, Vec<Nanos>>,
    /// When clients held locks.
    pub lock_holds: Vec<LockHold>,
    /// All stored events in order, as each member returns them at the end. A single list suffices
    /// if it was recorded while the members applied the events. The first list is what everything
    /// else is compared with.
    pub stored: Vec<Vec<Event>>,
    /// Hashes of members' states.
    pub fingerprints: Vec<Fingerprint>,
    /// The highest revision of a compaction; 0 for none. Watches may lack previous values up to
    /// it, and may be cancelled because of it.
    pub compacted: i64,
    /// When all leases should have expired after their holders had stopped; `None` if the run
    /// ended before.
    pub leases_over: Option<Nanos>,
    /// How much earlier than its TTL a lease may expire, as the members' clocks drift and jump.
    pub clock_tolerance: Nanos,
    /// How much later than its TTL an abandoned lease may expire; `None` for any time before
    /// [`Recording::leases_over`].
    pub expiry_delay_max: Option<Nanos>,
    /// When the last fault ended. No lease expires late before its TTL has passed since then.
    pub faults_ended_at: Nanos,
    /// Faults at whose begin an etcd led a mixed cluster. A deposed etcd renews and revokes leases
    /// for a moment longer, so a lease that ends early within its TTL of one is no problem.
    pub faults_under_etcd: Vec<std::ops::Range<Nanos>>,
}

/// The result of the checks.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize)]
pub struct CheckReport {
    /// Broken promises; empty if there are none.
    pub problems: Vec<Problem>,
    /// Number of keys for which the linearizability search took too many steps.
    pub undecided: u64,
    /// Number of operations checked for linearizability.
    pub operations: u64,
    /// Number of keys checked for linearizability.
    pub keys: u64,
    /// Number of range reads checked.
    pub range_reads: u64,
    /// Number of stored events.
    pub events: u64,
    /// Number of events that all watches have delivered.
    pub watched: u64,
    /// Number of leases checked.
    pub leases: u64,
    /// Leases that ended early because of [`Recording::faults_under_etcd`].
    pub ended_by_etcd: Vec<String>,
}

/// Checks a recorded history.
pub fn check_recording(recording: &Recording) -> CheckReport {
    let Recording { records, watch_history, stored, .. } = recording;
    let mut problems = Problems::default();
    for text in &records.wrong {
        problems.add("responses are valid", text.clone());
    }
    for text in &watch_history.problems {
        problems.add("watch", text.clone());
    }
    members::check_fingerprints(&recording.fingerprints, &mut problems);
    let searched = match stored.first() {
        Some(events) => check_with_events(recording, events, &mut problems),
        None => {
            revisions::check(records, &records.operations, &mut problems);
            linearizability::check(&records.operations, None, &mut problems)
        }
    };
    CheckReport {
        ended_by_etcd: std::mem::take(&mut problems.ended_by_etcd),
        problems: problems.into_vec(),
        undecided: searched.undecided,
        operations: searched.operations,
        keys: searched.keys,
        range_reads: records.range_reads.len() as u64,
        events: stored.first().map_or(0, |events| events.len() as u64),
        watched: watch_history
            .watch_sessions
            .iter()
            .map(|watch_session| watch_session.events().count() as u64)
            .sum(),
        leases: recording.leases.len() as u64,
    }
}

/// Checks a history of which the stored events are known.
fn check_with_events(
    recording: &Recording,
    events: &[Event],
    problems: &mut Problems,
) -> linearizability::Searched {
    let records = &recording.records;
    members::compare_events(&recording.stored, problems);
    let stored = stored_events::StoredEvents::new(events, problems);
    stored.check_writes(records, problems);
    stored.check_reads(&records.operations, problems);
    ranges::check(&records.range_reads, &stored, problems);
    let known = unknown_outcomes::resolve(&records.operations, &stored, problems);
    revisions::check(records, &known, problems);
    watches::check(&recording.watch_history, events, recording.compacted, problems);
    leases::check(recording, &stored, problems);
    locks::check(&recording.lock_holds, recording.clock_tolerance, problems);
    linearizability::check(&known, Some(&stored), problems)
}

/// Collects problems: the first ones of each promise, and the number of the others.
#[derive(Debug, Default)]
struct Problems {
    first: Vec<Problem>,
    ended_by_etcd: Vec<String>,
    counts: Vec<(&'static str, usize)>,
}

impl Problems {
    fn add(&mut self, promise: &'static str, text: String) {
        let known = self.counts.iter_mut().find(|(other, _)| *other == promise);
        let count = match known {
            Some((_, count)) => {
                *count += 1;
                *count
            }
            None => {
                self.counts.push((promise, 1));
                1
            }
        };
        if count <= PROBLEMS_MAX {
            self.first.push(Problem { promise, text });
        }
    }

    fn into_vec(mut self) -> Vec<Problem> {
        for (promise, count) in self.counts {
            if count > PROBLEMS_MAX {
                let text = format!("and {} more", count - PROBLEMS_MAX);
                self.first.push(Problem { promise, text });
            }
        }
        self.first
    }
}
