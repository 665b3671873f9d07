//! The actor around [`ApplyCore`].

use std::sync::Arc;
use std::time::Instant;

use actix::{Actor, AsyncContext, Context, StreamHandler};
use futures::FutureExt;

use super::{ApplyCore, ApplyMessage, Committed, Install, Plan, TokenUse};
use crate::auth::{SimpleTokens, TokenChange};
use crate::compactor::CompactorMessage;
use crate::mvcc::{ApplyBatch, MvccMessage, OperationKind};
use crate::peer_transport::PeerMessage;
use crate::raft_node::RaftCompletion;
use crate::shared::{FatalReport, Inbox, Mailbox, Publisher, SendError, ThreadMailbox, fail_stop};
use crate::v2::V2Store;

const NAME: &str = "apply_loop";

/// ApplyLoop's connections to other actors.
#[derive(Debug)]
pub struct ApplyEdges {
    /// Applies batches of operations.
    pub mvcc: ThreadMailbox<MvccMessage>,
    /// Woken after a compaction.
    pub compactor: Mailbox<CompactorMessage>,
    /// Applies membership changes to raft.
    pub raft: Mailbox<RaftCompletion>,
    /// Connects to the members.
    pub peers: Mailbox<PeerMessage>,
    /// The tokens of users who have logged in.
    pub tokens: Publisher<SimpleTokens>,
    /// The keys of the v2 API. Their watches wait for this state, which no other change wakes.
    pub v2: Publisher<V2Store>,
}

/// The actor; see the module's documentation.
pub struct ApplyLoop {
    core: ApplyCore,
    edges: ApplyEdges,
    messages: Option<Inbox<ApplyMessage>>,
    /// Separate from `messages`, which must always have room for RaftNode.
    token_uses: Option<Inbox<TokenUse>>,
    fatal: FatalReport,
}

impl ApplyLoop {
    /// Creates the actor with its inboxes.
    pub fn new(
        core: ApplyCore,
        edges: ApplyEdges,
        messages: Inbox<ApplyMessage>,
        token_uses: Inbox<TokenUse>,
        fatal: FatalReport,
    ) -> Self {
        Self { core, edges, messages: Some(messages), token_uses: Some(token_uses), fatal }
    }

    /// Handles all queued messages; returns false when there are none. For the simulator,
    /// which runs the actor without actix.
    pub fn turn(&mut self) -> bool {
        let batch = self.messages.as_mut().and_then(Inbox::try_take);
        let uses = self.token_uses.as_mut().and_then(Inbox::try_take);
        let has_uses = uses.map(|uses| self.record_token_uses(uses)).is_some();
        batch.map(|batch| self.handle_batch(batch)).is_some() || has_uses
    }

    /// Number of queued messages.
    pub fn waiting(&self) -> usize {
        self.messages.as_ref().map_or(0, Inbox::waiting)
            + self.token_uses.as_ref().map_or(0, Inbox::waiting)
    }

    fn handle_batch(&mut self, batch: Vec<ApplyMessage>) {
        let fatal = FatalReport::clone(&self.fatal);
        fail_stop(NAME, &fatal, || {
            let mut committed = Vec::new();
            for message in batch {
                match message {
                    ApplyMessage::Committed(entries) => committed.push(entries),
                    ApplyMessage::Install(install) => {
                        self.apply(std::mem::take(&mut committed));
                        self.install(install);
                    }
                    ApplyMessage::ClearTokens(done) => {
                        self.change_tokens(vec![TokenChange::Clear]);
                        // The member may be stopping.
                        let _ = done.send(());
                    }
                }
            }
            self.apply(committed);
        });
    }

    fn apply(&mut self, committed: Vec<Committed>) {
        match self.core.plan(committed) {
            Ok(Some(plan)) => {
                self.send_membership_changes(&plan);
                self.change_tokens(plan.token_changes);
                self.publish_v2();
                self.send_batch(plan.batch);
            }
            Ok(None) => {}
            Err(error) => (self.fatal)(NAME, error),
        }
    }

    fn record_token_uses(&self, uses: Vec<TokenUse>) {
        let changes = uses.into_iter().map(TokenChange::Use).collect();
        fail_stop(NAME, &self.fatal, || self.change_tokens(changes));
    }

    fn change_tokens(&self, changes: Vec<TokenChange>) {
        if !changes.is_empty() {
            let mut tokens = SimpleTokens::clone(&self.edges.tokens.get());
            changes.into_iter().for_each(|change| tokens.apply(change));
            self.edges.tokens.set(Arc::new(tokens));
        }
    }

    fn publish_v2(&self) {
        let v2 = &self.core.cluster().v2.0;
        if !Arc::ptr_eq(v2, &self.edges.v2.get()) {
            self.edges.v2.set(Arc::clone(v2));
        }
    }

    fn send_membership_changes(&self, plan: &Plan) {
        if plan.members_changed {
            self.send_members();
        }
        if !plan.conf_changes.is_empty() {
            let sent =
                self.edges.raft.try_send(RaftCompletion::ConfChanges(plan.conf_changes.clone()));
            let full = matches!(sent, Err(SendError::Full(_)));
            assert!(!full, "RaftNode's mailbox has room for a completion of each pending batch");
        }
    }

    /// Sends the list of members to PeerTransport.
    fn send_members(&self) {
        let members = PeerMessage::Members(self.core.cluster());
        let peers = self.edges.peers.clone();
        // The message must not be lost when raft messages fill the mailbox, so a task waits for
        // room. tokio's channel keeps the order of waiting senders.
        let mut sending = Box::pin(async move { drop(peers.send(members).await) });
        if sending.as_mut().now_or_never().is_none() {
            actix::spawn(sending);
        }
    }

    fn send_batch(&self, mut batch: ApplyBatch) {
        let now = Instant::now();
        for reply in batch.operations.iter_mut().filter_map(|operation| operation.reply.as_mut()) {
            reply.notify_committed(now);
        }
        let compacts =
            batch.operations.iter().any(|op| matches!(op.kind, OperationKind::Compaction(_)));
        self.send_to_mvcc(MvccMessage::Apply(batch));
        if compacts {
            self.wake_compactor();
        }
    }

    /// Replaces the state with a snapshot's. Like a compaction, it may leave records to free.
    fn install(&mut self, install: Install) {
        // The log entries that the snapshot replaces may have revoked some.
        self.change_tokens(vec![TokenChange::Clear]);
        self.core = ApplyCore::new(install.state.meta().cluster.clone());
        self.publish_v2();
        self.send_members();
        self.send_to_mvcc(MvccMessage::Install(install));
        self.wake_compactor();
    }

    fn send_to_mvcc(&self, message: MvccMessage) {
        let sent = self.edges.mvcc.try_send(message);
        assert!(
            !matches!(sent, Err(SendError::Full(_))),
            "Mvcc's mailbox has room for RaftNode's window and the requests of others"
        );
    }

    fn wake_compactor(&self) {
        // If the mailbox is full, the compactor is awake.
        let _ = self.edges.compactor.try_send(CompactorMessage::Compacted);
    }
}

impl Actor for ApplyLoop {
    type Context = Context<Self>;

    fn started(&mut self, context: &mut Self::Context) {
        context.add_stream(self.messages.take().expect("an actor starts once"));
        context.add_stream(self.token_uses.take().expect("an actor starts once"));
    }
}

impl StreamHandler<Vec<ApplyMessage>> for ApplyLoop {
    fn handle(&mut self, batch: Vec<ApplyMessage>, _: &mut Self::Context) {
        self.handle_batch(batch);
    }

    fn finished(&mut self, _: &mut Self::Context) {}
}

impl StreamHandler<Vec<TokenUse>> for ApplyLoop {
    fn handle(&mut self, uses: Vec<TokenUse>, _: &mut Self::Context) {
        self.record_token_uses(uses);
    }

    fn finished(&mut self, _: &mut Self::Context) {}
}
