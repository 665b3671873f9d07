//! The actor that wraps [`RaftCore`]. It passes incoming messages to the core, and sends the core's
//! output to the other actors.

use std::time::{Duration, Instant};

use castd_storage::LogIndex;
use castd_storage::snapshot::ReceivedSnapshot;

use super::core::RaftCore;
use super::effects::{AcceptedSnapshot, Effects};
use super::metrics::RaftMetrics;
use crate::framework::{
    Actor, Context, Inbox, Mailbox, Published, Publisher, SendError, ThreadMailbox,
};
use crate::messages::apply_loop::{ApplyMessage, Install};
use crate::messages::budgets::Budgets;
use crate::messages::exit::ExitSender;
use crate::messages::peer_transport::PeerMessage;
use crate::messages::raft_node::{
    APPEND_WINDOW, RaftCompletion, RaftInbound, RaftMessage, RaftStatus, read_spacing,
};
use crate::messages::wal_writer::WalMessage;

/// RaftNode's connections to the rest of the member: the mailboxes of other actors, and shared
/// state.
#[derive(Debug)]
pub struct RaftEdges {
    /// The mailbox of WalWriter, to which RaftNode sends log appends.
    pub wal: ThreadMailbox<WalMessage>,
    /// The mailbox of ApplyLoop, to which RaftNode sends committed entries.
    pub apply: Mailbox<ApplyMessage>,
    /// The mailbox of PeerTransport, which delivers raft messages to the peers.
    pub peers: Mailbox<PeerMessage>,
    /// The memory limits. RaftNode reads them before each tick.
    pub budgets: Published<Budgets>,
    /// The status that RaftNode publishes.
    pub status: Publisher<RaftStatus>,
    /// Receives the fatal error that has stopped RaftNode.
    pub exit: ExitSender,
    /// The metrics.
    pub metrics: RaftMetrics,
}

/// The actor that runs raft for this member; see the module's documentation.
pub struct RaftNode {
    core: RaftCore,
    edges: RaftEdges,
    /// The heartbeat interval.
    tick: Duration,
    last_tick: Instant,
    last_read: LastRead,
    /// The index of the newest checkpoint, until WalWriter has room for its release.
    unsent_release: Option<LogIndex>,
    requests: Inbox<RaftMessage>,
    inbound: Inbox<RaftInbound>,
    completions: Inbox<RaftCompletion>,
}

/// The last read index request that the core has sent.
#[derive(Clone, Copy, Debug)]
struct LastRead {
    /// The sequence number that identifies the request. Raft carries it as the request's context.
    context: u64,
    sent_at: Instant,
}

impl RaftNode {
    /// Creates the actor. `tick` is the heartbeat interval.
    pub fn new(
        core: RaftCore,
        edges: RaftEdges,
        tick: Duration,
        requests: Inbox<RaftMessage>,
        inbound: Inbox<RaftInbound>,
        completions: Inbox<RaftCompletion>,
    ) -> Self {
        // A placeholder: `Actor::start` sets `last_tick` and `last_read.sent_at` again.
        let last_tick = Instant::now();
        Self {
            core,
            edges,
            tick,
            last_tick,
            last_read: LastRead { context: 0, sent_at: last_tick },
            unsent_release: None,
            requests,
            inbound,
            completions,
        }
    }

    /// Calls `input` to pass an event to the core, lets the core advance raft, and carries out the
    /// resulting effects. After a fatal error, nothing more leaves the actor.
    fn process(
        &mut self,
        context: &mut Context<Self>,
        input: impl FnOnce(&mut RaftCore, &mut Effects),
    ) {
        if context.is_stopped() {
            return;
        }
        let mut effects = Effects::default();
        input(&mut self.core, &mut effects);
        self.core.process(&mut effects);
        match effects.fatal {
            Some(reason) => {
                context.stop();
                self.edges.exit.fail(Self::NAME, reason);
            }
            None => self.carry_out(effects),
        }
    }

    /// Publishes the status in `effects`, and sends the remaining effects to WalWriter, ApplyLoop
    /// and PeerTransport.
    fn carry_out(&mut self, effects: Effects) {
        if let Some(status) = effects.status {
            self.edges.status.set(status.into());
        }
        if let Some(marker) = effects.marker {
            self.send_to_wal(WalMessage::Snapshot(marker));
        }
        for append in effects.appends {
            self.send_to_wal(WalMessage::Append(append));
        }
        self.unsent_release = effects.release.or(self.unsent_release);
        // Checkpoints go on beside a hung log, so their releases must leave room for the appends.
        if let Some(index) = self.unsent_release
            && self.edges.wal.waiting() < APPEND_WINDOW
        {
            self.unsent_release = None;
            self.send_to_wal(WalMessage::Release { index });
        }
        let committed = effects.committed.into_iter().map(ApplyMessage::Committed);
        let install = effects.install.map(install_message);
        for message in committed.chain(install) {
            let sent = self.edges.apply.try_send(message);
            // The mailbox cannot be full, because it has room for the maximum number of unapplied
            // batches. A closed mailbox is ignored, because it means that the process is ending.
            let is_full = matches!(sent, Err(SendError::Full(_)));
            assert!(!is_full, "ApplyLoop's mailbox holds the whole window");
        }
        if effects.messages.is_empty() {
            return;
        }
        // If PeerTransport's mailbox is full, the messages are dropped. Raft tolerates the loss,
        // but must be told, so that it does not wait for responses.
        let sent = self.edges.peers.try_send(PeerMessage::Send(effects.messages));
        if let Err(SendError::Full(PeerMessage::Send(messages))) = sent {
            self.core.report_unsent(&messages);
        }
    }

    /// Index and term of every entry of the log that is not compacted.
    #[cfg(feature = "sim")]
    pub fn log_terms(&self) -> Vec<castd_storage::EntryId> {
        use castd_storage::{EntryId, Term};

        let log = &self.core.node.raft.raft_log;
        let mut ids = Vec::new();
        for index in log.first_index()..=log.last_index() {
            if let Ok(term) = log.term(index) {
                ids.push(EntryId { index: LogIndex::new(index), term: Term::new(term) });
            }
        }
        ids
    }

    fn tick(&mut self, context: &mut Context<Self>) {
        self.check_tick_delay(context.now());
        self.core.set_budgets(self.edges.budgets.get().raft);
        self.process(context, |core, _| core.tick());
    }

    /// Sends a read index request for the reads that are held back behind unanswered requests.
    /// Waits until [`read_spacing`] has passed since the last request.
    ///
    /// This timer runs in the actor, because the core measures time only in ticks, which are too
    /// coarse.
    fn pace_reads(&mut self, context: &mut Context<Self>) {
        let rounds = self.core.read_rounds();
        // A new context means that the core has sent a request since the last call.
        if rounds.last_context != self.last_read.context {
            self.last_read = LastRead { context: rounds.last_context, sent_at: context.now() };
        }
        if !rounds.holds_reads || context.is_stopped() {
            return;
        }
        let due = self.last_read.sent_at + read_spacing(rounds.unanswered);
        if context.now() < due {
            context.wake_at(due);
            return;
        }
        self.process(context, |core, _| core.overlap_reads());
        // Record the request that was just sent, and set the timer again if reads still wait.
        self.pace_reads(context);
    }

    /// Logs a warning if this member is the leader and its tick is late. A late tick delays the
    /// heartbeats, which can make the followers start an election.
    fn check_tick_delay(&mut self, now: Instant) {
        let took = now - self.last_tick;
        self.last_tick = now;
        let status = self.edges.status.get();
        if took > 2 * self.tick && status.is_leader && status.voters > 1 {
            self.edges.metrics.late_heartbeats.inc();
            tracing::warn!(
                heartbeat_interval = ?self.tick,
                ?took,
                "sent heartbeats too late: this member, the leader, is overloaded"
            );
        }
    }

    /// Sends a message to WalWriter without waiting. The mailbox cannot be full, because the core
    /// limits the number of unfinished appends.
    fn send_to_wal(&self, message: WalMessage) {
        // The mailbox is closed if WalWriter has failed. The member then exits.
        let is_full = matches!(self.edges.wal.try_send(message), Err(SendError::Full(_)));
        assert!(!is_full, "the WAL's mailbox holds the whole window");
    }
}

fn install_message(snapshot: AcceptedSnapshot<ReceivedSnapshot>) -> ApplyMessage {
    let AcceptedSnapshot { index, term, state } = snapshot;
    ApplyMessage::Install(Install { index, term, state })
}

impl Actor for RaftNode {
    const NAME: &'static str = "raft_node";

    fn start(&mut self, context: &mut Context<Self>) {
        self.last_tick = context.now();
        self.last_read.sent_at = context.now();
        context.run_interval(self.tick, Self::tick);
        // There is no input yet, but raft may already have work to do.
        self.process(context, |_, _| {});
    }

    fn step(&mut self, context: &mut Context<Self>) {
        if let Some(batch) = context.take_batch(&mut self.requests) {
            self.process(context, |core, _| core.request(batch));
        }
        if let Some(batch) = context.take_batch(&mut self.inbound) {
            self.process(context, |core, effects| core.inbound(batch, effects));
        }
        if let Some(batch) = context.take_batch(&mut self.completions) {
            self.process(context, |core, effects| {
                for completion in batch {
                    core.complete(completion, effects);
                }
            });
        }
        self.pace_reads(context);
    }
}
