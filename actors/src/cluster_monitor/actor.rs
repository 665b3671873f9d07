//! The actor around [`Schedule`] and [`Divergence`].

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use actix::{Actor, AsyncContext, Context, StreamHandler};
use tokio::sync::oneshot;

use super::checks::Checks;
use super::divergence::{Divergence, Verdict};
use super::peer_rules::{Warnings, new_peer_rules};
use super::peers::{Peers, Timer};
use super::schedule::{Check, Schedule};
use super::{
    InitialCheckError, MonitorMessage, MonitorMetrics, MonitorSettings, MonitorStatus, Quarantine,
    StoreHashes, Version,
};
use crate::mvcc::View;
use crate::peer_transport::{PeerMessage, PeerStatus};
use crate::proposer::Proposer;
use crate::raft_node::{RaftMessage, RaftStatus, Trust};
use crate::shared::{
    Clock, FatalReport, Inbox, Mailbox, Published, Publisher, Scheduler, Tick, fail_stop,
    run_blocking, ticks,
};

/// The interval of ticks, and so the precision of ClusterMonitor's pauses and timeouts.
pub const TICK: Duration = Duration::from_millis(100);

/// The actor's name in reports.
const NAME: &str = "cluster_monitor";

/// ClusterMonitor's connections to other actors.
#[derive(Debug)]
pub struct MonitorEdges {
    /// This member's id.
    pub member_id: u64,
    /// The etcd version that this castd implements.
    pub own_version: Option<Version>,
    /// Proposes versions, alarms and rules.
    pub proposer: Proposer,
    /// RaftNode's mailbox. RaftNode must know whether this member may lead and send snapshots.
    pub raft_requests: Mailbox<RaftMessage>,
    /// Sends questions to the peers.
    pub transport: Mailbox<PeerMessage>,
    /// The newest view, and the hashes of compactions.
    pub hashes: StoreHashes,
    /// Shows whether this member leads.
    pub raft: Published<RaftStatus>,
    /// The connected peers and their programs.
    pub peers: Published<PeerStatus>,
    /// The status that ClusterMonitor publishes.
    pub status: Publisher<MonitorStatus>,
}

/// The actor; see the module's documentation.
pub struct ClusterMonitor {
    schedule: Schedule,
    divergence: Divergence,
    warnings: Warnings,
    /// The revision of the newest compaction on whose hash all members have agreed.
    checked_compaction: i64,
    /// Whether this member has applied everything that was committed before its start.
    has_caught_up: bool,
    /// The last value that was sent to RaftNode with `SetTrust`.
    sent_trust: Trust,
    quarantine_dir: Option<PathBuf>,
    edges: MonitorEdges,
    checks: Checks,
    /// The time of the last tick. Running checks wait on it for their timeouts.
    tick_ms: Publisher<u64>,
    metrics: MonitorMetrics,
    messages: Option<Inbox<MonitorMessage>>,
    fatal: FatalReport,
}

impl ClusterMonitor {
    /// Creates the actor with its inbox. A stored quarantine takes effect at once, before RaftNode runs.
    pub fn new(
        settings: MonitorSettings,
        edges: MonitorEdges,
        clock: Clock,
        messages: Inbox<MonitorMessage>,
        metrics: MonitorMetrics,
        fatal: FatalReport,
    ) -> Self {
        let tick_ms = Publisher::new(clock.now_ms());
        let peers = Peers {
            own_id: edges.member_id,
            view: edges.hashes.view.clone(),
            transport: edges.transport.clone(),
            timer: Timer { clock, tick_ms: tick_ms.reader() },
        };
        let checks = Checks {
            peers,
            hashes: edges.hashes.clone(),
            proposer: edges.proposer.clone(),
            peer_status: edges.peers.clone(),
            status: edges.status.reader(),
            own_version: edges.own_version,
        };
        let stored = settings.quarantine_dir.as_deref().map_or(Quarantine::None, Quarantine::read);
        let mut monitor = Self {
            divergence: Divergence::new(edges.member_id, stored, settings.is_taken_over),
            warnings: Warnings::default(),
            checked_compaction: 0,
            has_caught_up: false,
            sent_trust: Trust::Full,
            quarantine_dir: settings.quarantine_dir.clone(),
            schedule: Schedule::new(settings),
            edges,
            checks,
            tick_ms,
            metrics,
            messages: Some(messages),
            fatal,
        };
        monitor.publish();
        monitor
    }

    /// Handles all queued messages; returns false when there are none. For the simulator,
    /// which runs the actor without actix.
    pub fn turn(&mut self, context: &mut impl Scheduler<Self>) -> bool {
        let batch = self.messages.as_mut().and_then(Inbox::try_take);
        batch.map(|batch| self.handle_batch(batch, context)).is_some()
    }

    /// Number of queued messages.
    pub fn waiting(&self) -> usize {
        self.messages.as_ref().map_or(0, Inbox::waiting)
    }

    /// Number of peers whose store has equalled this member's, and number of peers whose store differs.
    pub fn compared_peers(&self) -> (usize, usize) {
        (self.divergence.agreeing_peers(), self.divergence.differing_peers())
    }

    /// Starts the checks that are due. Must be called every [`TICK`].
    pub fn tick(&mut self, context: &mut impl Scheduler<Self>) {
        self.run(context, |monitor, context| {
            let now_ms = monitor.now_ms();
            monitor.tick_ms.set(Arc::new(now_ms));
            monitor.publish();
            for check in monitor.schedule.take_due(now_ms, monitor.edges.raft.get().is_leader) {
                monitor.start(check, context);
            }
        });
    }

    /// Runs a callback; a panic in it ends the process. Without ClusterMonitor, a member whose store
    /// differs would go on serving.
    fn run<W: Scheduler<Self>>(&mut self, context: &mut W, body: impl FnOnce(&mut Self, &mut W)) {
        let fatal = FatalReport::clone(&self.fatal);
        fail_stop(NAME, &fatal, || body(self, context));
    }

    /// Runs the steps of a check, and then passes their result to `then`.
    fn spawn<W: Scheduler<Self>, T: 'static>(
        &self,
        context: &mut W,
        steps: impl AsyncFnOnce(Checks) -> T + 'static,
        then: impl FnOnce(&mut Self, &mut W, T) + 'static,
    ) {
        let checks = self.checks.clone();
        context.run_when_ready(async move { steps(checks).await }, |monitor, context, result| {
            monitor.run(context, |monitor, context| then(monitor, context, result));
        });
    }

    fn handle_batch(&mut self, batch: Vec<MonitorMessage>, context: &mut impl Scheduler<Self>) {
        self.run(context, |monitor, context| {
            for message in batch {
                match message {
                    MonitorMessage::Begin { checks_hashes, done } => {
                        monitor.begin(checks_hashes, done, context);
                    }
                    MonitorMessage::PeerVersions(reply) => {
                        let ask = async |checks: Checks| checks.peers.ask_versions().await;
                        monitor.spawn(context, ask, |_, _, versions| drop(reply.send(versions)));
                    }
                }
            }
        });
    }

    fn begin<W: Scheduler<Self>>(
        &mut self,
        checks_hashes: bool,
        done: oneshot::Sender<Result<(), InitialCheckError>>,
        context: &mut W,
    ) {
        assert!(!std::mem::replace(&mut self.has_caught_up, true), "the checks begin once");
        self.publish();
        // Exiting because of a known difference would cost the cluster a vote.
        let checks_hashes = checks_hashes && self.divergence.quarantine() == Quarantine::None;
        let is_alone = self.edges.raft.get().is_leader && self.checks.peers.ids().is_empty();
        let first_checks = async move |checks: Checks| {
            if is_alone {
                // No other member has to be asked, so the first client can already see the version.
                checks.update_cluster_version().await;
            }
            checks.update_peer_rules().await;
            if checks_hashes { checks.compare_at_start().await } else { Ok(()) }
        };
        self.spawn(context, first_checks, |monitor, context, result| match result {
            Err(error) => _ = done.send(Err(error)),
            Ok(()) => monitor.check_divergence(context, |monitor, context| {
                monitor.log_enabled_checks();
                monitor.schedule.begin(monitor.now_ms(), monitor.view().db_size());
                // Starts the first checks now: a new cluster has no version until they have run.
                monitor.tick(context);
                // The member may be stopping.
                let _ = done.send(Ok(()));
            }),
        });
    }

    fn log_enabled_checks(&self) {
        if let Some(interval) = self.schedule.pause(Check::NewestHashes, 0) {
            tracing::info!(?interval, "enabled corruption checking");
        }
    }

    fn start<W: Scheduler<Self>>(&mut self, check: Check, context: &mut W) {
        let is_leader = self.edges.raft.get().is_leader;
        let may_accuse_peers = is_leader && self.divergence.quarantine() != Quarantine::Active;
        // The timeout for the peers' hashes is the check's interval.
        let timeout = self.schedule.pause(check, 0).unwrap_or_default();
        let finish = move |monitor: &mut Self, _: &mut W, ()| monitor.finish(check);
        match check {
            Check::ClusterVersion if is_leader => {
                self.spawn(context, async |checks| checks.update_cluster_version().await, finish);
            }
            Check::Downgrade if is_leader => {
                self.spawn(context, async |checks| checks.finish_downgrade().await, finish);
            }
            Check::NewestHashes if may_accuse_peers => {
                let compare = async move |checks: Checks| {
                    if let Err(error) = checks.compare_newest_hashes(timeout).await {
                        tracing::warn!(%error, "failed to check hash KV");
                    }
                };
                self.spawn(context, compare, finish);
            }
            Check::CompactionHashes if may_accuse_peers => self.check_compactions(timeout, context),
            Check::Divergence => self.check_divergence(context, move |it, _| it.finish(check)),
            Check::PeerRules => self.check_peer_rules(context),
            Check::ClusterVersion
            | Check::Downgrade
            | Check::NewestHashes
            | Check::CompactionHashes => self.finish(check),
        }
    }

    fn finish(&mut self, check: Check) {
        self.schedule.finish(check, self.now_ms(), self.view().db_size());
    }

    fn check_compactions(&mut self, timeout: Duration, context: &mut impl Scheduler<Self>) {
        let checked = self.checked_compaction;
        let compare =
            async move |checks: Checks| checks.compare_compactions(checked, timeout).await;
        self.spawn(context, compare, |monitor, _, result| {
            match result {
                Ok(revision) => {
                    monitor.checked_compaction = revision;
                    tracing::info!("finished compaction hash check");
                }
                Err(error) => tracing::warn!(%error, "failed to check compaction hashes"),
            }
            monitor.finish(Check::CompactionHashes);
        });
    }

    fn check_peer_rules(&mut self, context: &mut impl Scheduler<Self>) {
        let (view, peers) = (self.view(), self.edges.peers.get());
        self.warnings.update(view.cluster(), &peers);
        if new_peer_rules(self.edges.member_id, view.cluster(), &peers).is_none() {
            return self.finish(Check::PeerRules);
        }
        let update = async |checks: Checks| checks.update_peer_rules().await;
        self.spawn(context, update, |monitor, _, ()| monitor.finish(Check::PeerRules));
    }

    /// Ticks whenever a peer connects or leaves: the rules for its program must not wait for the next tick.
    fn follow_peers(&mut self, context: &mut Context<Self>) {
        let mut peers = self.edges.peers.subscribe();
        context.run_when_ready(async move { peers.changed().await }, |monitor, context, _| {
            monitor.follow_peers(context);
            monitor.tick(context);
        });
    }

    /// Compares this member's store with the stores of the connected peers if they may differ, and then
    /// calls `then`.
    fn check_divergence<W: Scheduler<Self>>(
        &mut self,
        context: &mut W,
        then: impl FnOnce(&mut Self, &mut W) + 'static,
    ) {
        let peers = self.edges.peers.get();
        if !self.divergence.needs_comparison(&peers) {
            return then(self, context);
        }
        let connected: Vec<u64> = peers.active_since.keys().copied().collect();
        let compare = async move |checks: Checks| checks.compare_with(&connected).await;
        self.spawn(context, compare, |monitor, context, verdicts| {
            monitor.record_verdicts(&verdicts, context, then);
        });
    }

    fn record_verdicts<W: Scheduler<Self>>(
        &mut self,
        verdicts: &[Verdict],
        context: &mut W,
        then: impl FnOnce(&mut Self, &mut W) + 'static,
    ) {
        self.divergence.record(verdicts, self.view().cluster(), &self.edges.peers.get());
        self.publish();
        let (state, dir) = (self.divergence.quarantine(), self.quarantine_dir.clone());
        let store = async move |_| {
            let Some(dir) = dir else { return };
            // Fails only when the member stops.
            let _ = run_blocking(move |_| state.store(&dir)).await;
        };
        // The metrics change last, so that a counted comparison has had all of its effects.
        let count = verdicts.len() as u64;
        self.spawn(context, store, move |monitor, context, ()| {
            monitor.metrics.differing_peers.set(monitor.divergence.differing_peers() as i64);
            monitor.metrics.comparisons.inc_by(count);
            then(monitor, context);
        });
    }

    /// Sends a changed trust to RaftNode, and publishes a changed [`MonitorStatus`].
    fn publish(&mut self) {
        let trust = self.divergence.trust();
        // If the mailbox is full, the next tick tries again.
        if trust != self.sent_trust
            && self.edges.raft_requests.try_send(RaftMessage::SetTrust(trust)).is_ok()
        {
            self.sent_trust = trust;
        }
        let before = *self.edges.status.get();
        let version = self.view().cluster().minor_version().filter(|_| self.has_caught_up);
        let status = MonitorStatus {
            highest_version: before.highest_version.max(version),
            is_quarantined: self.divergence.quarantine() == Quarantine::Active,
        };
        if status.is_quarantined != before.is_quarantined {
            log_quarantine(self.edges.member_id, status.is_quarantined);
        }
        if status != before {
            self.edges.status.set(Arc::new(status));
            self.metrics.quarantined.set(i64::from(status.is_quarantined));
        }
    }

    fn view(&self) -> Arc<View> {
        self.edges.hashes.view.get()
    }

    fn now_ms(&self) -> u64 {
        self.checks.peers.timer.clock.now_ms()
    }
}

fn log_quarantine(id: u64, is_active: bool) {
    if is_active {
        tracing::error!(
            "quarantined: the data of this member differs from that of a majority, so it serves no keys. \
             To replace it: stop it, run 'castctl member remove {id:x}' and 'castctl member add' at \
             another member, move its data and WAL directories away, and start it with \
             --initial-cluster-state=existing. To keep its data instead: stop it, and run \
             'castutl lift-quarantine'"
        );
    } else {
        tracing::info!("the quarantine has ended: the data equals that of a majority");
    }
}

impl Actor for ClusterMonitor {
    type Context = Context<Self>;

    fn started(&mut self, context: &mut Self::Context) {
        context.add_stream(self.messages.take().expect("an actor starts once"));
        context.add_stream(ticks(TICK));
        self.follow_peers(context);
    }
}

impl StreamHandler<Vec<MonitorMessage>> for ClusterMonitor {
    fn handle(&mut self, batch: Vec<MonitorMessage>, context: &mut Self::Context) {
        self.handle_batch(batch, context);
    }

    fn finished(&mut self, _: &mut Self::Context) {}
}

impl StreamHandler<Tick> for ClusterMonitor {
    fn handle(&mut self, _: Tick, context: &mut Self::Context) {
        self.tick(context);
    }
}
