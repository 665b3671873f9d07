//! RaftNode's decisions, without I/O: connects raft with the WAL, the state machine, the peers
//! and the clients.

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use prost::Message as _;
use raft::eraftpb::{ConfChange, Entry, EntryType, HardState, Message, MessageType, Snapshot};
use raft::{Config, RawNode, StateRole, Storage};

use super::campaign::{Health, Reason, may_campaign};
use super::coalesce::coalesce;
use super::disk_watchdog::{DiskWatchdog, StallAction};
use super::effects::{AcceptedSnapshot, Effects};
use super::elections::{Elections, best_successor, step_down_after_removal};
use super::flow_control::{
    APPEND_WINDOW, Applying, COMMIT_WINDOW, COMMITTED_BYTES_MAX, FlowControl, MESSAGE_BYTES_MAX,
    UNCOMMITTED_BYTES_MAX, compact_log, inflight_max, step_append_response,
};
use super::internals;
use super::invariants::Durability;
use super::log_store::LogStore;
use super::logger::logger;
use super::membership::Membership;
use super::messages::{
    Propose, ProposeMembers, RaftCompletion, RaftInbound, RaftMessage, SnapshotHold,
};
use super::proposals::{Expired, Proposals};
use super::quarantine::Quarantine;
use super::read_index::{ExpiredRead, ReadRequests, ReadRounds};
use super::removal::Removal;
use super::settings::RaftSettings;
use super::snapshots::Snapshots;
use super::status::{RaftStatus, replication_progress};
use super::tick::{Tick, Ticks};
use super::typed::TypedRaft;
use super::validation::{self, Verdict};
use super::voters::is_only_voter;
use crate::apply_loop::{Committed, CommittedEntry};
use crate::framework::{Error, InjectedFault, is_injected};
use crate::mvcc::Reply;
use crate::snapshot::ReceivedSnapshot;
use crate::wal_writer::Append;
use crate::{EntryId, LogIndex, MemberId, Term};

/// raft-rs and the state machines around it. `S` is the state of a received snapshot.
pub struct RaftCore<S = ReceivedSnapshot> {
    pub(super) node: RawNode<LogStore>,
    settings: RaftSettings,
    status: RaftStatus,
    /// The current time.
    now: Tick,
    /// The last tick at which this member had a live leader, or [`Tick::START`].
    leader_seen_at: Tick,
    /// The last index that the state machine has applied.
    applied: LogIndex,
    /// The connected members, each with the tick at which it connected.
    connected_since: BTreeMap<MemberId, Tick>,
    elections: Elections,
    disk_watchdog: DiskWatchdog,
    quarantine: Option<Quarantine>,
    proposals: Proposals,
    reads: ReadRequests,
    snapshots: Snapshots<S>,
    membership: Membership,
    removal: Removal,
    pub(super) flow_control: FlowControl,
    /// Appends that are not durable yet, in order. They were sent to WalWriter, or `snapshots`
    /// holds them back.
    appending: VecDeque<Appending>,
    /// Written with the next append, or when `is_commit_due` is set.
    unwritten_commit: Option<UnwrittenCommit>,
    /// Whether a tick or a request has asked to write `unwritten_commit` now.
    is_commit_due: bool,
    /// Messages that wait for the WAL, in the order of their readies.
    held_messages: VecDeque<HeldMessages>,
    /// Committed entries that wait for room in the window of ApplyLoop.
    committed: VecDeque<Entry>,
    /// The batches that are being applied, in order.
    applying: VecDeque<Applying>,
    /// Messages to peers, which [`Self::process`] moves into its effects.
    outgoing: Vec<Message>,
    durability: Durability,
}

/// An append that is not durable.
#[derive(Clone, Copy, Debug)]
struct Appending {
    ready_number: u64,
    /// The tick at which the append was sent to WalWriter.
    since: Tick,
}

/// A hard state in which only the commit index changed, and whose write is postponed.
#[derive(Clone, Copy, Debug)]
struct UnwrittenCommit {
    hard_state: HardState,
    /// The number of the last ready.
    ready_number: u64,
}

/// Messages that may be sent only when their ready is durable.
#[derive(Debug)]
struct HeldMessages {
    ready_number: u64,
    messages: Vec<Message>,
}

impl<S> RaftCore<S> {
    /// Creates raft over a recovered log.
    ///
    /// # Errors
    /// When the settings or the log contradict each other.
    pub fn new(mut settings: RaftSettings, store: LogStore) -> Result<Self, raft::Error> {
        settings.election_ticks = settings.election_ticks.max(Ticks::new(2));
        validation::check_recovered(&store, settings.applied)?;
        let config = Config {
            id: settings.member_id.get(),
            election_tick: settings.election_ticks.to_raft(),
            heartbeat_tick: 1,
            applied: settings.applied.get(),
            max_size_per_msg: MESSAGE_BYTES_MAX,
            max_inflight_msgs: inflight_max(&settings),
            check_quorum: true,
            pre_vote: settings.pre_vote,
            max_committed_size_per_ready: COMMITTED_BYTES_MAX,
            max_uncommitted_size: UNCOMMITTED_BYTES_MAX,
            // With batching, raft would merge appends into messages of unlimited size.
            batch_append: false,
            ..Config::default()
        };
        let hard_state = store.initial_state()?.hard_state;
        let durability = Durability::new(&hard_state, store.last());
        let mut node = RawNode::new(&config, store, &logger())?;
        if settings.campaign_at_once && may_campaign(&node.raft, Health::default(), Reason::Start) {
            node.campaign()?;
        }
        Ok(Self {
            node,
            status: RaftStatus::default(),
            now: Tick::START,
            leader_seen_at: Tick::START,
            applied: settings.applied,
            connected_since: BTreeMap::new(),
            elections: Elections::new(&settings),
            disk_watchdog: DiskWatchdog::default(),
            quarantine: None,
            is_commit_due: false,
            proposals: Proposals::new(&settings),
            reads: ReadRequests::new(&settings),
            snapshots: Snapshots::default(),
            membership: Membership::default(),
            removal: Removal::default(),
            flow_control: FlowControl::new(settings.budgets),
            appending: VecDeque::new(),
            unwritten_commit: None,
            held_messages: VecDeque::new(),
            committed: VecDeque::new(),
            applying: VecDeque::new(),
            outgoing: Vec::new(),
            durability,
            settings,
        })
    }

    /// Handles requests of the services and of other actors.
    pub fn request(&mut self, batch: Vec<RaftMessage>) {
        for message in batch {
            match message {
                RaftMessage::Propose(Propose { id, data, only_in_term, reply }) => {
                    let entry = Entry { data, ..Entry::default() };
                    self.propose(id, entry, only_in_term, reply);
                }
                RaftMessage::ChangeMembers(ProposeMembers { change, reply }) => {
                    let entry_type = EntryType::EntryConfChange.into();
                    let data = change.encode_to_vec().into();
                    let entry = Entry { entry_type, data, ..Entry::default() };
                    self.propose(change.id, entry, None, reply);
                }
                RaftMessage::ReadIndex(reply) => self.reads.add(reply, true, self.now),
                RaftMessage::ConfirmLeader(reply) => self.reads.add(reply, false, self.now),
                RaftMessage::TransferLeader { to, reply } => {
                    self.elections.transfer(
                        &mut self.node,
                        &self.connected_since,
                        to,
                        reply,
                        self.now,
                    );
                }
                RaftMessage::WriteCommit(reply) => {
                    self.is_commit_due = true;
                    // The caller may have given up.
                    let _ = reply.send(());
                }
                RaftMessage::SetQuarantined(is_quarantined) => {
                    self.quarantine = is_quarantined.then(|| Quarantine::new(self.now));
                }
                RaftMessage::Progress { reply } => {
                    // The client may be gone; ignore the error.
                    let _ = reply.send(replication_progress(&self.node.raft));
                }
            }
        }
    }

    fn propose(&mut self, id: u64, entry: Entry, only_in_term: Option<Term>, reply: Reply) {
        let has_leader = self.elections.presumed_leader(&self.node.raft) != MemberId::NONE;
        self.proposals.add(id, entry, only_in_term, reply, self.now, has_leader);
    }

    /// Handles input from PeerTransport.
    pub fn inbound(&mut self, batch: Vec<RaftInbound<S>>, effects: &mut Effects<S>) {
        for inbound in batch {
            match inbound {
                RaftInbound::Step(messages) => {
                    for message in messages {
                        self.step(message, effects);
                    }
                }
                RaftInbound::Snapshot { message, state, hold } => {
                    self.step_snapshot(message, state, hold, effects);
                }
                RaftInbound::Unreachable(id) => self.node.report_unreachable(id.get()),
                RaftInbound::Gone { peer, runs_etcd } => {
                    let failover = &mut self.elections.failover;
                    let was_leader =
                        failover.forget(&mut self.node, peer, &self.connected_since, self.now);
                    // The peer may only be behind a firewall. If it runs etcd, it can still forward
                    // this member's proposals to the next leader, so they must not fail early.
                    if was_leader && !runs_etcd {
                        self.proposals.record_leader_gone(self.node.raft.current_term());
                    }
                }
                RaftInbound::SnapshotSent { to, arrived } => {
                    self.snapshots.finish_send(&mut self.node, to, arrived, self.now);
                }
            }
        }
    }

    /// Handles one message of a peer.
    fn step(&mut self, message: Message, effects: &mut Effects<S>) {
        let kind = message.msg_type();
        match validation::validate(&self.node.raft, &message, self.now - self.leader_seen_at) {
            Verdict::Accept => {}
            Verdict::Drop(reason) => {
                let from = MemberId::new(message.from);
                tracing::warn!(%from, ?kind, reason, "dropped a message of another member");
                return;
            }
            Verdict::Fatal(reason) => {
                effects.fatal = Some(reason);
                return;
            }
        }
        match kind {
            MessageType::MsgPropose => {
                // Forwarded proposals are queued, and proposed together with this member's own.
                self.proposals.receive(message, self.now);
            }
            MessageType::MsgReadIndex if self.node.raft.state != StateRole::Leader => {
                // Dropped, because raft would forward the request under the sender's id. The sender
                // retries.
            }
            MessageType::MsgTimeoutNow => {
                if may_campaign(&self.node.raft, self.health(), Reason::Transfer) {
                    self.elections.step_timeout_now(&mut self.node, message, self.now);
                } else {
                    tracing::info!("cannot take over the leadership now");
                }
            }
            MessageType::MsgHeartbeatResponse => {
                let answers_removal = self.removal.take_response(&message);
                if !answers_removal {
                    self.flow_control.step_heartbeat_response(&mut self.node, message);
                }
            }
            MessageType::MsgRequestPreVote => {
                self.elections.failover.step_pre_vote(&mut self.node, message, self.now);
            }
            MessageType::MsgAppendResponse => step_append_response(&mut self.node, message),
            MessageType::MsgAppend => self.step_append(message),
            _ => {
                // Ignore step errors: raft retransmits.
                let _ = self.node.step(message);
            }
        }
    }

    /// Passes an append message to raft, unless this member's backlog is full.
    fn step_append(&mut self, append: Message) {
        if self.flow_control.accepts_append(&append, &self.node.raft, self.applied, self.now) {
            // Ignore step errors: raft retransmits.
            let _ = self.node.step(append);
        }
    }

    /// Handles a snapshot message, whose state was received completely. If raft does not accept the
    /// snapshot, the state and its hold are dropped.
    fn step_snapshot(
        &mut self,
        message: Message,
        state: S,
        hold: SnapshotHold,
        effects: &mut Effects<S>,
    ) {
        let index = message.get_snapshot().get_metadata().index;
        if self.snapshots.is_busy() {
            tracing::info!(index, "refused a snapshot: another one is being installed");
            return;
        }
        self.step(message, effects);
        if self.node.snap().is_some_and(|snap| snap.get_metadata().index == index) {
            self.snapshots.accept(state, hold);
        } else {
            tracing::info!(index, "a snapshot was not needed");
        }
    }

    /// Handles a completion of another actor.
    pub fn complete(&mut self, completion: RaftCompletion, effects: &mut Effects<S>) {
        match completion {
            RaftCompletion::Persisted { ready } => self.finish_appends(ready),
            RaftCompletion::Applied { index } => self.finish_apply(index),
            RaftCompletion::CheckpointWritten { index } => {
                debug_assert!(
                    index <= self.applied,
                    "a checkpoint at {index} has entries that are not applied"
                );
                effects.release = Some(index);
            }
            RaftCompletion::Installed { index } => self.finish_install(index, effects),
            RaftCompletion::ConfChanges(changes) => self.apply_conf_changes(&changes, effects),
        }
        let health = self.health();
        self.elections.retry_timeout_now(&mut self.node, health, self.now);
    }

    /// Advances time by a tick, which is a heartbeat interval.
    pub fn tick(&mut self) {
        self.now += Ticks::ONE;
        if validation::has_live_leader(&self.node.raft) {
            self.leader_seen_at = self.now;
        }
        self.is_commit_due = true;
        self.flow_control.tick();
        self.watch_disk();
        if let Some(quarantine) = &mut self.quarantine {
            quarantine.tick(&mut self.node, &self.connected_since, self.now);
        }
        self.snapshots.report_failures(&mut self.node, self.now);
        self.elections.advance_first(&mut self.node, &self.connected_since);
        let health = self.health();
        self.elections.tick(&mut self.node, health);
        self.outgoing.extend(self.removal.heartbeats(self.now, self.node.raft.current_term()));
        self.reads.allow_overlap();
        self.proposals.fail_withdrawn();
        self.expire_requests();
    }

    /// The state of the read index requests, from which RaftNode decides when to call
    /// [`Self::overlap_reads`].
    pub(super) fn read_rounds(&self) -> ReadRounds {
        self.reads.rounds()
    }

    /// Allows a new read index request for the waiting reads, although earlier requests are
    /// unanswered.
    pub(super) fn overlap_reads(&mut self) {
        self.reads.allow_overlap();
    }

    /// Sets the members that are connected now.
    pub fn set_connected(&mut self, connected: impl IntoIterator<Item = MemberId>) {
        let before = std::mem::take(&mut self.connected_since);
        for id in connected {
            let since = before.get(&id).copied().unwrap_or(self.now);
            self.connected_since.insert(id, since);
        }
    }

    /// Handles messages that PeerTransport's mailbox had no room for.
    pub fn report_unsent(&mut self, messages: &[Message]) {
        for message in messages.iter().filter(|m| m.msg_type() == MessageType::MsgSnapshot) {
            self.snapshots.finish_send(&mut self.node, MemberId::new(message.to), false, self.now);
        }
        let receivers: BTreeSet<u64> = messages.iter().map(|message| message.to).collect();
        for id in receivers {
            self.node.report_unreachable(id);
        }
    }

    /// Advances raft as far as the windows allow, and collects the effects.
    pub fn process(&mut self, effects: &mut Effects<S>) {
        let health = self.health();
        self.elections.campaign_if_only_voter(&mut self.node, health);
        self.elections.failover.campaign_if_due(&mut self.node, health, self.now);
        self.elections.redirect_transfer(&mut self.node, &self.connected_since);
        loop {
            let room_bytes = self.flow_control.room_to_propose(&self.node.raft, self.applied);
            self.proposals.propose(
                &mut self.node,
                &self.connected_since,
                room_bytes,
                &mut self.outgoing,
            );
            self.reads.send_request(&mut self.node, self.snapshots.is_busy(), self.now);
            if !self.take_readies(effects) {
                break;
            }
        }
        if std::mem::take(&mut self.is_commit_due) {
            self.write_commit(effects);
        }
        self.take_urgent_messages();
        // Like urgent messages, read indexes do not wait for room in the append window.
        for state in internals::take_read_states(&mut self.node) {
            self.reads.confirm(&state.request_ctx, LogIndex::new(state.index));
        }
        self.send_committed(effects);
        self.proposals.fail_sent_to_gone_leader(&self.node.raft);
        let waits = !is_injected(InjectedFault::ReadNotAwaited);
        self.reads.answer(if waits { self.applied } else { LogIndex::MAX });
        self.update_status(effects);
        self.elections.answer_transfers(&self.node.raft, self.now);
        coalesce(&mut self.outgoing);
        if self.quarantine.is_some() {
            self.withhold_snapshots();
        }
        self.snapshots.record_sent(&self.outgoing);
        self.check_invariants();
        effects.messages.append(&mut self.outgoing);
    }

    fn check_invariants(&self) {
        // The mailboxes of RaftNode and of its receivers have room for no more than these windows.
        assert!(self.appending.len() <= APPEND_WINDOW, "too many appends are not confirmed");
        assert!(self.applying.len() <= COMMIT_WINDOW, "too many batches are not applied");
        debug_assert!(
            self.applied <= self.node.raft.committed_index(),
            "entry {} is applied but not committed",
            self.applied
        );
        self.durability.check(&self.outgoing);
    }

    /// Writes the commit index of an idle log, without a sync. After an export, etcd's
    /// `--force-new-cluster` drops the entries beyond the written commit index.
    fn write_commit(&mut self, effects: &mut Effects<S>) {
        let is_idle = self.appending.is_empty() && !self.snapshots.is_busy();
        if !is_idle {
            return;
        }
        let Some(UnwrittenCommit { hard_state, ready_number }) = self.unwritten_commit.take()
        else {
            return;
        };
        self.appending.push_back(Appending { ready_number, since: self.now });
        effects.appends.push(Append {
            ready_number,
            entries: Vec::new(),
            hard_state: Some(hard_state),
            must_sync: false,
        });
    }

    /// Drops the outgoing snapshots of a quarantined member, and treats each as a failed send.
    fn withhold_snapshots(&mut self) {
        let is_snapshot = |message: &mut Message| message.msg_type() == MessageType::MsgSnapshot;
        for message in self.outgoing.extract_if(.., is_snapshot) {
            let to = MemberId::new(message.to);
            tracing::warn!(
                to = %to,
                "data differs from other members: not sending a snapshot. Let a member with the right data \
                 lead, or see QUARANTINE.md"
            );
            self.snapshots.finish_send(&mut self.node, to, false, self.now);
        }
    }

    /// Handles raft's readies as far as the append window allows. Returns whether it handled any.
    fn take_readies(&mut self, effects: &mut Effects<S>) -> bool {
        let mut taken = false;
        while self.node.has_ready() && self.appending.len() < APPEND_WINDOW {
            self.take_ready(effects);
            taken = true;
        }
        taken
    }

    /// Handles raft's next ready. Its messages that depend on the log wait until the append is
    /// durable.
    fn take_ready(&mut self, effects: &mut Effects<S>) {
        let mut ready = self.node.ready();
        let ready_number = ready.number();
        self.outgoing.extend(ready.take_messages());
        for state in ready.take_read_states() {
            self.reads.confirm(&state.request_ctx, LogIndex::new(state.index));
        }
        if !ready.snapshot().is_empty() {
            self.begin_install(ready.snapshot(), effects);
        }
        self.committed.extend(ready.take_committed_entries());
        let entries = ready.take_entries();
        let overwritten = self.node.mut_store().append(entries.clone());
        self.proposals.record_overwritten(&overwritten);
        self.proposals.record_logged(&entries);
        // A new hard state replaces the postponed hard state, which could otherwise overwrite a
        // newer term.
        let unwritten = self.unwritten_commit.take().map(|commit| commit.hard_state);
        let hard_state = ready.hs().copied().or(unwritten);
        let is_hard_state_only = entries.is_empty() && ready.snapshot().is_empty();
        let is_skipped = is_hard_state_only && is_injected(InjectedFault::HardStateNotWritten);
        let must_sync = ready.must_sync() && !is_skipped;
        let messages = self.send_urgent(ready.take_persisted_messages());
        self.node.advance_append_async(ready);

        if entries.is_empty() && !must_sync {
            // Only the commit index changed. raft learns it again after a crash, so its write can
            // wait.
            self.unwritten_commit =
                hard_state.map(|hard_state| UnwrittenCommit { hard_state, ready_number });
            if self.appending.is_empty() {
                self.node.on_persist_ready(ready_number);
                self.outgoing.extend(messages);
            } else {
                self.held_messages.push_back(HeldMessages { ready_number, messages });
            }
            return;
        }
        self.held_messages.push_back(HeldMessages { ready_number, messages });
        self.appending.push_back(Appending { ready_number, since: self.now });
        let raft = &self.node.raft;
        self.durability.record_append(ready_number, &raft.hard_state(), raft.last_index());
        let append = Append { ready_number, entries, hard_state, must_sync };
        effects.appends.extend(self.snapshots.hold_append(append));
    }

    /// Sends the urgent messages, which need not wait until the log is durable. Returns the
    /// remaining messages.
    fn send_urgent(&mut self, messages: Vec<Message>) -> Vec<Message> {
        let sends_all = is_injected(InjectedFault::AnsweredBeforeWritten);
        let (urgent, others): (Vec<_>, _) =
            messages.into_iter().partition(|message| sends_all || is_urgent(message));
        self.outgoing.extend(urgent);
        others
    }

    /// Takes messages out of raft without a ready, because no ready is taken while the append
    /// window is full. A leader's messages and a follower's urgent messages must not wait for the
    /// disk.
    fn take_urgent_messages(&mut self) {
        let messages = std::mem::take(internals::unsent_messages(&mut self.node));
        if self.node.raft.state == StateRole::Leader {
            self.outgoing.extend(messages);
        } else {
            *internals::unsent_messages(&mut self.node) = self.send_urgent(messages);
        }
    }

    /// Records that the appends up to this ready are durable, and sends the messages that waited
    /// for them.
    fn finish_appends(&mut self, ready_number: u64) {
        self.durability.record_synced(ready_number);
        while self.appending.front().is_some_and(|append| append.ready_number <= ready_number) {
            self.appending.pop_front();
        }
        // Readies without an append are durable together with the append before them.
        let limit = self.appending.front().map_or(u64::MAX, |next| next.ready_number - 1);
        let mut durable = ready_number;
        for held in &self.held_messages {
            if held.ready_number > limit {
                break;
            }
            durable = durable.max(held.ready_number);
        }
        self.node.on_persist_ready(durable);
        while let Some(held) = self.held_messages.pop_front_if(|held| held.ready_number <= durable)
        {
            self.outgoing.extend(held.messages);
        }
        self.advance_apply();
    }

    /// Sends the committed entries to ApplyLoop as far as there is room in its window.
    fn send_committed(&mut self, effects: &mut Effects<S>) {
        while let Some(size) = self.flow_control.next_batch(&self.committed, &self.applying) {
            let committed: Vec<Entry> = self.committed.drain(..size.entries).collect();
            let last = committed.last().map_or(LogIndex::ZERO, |entry| LogIndex::new(entry.index));
            let previous = self.applying.back().map_or(self.applied, |batch| batch.last_index);
            debug_assert!(
                self.snapshots.is_busy() || last == previous + size.entries as u64,
                "{} entries up to {last} do not continue the entries up to {previous}",
                size.entries
            );
            self.membership.record_committed(&committed);
            let mut entries = Vec::with_capacity(committed.len());
            for entry in committed {
                let reply = self.proposals.take_reply(&entry);
                entries.push(CommittedEntry { entry, reply });
            }
            effects.committed.push(Committed { entries });
            self.proposals.fail_overwritten(last);
            self.applying.push_back(Applying { last_index: last, bytes: size.bytes });
        }
    }

    fn finish_apply(&mut self, index: LogIndex) {
        while self.applying.front().is_some_and(|batch| batch.last_index <= index) {
            self.applying.pop_front();
        }
        self.applied = self.applied.max(index);
        self.advance_apply();
    }

    /// Tells raft the applied index, capped at the last durable index. After a snapshot is
    /// installed, the WAL must have stored its marker first.
    fn advance_apply(&mut self) {
        let raft = &self.node.raft;
        self.snapshots.log_persisted(raft.persisted_index());
        let applied = self.applied.min(raft.committed_index()).min(raft.persisted_index());
        if applied <= raft.applied_index() {
            return;
        }
        self.node.advance_apply_to(applied.get());
        let conf_state = self.membership.conf_state_at(applied);
        self.node.mut_store().set_applied(applied, conf_state);
        compact_log(&mut self.node, &self.settings, &mut self.snapshots.sent);
    }

    /// Replaces the log in memory by a snapshot, and has ApplyLoop install its state.
    fn begin_install(&mut self, snapshot: &Snapshot, effects: &mut Effects<S>) {
        let metadata = snapshot.get_metadata();
        let index = LogIndex::new(metadata.index);
        let term = Term::new(metadata.term);
        let Some(state) = self.snapshots.begin_install(metadata) else {
            effects.fatal = Some(format!("raft installs a snapshot at {index} without a state"));
            return;
        };
        tracing::info!(index = index.get(), term = term.get(), "applying snapshot");
        self.node.mut_store().reset(EntryId { index, term }, metadata.get_conf_state().clone());
        // The snapshot covers the committed entries and membership changes that still wait.
        self.committed.clear();
        self.membership.clear();
        self.proposals.forget_overwritten(index);
        effects.install = Some(AcceptedSnapshot { index, term, state });
    }

    /// Handles the installation of the snapshot at `index`: the WAL now continues after it.
    fn finish_install(&mut self, index: LogIndex, effects: &mut Effects<S>) {
        let Some((marker, appends)) = self.snapshots.finish_install(index) else {
            tracing::warn!(index = index.get(), "ignored an unexpected snapshot installation");
            return;
        };
        tracing::info!(index = index.get(), "applied snapshot");
        self.applied = self.applied.max(index);
        self.applying.clear();
        if !is_injected(InjectedFault::SnapshotWithoutMarker) {
            effects.marker = Some(marker);
        }
        effects.appends.extend(appends);
        // WalWriter receives the held appends only now, so the disk lag starts now.
        for append in &mut self.appending {
            append.since = self.now;
        }
    }

    /// Applies the membership changes that ApplyLoop has validated.
    fn apply_conf_changes(&mut self, changes: &[ConfChange], effects: &mut Effects<S>) {
        if self.snapshots.is_busy() {
            // The changes are older than the snapshot, and raft already has the snapshot's
            // configuration.
            return;
        }
        if let Err(reason) = self.membership.apply(&mut self.node, changes, self.applied) {
            effects.fatal = Some(reason);
            return;
        }
        let raft = &self.node.raft;
        if raft.state == StateRole::Leader && !raft.promotable() {
            let index = self.membership.newest_index().unwrap_or(raft.committed_index());
            let deadline = self.now + self.settings.request_timeout_ticks;
            self.removal = Removal::new(raft, index, deadline);
            self.outgoing.extend(self.removal.heartbeats(self.now, raft.current_term()));
            self.outgoing.extend(step_down_after_removal(&mut self.node, &self.connected_since));
        }
        self.elections.must_campaign |= is_only_voter(&self.node.raft);
    }

    fn health(&self) -> Health {
        let quarantine = self.quarantine.as_ref();
        Health {
            is_installing_snapshot: self.snapshots.is_busy(),
            disk_lag: self.disk_lag(),
            quarantined_leaderless: quarantine.map(|it| it.leaderless_ticks(self.now)),
        }
    }

    /// Ticks since the oldest append that is not durable was sent.
    fn disk_lag(&self) -> Ticks {
        if self.snapshots.holds_appends() {
            return Ticks::ZERO;
        }
        self.appending.front().map_or(Ticks::ZERO, |append| self.now - append.since)
    }

    fn watch_disk(&mut self) {
        let lag = self.disk_lag();
        let raft = &self.node.raft;
        let persisted = raft.persisted_index();
        let is_outrun = raft.state == StateRole::Leader && raft.committed_index() > persisted;
        let outrun_at = is_outrun.then_some(persisted);
        match self.disk_watchdog.check(lag, raft.timeout_ticks(), outrun_at) {
            Some(StallAction::TransferLeadership) => {
                let successor = best_successor(raft, &self.connected_since);
                let to = successor.map(|id| id.to_string());
                tracing::warn!(to, "the disk stalls: transferring the leadership");
                if let Some(successor) = successor {
                    self.node.transfer_leader(successor.get());
                }
            }
            Some(StallAction::StepDown) => {
                tracing::warn!("the disk stalls and no member took over: stepping down");
                internals::step_down(&mut self.node);
            }
            None => {}
        }
    }

    /// Fails proposals and reads that have no outcome in time.
    fn expire_requests(&mut self) {
        let Some(deadline) = self.now.checked_sub(self.settings.request_timeout_ticks) else {
            return;
        };
        let timeout =
            |since| self.elections.timeout_error(&self.node.raft, &self.connected_since, since);
        for Expired { reply, since, was_proposed } in self.proposals.expire(deadline) {
            let error = if was_proposed { timeout(since) } else { Error::NeverProposed };
            reply.send(Err(error));
        }
        for ExpiredRead { reply, since } in self.reads.expire(deadline) {
            reply.send(Err(timeout(since)));
        }
    }

    fn update_status(&mut self, effects: &mut Effects<S>) {
        let leader = self.elections.presumed_leader(&self.node.raft);
        let mut next = RaftStatus {
            slow_read_indexes: self.reads.slow,
            failed_read_indexes: self.reads.failed,
            refused_appends: self.flow_control.refused_appends,
            is_repeating_removal: self.removal.is_pending(),
            ..self.status.next(&self.node.raft, leader, self.applied)
        };
        if next.leader_changes > self.status.leader_changes {
            self.elections.elected_at = self.now;
        }
        next.is_elected_early =
            next.is_leader && self.elections.failover.is_early(self.elections.elected_at);
        if next != self.status {
            self.status = next.clone();
            effects.status = Some(next);
        }
    }
}

/// Whether a follower may send this message before its log is durable. A heartbeat response only
/// confirms the leader of the current term, and a crash cannot make that confirmation wrong.
/// Forwarded proposals and read index messages promise nothing about the log.
fn is_urgent(message: &Message) -> bool {
    matches!(
        message.msg_type(),
        MessageType::MsgHeartbeatResponse
            | MessageType::MsgPropose
            | MessageType::MsgReadIndex
            | MessageType::MsgReadIndexResp
    )
}

impl<S> std::fmt::Debug for RaftCore<S> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("RaftCore").field("status", &self.status).finish_non_exhaustive()
    }
}
