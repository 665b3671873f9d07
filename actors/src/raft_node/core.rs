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
    APPEND_WINDOW, COMMIT_WINDOW, COMMITTED_BYTES_MAX, FlowControl, MESSAGE_BYTES_MAX,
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
use super::read_index::{ReadRequests, ReadRounds};
use super::removal::Removal;
use super::settings::RaftSettings;
use super::snapshots::Snapshots;
use super::status::{RaftStatus, replication_progress};
use super::validation::{self, Verdict};
use super::voters::is_only_voter;
use crate::apply_loop::{Committed, CommittedEntry};
use crate::framework::{Error, InjectedFault, is_injected};
use crate::mvcc::Reply;
use crate::snapshot::ReceivedSnapshot;
use crate::wal_writer::Append;

/// raft and the state machines around it. `S` is the state of a received snapshot.
pub struct RaftCore<S = ReceivedSnapshot> {
    pub(super) node: RawNode<LogStore>,
    settings: RaftSettings,
    status: RaftStatus,
    /// Number of ticks since the start.
    now: u64,
    /// The last tick at which this member had a leader, or that of its start.
    leader_seen_at: u64,
    /// The last index that the state machine has applied.
    applied: u64,
    /// The members that are connected, with the tick since when.
    connected_since: BTreeMap<u64, u64>,
    elections: Elections,
    disk_watchdog: DiskWatchdog,
    quarantine: Option<Quarantine>,
    proposals: Proposals,
    reads: ReadRequests,
    snapshots: Snapshots<S>,
    membership: Membership,
    removal: Removal,
    pub(super) flow_control: FlowControl,
    /// Appends that are with WalWriter or held by `snapshots`, in order.
    appending: VecDeque<Appending>,
    /// A hard state of which only the commit index changed, and the number of the last ready. It is written
    /// with the next append, or when `is_commit_due`.
    unwritten_commit: Option<(HardState, u64)>,
    is_commit_due: bool,
    /// Messages that may be sent only when the ready of this number is durable.
    held_messages: VecDeque<(u64, Vec<Message>)>,
    /// Committed entries that wait for room in the window of ApplyLoop.
    committed: VecDeque<Entry>,
    /// Last indexes and sizes of the batches that are being applied, in order.
    applying: VecDeque<(u64, u64)>,
    /// Messages for the next effects.
    outgoing: Vec<Message>,
    durability: Durability,
}

/// An append that is not durable.
#[derive(Clone, Copy, Debug)]
struct Appending {
    ready_number: u64,
    /// Tick at which it was sent.
    since: u64,
}

impl<S> RaftCore<S> {
    /// Creates raft over a recovered log.
    ///
    /// # Errors
    /// When the settings or the log contradict each other.
    pub fn new(mut settings: RaftSettings, store: LogStore) -> Result<Self, raft::Error> {
        settings.election_ticks = settings.election_ticks.max(2);
        validation::check_recovered(&store, settings.applied)?;
        let config = Config {
            id: settings.member_id,
            election_tick: settings.election_ticks,
            heartbeat_tick: 1,
            applied: settings.applied,
            max_size_per_msg: MESSAGE_BYTES_MAX,
            max_inflight_msgs: inflight_max(&settings),
            check_quorum: true,
            pre_vote: settings.pre_vote,
            max_committed_size_per_ready: COMMITTED_BYTES_MAX,
            max_uncommitted_size: UNCOMMITTED_BYTES_MAX,
            // Messages would grow without bound when many go out together.
            batch_append: false,
            ..Config::default()
        };
        let hard_state = store.initial_state()?.hard_state;
        let durability = Durability::new(&hard_state, store.last_index()?);
        let mut node = RawNode::new(&config, store, &logger())?;
        if settings.campaign_at_once && may_campaign(&node.raft, Health::default(), Reason::Start) {
            node.campaign()?;
        }
        Ok(Self {
            node,
            status: RaftStatus::default(),
            now: 0,
            leader_seen_at: 0,
            applied: settings.applied,
            connected_since: BTreeMap::new(),
            elections: Elections::new(&settings),
            disk_watchdog: DiskWatchdog::default(),
            quarantine: None,
            is_commit_due: false,
            proposals: Proposals::new(
                settings.member_id,
                settings.budgets.forwarded_bytes as usize,
            ),
            reads: ReadRequests::new(settings.member_id, settings.run, settings.read_retry_ticks),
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
                    let node = &mut self.node;
                    let connected_since = &self.connected_since;
                    self.elections.transfer(node, connected_since, to, reply, self.now);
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

    fn propose(&mut self, id: u64, entry: Entry, only_in_term: Option<u64>, reply: Reply) {
        let has_leader = self.elections.presumed_leader(&self.node.raft) != raft::INVALID_ID;
        self.proposals.add(id, entry, only_in_term, reply, self.now, has_leader);
    }

    /// Handles input from PeerTransport.
    pub fn inbound(&mut self, batch: Vec<RaftInbound<S>>, effects: &mut Effects<S>) {
        for inbound in batch {
            match inbound {
                RaftInbound::Step(messages) => {
                    messages.into_iter().for_each(|message| self.step(message, effects));
                }
                RaftInbound::Snapshot { message, state, hold } => {
                    self.step_snapshot(message, (state, hold), effects);
                }
                RaftInbound::Unreachable(id) => self.node.report_unreachable(id),
                RaftInbound::Gone { peer, runs_etcd } => {
                    let failover = &mut self.elections.failover;
                    let was_leader =
                        failover.forget(&mut self.node, peer, &self.connected_since, self.now);
                    // An etcd behind a firewall may still pass proposals on.
                    if was_leader && !runs_etcd {
                        self.proposals.record_leader_gone(self.node.raft.term);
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
                let from = format!("{:x}", message.from);
                tracing::warn!(from, ?kind, reason, "dropped a message of another member");
                return;
            }
            Verdict::Fatal(reason) => {
                effects.fatal = Some(reason);
                return;
            }
        }
        match kind {
            MessageType::MsgPropose => {
                // Queued, so that they are proposed together with those of this member.
                self.proposals.receive(message, self.now);
            }
            MessageType::MsgReadIndex if self.node.raft.state != StateRole::Leader => {
                // raft would forward it under the sender's id; the sender repeats it.
            }
            MessageType::MsgTimeoutNow
                if !may_campaign(&self.node.raft, self.health(), Reason::Transfer) =>
            {
                tracing::info!("cannot take over the leadership now");
            }
            MessageType::MsgTimeoutNow => {
                self.elections.step_timeout_now(&mut self.node, message, self.now);
            }
            MessageType::MsgHeartbeatResponse if self.removal.take_response(&message) => {}
            MessageType::MsgHeartbeatResponse => {
                self.flow_control.step_heartbeat_response(&mut self.node, message);
            }
            MessageType::MsgRequestPreVote => {
                self.elections.failover.step_pre_vote(&mut self.node, message, self.now);
            }
            MessageType::MsgAppendResponse => step_append_response(&mut self.node, message),
            MessageType::MsgAppend if !self.accepts_append(&message) => {}
            // Ignore step errors: raft retransmits.
            _ => drop(self.node.step(message)),
        }
    }

    fn accepts_append(&mut self, append: &Message) -> bool {
        self.flow_control.accepts_append(append, &self.node.raft, self.applied, self.now)
    }

    /// Handles a snapshot message, whose state was received completely. If raft does not accept
    /// it, the state and its hold are dropped.
    fn step_snapshot(
        &mut self,
        message: Message,
        received: (S, SnapshotHold),
        effects: &mut Effects<S>,
    ) {
        let index = message.get_snapshot().get_metadata().index;
        if self.snapshots.is_busy() {
            tracing::info!(index, "refused a snapshot: another one is being installed");
            return;
        }
        self.step(message, effects);
        if self.node.snap().is_some_and(|snap| snap.get_metadata().index == index) {
            self.snapshots.accept(received);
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
        self.now += 1;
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
        self.outgoing.extend(self.removal.heartbeats(self.now, self.node.raft.term));
        self.reads.allow_overlap();
        self.proposals.fail_withdrawn();
        self.expire_requests();
    }

    /// The read index requests, for the caller of [`Self::overlap_reads`].
    pub(super) fn read_rounds(&self) -> ReadRounds {
        self.reads.rounds()
    }

    /// Lets the waiting reads have a read index request beside those that are under way.
    pub(super) fn overlap_reads(&mut self) {
        self.reads.allow_overlap();
    }

    /// Sets the members that are connected now.
    pub fn set_connected(&mut self, connected: impl IntoIterator<Item = u64>) {
        let before = std::mem::take(&mut self.connected_since);
        let since = |id| (id, before.get(&id).copied().unwrap_or(self.now));
        self.connected_since = connected.into_iter().map(since).collect();
    }

    /// Handles messages that PeerTransport's mailbox had no room for.
    pub fn report_unsent(&mut self, messages: &[Message]) {
        for message in messages.iter().filter(|m| m.msg_type() == MessageType::MsgSnapshot) {
            self.snapshots.finish_send(&mut self.node, message.to, false, self.now);
        }
        let receivers: BTreeSet<u64> = messages.iter().map(|message| message.to).collect();
        receivers.into_iter().for_each(|id| self.node.report_unreachable(id));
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
        // Read indexes do not wait for room in the append window either.
        for state in internals::take_read_states(&mut self.node) {
            self.reads.confirm(&state.request_ctx, state.index);
        }
        self.send_committed(effects);
        self.proposals.fail_sent_to_gone_leader(&self.node.raft);
        let waits = !is_injected(InjectedFault::ReadNotAwaited);
        self.reads.answer(if waits { self.applied } else { u64::MAX });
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
            self.applied <= self.node.raft.raft_log.committed,
            "entry {} is applied but not committed",
            self.applied
        );
        self.durability.check(&self.outgoing);
    }

    /// Writes the commit index of an idle log, without a sync. After an export, etcd's
    /// `--force-new-cluster` drops the entries beyond it.
    fn write_commit(&mut self, effects: &mut Effects<S>) {
        let is_idle = self.appending.is_empty() && !self.snapshots.is_busy();
        if let Some((hard_state, ready_number)) = self.unwritten_commit.take_if(|_| is_idle) {
            self.appending.push_back(Appending { ready_number, since: self.now });
            let entries = Vec::new();
            let hard_state = Some(hard_state);
            effects.appends.push(Append { ready_number, entries, hard_state, must_sync: false });
        }
    }

    fn withhold_snapshots(&mut self) {
        let is_snapshot = |message: &mut Message| message.msg_type() == MessageType::MsgSnapshot;
        for Message { to, .. } in self.outgoing.extract_if(.., is_snapshot) {
            tracing::warn!(
                to = format!("{to:x}"),
                "data differs from other members: not sending a snapshot. Let a member with the right data \
                 lead, or see QUARANTINE.md"
            );
            self.snapshots.finish_send(&mut self.node, to, false, self.now);
        }
    }

    /// Takes raft's readies as far as the append window allows; false if there was none.
    fn take_readies(&mut self, effects: &mut Effects<S>) -> bool {
        let mut taken = false;
        while self.node.has_ready() && self.appending.len() < APPEND_WINDOW {
            self.take_ready(effects);
            taken = true;
        }
        taken
    }

    fn take_ready(&mut self, effects: &mut Effects<S>) {
        let mut ready = self.node.ready();
        let ready_number = ready.number();
        self.outgoing.extend(ready.take_messages());
        for state in ready.take_read_states() {
            self.reads.confirm(&state.request_ctx, state.index);
        }
        if !ready.snapshot().is_empty() {
            self.begin_install(ready.snapshot(), effects);
        }
        self.committed.extend(ready.take_committed_entries());
        let entries = ready.take_entries();
        let overwritten = self.node.mut_store().append(entries.clone());
        self.proposals.record_overwritten(&overwritten);
        self.proposals.record_logged(&entries);
        // A new hard state replaces the postponed one, whose term could overwrite a newer term.
        let unwritten = self.unwritten_commit.take().map(|(hard_state, _)| hard_state);
        let hard_state = ready.hs().copied().or(unwritten);
        let is_hard_state_only = entries.is_empty() && ready.snapshot().is_empty();
        let is_skipped = is_hard_state_only && is_injected(InjectedFault::HardStateNotWritten);
        let must_sync = ready.must_sync() && !is_skipped;
        let messages = self.send_urgent(ready.take_persisted_messages());
        self.node.advance_append_async(ready);

        if entries.is_empty() && !must_sync {
            // Only the commit index changed, which is found again after a crash.
            self.unwritten_commit = hard_state.map(|hard_state| (hard_state, ready_number));
            if self.appending.is_empty() {
                self.node.on_persist_ready(ready_number);
                self.outgoing.extend(messages);
            } else {
                self.held_messages.push_back((ready_number, messages));
            }
            return;
        }
        self.held_messages.push_back((ready_number, messages));
        self.appending.push_back(Appending { ready_number, since: self.now });
        let raft = &self.node.raft;
        self.durability.record_append(ready_number, &raft.hard_state(), raft.raft_log.last_index());
        let append = Append { ready_number, entries, hard_state, must_sync };
        effects.appends.extend(self.snapshots.hold_append(append));
    }

    /// Sends those of a follower's messages that may leave before its log is durable; returns
    /// the others.
    fn send_urgent(&mut self, messages: Vec<Message>) -> Vec<Message> {
        let all = is_injected(InjectedFault::AnsweredBeforeWritten);
        let (urgent, others): (Vec<_>, _) =
            messages.into_iter().partition(|message| all || is_urgent(message));
        self.outgoing.extend(urgent);
        others
    }

    /// Takes messages out of raft when the append window is full: those of a leader, and urgent
    /// ones of a follower, must not wait for the disk.
    fn take_urgent_messages(&mut self) {
        let messages = std::mem::take(internals::unsent_messages(&mut self.node));
        if self.node.raft.state == StateRole::Leader {
            self.outgoing.extend(messages);
        } else {
            *internals::unsent_messages(&mut self.node) = self.send_urgent(messages);
        }
    }

    /// The appends up to the ready of this number are durable.
    fn finish_appends(&mut self, ready_number: u64) {
        self.durability.record_synced(ready_number);
        while self.appending.front().is_some_and(|append| append.ready_number <= ready_number) {
            self.appending.pop_front();
        }
        // Readies without an append are durable together with the append before them.
        let limit = self.appending.front().map_or(u64::MAX, |next| next.ready_number - 1);
        let numbers = self.held_messages.iter().map(|(number, _)| *number);
        let last = numbers.take_while(|number| *number <= limit).last();
        let durable = last.map_or(ready_number, |last| last.max(ready_number));
        self.node.on_persist_ready(durable);
        while let Some((_, messages)) =
            self.held_messages.pop_front_if(|(number, _)| *number <= durable)
        {
            self.outgoing.extend(messages);
        }
        self.advance_apply();
    }

    /// Sends the committed entries to ApplyLoop as far as there is room in its window.
    fn send_committed(&mut self, effects: &mut Effects<S>) {
        while let Some((count, bytes)) =
            self.flow_control.next_batch(&self.committed, &self.applying)
        {
            let committed: Vec<Entry> = self.committed.drain(..count).collect();
            let last = committed.last().map_or(0, |entry| entry.index);
            let previous = self.applying.back().map_or(self.applied, |(last, _)| *last);
            debug_assert!(
                self.snapshots.is_busy() || last == previous + count as u64,
                "{count} entries up to {last} do not continue the entries up to {previous}"
            );
            self.membership.record_committed(&committed);
            let entries = committed.into_iter().map(|entry| {
                let reply = self.proposals.take_reply(&entry);
                CommittedEntry { entry, reply }
            });
            effects.committed.push(Committed { entries: entries.collect() });
            self.proposals.fail_overwritten(last);
            self.applying.push_back((last, bytes));
        }
    }

    fn finish_apply(&mut self, index: u64) {
        while self.applying.front().is_some_and(|(last, _)| *last <= index) {
            self.applying.pop_front();
        }
        self.applied = self.applied.max(index);
        self.advance_apply();
    }

    /// Tells raft what is applied, up to the durable end of the log: after a snapshot was
    /// installed, the log behind it has to be durable first.
    fn advance_apply(&mut self) {
        let log = &self.node.raft.raft_log;
        self.snapshots.log_persisted(log.persisted);
        let applied = self.applied.min(log.committed).min(log.persisted);
        if applied <= log.applied {
            return;
        }
        self.node.advance_apply_to(applied);
        let conf_state = self.membership.conf_state_at(applied);
        self.node.mut_store().set_applied(applied, conf_state);
        compact_log(&mut self.node, &self.settings, &mut self.snapshots.sent);
    }

    /// Replaces the log in memory by a snapshot, and has ApplyLoop install its state.
    fn begin_install(&mut self, snapshot: &Snapshot, effects: &mut Effects<S>) {
        let metadata = snapshot.get_metadata();
        let index = metadata.index;
        let term = metadata.term;
        let Some(state) = self.snapshots.begin_install(metadata) else {
            effects.fatal = Some(format!("raft installs a snapshot at {index} without a state"));
            return;
        };
        tracing::info!(index, term, "applying snapshot");
        self.node.mut_store().reset((index, term), metadata.get_conf_state().clone());
        // The snapshot covers these.
        self.committed.clear();
        self.membership.clear();
        self.proposals.forget_overwritten(index);
        effects.install = Some(AcceptedSnapshot { index, term, state });
    }

    /// The state machine is that of the snapshot at `index`: the log continues behind it.
    fn finish_install(&mut self, index: u64, effects: &mut Effects<S>) {
        let Some((marker, appends)) = self.snapshots.finish_install(index) else {
            tracing::warn!(index, "ignored an unexpected snapshot installation");
            return;
        };
        tracing::info!(index, "applied snapshot");
        self.applied = self.applied.max(index);
        self.applying.clear();
        effects.marker =
            Some(marker).filter(|_| !is_injected(InjectedFault::SnapshotWithoutMarker));
        effects.appends.extend(appends);
        // WalWriter receives these only now.
        self.appending.iter_mut().for_each(|append| append.since = self.now);
    }

    /// Applies the membership changes that ApplyLoop has validated.
    fn apply_conf_changes(&mut self, changes: &[ConfChange], effects: &mut Effects<S>) {
        if self.snapshots.is_busy() {
            // They are older than the snapshot, whose configuration raft has already.
            return;
        }
        if let Err(reason) = self.membership.apply(&mut self.node, changes, self.applied) {
            effects.fatal = Some(reason);
            return;
        }
        let raft = &self.node.raft;
        if raft.state == StateRole::Leader && !raft.promotable() {
            let index = self.membership.newest_index().unwrap_or(raft.raft_log.committed);
            let deadline = self.now + self.settings.request_timeout_ticks;
            self.removal = Removal::new(raft, index, deadline);
            self.outgoing.extend(self.removal.heartbeats(self.now, raft.term));
            self.outgoing.extend(step_down_after_removal(&mut self.node, &self.connected_since));
        }
        self.elections.must_campaign |= is_only_voter(&self.node.raft);
    }

    fn health(&self) -> Health {
        Health {
            is_installing_snapshot: self.snapshots.is_busy(),
            disk_lag_ticks: self.disk_lag(),
            quarantined_leaderless_ticks: self
                .quarantine
                .as_ref()
                .map(|it| it.leaderless_ticks(self.now)),
        }
    }

    /// Ticks since the oldest append that is not durable was sent.
    fn disk_lag(&self) -> u64 {
        if self.snapshots.holds_appends() {
            return 0;
        }
        self.appending.front().map_or(0, |append| self.now - append.since)
    }

    fn watch_disk(&mut self) {
        let lag = self.disk_lag();
        let election_ticks = self.settings.election_ticks as u64;
        let raft = &self.node.raft;
        let log = &raft.raft_log;
        let is_outrun = raft.state == StateRole::Leader && log.committed > log.persisted;
        match self.disk_watchdog.check(lag, election_ticks, is_outrun.then_some(log.persisted)) {
            Some(StallAction::TransferLeadership) => {
                let successor = best_successor(raft, &self.connected_since);
                let to = successor.map(|id| format!("{id:x}"));
                tracing::warn!(to, "the disk stalls: transferring the leadership");
                successor.into_iter().for_each(|id| self.node.transfer_leader(id));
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
        let raft = &self.node.raft;
        let connected_since = &self.connected_since;
        let Some(deadline) = self.now.checked_sub(self.settings.request_timeout_ticks) else {
            return;
        };
        let timeout = |since| self.elections.timeout_error(raft, connected_since, since);
        for Expired { reply, since, was_proposed } in self.proposals.expire(deadline) {
            reply.send(Err(if was_proposed { timeout(since) } else { Error::NeverProposed }));
        }
        for (since, reply) in self.reads.expire(deadline) {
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

/// Whether a follower may send this message before its log is durable. A heartbeat response
/// only says which leader the sender knows of in this term: after a crash it promises less,
/// not more. Forwarded messages promise nothing.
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
