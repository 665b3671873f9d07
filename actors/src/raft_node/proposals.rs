//! Pending proposals. They wait in a queue until there is a leader. This member's own proposals are
//! then tracked until they are committed or fail.
//!
//! If a write fails before the request timeout, it must never be applied later. These rules ensure
//! that:
//!
//! - Only the member that made a proposal may send it to a leader. The `MsgPropose` names that
//!   leader's term in its field `log_term`.
//! - A receiver that is not the leader of that term sends the proposal back, with `reject` set.
//! - The proposing member sends a returned proposal to the next leader only if the client is still
//!   waiting.
//!
//! So there is never more than one copy of a proposal.
//!
//! etcd neither sets nor reads `log_term` and `reject` in a `MsgPropose`. Its proposals are passed
//! on to the current leader, as etcd would do.

use std::collections::{BTreeMap, VecDeque};

use castd_proto::etcdserverpb::internal_raft_request::Op;
use castd_storage::log_entry::{decode_request, proposal_id};
use castd_storage::{Error, InjectedFault, LogIndex, MemberId, Term, is_injected};
use foldhash::HashMap;
use raft::eraftpb::{Entry, EntryType, Message, MessageType};
use raft::{Raft, RawNode, StateRole};

use super::flow_control::{MESSAGE_BYTES_MAX, UNCOMMITTED_BYTES_MAX};
use super::log_store::LogStore;
use super::revocations::Revocations;
use super::settings::RaftSettings;
use super::tick::Tick;
use super::typed::TypedRaft;
use crate::messages::reply::Reply;

/// Approximate size of a log entry in bytes, not counting its data.
const ENTRY_OVERHEAD_BYTES: usize = 48;

/// A proposal that this member has made, and that is neither committed nor failed yet.
#[derive(Debug)]
struct Pending {
    reply: Reply,
    /// The tick at which the proposal was made.
    since: Tick,
    /// Whether this member knew a leader when the proposal was made.
    had_leader: bool,
    /// If set, the proposal fails unless this member appends it as the leader of this term. Once
    /// appended, it can commit at any time, so it does not time out while this member leads.
    only_in_term: Option<Term>,
    stage: Stage,
}

/// The progress of one of this member's own proposals.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    /// The proposal waits for a leader.
    Queued,
    /// The proposal was forwarded to the leader. The value is that leader's term.
    Forwarded(Term),
    /// The proposal is or was in this member's log.
    Logged,
}

/// A proposal that is no longer tracked, usually because it has timed out. The caller must send an
/// error to `reply`.
#[derive(Debug)]
pub(super) struct Expired {
    pub(super) reply: Reply,
    /// The tick at which the proposal was made.
    pub(super) since: Tick,
    /// True if the proposal was passed to raft, or if a leader was known when the proposal was
    /// made. The client then gets a timeout error instead of [`Error::NeverProposed`].
    ///
    /// This matches etcd: its raft accepts a proposal whenever it knows a leader, even if the
    /// connection to that leader has just broken.
    pub(super) was_proposed: bool,
}

/// An entry that waits until there is a leader that accepts proposals.
#[derive(Debug)]
struct Queued {
    entry: Entry,
    /// The tick at which the entry was queued.
    since: Tick,
    origin: Origin,
}

/// Where a queued proposal comes from: this member or a peer.
#[derive(Clone, Copy, Debug)]
enum Origin {
    /// This member made the proposal. The value is the proposal's id.
    Own(u64),
    /// A peer has forwarded the proposal.
    Peer(Forwarder),
}

/// The peer that has forwarded proposals, and the term of the leader that the proposals are meant
/// for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct Forwarder {
    member: MemberId,
    /// Only the leader of this term may append the proposals. Term 0 means that any leader may.
    term: Term,
}

/// The proposals that wait for a leader, and this member's own proposals that wait for their
/// outcome.
#[derive(Debug)]
pub(super) struct Proposals {
    member_id: MemberId,
    /// This member's proposals that are neither committed nor failed yet, by id.
    pending: HashMap<u64, Pending>,
    queue: VecDeque<Queued>,
    /// Membership changes. They have their own queue, because only one may be proposed at a time.
    queued_changes: VecDeque<Queued>,
    /// Bytes of queued entries that other members forwarded.
    forwarded_bytes: usize,
    pub(super) forwarded_bytes_max: usize,
    /// This member's proposals that a new leader has overwritten in the log, as proposal ids by log
    /// index. Such a proposal fails only once its index is committed. Until then, a later leader
    /// could still restore the original entry.
    overwritten: BTreeMap<LogIndex, Vec<u64>>,
    /// Forwarded proposals that must be sent back, because they were meant for another leader.
    returning: BTreeMap<Forwarder, Vec<Entry>>,
    /// The latest term that is known to have lost its leader, because the former leader has sent a
    /// proposal back. Nothing is proposed while raft is still in this term, since further proposals
    /// would be sent back too.
    ended_term: Term,
    /// The term of a leader whose process seems to have ended. [`Self::fail_sent_to_gone_leader`]
    /// fails the proposals that were lost with that leader, and clears this field.
    gone_term: Option<Term>,
    /// Whether writes are refused, because no later start would find them.
    pub(super) is_directory_lost: bool,
    pub(super) revocations: Revocations,
}

impl Proposals {
    pub(super) fn new(settings: &RaftSettings) -> Self {
        Self {
            member_id: settings.member_id,
            pending: HashMap::default(),
            queue: VecDeque::new(),
            queued_changes: VecDeque::new(),
            forwarded_bytes: 0,
            forwarded_bytes_max: settings.budgets.forwarded_bytes as usize,
            overwritten: BTreeMap::new(),
            returning: BTreeMap::new(),
            ended_term: Term::ZERO,
            gone_term: None,
            is_directory_lost: false,
            revocations: Revocations::default(),
        }
    }

    /// Queues a proposal of this member.
    pub(super) fn add(
        &mut self,
        id: u64,
        entry: Entry,
        only_in_term: Option<Term>,
        reply: Reply,
        now: Tick,
        had_leader: bool,
    ) {
        if self.refuses(&entry) {
            reply.send(Err(Error::DirectoryLost));
            return;
        }
        let stage = Stage::Queued;
        self.pending.insert(id, Pending { reply, since: now, had_leader, only_in_term, stage });
        self.enqueue(Queued { entry, since: now, origin: Origin::Own(id) });
    }

    /// Queues the entries of a `MsgPropose` from a peer. Normally they are proposals that the peer
    /// forwards. If `reject` is set, they are this member's own proposals, which the peer has sent
    /// back.
    pub(super) fn receive(&mut self, message: Message, now: Tick) {
        let term = Term::new(message.log_term);
        if message.reject {
            self.add_returned(message.entries, term, now);
        } else {
            let forwarder = Forwarder { member: MemberId::new(message.from), term };
            self.add_forwarded(message.entries, forwarder, now);
        }
    }

    /// Requeues proposals of this member that the former leader of `term` has sent back.
    fn add_returned(&mut self, entries: Vec<Entry>, term: Term, now: Tick) {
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
    fn add_forwarded(&mut self, entries: Vec<Entry>, forwarder: Forwarder, now: Tick) {
        for entry in entries {
            if self.refuses(&entry) {
                continue;
            }
            let bytes = entry_bytes(&entry);
            if self.forwarded_bytes + bytes > self.forwarded_bytes_max {
                tracing::warn!("dropped a forwarded proposal: too many wait for a leader");
                return;
            }
            self.forwarded_bytes += bytes;
            self.enqueue(Queued { entry, since: now, origin: Origin::Peer(forwarder) });
        }
    }

    /// Whether `entry` is refused because the data directory is gone. Logins and lease checkpoints
    /// are allowed, because backups and keep-alives need them.
    fn refuses(&self, entry: &Entry) -> bool {
        if !self.is_directory_lost {
            return false;
        }
        let is_needed = entry.entry_type() == EntryType::EntryNormal
            && matches!(
                decode_request(entry.data.clone()),
                Ok((_, Op::Authenticate(_) | Op::LeaseCheckpoint(_)))
            );
        !is_needed
    }

    fn enqueue(&mut self, queued: Queued) {
        match queued.entry.entry_type() {
            EntryType::EntryNormal => self.queue.push_back(queued),
            _ => self.queued_changes.push_back(queued),
        }
    }

    /// Proposes queued entries as long as there is a leader that accepts them. Stops proposing
    /// normal entries once their total size reaches `room_bytes`. Forwarded proposals that must be
    /// sent back are added to `outgoing`.
    pub(super) fn propose(
        &mut self,
        node: &mut RawNode<LogStore>,
        connected_since: &BTreeMap<MemberId, Tick>,
        mut room_bytes: usize,
        outgoing: &mut Vec<Message>,
    ) {
        // The leader of this term has stepped down, and would send every proposal back.
        if node.raft.current_term() == self.ended_term {
            return;
        }
        while !self.queue.is_empty()
            && room_bytes > 0
            && let Some(bytes_max) = proposable_bytes(&node.raft, connected_since)
        {
            let entries = self.dequeue(bytes_max, &node.raft);
            let bytes: usize = entries.iter().map(entry_bytes).sum();
            room_bytes = room_bytes.saturating_sub(bytes);
            self.send(node, entries, outgoing);
        }
        while !self.queued_changes.is_empty()
            && accepts_membership_change(&node.raft, connected_since)
            && let Some(queued) = self.queued_changes.pop_front()
        {
            let entries = Vec::from_iter(self.admit(queued, &node.raft));
            self.send(node, entries, outgoing);
        }
    }

    /// Sends the proposals in `self.returning` back to the peers that forwarded them, by adding
    /// messages to `outgoing`. Then proposes `entries` to raft.
    fn send(
        &mut self,
        node: &mut RawNode<LogStore>,
        entries: Vec<Entry>,
        outgoing: &mut Vec<Message>,
    ) {
        let msg_type = MessageType::MsgPropose.into();
        let from = self.member_id.get();
        let proposal = |term: Term, entries| Message {
            msg_type,
            from,
            log_term: term.get(),
            entries,
            ..Message::default()
        };
        while let Some((forwarder, returned)) = self.returning.pop_first() {
            outgoing.push(Message {
                to: forwarder.member.get(),
                reject: true,
                ..proposal(forwarder.term, returned)
            });
        }
        if entries.is_empty() {
            return;
        }
        if node.raft.state == StateRole::Leader {
            self.revocations.record(&entries, node.raft.last_index());
        }
        let message = proposal(node.raft.current_term(), entries);
        if let Err(error) = node.raft.step(message) {
            // This happens only to a single entry above the limit of `proposable_bytes`. Its
            // proposal stays pending, so its client gets a timeout error later.
            tracing::warn!(%error, "raft dropped proposals");
        }
    }

    /// Takes the entries for one message from the front of the queue, up to `bytes_max` in total.
    /// The first entry is taken even if it is larger than `bytes_max`.
    fn dequeue(&mut self, bytes_max: usize, raft: &Raft<LogStore>) -> Vec<Entry> {
        let bytes_max = bytes_max.min(MESSAGE_BYTES_MAX as usize);
        let mut entries = Vec::new();
        let mut bytes = 0;
        while let Some(queued) = self
            .queue
            .pop_front_if(|next| bytes == 0 || bytes + entry_bytes(&next.entry) <= bytes_max)
        {
            bytes += entry_bytes(&queued.entry);
            if let Some(entry) = self.admit(queued, raft) {
                entries.push(entry);
            }
        }
        entries
    }

    /// Decides what happens to a proposal that was taken from a queue. Returns its entry if it
    /// should be proposed now, and `None` if it has failed, is abandoned or must be sent back.
    fn admit(&mut self, queued: Queued, raft: &Raft<LogStore>) -> Option<Entry> {
        match queued.origin {
            Origin::Own(id) => self.admit_own(id, queued.entry, raft),
            Origin::Peer(forwarder) => self.admit_forwarded(forwarder, queued.entry, raft),
        }
    }

    /// Returns a peer's entry if this member may propose it. If the entry was meant for another
    /// leader, puts it into `returning` to be sent back, and returns `None`.
    fn admit_forwarded(
        &mut self,
        forwarder: Forwarder,
        entry: Entry,
        raft: &Raft<LogStore>,
    ) -> Option<Entry> {
        self.forwarded_bytes -= entry_bytes(&entry);
        let is_for_any_leader =
            forwarder.term == Term::ZERO || is_injected(InjectedFault::FailedWritePassedOn);
        if is_for_any_leader || leads_in(raft, forwarder.term) {
            return Some(entry);
        }
        self.returning.entry(forwarder).or_default().push(entry);
        None
    }

    /// Checks this member's proposal `id` just before it is passed to raft. If the proposal may go
    /// ahead, updates its stage and returns its entry. Otherwise stops tracking the proposal and
    /// returns `None`.
    fn admit_own(&mut self, id: u64, entry: Entry, raft: &Raft<LogStore>) -> Option<Entry> {
        let pending = self.pending.get_mut(&id)?;
        // The client has given up. It may have sent a newer write since, which this proposal must
        // not overwrite.
        if !pending.reply.is_awaited() {
            self.pending.remove(&id);
            return None;
        }
        if pending.reply.is_withdrawn() {
            let failed = self.pending.remove(&id)?;
            failed.reply.send(Err(Error::NoLeader));
            return None;
        }
        if pending.only_in_term.is_some_and(|term| !leads_in(raft, term))
            && !is_injected(InjectedFault::LeaseEndedByFollower)
        {
            let failed = self.pending.remove(&id)?;
            failed.reply.send(Err(Error::LeaderChanged));
            return None;
        }
        let leads = raft.state == StateRole::Leader;
        pending.stage = if leads { Stage::Logged } else { Stage::Forwarded(raft.current_term()) };
        Some(entry)
    }

    /// Marks this member's proposals among `entries` as [`Stage::Logged`].
    pub(super) fn record_logged(&mut self, entries: &[Entry]) {
        if self.pending.is_empty() {
            return;
        }
        for entry in entries {
            if let Some(id) = self.own_id(entry)
                && let Some(pending) = self.pending.get_mut(&id)
            {
                pending.stage = Stage::Logged;
            }
        }
    }

    pub(super) fn record_leader_gone(&mut self, term: Term) {
        self.gone_term = Some(term);
    }

    /// Fails the proposals that were lost with a leader whose process has ended. A proposal is lost
    /// if it was forwarded to that leader, and did not appear in the next leader's log.
    ///
    /// A retry could apply a proposal twice, because the proposal may have reached this member
    /// unnoticed, inside a snapshot.
    pub(super) fn fail_sent_to_gone_leader(&mut self, raft: &Raft<LogStore>) {
        if is_injected(InjectedFault::FailedWritePassedOn) {
            self.gone_term = raft.term.checked_sub(1).map(Term::new);
        }
        let Some(term) = self.gone_term else { return };
        // Wait until the current leader has committed an entry of its own term. From then on, no
        // entry of an earlier term can be added to the log.
        let is_settled = raft.leader() != MemberId::NONE && raft.commit_to_current_term();
        if !is_settled {
            return;
        }
        self.gone_term = None;
        // If the term has not changed, the leader is still alive, and the report that it was gone
        // was wrong.
        if term >= raft.current_term() {
            return;
        }
        for lost in self.remove_pending(|pending| pending.stage == Stage::Forwarded(term)) {
            lost.reply.send(Err(Error::TimeoutLeaderFailed));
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

    /// Removes the pending proposals for which `matches` is true, and returns them oldest first.
    fn remove_pending(&mut self, matches: impl Fn(&Pending) -> bool) -> Vec<Expired> {
        let matching = self.pending.iter().filter(|(_, pending)| matches(pending));
        let mut oldest_first: Vec<(Tick, u64)> =
            matching.map(|(id, pending)| (pending.since, *id)).collect();
        oldest_first.sort_unstable();
        let mut removed = Vec::with_capacity(oldest_first.len());
        for (since, id) in oldest_first {
            if let Some(Pending { reply, stage, had_leader, .. }) = self.pending.remove(&id) {
                let was_proposed = had_leader || stage != Stage::Queued;
                removed.push(Expired { reply, since, was_proposed });
            }
        }
        removed
    }

    /// If this member proposed the committed `entry`, stops tracking the proposal and returns its
    /// reply.
    pub(super) fn take_reply(&mut self, entry: &Entry) -> Option<Reply> {
        if self.pending.is_empty() {
            return None;
        }
        let id = self.own_id(entry)?;
        self.pending.remove(&id).map(|pending| pending.reply)
    }

    /// Takes the `entries` that a new leader has overwritten in the log, and records which of them
    /// are pending proposals of this member.
    pub(super) fn record_overwritten(&mut self, entries: &[Entry]) {
        if self.pending.is_empty() {
            return;
        }
        for entry in entries {
            if let Some(id) = self.own_id(entry)
                && self.pending.contains_key(&id)
            {
                let index = LogIndex::new(entry.index);
                self.overwritten.entry(index).or_default().push(id);
            }
        }
    }

    /// Fails the overwritten proposals whose log index is at most `index`. The log is committed up
    /// to `index`, so these proposals can never be restored and applied.
    pub(super) fn fail_overwritten(&mut self, index: LogIndex) {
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

    /// Stops tracking the overwritten proposals up to `index`, because a snapshot replaces that
    /// part of the log. It is unknown whether the snapshot includes these proposals, so they are
    /// left to time out.
    pub(super) fn forget_overwritten(&mut self, index: LogIndex) {
        self.overwritten = self.overwritten.split_off(&(index + 1));
    }

    /// Removes the proposals that were made at or before the tick `cutoff`. Forwarded proposals are
    /// simply dropped. This member's own proposals are returned, oldest first. For the exception,
    /// see [`Pending::only_in_term`].
    pub(super) fn expire(&mut self, cutoff: Tick, raft: &Raft<LogStore>) -> Vec<Expired> {
        for queue in [&mut self.queue, &mut self.queued_changes] {
            while let Some(first) = queue.pop_front_if(|first| first.since <= cutoff) {
                if matches!(first.origin, Origin::Peer(_)) {
                    self.forwarded_bytes -= entry_bytes(&first.entry);
                }
            }
        }
        self.remove_pending(|pending| {
            let may_commit_in_term = pending.stage == Stage::Logged
                && pending.only_in_term.is_some_and(|term| leads_in(raft, term));
            pending.since <= cutoff && !may_commit_in_term
        })
    }

    /// The proposal's id, if this member proposed the entry.
    fn own_id(&self, entry: &Entry) -> Option<u64> {
        proposal_id(entry, self.member_id)
    }
}

/// Whether this member is the leader of `term`.
fn leads_in(raft: &Raft<LogStore>, term: Term) -> bool {
    raft.state == StateRole::Leader && raft.current_term() == term
}

/// Bytes of entries that may be proposed now; `None` while proposals have to wait.
fn proposable_bytes(
    raft: &Raft<LogStore>,
    connected_since: &BTreeMap<MemberId, Tick>,
) -> Option<usize> {
    if raft.leader() == MemberId::NONE {
        return None;
    }
    if raft.state != StateRole::Leader {
        // Without a connection to the leader the message would be lost.
        return connected_since.contains_key(&raft.leader()).then_some(usize::MAX);
    }
    let uncommitted = raft.uncommitted_size();
    let room = (UNCOMMITTED_BYTES_MAX as usize).saturating_sub(uncommitted);
    // raft drops proposals during a leadership transfer, and after the leader's own removal.
    let is_accepting = raft.lead_transferee.is_none() && raft.prs().get(raft.id).is_some();
    // There must be room for a full message, unless nothing is uncommitted.
    let has_room = uncommitted == 0 || room >= MESSAGE_BYTES_MAX as usize;
    (is_accepting && has_room).then_some(room)
}

/// Whether a membership change can be proposed now. A leader must wait until the previous change is
/// applied, because raft would replace the new change with an empty entry.
fn accepts_membership_change(
    raft: &Raft<LogStore>,
    connected_since: &BTreeMap<MemberId, Tick>,
) -> bool {
    let has_pending = raft.state == StateRole::Leader && raft.has_pending_conf();
    !has_pending && proposable_bytes(raft, connected_since).is_some()
}

fn entry_bytes(entry: &Entry) -> usize {
    entry.data.len() + ENTRY_OVERHEAD_BYTES
}
