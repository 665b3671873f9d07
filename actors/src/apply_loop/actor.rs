//! The ApplyLoop actor, which passes committed entries to [`ApplyCore`] and sends the results to
//! other actors.

use std::sync::Arc;
use std::time::Instant;

use castd_storage::MemberId;
use castd_storage::mvcc::OperationKind;
use castd_storage::v2::V2Store;

use super::auth::skipped_revocations;
use super::tokens::TokenChange;
use super::{ApplyCore, Plan};
use crate::framework::{Actor, Context, Inbox, Mailbox, Publisher, SendError, ThreadMailbox};
use crate::messages::apply_loop::{ApplyMessage, Committed, Install, SimpleTokens, TokenUse};
use crate::messages::compactor::CompactorMessage;
use crate::messages::exit::{Exit, ExitSender};
use crate::messages::mvcc::{ApplyBatch, MvccMessage};
use crate::messages::peer_transport::PeerMessage;
use crate::messages::raft_node::RaftCompletion;

/// The mailboxes to which ApplyLoop sends, and the state that it publishes.
#[derive(Debug)]
pub struct ApplyEdges {
    /// Mvcc's mailbox, for batches of operations and for snapshots.
    pub mvcc: ThreadMailbox<MvccMessage>,
    /// Compactor's mailbox. ApplyLoop wakes Compactor after each compaction.
    pub compactor: Mailbox<CompactorMessage>,
    /// RaftNode's mailbox, for committed membership changes.
    pub raft: Mailbox<RaftCompletion>,
    /// PeerTransport's mailbox, for the list of members.
    pub peers: Mailbox<PeerMessage>,
    /// The tokens of users who have logged in.
    pub tokens: Publisher<SimpleTokens>,
    /// The store of etcd's v2 API. It is published separately from the v3 state, so that v3 writes
    /// do not wake v2 watches.
    pub v2: Publisher<V2Store>,
    /// Is told of this member's removal, and of an entry that cannot be applied.
    pub exit: ExitSender,
}

/// The actor that turns committed entries into operations for Mvcc, in log order.
pub struct ApplyLoop {
    member_id: MemberId,
    core: ApplyCore,
    edges: ApplyEdges,
    messages: Inbox<ApplyMessage>,
    /// The inbox for reports that a token was used. It is separate from `messages` so that these
    /// reports cannot fill that inbox, which must always have room for RaftNode's messages.
    token_uses: Inbox<TokenUse>,
}

impl ApplyLoop {
    /// Creates the actor with its inboxes.
    pub fn new(
        member_id: MemberId,
        core: ApplyCore,
        edges: ApplyEdges,
        messages: Inbox<ApplyMessage>,
        token_uses: Inbox<TokenUse>,
    ) -> Self {
        Self { member_id, core, edges, messages, token_uses }
    }

    /// Applies committed entries to the cluster's state, and passes the results to the other
    /// actors.
    fn apply(&mut self, committed: Vec<Committed>, context: &mut Context<Self>) {
        match self.core.plan(committed) {
            Ok(Some(plan)) => {
                self.send_membership_changes(&plan, context);
                self.change_tokens(plan.token_changes);
                self.publish_v2();
                self.send_batch(plan.batch);
            }
            // There were no entries.
            Ok(None) => {}
            Err(error) => {
                context.stop();
                self.edges.exit.fail(Self::NAME, error);
            }
        }
    }

    /// Applies `changes` to a copy of the table of tokens, and publishes the copy.
    fn change_tokens(&self, changes: Vec<TokenChange>) {
        if changes.is_empty() {
            return;
        }
        let mut tokens = SimpleTokens::clone(&self.edges.tokens.get());
        for change in changes {
            tokens.apply(change);
        }
        self.edges.tokens.set(Arc::new(tokens));
    }

    /// Publishes the v2 store if it has changed.
    fn publish_v2(&self) {
        let cluster = self.core.cluster();
        let current = &cluster.v2.0;
        let is_published = Arc::ptr_eq(current, &self.edges.v2.get());
        if !is_published {
            self.edges.v2.set(Arc::clone(current));
        }
    }

    fn send_membership_changes(&self, plan: &Plan, context: &mut Context<Self>) {
        if plan.members_changed {
            self.send_members(context);
            self.exit_if_removed();
        }
        if !plan.conf_changes.is_empty() {
            let message = RaftCompletion::ConfChanges(plan.conf_changes.clone());
            let sent = self.edges.raft.try_send(message);
            let is_full = matches!(sent, Err(SendError::Full(_)));
            assert!(!is_full, "RaftNode's mailbox has room for a completion of each pending batch");
        }
    }

    /// Sends the list of members to PeerTransport. If the mailbox is full, the send is postponed
    /// until there is room. The postponed send uses the list that is current at that time, so that
    /// PeerTransport never receives an old list after a newer list.
    fn send_members(&self, context: &mut Context<Self>) {
        let members = PeerMessage::Members(self.core.cluster());
        if self.edges.peers.try_send(members).is_err() {
            let wait_for_room = self.edges.peers.clone().reserve();
            context.run_when_ready(wait_for_room, |actor, _, send| {
                send(PeerMessage::Members(actor.core.cluster()));
            });
        }
    }

    fn exit_if_removed(&self) {
        if self.core.cluster().removed.contains(&self.member_id) {
            self.edges.exit.send(Exit::Removed);
        }
    }

    /// Tells the proposers that their entries are committed, and sends the batch to Mvcc.
    fn send_batch(&self, mut batch: ApplyBatch) {
        let now = Instant::now();
        for operation in &mut batch.operations {
            if let Some(reply) = &mut operation.reply {
                reply.notify_committed(now);
            }
        }
        let has_compaction =
            batch.operations.iter().any(|op| matches!(op.kind, OperationKind::Compaction(_)));
        self.send_to_mvcc(MvccMessage::Apply(batch));
        if has_compaction {
            self.wake_compactor();
        }
    }

    /// Replaces the state with the state from a snapshot. Also wakes Compactor, because the
    /// snapshot may contain compacted revisions that are not freed yet.
    fn install(&mut self, install: Install, context: &mut Context<Self>) {
        let snapshot_cluster = &install.state.meta().cluster;
        // Revoke the tokens that the log entries covered by the snapshot would have revoked.
        let revocations = skipped_revocations(&self.core.cluster(), snapshot_cluster);
        self.change_tokens(revocations);
        self.core.install(snapshot_cluster.clone());
        self.publish_v2();
        self.send_members(context);
        self.exit_if_removed();
        self.send_to_mvcc(MvccMessage::Install(install));
        self.wake_compactor();
    }

    /// Sends without waiting. Mvcc's mailbox never fills up, because RaftNode limits the number of
    /// unapplied batches.
    fn send_to_mvcc(&self, message: MvccMessage) {
        let sent = self.edges.mvcc.try_send(message);
        let is_full = matches!(sent, Err(SendError::Full(_)));
        assert!(
            !is_full,
            "Mvcc's mailbox has room for RaftNode's window and the requests of others"
        );
    }

    fn wake_compactor(&self) {
        // A full mailbox is harmless, because any message that is already queued wakes Compactor
        // too.
        let _ = self.edges.compactor.try_send(CompactorMessage::Compacted);
    }
}

impl Actor for ApplyLoop {
    const NAME: &'static str = "apply_loop";

    fn start(&mut self, _: &mut Context<Self>) {
        self.exit_if_removed();
    }

    fn step(&mut self, context: &mut Context<Self>) {
        if let Some(batch) = context.take_batch(&mut self.messages) {
            let mut committed = Vec::new();
            for message in batch {
                match message {
                    ApplyMessage::Committed(entries) => committed.push(entries),
                    ApplyMessage::Install(install) => {
                        // Keep the log order: first apply the entries that came before the
                        // snapshot.
                        self.apply(std::mem::take(&mut committed), context);
                        if context.is_stopped() {
                            return;
                        }
                        self.install(install, context);
                    }
                    ApplyMessage::RevokeTokens(index, done) => {
                        self.change_tokens(vec![TokenChange::RevokeUpTo(index)]);
                        // Fails only if the caller no longer waits, because the member is stopping.
                        let _ = done.send(());
                    }
                }
            }
            self.apply(committed, context);
        }
        if let Some(uses) = context.take_batch(&mut self.token_uses) {
            self.change_tokens(uses.into_iter().map(TokenChange::Use).collect());
        }
    }
}
