//! Proposals without an outcome: those that are queued until there is a leader, and those of
//! this member that are on their way through the log.
//!
//! A write that fails before the request timeout is never applied later. So only a proposal's own member may
//! send it to a leader, and the `MsgPropose` names that leader's term in `log_term`. A receiver that does not
//! lead in this term returns the proposal, with `reject` set. The proposal's member sends it to the next
//! leader only if its client still waits. There is never more than one copy.
//!
//! etcd and earlier releases of castd neither set nor read these fields. As in etcd, their proposals are passed on to
//! the current leader.

use std::collections::{BTreeMap, VecDeque};

use foldhash::HashMap;
use raft::eraftpb::{Entry, EntryType, Message, MessageType};
use raft::{Raft, RawNode, StateRole};

use super::flow_control::{MESSAGE_BYTES_MAX, UNCOMMITTED_BYTES_MAX};
use super::log_store::LogStore;
use crate::framework::{Error, InjectedFault, is_injected};
use crate::log_entry::proposal_id;
use crate::mvcc::Reply;

/// Approximate bytes of an entry beside its data.
const ENTRY_BYTES: usize = 48;

/// A proposal of this member without an outcome.
#[derive(Debug)]
struct Pending {
    reply: Reply,
    /// Tick of the proposal.
    since: u64,
    /// Whether there was a leader at that time.
    had_leader: bool,
    /// See [`Propose`](super::Propose).
    only_in_term: Option<u64>,
    stage: Stage,
}

/// How far a proposal of this member has come.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    /// It waits for a leader.
    Queued,
    /// It was sent to the leader of this term.
    Forwarded(u64),
    /// It is or was in this member's log.
    Logged,
}

/// A proposal that timed out.
#[derive(Debug)]
pub(super) struct Expired {
    pub(super) reply: Reply,
    /// Tick of the proposal.
    pub(super) since: u64,
    /// Whether there was a leader for it. etcd's raft then takes a proposal, even if the link to
    /// the leader is about to be found broken, and its client gets a timeout error.
    pub(super) was_proposed: bool,
}

/// An entry to propose when there is a leader that accepts it.
#[derive(Debug)]
struct Queued {
    entry: Entry,
    /// Tick at which it was queued.
    since: u64,
    origin: Origin,
}

/// The member that tracks the outcome of a queued proposal.
#[derive(Clone, Copy, Debug)]
enum Origin {
    /// This member, with the proposal's id.
    Own(u64),
    /// The proposal is valid only for the leader of `term`, or for any leader if that is 0.
    Peer { id: u64, term: u64 },
}

#[derive(Debug)]
pub(super) struct Proposals {
    member_id: u64,
    /// This member's proposals without an outcome, by id.
    pending: HashMap<u64, Pending>,
    queue: VecDeque<Queued>,
    /// Membership changes; separate, because they are proposed one at a time.
    queued_changes: VecDeque<Queued>,
    /// Bytes of queued entries that other members forwarded.
    forwarded_bytes: usize,
    forwarded_bytes_max: usize,
    /// Ids of this member's entries that a new leader has overwritten, by index. They may
    /// come back as long as the entries that replaced them are not committed.
    overwritten: BTreeMap<u64, Vec<u64>>,
    /// Proposals that go back to their members, by member and term.
    returning: BTreeMap<(u64, u64), Vec<Entry>>,
    /// The last term whose leader has returned a proposal. That leader would return further proposals too.
    ended_term: u64,
    /// The term of a leader that is gone, until the proposals that were sent to it are failed.
    gone_term: Option<u64>,
}

impl Proposals {
    pub(super) fn new(member_id: u64, forwarded_bytes_max: usize) -> Self {
        Self {
            member_id,
            pending: HashMap::default(),
            queue: VecDeque::new(),
            queued_changes: VecDeque::new(),
            forwarded_bytes: 0,
            forwarded_bytes_max,
            overwritten: BTreeMap::new(),
            returning: BTreeMap::new(),
            ended_term: 0,
            gone_term: None,
        }
    }

    /// Queues a proposal of this member.
    pub(super) fn add(
        &mut self,
        id: u64,
        entry: Entry,
        only_in_term: Option<u64>,
        reply: Reply,
        now: u64,
        had_leader: bool,
    ) {
        let stage = Stage::Queued;
        self.pending.insert(id, Pending { reply, since: now, had_leader, only_in_term, stage });
        self.enqueue(Queued { entry, since: now, origin: Origin::Own(id) });
    }

    /// Queues the proposals of a `MsgPropose`.
    pub(super) fn receive(&mut self, message: Message, now: u64) {
        let Message { from: id, log_term: term, entries, reject, .. } = message;
        if reject {
            self.add_returned(entries, term, now)
        } else {
            self.add_forwarded(entries, Origin::Peer { id, term }, now)
        }
    }

    /// Queues this member's proposals again, which the former leader of `term` has returned.
    fn add_returned(&mut self, entries: Vec<Entry>, term: u64, now: u64) {
        for entry in entries {
            if let Some(id) = self.own_id(&entry)
                && let Some(pending) = self.pending.get_mut(&id)
                && pending.stage == Stage::Forwarded(term)
            {
                pending.stage = Stage::Queued;
                self.ended_term = self.ended_term.max(term);
                self.enqueue(Queued { entry, since: now, origin: Origin::Own(id) });
            }
        }
    }

    /// Queues proposals that another member forwarded, unless too many are queued.
    fn add_forwarded(&mut self, entries: Vec<Entry>, origin: Origin, now: u64) {
        for entry in entries {
            let bytes = entry_bytes(&entry);
            if self.forwarded_bytes + bytes > self.forwarded_bytes_max {
                tracing::warn!("dropped a forwarded proposal: too many wait for a leader");
                return;
            }
            self.forwarded_bytes += bytes;
            self.enqueue(Queued { entry, since: now, origin });
        }
    }

    fn enqueue(&mut self, queued: Queued) {
        match queued.entry.entry_type() {
            EntryType::EntryNormal => self.queue.push_back(queued),
            _ => self.queued_changes.push_back(queued),
        }
    }

    /// Proposes the queued entries as far as there is a leader that accepts them, and until they have
    /// taken `room_bytes`. Adds the returned proposals to `outgoing`.
    pub(super) fn propose(
        &mut self,
        node: &mut RawNode<LogStore>,
        connected_since: &BTreeMap<u64, u64>,
        mut room_bytes: usize,
        outgoing: &mut Vec<Message>,
    ) {
        if node.raft.term == self.ended_term {
            return;
        }
        while !self.queue.is_empty()
            && room_bytes > 0
            && let Some(bytes_max) = proposable_bytes(&node.raft, connected_since)
        {
            let entries = self.dequeue(bytes_max, &node.raft);
            room_bytes = room_bytes.saturating_sub(entries.iter().map(entry_bytes).sum());
            self.send(node, entries, outgoing);
        }
        while let Some(queued) = self
            .queued_changes
            .pop_front_if(|_| accepts_membership_change(&node.raft, connected_since))
        {
            let entries = Vec::from_iter(self.advance(queued, &node.raft));
            self.send(node, entries, outgoing);
        }
    }

    /// Passes `entries` to raft, and returns the proposals that [`Self::advance`] has set aside.
    fn send(
        &mut self,
        node: &mut RawNode<LogStore>,
        entries: Vec<Entry>,
        outgoing: &mut Vec<Message>,
    ) {
        let msg_type = MessageType::MsgPropose.into();
        let from = self.member_id;
        let proposal =
            |log_term, entries| Message { msg_type, from, log_term, entries, ..Message::default() };
        while let Some(((to, term), entries)) = self.returning.pop_first() {
            outgoing.push(Message { to, reject: true, ..proposal(term, entries) });
        }
        if !entries.is_empty()
            && let Err(error) = node.raft.step(proposal(node.raft.term, entries))
        {
            // The client gets a timeout error.
            tracing::warn!(%error, "raft dropped proposals");
        }
    }

    /// Removes the next entries for one message. The first entry is returned even if it is larger
    /// than `bytes_max`.
    fn dequeue(&mut self, bytes_max: usize, raft: &Raft<LogStore>) -> Vec<Entry> {
        let bytes_max = bytes_max.min(MESSAGE_BYTES_MAX as usize);
        let mut entries = Vec::new();
        let mut bytes = 0;
        while let Some(queued) = self
            .queue
            .pop_front_if(|next| bytes == 0 || bytes + entry_bytes(&next.entry) <= bytes_max)
        {
            bytes += entry_bytes(&queued.entry);
            entries.extend(self.advance(queued, raft));
        }
        entries
    }

    /// Returns the entry to propose it now, unless it has failed or may not be proposed any more.
    fn advance(&mut self, queued: Queued, raft: &Raft<LogStore>) -> Option<Entry> {
        let leads = raft.state == StateRole::Leader;
        let passes_on = is_injected(InjectedFault::FailedWritePassedOn);
        let id = match queued.origin {
            Origin::Own(id) => id,
            Origin::Peer { id, term } => {
                self.forwarded_bytes -= entry_bytes(&queued.entry);
                if term == 0 || leads && term == raft.term || passes_on {
                    return Some(queued.entry);
                }
                self.returning.entry((id, term)).or_default().push(queued.entry);
                return None;
            }
        };
        let pending = self.pending.get_mut(&id)?;
        // A client that has given up may have written again since.
        if !pending.reply.is_awaited() {
            self.pending.remove(&id);
            return None;
        }
        if pending.reply.is_withdrawn() {
            self.pending.remove(&id)?.reply.send(Err(Error::NoLeader));
            return None;
        }
        if pending.only_in_term.is_some_and(|term| !leads || term != raft.term)
            && !is_injected(InjectedFault::LeaseEndedByFollower)
        {
            self.pending.remove(&id)?.reply.send(Err(Error::LeaderChanged));
            return None;
        }
        pending.stage = if leads { Stage::Logged } else { Stage::Forwarded(raft.term) };
        Some(queued.entry)
    }

    /// Records entries that were appended to this member's log.
    pub(super) fn record_logged(&mut self, entries: &[Entry]) {
        if self.pending.is_empty() {
            return;
        }
        for entry in entries {
            let id = self.own_id(entry);
            if let Some(pending) = id.and_then(|id| self.pending.get_mut(&id)) {
                pending.stage = Stage::Logged;
            }
        }
    }

    pub(super) fn record_leader_gone(&mut self, term: u64) {
        self.gone_term = Some(term);
    }

    /// Fails the proposals that were sent to a leader that is gone, and are not in the log of its successor. They
    /// are not repeated, because a snapshot may have covered them.
    pub(super) fn fail_sent_to_gone_leader(&mut self, raft: &Raft<LogStore>) {
        if is_injected(InjectedFault::FailedWritePassedOn) {
            self.gone_term = raft.term.checked_sub(1);
        }
        let is_settled = || raft.leader_id != raft::INVALID_ID && raft.commit_to_current_term();
        if let Some(term) = self.gone_term.take_if(|_| is_settled()).filter(|it| *it < raft.term) {
            for lost in self.remove_pending(|pending| pending.stage == Stage::Forwarded(term)) {
                lost.reply.send(Err(Error::TimeoutLeaderFailed));
            }
        }
    }

    /// Fails the proposals that were withdrawn while they waited for a leader.
    pub(super) fn fail_withdrawn(&mut self) {
        let is_withdrawn =
            |pending: &Pending| pending.stage == Stage::Queued && pending.reply.is_withdrawn();
        for withdrawn in self.remove_pending(is_withdrawn) {
            withdrawn.reply.send(Err(Error::NoLeader));
        }
    }

    /// Removes the pending proposals that match; oldest first.
    fn remove_pending(&mut self, matches: impl Fn(&Pending) -> bool) -> Vec<Expired> {
        let matching = self.pending.iter().filter(|(_, pending)| matches(pending));
        let mut ids: Vec<(u64, u64)> = matching.map(|(id, pending)| (pending.since, *id)).collect();
        ids.sort_unstable();
        let removed = ids.into_iter().filter_map(|(since, id)| {
            let Pending { reply, stage, had_leader, .. } = self.pending.remove(&id)?;
            let was_proposed = had_leader || stage != Stage::Queued;
            Some(Expired { reply, since, was_proposed })
        });
        removed.collect()
    }

    /// Removes the pending proposal of a committed entry, if it is this member's.
    pub(super) fn take_reply(&mut self, entry: &Entry) -> Option<Reply> {
        if self.pending.is_empty() {
            return None;
        }
        let id = self.own_id(entry)?;
        self.pending.remove(&id).map(|pending| pending.reply)
    }

    /// Records entries that a new leader has overwritten.
    pub(super) fn record_overwritten(&mut self, entries: &[Entry]) {
        if self.pending.is_empty() {
            return;
        }
        for entry in entries {
            if let Some(id) = self.own_id(entry).filter(|id| self.pending.contains_key(id)) {
                self.overwritten.entry(entry.index).or_default().push(id);
            }
        }
    }

    /// Fails overwritten proposals up to the committed index `index`: they will never be
    /// applied.
    pub(super) fn fail_overwritten(&mut self, index: u64) {
        while let Some(first) = self.overwritten.first_entry()
            && *first.key() <= index
        {
            for id in first.remove() {
                if let Some(pending) = self.pending.remove(&id) {
                    pending.reply.send(Err(Error::LeaderChanged));
                }
            }
        }
    }

    /// Forgets what was overwritten up to `index`: a snapshot replaces the log there, so the
    /// outcome of these proposals is unknown.
    pub(super) fn forget_overwritten(&mut self, index: u64) {
        self.overwritten = self.overwritten.split_off(&(index + 1));
    }

    /// Removes the proposals that were made at tick `deadline` or before; oldest first.
    pub(super) fn expire(&mut self, deadline: u64) -> Vec<Expired> {
        for queue in [&mut self.queue, &mut self.queued_changes] {
            while let Some(first) = queue.pop_front_if(|first| first.since <= deadline) {
                if matches!(first.origin, Origin::Peer { .. }) {
                    self.forwarded_bytes -= entry_bytes(&first.entry);
                }
            }
        }
        self.remove_pending(|pending| pending.since <= deadline)
    }

    /// The proposal's id, if this member proposed the entry.
    fn own_id(&self, entry: &Entry) -> Option<u64> {
        proposal_id(entry, self.member_id)
    }
}

/// Bytes of entries that may be proposed now; `None` while proposals have to wait.
fn proposable_bytes(raft: &Raft<LogStore>, connected_since: &BTreeMap<u64, u64>) -> Option<usize> {
    if raft.leader_id == raft::INVALID_ID {
        return None;
    }
    if raft.state != StateRole::Leader {
        // Without a connection to the leader the message would be lost.
        return connected_since.contains_key(&raft.leader_id).then_some(usize::MAX);
    }
    let uncommitted = raft.uncommitted_size();
    let room = (UNCOMMITTED_BYTES_MAX as usize).saturating_sub(uncommitted);
    let is_accepting = raft.lead_transferee.is_none() && raft.prs().get(raft.id).is_some();
    let has_room = uncommitted == 0 || room >= MESSAGE_BYTES_MAX as usize;
    (is_accepting && has_room).then_some(room)
}

/// Whether a membership change can be proposed. A leader replaces one by an empty entry while
/// an earlier one is not applied.
fn accepts_membership_change(raft: &Raft<LogStore>, connected_since: &BTreeMap<u64, u64>) -> bool {
    let has_pending = raft.state == StateRole::Leader && raft.has_pending_conf();
    !has_pending && proposable_bytes(raft, connected_since).is_some()
}

fn entry_bytes(entry: &Entry) -> usize {
    entry.data.len() + ENTRY_BYTES
}
