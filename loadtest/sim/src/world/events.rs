//! The events of a world.

use std::cmp::Ordering;

use super::network::{Packet, PendingSnapshot};
use crate::fault::Fault;
use crate::member::ActorKind;
use crate::request::{CallId, Failure, Reply, Request};
use crate::time::Nanos;

/// What can happen. An event for an incarnation of a member has no effect on later ones.
pub(crate) enum Event {
    /// Starts the process of a member.
    Start { member: u64 },
    /// Runs a turn of an actor.
    Turn { member: u64, incarnation: u16, actor: ActorKind },
    /// A member probes its links, and checks whether it was removed.
    Tick { member: u64, incarnation: u16 },
    /// A timer that an actor has started elapses.
    Timer { member: u64, incarnation: u16 },
    /// Tries to open a link.
    Connect { from: u64, incarnation: u16, to: u64 },
    /// The sender notices that a link is broken.
    LinkBroken { from: u64, incarnation: u16, to: u64 },
    /// A packet arrives.
    Deliver(Box<Packet>),
    /// Reports to raft whether a snapshot arrived.
    SnapshotReport { from: u64, incarnation: u16, to: u64, arrived: bool },
    /// Checks whether a received snapshot was installed.
    SnapshotPoll(Box<PendingSnapshot>),
    /// A question to another member times out.
    QuestionTimeout { member: u64, question: u64 },
    /// A client's request arrives at a member.
    Request { call: CallId, member: u64, request: Box<Request> },
    /// A client's request ends with a reply or a failure.
    Response { call: CallId, outcome: Box<Result<Reply, Failure>> },
    /// A client continues with what it has planned.
    WakeClient { client: usize },
    /// A fault begins or ends.
    Fault(Fault),
}

/// An event with its time. Events at the same time are handled in the order of scheduling.
pub(super) struct ScheduledEvent {
    pub(super) at: Nanos,
    pub(super) sequence: u64,
    pub(super) event: Event,
}

impl PartialEq for ScheduledEvent {
    fn eq(&self, other: &Self) -> bool {
        self.sequence == other.sequence
    }
}

impl Eq for ScheduledEvent {}

impl PartialOrd for ScheduledEvent {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for ScheduledEvent {
    /// Reversed, as [`std::collections::BinaryHeap`] pops the greatest element first.
    fn cmp(&self, other: &Self) -> Ordering {
        (other.at, other.sequence).cmp(&(self.at, self.sequence))
    }
}
