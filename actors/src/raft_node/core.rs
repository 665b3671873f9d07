//! The logic of RaftNode, without I/O. It connects raft-rs with the WAL, the state machine, the
//! peers and the clients.

use std::collections::{BTreeMap, BTreeSet};

use castd_storage::snapshot::ReceivedSnapshot;
use castd_storage::wal::Append;
use castd_storage::{EntryId, Error, InjectedFault, LogIndex, MemberId, Term, is_injected};
use prost::Message as _;
use raft::eraftpb::{ConfChange, Entry, EntryType, Message, MessageType, Snapshot};
use raft::{Config, RawNode, StateRole, Storage};

use super::acknowledgements::Acknowledgements;
use super::applies::Applies;
use super::campaign::{Health, Reason, may_campaign};
use super::coalesce::coalesce;
use super::effects::{AcceptedSnapshot, Effects};
use super::elections::{Elections, step_down_after_removal};
use super::flow_control::{
    COMMITTED_BYTES_MAX, FlowControl, MESSAGE_BYTES_MAX, UNCOMMITTED_BYTES_MAX, compact_log,
    inflight_max, step_append_response,
};
use super::handover::Handover;
use super::internals;
use super::log_store::LogStore;
use super::log_writes::LogWrites;
use super::logger::logger;
use super::membership::Membership;
use super::proposals::{Expired, Proposals};
use super::quarantine::Quarantine;
use super::read_index::{ExpiredRead, ReadRequests, ReadRounds, step_read_index};
use super::removal::{Removal, answers_removal};
use super::settings::RaftSettings;
use super::slow_disks::{LateVotes, SlowDisks, StoreLoad};
use super::snapshots::Snapshots;
use super::status::replication_progress;
use super::tick::{Tick, Ticks};
use super::typed::TypedRaft;
use super::validation::{self, Verdict};
use super::voters::is_only_voter;
use crate::messages::apply_loop::{Committed, CommittedEntry};
use crate::messages::budgets::RaftBudgets;
use crate::messages::raft_node::{
    Propose, ProposeMembers, RaftCompletion, RaftInbound, RaftMessage, RaftStatus, SnapshotHold,
};
use crate::messages::reply::Reply;

/// A raft-rs node, together with castd's logic for elections, proposals, reads and snapshots. `S`
/// is the type of the state machine's data in a received snapshot.
pub struct RaftCore<S = ReceivedSnapshot> {
    pub(super) node: RawNode<LogStore>,
    settings: RaftSettings,
    status: RaftStatus,
    /// The current time, counted in ticks (heartbeat intervals).
    now: Tick,
    /// The last tick at which this member had a live leader. [`Tick::START`] if it has had none
    /// yet.
    leader_seen_at: Tick,
    /// The connected members, each with the tick at which it connected.
    pub(super) connected_since: BTreeMap<MemberId, Tick>,
    elections: Elections,
    handover: Handover,
    slow_disks: SlowDisks,
    late_votes: LateVotes,
    acknowledgements: Acknowledgements,
    quarantine: Option<Quarantine>,
    proposals: Proposals,
    reads: ReadRequests,
    snapshots: Snapshots<S>,
    membership: Membership,
    removal: Removal,
    pub(super) flow_control: FlowControl,
    log_writes: LogWrites,
    applies: Applies,
    /// Raft messages that are ready to be sent. [`Self::process`] moves them into [`Effects`].
    outgoing: Vec<Message>,
}

impl<S> RaftCore<S> {
    /// Creates the core from a log that was recovered from the WAL.
    ///
    /// # Errors
    /// When the settings are invalid, or when the commit index or the applied index does not fit
    /// the recovered log.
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
        let log_writes = LogWrites::new(&hard_state, store.last());
        let mut node = RawNode::new(&config, store, &logger())?;
        if settings.campaign_at_once && may_campaign(&node.raft, Health::default(), Reason::Start) {
            node.campaign()?;
        }
        Ok(Self {
            node,
            status: RaftStatus::default(),
            now: Tick::START,
            leader_seen_at: Tick::START,
            connected_since: BTreeMap::new(),
            elections: Elections::new(&settings),
            handover: Handover::default(),
            slow_disks: SlowDisks::new(&settings),
            late_votes: LateVotes::default(),
            acknowledgements: Acknowledgements::default(),
            quarantine: None,
            proposals: Proposals::new(&settings),
            reads: ReadRequests::new(&settings),
            snapshots: Snapshots::default(),
            membership: Membership::default(),
            removal: Removal::default(),
            flow_control: FlowControl::new(settings.budgets),
            log_writes,
            applies: Applies::new(settings.applied),
            outgoing: Vec::new(),
            settings,
        })
    }

    /// Handles requests from the gRPC services and from other actors.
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
                RaftMessage::ReadIndex(reply) => {
                    let waits_for_apply = true;
                    self.reads.add(reply, waits_for_apply, self.now);
                }
                RaftMessage::ConfirmLeader(reply) => {
                    let waits_for_apply = false;
                    self.reads.add(reply, waits_for_apply, self.now);
                }
                RaftMessage::TransferLeader { to, reply } => {
                    self.elections.transfer(
                        &mut self.node,
                        &mut self.handover,
                        &self.connected_since,
                        to,
                        reply,
                        self.now,
                    );
                }
                RaftMessage::WriteCommit(reply) => {
                    self.log_writes.is_commit_due = true;
                    // The caller may have stopped waiting; ignore the error.
                    let _ = reply.send(());
                }
                RaftMessage::SetQuarantined(is_quarantined) => {
                    self.quarantine = is_quarantined.then(|| Quarantine::new(self.now));
                }
                RaftMessage::SetDirectoryLost(is_lost) => {
                    self.proposals.is_directory_lost = is_lost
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
                RaftInbound::Connected(peer) => {
                    self.connected_since.insert(peer, self.now);
                }
                RaftInbound::Disconnected(peer) => {
                    self.connected_since.remove(&peer);
                }
                RaftInbound::EtcdPeers(has_any) => self.slow_disks.has_etcd_peers = has_any,
                RaftInbound::Unreachable(id) => self.node.report_unreachable(id.get()),
                RaftInbound::Gone { peer, runs_etcd } => {
                    let failover = &mut self.elections.failover;
                    let was_leader =
                        failover.forget(&mut self.node, peer, &self.connected_since, self.now);
                    // If the leader ran castd, do not let the proposals that were forwarded to it
                    // wait for their timeout. Failing them early would be unsafe with etcd: that
                    // leader may still be alive behind a firewall, and could pass the proposals on
                    // to the next leader after their clients were told that they failed.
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

    /// Validates a raft message from a peer, and dispatches it by its type.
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
                // Only a leader handles this request. A follower's raft would forward it to the
                // leader under the original sender's id, so drop it instead. The sender retries.
            }
            MessageType::MsgReadIndex => step_read_index(&mut self.node, message),
            MessageType::MsgTimeoutNow => {
                if may_campaign(&self.node.raft, self.health(), Reason::Transfer) {
                    self.elections.step_timeout_now(&mut self.node, message, self.now);
                } else {
                    tracing::info!("cannot take over the leadership now");
                }
            }
            MessageType::MsgHeartbeatResponse => {
                if answers_removal(&message) {
                    self.removal.record_response(&message);
                } else {
                    self.slow_disks.record_heartbeat_response(&message);
                    self.flow_control.step_heartbeat_response(&mut self.node, message);
                }
            }
            MessageType::MsgRequestPreVote => {
                if !self.slow_disks.ignores_pre_vote(&self.node.raft, &message) {
                    self.elections.failover.step_pre_vote(&mut self.node, message, self.now);
                }
            }
            MessageType::MsgRequestVoteResponse => {
                self.late_votes.step_vote(&mut self.node, message)
            }
            MessageType::MsgAppendResponse => step_append_response(&mut self.node, message),
            MessageType::MsgAppend => self.step_append(message),
            _ => {
                // Ignore step errors: raft retransmits.
                let _ = self.node.step(message);
            }
        }
    }

    /// Passes an append message to raft, unless too many entries already wait for this member's
    /// disk or state machine.
    fn step_append(&mut self, append: Message) {
        self.slow_disks.record_commit(&self.node.raft, &append);
        let raft = &self.node.raft;
        if let Some(append) =
            self.flow_control.admit_append(append, raft, self.applies.applied(), self.now)
        {
            self.acknowledgements.step_append(&mut self.node, append);
        }
    }

    /// Passes a snapshot message to raft. `state` is the snapshot's complete data, and `hold` keeps
    /// the sender's RPC open. Both are dropped if raft does not accept the snapshot.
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
        let is_accepted = self.node.snap().is_some_and(|snap| snap.get_metadata().index == index);
        if is_accepted {
            self.snapshots.accept(state, hold);
        } else {
            tracing::info!(index, "a snapshot was not needed");
        }
    }

    /// Handles another actor's report that it has finished some work.
    pub fn complete(&mut self, completion: RaftCompletion, effects: &mut Effects<S>) {
        match completion {
            RaftCompletion::Persisted { ready } => self.finish_appends(ready),
            RaftCompletion::Applied { index } => {
                self.applies.finish(index);
                self.advance_apply();
            }
            RaftCompletion::CheckpointWritten { index } => {
                debug_assert!(
                    index <= self.applies.applied(),
                    "a checkpoint at {index} has entries that are not applied"
                );
                effects.release = Some(index);
            }
            RaftCompletion::Installed { index } => self.finish_install(index, effects),
            RaftCompletion::ConfChanges(changes) => self.apply_conf_changes(&changes, effects),
        }
        // The finished work may allow a campaign that raft has refused earlier.
        let health = self.health();
        self.elections.retry_timeout_now(&mut self.node, health, self.now);
    }

    /// Replaces the memory limits.
    pub fn set_budgets(&mut self, budgets: RaftBudgets) {
        self.settings.budgets = budgets;
        self.flow_control.budgets = budgets;
        self.proposals.forwarded_bytes_max = budgets.forwarded_bytes as usize;
    }

    /// Advances time by a tick, which is a heartbeat interval.
    pub fn tick(&mut self) {
        self.now += Ticks::ONE;
        if validation::has_live_leader(&self.node.raft) {
            self.leader_seen_at = self.now;
        }
        self.log_writes.is_commit_due = true;
        self.flow_control.tick();
        let store_load = StoreLoad {
            is_installing_snapshot: self.snapshots.is_busy(),
            is_backlog_full: self
                .flow_control
                .room_to_propose(&self.node.raft, self.applies.applied())
                == 0,
        };
        self.handover.forget(self.node.raft.leader());
        self.slow_disks.tick(&mut self.node, &mut self.handover, &self.connected_since, store_load);
        if let Some(quarantine) = &mut self.quarantine {
            quarantine.tick(&mut self.node, &mut self.handover, &self.connected_since, self.now);
        }
        self.snapshots.report_failures(&mut self.node, self.now);
        self.elections.hasten_first_election(&mut self.node, &self.connected_since);
        let health = self.health();
        self.elections.tick(&mut self.node, health);
        self.outgoing.extend(self.removal.heartbeats(self.now, self.node.raft.current_term()));
        self.reads.allow_overlap();
        self.proposals.fail_withdrawn();
        self.expire_requests();
    }

    /// The state of the read index requests. RaftNode uses it to decide when to call
    /// [`Self::overlap_reads`].
    pub(super) fn read_rounds(&self) -> ReadRounds {
        self.reads.rounds()
    }

    /// Allows a read index request to be sent for the waiting reads, even if earlier requests are
    /// still unanswered.
    pub(super) fn overlap_reads(&mut self) {
        self.reads.allow_overlap();
    }

    /// Tells raft that `messages` were lost because PeerTransport's mailbox was full.
    pub fn report_unsent(&mut self, messages: &[Message]) {
        for message in messages.iter().filter(|m| m.msg_type() == MessageType::MsgSnapshot) {
            let to = MemberId::new(message.to);
            let arrived = false;
            self.snapshots.finish_send(&mut self.node, to, arrived, self.now);
        }
        let receivers: BTreeSet<u64> = messages.iter().map(|message| message.to).collect();
        for id in receivers {
            self.node.report_unreachable(id);
        }
    }

    /// Proposes queued entries, handles raft's output, and adds the resulting work to `effects`.
    /// Work for which WalWriter or ApplyLoop has no room is left for a later call.
    pub fn process(&mut self, effects: &mut Effects<S>) {
        self.late_votes.observe(&self.node.raft);
        let health = self.health();
        self.elections.campaign_if_only_voter(&mut self.node, health);
        self.elections.failover.campaign_if_due(&mut self.node, health, self.now);
        self.elections.redirect_transfer(&mut self.node, &mut self.handover, &self.connected_since);
        loop {
            let room_bytes =
                self.flow_control.room_to_propose(&self.node.raft, self.applies.applied());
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
        if let Some(append) = self.log_writes.begin_commit(self.snapshots.is_busy()) {
            self.send_append(append, effects);
        }
        let is_disk_stalled = self.slow_disks.own.is_stalled();
        self.log_writes.take_urgent_messages(&mut self.node, is_disk_stalled, &mut self.outgoing);
        self.log_writes.hold_messages_to_removed_member(&mut self.outgoing);
        // Reads must not wait for the disk, but no `Ready` is taken while too many appends are
        // unfinished. So take the confirmed read indexes directly from raft.
        for state in internals::take_read_states(&mut self.node) {
            self.reads.confirm(&state.request_ctx, LogIndex::new(state.index));
        }
        self.send_committed(effects);
        self.proposals.fail_sent_to_gone_leader(&self.node.raft);
        let waits_for_apply = !is_injected(InjectedFault::ReadNotAwaited);
        let readable_index = if waits_for_apply { self.applies.applied() } else { LogIndex::MAX };
        self.reads.answer(readable_index);
        self.update_status(effects);
        self.elections.answer_transfers(&self.node.raft, self.now);
        coalesce(&mut self.outgoing);
        self.slow_disks.add_report(&mut self.outgoing);
        if self.quarantine.is_some() {
            self.withhold_snapshots();
        }
        self.snapshots.record_sent(&self.outgoing);
        self.check_invariants();
        effects.messages.append(&mut self.outgoing);
    }

    /// Number of messages that wait for the disk.
    #[cfg(test)]
    pub(super) fn waiting_messages(&self) -> usize {
        self.log_writes.held_count() + self.node.raft.msgs.len()
    }

    fn check_invariants(&self) {
        debug_assert!(
            self.applies.applied() <= self.node.raft.committed_index(),
            "entry {} is applied but not committed",
            self.applies.applied()
        );
        self.log_writes.check_invariants(&self.outgoing);
    }

    fn send_append(&mut self, append: Append, effects: &mut Effects<S>) {
        self.slow_disks.own.begin_append(append.ready_number);
        effects.appends.push(append);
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
            let arrived = false;
            self.snapshots.finish_send(&mut self.node, to, arrived, self.now);
        }
    }

    /// Handles raft's pending `Ready`s until none is left, or until WalWriter has no room.
    /// Returns whether it handled any.
    fn take_readies(&mut self, effects: &mut Effects<S>) -> bool {
        if self.slow_disks.own.is_stalled() {
            // Each heartbeat makes a `Ready`, which would stay in memory until the disk answers.
            return false;
        }
        let mut taken = false;
        while self.node.has_ready() && self.log_writes.has_room() {
            self.take_ready(effects);
            taken = true;
        }
        taken
    }

    /// Handles raft's next `Ready`.
    fn take_ready(&mut self, effects: &mut Effects<S>) {
        let mut ready = self.node.ready();
        for state in ready.take_read_states() {
            self.reads.confirm(&state.request_ctx, LogIndex::new(state.index));
        }
        if !ready.snapshot().is_empty() {
            self.begin_install(ready.snapshot(), effects);
        }
        let overwritten = self.node.mut_store().append(ready.entries().clone());
        self.proposals.record_overwritten(&overwritten);
        self.proposals.record_logged(ready.entries());
        let committed = ready.take_committed_entries();
        let append = self.log_writes.begin(&mut self.node, ready, &committed, &mut self.outgoing);
        self.applies.add(committed);
        if let Some(append) = append.and_then(|it| self.snapshots.pass_or_hold_append(it)) {
            self.send_append(append, effects);
        }
    }

    /// Records that the appends of all `Ready`s up to `ready_number` are durable.
    fn finish_appends(&mut self, ready_number: u64) {
        self.slow_disks.own.finish_appends(ready_number);
        self.log_writes.finish(&mut self.node, ready_number, &mut self.outgoing);
        self.advance_apply();
    }

    /// Sends committed entries to ApplyLoop, as long as it has room for another batch.
    fn send_committed(&mut self, effects: &mut Effects<S>) {
        if self.log_writes.is_syncing_removal() {
            return;
        }
        loop {
            let previous = self.applies.last_sent();
            let bytes_max = self.settings.budgets.applying_bytes;
            let Some(committed) = self.applies.begin_batch(bytes_max) else { return };
            let last = self.applies.last_sent();
            debug_assert!(
                self.snapshots.is_busy() || last == previous + committed.len() as u64,
                "{} entries up to {last} do not continue the entries up to {previous}",
                committed.len()
            );
            self.membership.record_committed(&committed);
            let mut entries = Vec::with_capacity(committed.len());
            for entry in committed {
                let reply = self.proposals.take_reply(&entry);
                entries.push(CommittedEntry { entry, reply });
            }
            effects.committed.push(Committed { entries });
            self.proposals.fail_overwritten(last);
        }
    }

    /// Tells raft the applied index, and compacts the log in memory.
    ///
    /// The index that raft is told never exceeds the last durable index. So an installed snapshot
    /// counts as applied only after the WAL has stored the record that marks the snapshot.
    fn advance_apply(&mut self) {
        let raft = &self.node.raft;
        self.snapshots.log_persisted(raft.persisted_index());
        let applied =
            self.applies.applied().min(raft.committed_index()).min(raft.persisted_index());
        if applied <= raft.applied_index() {
            return;
        }
        self.node.advance_apply_to(applied.get());
        let conf_state = self.membership.conf_state_at(applied);
        self.node.mut_store().set_applied(applied, conf_state);
        compact_log(&mut self.node, &self.settings, &mut self.snapshots.sent);
    }

    /// Replaces the log in memory with a snapshot, and asks ApplyLoop to install the snapshot's
    /// data.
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
        // Drop the committed entries and membership changes that are not applied yet, because the
        // snapshot already includes them.
        self.applies.begin_install();
        self.membership.clear();
        self.proposals.forget_overwritten(index);
        effects.install = Some(AcceptedSnapshot { index, term, state });
    }

    /// Handles the report that the snapshot at `index` is installed. Sends the WAL a marker, which
    /// says that the log continues after the snapshot. Then sends the appends that were held back
    /// during the installation.
    fn finish_install(&mut self, index: LogIndex, effects: &mut Effects<S>) {
        let Some((marker, appends)) = self.snapshots.finish_install(index) else {
            tracing::warn!(index = index.get(), "ignored an unexpected snapshot installation");
            return;
        };
        tracing::info!(index = index.get(), "applied snapshot");
        self.applies.finish_install(index);
        if !is_injected(InjectedFault::SnapshotWithoutMarker) {
            effects.marker = Some(marker);
        }
        for append in appends {
            self.send_append(append, effects);
        }
    }

    /// Applies the membership changes that ApplyLoop has validated.
    fn apply_conf_changes(&mut self, changes: &[ConfChange], effects: &mut Effects<S>) {
        if self.snapshots.is_busy() {
            // A snapshot is being installed. These changes are older than the snapshot, and raft
            // already uses the snapshot's configuration.
            return;
        }
        if let Err(reason) = self.membership.apply(&mut self.node, changes, self.applies.applied())
        {
            effects.fatal = Some(reason);
            return;
        }
        let raft = &self.node.raft;
        let is_leader_without_vote = raft.state == StateRole::Leader && !raft.promotable();
        // A leader that was removed or demoted tells the followers that this change is committed,
        // and steps down.
        if is_leader_without_vote {
            let index = self.membership.newest_index().unwrap_or(raft.committed_index());
            let deadline = self.now + self.settings.request_timeout_ticks;
            self.removal = Removal::new(raft, index, deadline);
            self.outgoing.extend(self.removal.heartbeats(self.now, raft.current_term()));
            let last_messages =
                step_down_after_removal(&mut self.node, &mut self.handover, &self.connected_since);
            self.outgoing.extend(last_messages);
        }
        if is_only_voter(&self.node.raft) {
            self.elections.must_campaign = true;
        }
    }

    /// Collects the conditions that can prevent this member from campaigning; see [`may_campaign`].
    fn health(&self) -> Health {
        let quarantine = self.quarantine.as_ref();
        Health {
            is_installing_snapshot: self.snapshots.is_busy(),
            is_timer_stopped: self.slow_disks.is_timer_stopped(&self.node.raft),
            quarantined_leaderless: quarantine.map(|it| it.leaderless_ticks(self.now)),
        }
    }

    /// Fails the proposals and reads that have waited for the whole request timeout.
    fn expire_requests(&mut self) {
        let Some(cutoff) = self.now.checked_sub(self.settings.request_timeout_ticks) else {
            return;
        };
        let timeout_error =
            |since| self.elections.timeout_error(&self.node.raft, &self.connected_since, since);
        let expired = self.proposals.expire(cutoff, &self.node.raft);
        for Expired { reply, since, was_proposed } in expired {
            let error = if was_proposed { timeout_error(since) } else { Error::NeverProposed };
            reply.send(Err(error));
        }
        for ExpiredRead { reply, since } in self.reads.expire(cutoff) {
            reply.send(Err(timeout_error(since)));
        }
    }

    /// Computes the current status, and adds it to `effects` if it has changed.
    fn update_status(&mut self, effects: &mut Effects<S>) {
        let leader = self.elections.presumed_leader(&self.node.raft);
        // The next leader applies all entries of earlier terms before it renews a lease.
        let is_leader = self.node.raft.state == StateRole::Leader;
        let settled = if is_leader { self.applies.applied() } else { LogIndex::MAX };
        self.proposals.revocations.forget_up_to(settled);
        let mut next = RaftStatus {
            unapplied_revocations: self.proposals.revocations.leases(),
            slow_read_indexes: self.reads.slow,
            failed_read_indexes: self.reads.failed,
            refused_appends: self.flow_control.refused_appends,
            is_repeating_removal: self.removal.is_pending(),
            is_stalled: self.slow_disks.own.is_stalled(),
            is_left_behind: self.slow_disks.is_left_behind(&self.node.raft),
            is_directory_lost: self.proposals.is_directory_lost,
            ..self.status.next(&self.node.raft, leader, self.applies.applied())
        };
        if next.leader_changes > self.status.leader_changes {
            self.elections.elected_at = self.now;
        }
        let elected_at = self.elections.elected_at;
        next.is_elected_early = next.is_leader && self.elections.failover.is_early(elected_at);
        next.is_quorum_overdue = next.is_leader && self.slow_disks.is_quorum_overdue();
        if next != self.status {
            self.status = next.clone();
            effects.status = Some(next);
        }
    }
}

impl<S> std::fmt::Debug for RaftCore<S> {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("RaftCore").field("status", &self.status).finish_non_exhaustive()
    }
}
