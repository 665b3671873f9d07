//! Counts of everything that can happen in a world. What was never seen was not tested.

use std::collections::BTreeMap;

use crate::member::ActorKind;
use crate::run::Outcome;

/// Names of faults, as they are counted when they occur.
const FAULTS: [&str; 22] = [
    "actor slow",
    "bit flipped",
    "clients isolated",
    "clock jumped",
    "directory forbidden",
    "directory moved",
    "disk failed",
    "disk full",
    "disk lost",
    "disk slow",
    "disk stalled",
    "leader isolated",
    "message blocked",
    "message duplicated",
    "message lost",
    "message reordered",
    "network cut",
    "power cut",
    "process killed",
    "process paused",
    "store hung",
    "voter killed",
];

/// Names of states and events. Others may be counted, too.
const STATES: [&str; 41] = [
    "alarm deactivated",
    "alarm activated",
    "cluster version decided",
    "compaction",
    "corruption detected",
    "defragmentation",
    "appends refused",
    "hashes agreed",
    "history compacted",
    "initial check passed",
    "lasting faults survived",
    "leader transferred",
    "leader elected",
    "learner promoted",
    "lease held",
    "lock held",
    "mailbox full",
    "member added",
    "member joined",
    "member left behind",
    "member published",
    "member removed",
    "old revision read",
    "old revision refused",
    "permission denied",
    "permission revoked",
    "process crashed",
    "process started",
    "removed member stopped",
    "snapshot received",
    "start failed",
    "store blocked",
    "store throttled",
    "watch cancelled",
    "watch compacted",
    "watch created",
    "watch events",
    "watch fragment",
    "watch checked",
    "watch progress",
    "write during alarm",
];

/// Types of messages between members.
const MESSAGES: [&str; 13] = [
    "Append",
    "AppendResponse",
    "Heartbeat",
    "HeartbeatResponse",
    "Propose",
    "ReadIndex",
    "ReadIndexResp",
    "RequestPreVote",
    "RequestPreVoteResponse",
    "RequestVote",
    "RequestVoteResponse",
    "Snapshot",
    "TimeoutNow",
];

/// Numbers of occurrences by name.
pub type Counts = BTreeMap<&'static str, u64>;

/// What occurred in a number of worlds. What did not occur is included, with 0.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Coverage {
    /// Faults.
    pub faults: Counts,
    /// States and events of members and clients.
    pub states: Counts,
    /// Raft messages received, by type.
    pub messages: Counts,
    /// Turns of actors.
    pub turns: Counts,
}

impl Default for Coverage {
    fn default() -> Self {
        let zeros = |names: &[&'static str]| names.iter().map(|name| (*name, 0)).collect();
        Self {
            faults: zeros(&FAULTS),
            states: zeros(&STATES),
            messages: zeros(&MESSAGES),
            turns: zeros(&ActorKind::ALL.map(ActorKind::name)),
        }
    }
}

impl Coverage {
    /// Adds the counts of a world.
    pub fn add(&mut self, outcome: &Outcome) {
        for (name, count) in &outcome.counts {
            let counts =
                if self.faults.contains_key(name) { &mut self.faults } else { &mut self.states };
            *counts.entry(name).or_default() += count;
        }
        for (kind, count) in &outcome.messages {
            *self.messages.entry(kind.trim_start_matches("Msg")).or_default() += count;
        }
        // Snapshot messages travel with their state and are counted apart.
        let snapshots = outcome.counts.get("snapshot received").copied().unwrap_or(0);
        *self.messages.entry("Snapshot").or_default() += snapshots;
        for (actor, count) in &outcome.turns {
            *self.turns.entry(actor).or_default() += count;
        }
    }

    /// What did not occur: the category and the name.
    pub fn missing(&self) -> Vec<(&'static str, &'static str)> {
        let categories = [
            ("fault", &self.faults),
            ("state", &self.states),
            ("message", &self.messages),
            ("actor", &self.turns),
        ];
        let missing = categories.into_iter().flat_map(|(category, counts)| {
            counts.iter().filter(|(_, count)| **count == 0).map(move |(name, _)| (category, *name))
        });
        missing.collect()
    }
}
