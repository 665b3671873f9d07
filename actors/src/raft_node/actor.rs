//! The actix actor around [`RaftCore`]: passes messages to it and carries out its effects.

use std::sync::Arc;
use std::time::{Duration, Instant};

use actix::{Actor, AsyncContext, Context, StreamHandler};

use super::core::RaftCore;
use super::effects::{AcceptedSnapshot, Effects};
use super::messages::{RaftCompletion, RaftInbound, RaftMessage};
use super::metrics::RaftMetrics;
use super::read_index::read_spacing;
use super::status::RaftStatus;
use crate::apply_loop::{ApplyMessage, Install};
use crate::peer_transport::{PeerMessage, PeerStatus};
use crate::shared::{
    FatalReport, Inbox, Mailbox, Published, Publisher, SendError, Tick, fail_stop, ticks,
};
use crate::snapshot::ReceivedSnapshot;
use crate::wal_writer::{WalHandle, WalMessage};

const NAME: &str = "raft_node";

/// The actors that RaftNode sends to, and the state it reads and publishes.
#[derive(Debug)]
pub struct RaftEdges {
    /// Receives appends.
    pub wal: WalHandle,
    /// Receives committed entries.
    pub apply: Mailbox<ApplyMessage>,
    /// Receives messages to peers.
    pub peers: Mailbox<PeerMessage>,
    /// The members that are connected; read with every tick and message.
    pub reachable: Published<PeerStatus>,
    /// The status that RaftNode publishes.
    pub status: Publisher<RaftStatus>,
    /// The metrics.
    pub metrics: RaftMetrics,
}

/// The actor; see the module's documentation.
pub struct RaftNode {
    core: RaftCore,
    edges: RaftEdges,
    /// The heartbeat interval.
    tick: Duration,
    /// The connections as the core knows them.
    reachable: Arc<PeerStatus>,
    last_tick: Instant,
    /// The last read index request, and when it was sent.
    last_read: (u64, Instant),
    has_read_timer: bool,
    requests: Option<Inbox<RaftMessage>>,
    inbound: Option<Inbox<RaftInbound>>,
    completions: Option<Inbox<RaftCompletion>>,
    fatal: FatalReport,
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
        fatal: FatalReport,
    ) -> Self {
        let (requests, inbound) = (Some(requests), Some(inbound));
        let (completions, last_tick) = (Some(completions), Instant::now());
        let reachable = Arc::default();
        Self {
            core,
            edges,
            tick,
            reachable,
            last_tick,
            last_read: (0, last_tick),
            has_read_timer: false,
            requests,
            inbound,
            completions,
            fatal,
        }
    }

    /// Runs `input` on the core and carries out the effects. A panic ends the process.
    fn step(&mut self, input: impl FnOnce(&mut RaftCore, &mut Effects)) {
        let fatal = FatalReport::clone(&self.fatal);
        fail_stop(NAME, &fatal, || {
            let mut effects = Effects::default();
            input(&mut self.core, &mut effects);
            self.core.process(&mut effects);
            self.carry_out(effects);
        });
    }

    fn carry_out(&mut self, effects: Effects) {
        if let Some(status) = effects.status {
            self.edges.status.set(status.into());
        }
        if let Some(reason) = effects.fatal {
            (self.fatal)(NAME, reason);
        }
        if let Some(marker) = effects.marker {
            self.send_to_wal(WalMessage::Snapshot(marker));
        }
        for append in effects.appends {
            self.send_to_wal(WalMessage::Append(append));
        }
        if let Some(index) = effects.release {
            self.send_to_wal(WalMessage::Release { index });
        }
        let committed = effects.committed.into_iter().map(ApplyMessage::Committed);
        for message in committed.chain(effects.install.map(install_message)) {
            let sent = self.edges.apply.try_send(message);
            // The mailbox is as large as the window. If it is closed, the process is ending.
            let full = matches!(sent, Err(SendError::Full(_)));
            assert!(!full, "ApplyLoop's mailbox holds the whole window");
        }
        if effects.messages.is_empty() {
            return;
        }
        // Messages to peers may be lost, but raft has to know, so that it does not wait for
        // responses.
        let sent = self.edges.peers.try_send(PeerMessage::Send(effects.messages));
        if let Err(SendError::Full(PeerMessage::Send(messages))) = sent {
            self.core.report_unsent(&messages);
        }
    }

    /// Starts raft, before any message is handled.
    pub fn begin(&mut self) {
        self.step(|_, _| {});
    }

    /// Handles the messages that wait in each mailbox; false if there are none. Called by the
    /// simulator, which runs without actix.
    pub fn turn(&mut self) -> bool {
        let requests = self.requests.as_mut().and_then(Inbox::try_take);
        let inbound = self.inbound.as_mut().and_then(Inbox::try_take);
        let completions = self.completions.as_mut().and_then(Inbox::try_take);
        let any = requests.is_some() || inbound.is_some() || completions.is_some();
        requests.into_iter().for_each(|batch| self.handle_requests(batch));
        inbound.into_iter().for_each(|batch| self.handle_inbound(batch));
        completions.into_iter().for_each(|batch| self.handle_completions(batch));
        any
    }

    /// Index and term of every entry of the log that is not compacted.
    #[cfg(feature = "sim")]
    pub fn log_terms(&self) -> Vec<(u64, u64)> {
        let log = &self.core.node.raft.raft_log;
        let entries = log.first_index()..=log.last_index();
        entries.filter_map(|index| Some((index, log.term(index).ok()?))).collect()
    }

    /// Number of messages that wait in the mailboxes.
    pub fn waiting(&self) -> usize {
        let requests = self.requests.as_ref().map_or(0, Inbox::waiting);
        let inbound = self.inbound.as_ref().map_or(0, Inbox::waiting);
        requests + inbound + self.completions.as_ref().map_or(0, Inbox::waiting)
    }

    fn handle_requests(&mut self, batch: Vec<RaftMessage>) {
        self.update_connected();
        self.step(|core, _| core.request(batch));
    }

    fn handle_inbound(&mut self, batch: Vec<RaftInbound>) {
        self.update_connected();
        self.step(|core, effects| core.inbound(batch, effects));
    }

    fn handle_completions(&mut self, batch: Vec<RaftCompletion>) {
        self.step(|core, effects| {
            for completion in batch {
                core.complete(completion, effects);
            }
        });
    }

    /// Called once per heartbeat interval.
    pub fn tick(&mut self) {
        self.check_tick_delay();
        self.update_connected();
        self.step(|core, _| core.tick());
    }

    /// Sends a further read index request if reads wait, and the last request has been under way for a
    /// while. The core's ticks are too coarse for that.
    fn pace_reads(&mut self, context: &mut Context<Self>) {
        let rounds = self.core.read_rounds();
        if rounds.last != self.last_read.0 {
            self.last_read = (rounds.last, Instant::now());
        }
        if !rounds.holds_reads || self.has_read_timer {
            return;
        }
        let delay = read_spacing(rounds.under_way).saturating_sub(self.last_read.1.elapsed());
        if delay.is_zero() {
            self.step(|core, _| core.overlap_reads());
            return self.pace_reads(context);
        }
        self.has_read_timer = true;
        context.run_later(delay, |node, context| {
            node.has_read_timer = false;
            node.pace_reads(context);
        });
    }

    /// Passes the connected members to the core if they changed.
    fn update_connected(&mut self) {
        let reachable = self.edges.reachable.get();
        if Arc::ptr_eq(&reachable, &self.reachable) {
            return;
        }
        // A connection that broke and came back since the last call counts as lost, too.
        let before = &self.reachable.active_since;
        let kept = reachable.active_since.iter().filter(|(id, at)| before.get(*id) == Some(*at));
        self.core.set_connected(kept.map(|(id, _)| *id));
        self.core.set_connected(reachable.active_since.keys().copied());
        self.reachable = reachable;
    }

    /// Logs late heartbeats: a leader that sends them loses its followers.
    fn check_tick_delay(&mut self) {
        let took = self.last_tick.elapsed();
        self.last_tick = Instant::now();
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

    fn send_to_wal(&self, message: WalMessage) {
        match self.edges.wal.try_send(message) {
            Ok(()) => {}
            Err(SendError::Full(_)) => panic!("the WAL's mailbox holds the whole window"),
            Err(SendError::Closed(_)) => panic!("the WAL writer has ended"),
        }
    }
}

fn install_message(snapshot: AcceptedSnapshot<ReceivedSnapshot>) -> ApplyMessage {
    let AcceptedSnapshot { index, term, state } = snapshot;
    ApplyMessage::Install(Install { index, term, state })
}

impl Actor for RaftNode {
    type Context = Context<Self>;

    fn started(&mut self, context: &mut Self::Context) {
        let requests = self.requests.take().expect("an actor starts once");
        let completions = self.completions.take().expect("an actor starts once");
        let inbound = self.inbound.take().expect("an actor starts once");
        context.add_stream(requests);
        context.add_stream(inbound);
        context.add_stream(completions);
        // Last, so that waiting messages are handled before a tick.
        context.add_stream(ticks(self.tick));
        self.begin();
    }
}

impl StreamHandler<Vec<RaftMessage>> for RaftNode {
    fn handle(&mut self, batch: Vec<RaftMessage>, context: &mut Self::Context) {
        self.handle_requests(batch);
        self.pace_reads(context);
    }

    /// All senders are gone, but the requests that were received must still be finished. The
    /// default would stop the actor.
    fn finished(&mut self, _: &mut Self::Context) {}
}

impl StreamHandler<Vec<RaftInbound>> for RaftNode {
    fn handle(&mut self, batch: Vec<RaftInbound>, context: &mut Self::Context) {
        self.handle_inbound(batch);
        self.pace_reads(context);
    }

    fn finished(&mut self, _: &mut Self::Context) {}
}

impl StreamHandler<Tick> for RaftNode {
    fn handle(&mut self, _: Tick, _: &mut Self::Context) {
        self.tick();
    }

    fn finished(&mut self, _: &mut Self::Context) {}
}

impl StreamHandler<Vec<RaftCompletion>> for RaftNode {
    fn handle(&mut self, batch: Vec<RaftCompletion>, _: &mut Self::Context) {
        self.handle_completions(batch);
    }

    fn finished(&mut self, _: &mut Self::Context) {}
}
