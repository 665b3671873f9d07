//! The ClusterMonitor actor, which runs the checks when [`Schedule`] says that they are due, and
//! passes the compared hashes to [`Divergence`].

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use raft::eraftpb::ConfState;

use super::checks::Checks;
use super::divergence::{Divergence, Outcome};
use super::peer_rules::{Warnings, new_peer_rules};
use super::peers::{Peers, Timer};
use super::schedule::{Check, Schedule};
use super::{
    Admission, Digests, MonitorMessage, MonitorMetrics, MonitorSettings, MonitorStatus, Quarantine,
    StoreHashes, Version,
};
use crate::MemberId;
use crate::framework::{Actor, Clock, Context, Inbox, Mailbox, Published, Publisher, run_blocking};
use crate::mvcc::View;
use crate::peer_transport::{PeerMessage, PeerStatus};
use crate::proposer::Proposer;
use crate::raft_node::{RaftMessage, RaftStatus};

/// The interval of ticks, and so the precision of ClusterMonitor's pauses and timeouts.
pub const TICK: Duration = Duration::from_millis(100);

/// A comparison that finds a new difference is repeated after this delay, to confirm the
/// difference.
const CONFIRMATION_DELAY: Duration = Duration::from_millis(500);

/// ClusterMonitor's connections to other actors.
#[derive(Debug)]
pub struct MonitorEdges {
    /// This member's id.
    pub member_id: MemberId,
    /// The etcd version that this castd implements.
    pub own_version: Option<Version>,
    /// Proposes the cluster version, alarms, and the rules for peers that run etcd.
    pub proposer: Proposer,
    /// RaftNode's mailbox, for changes of the quarantine. A quarantined member avoids leading and
    /// sends no snapshots.
    pub raft_requests: Mailbox<RaftMessage>,
    /// PeerTransport's mailbox, for requests for the peers' versions and hashes.
    pub transport: Mailbox<PeerMessage>,
    /// The newest view, and the hashes of compactions.
    pub hashes: StoreHashes,
    /// Shows whether this member leads.
    pub raft: Published<RaftStatus>,
    /// Shows the connected peers, and whether each runs castd or etcd.
    pub peers: Published<PeerStatus>,
    /// The status that ClusterMonitor publishes.
    pub status: Publisher<MonitorStatus>,
}

/// How many peers have the same data as this member, and how many have different data.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ComparedPeers {
    /// Number of peers whose store equalled this member's store in the last comparison.
    pub agreeing: usize,
    /// Number of peers whose store differed from this member's store when it was last compared.
    pub differing: usize,
}

/// The members and the connected peers at one moment.
#[derive(Debug, Default)]
struct Participants {
    members: ConfState,
    connected: BTreeSet<MemberId>,
}

/// The actor that compares this member's version and store with its peers.
pub struct ClusterMonitor {
    schedule: Schedule,
    divergence: Divergence,
    warnings: Warnings,
    /// The revision of the newest compaction on whose hash all members have agreed.
    checked_compaction: i64,
    /// Whether this member has applied everything that was committed before its start.
    has_caught_up: bool,
    admission: Admission,
    /// The members and the connected peers when the last divergence check began.
    compared_among: Participants,
    /// The last value that was sent to RaftNode in a `SetQuarantined` message.
    sent_quarantined: bool,
    quarantine_dir: Option<PathBuf>,
    edges: MonitorEdges,
    checks: Checks,
    /// The time of the last tick. Running checks measure their timeouts with it.
    tick_ms: Publisher<u64>,
    /// Wakes the running checks at each tick.
    ticked: Arc<tokio::sync::Notify>,
    metrics: MonitorMetrics,
    messages: Inbox<MonitorMessage>,
}

impl ClusterMonitor {
    /// Creates the actor with its inbox. A stored quarantine takes effect at once, before RaftNode
    /// runs.
    pub fn new(
        settings: MonitorSettings,
        edges: MonitorEdges,
        clock: Clock,
        messages: Inbox<MonitorMessage>,
        metrics: MonitorMetrics,
    ) -> Self {
        let tick_ms = Publisher::new(clock.now_ms());
        let ticked = Arc::default();
        let peers = Peers {
            own_id: edges.member_id,
            view: edges.hashes.view.clone(),
            transport: edges.transport.clone(),
            timer: Timer { clock, tick_ms: tick_ms.reader(), ticked: Arc::clone(&ticked) },
        };
        let checks = Checks {
            peers,
            hashes: edges.hashes.clone(),
            proposer: edges.proposer.clone(),
            peer_status: edges.peers.clone(),
            status: edges.status.reader(),
            own_version: edges.own_version,
        };
        let mut divergence =
            Divergence::new(edges.member_id, settings.quarantine, settings.is_taken_over);
        if !settings.has_initial_check {
            divergence.end_wait();
        }
        let mut monitor = Self {
            divergence,
            warnings: Warnings::default(),
            checked_compaction: 0,
            has_caught_up: false,
            admission: Admission::Pending,
            compared_among: Participants::default(),
            sent_quarantined: false,
            quarantine_dir: settings.quarantine_dir.clone(),
            schedule: Schedule::new(settings),
            edges,
            checks,
            tick_ms,
            ticked,
            metrics,
            messages,
        };
        monitor.publish();
        monitor
    }

    /// The results of the comparisons with the peers so far.
    pub fn compared_peers(&self) -> ComparedPeers {
        ComparedPeers {
            agreeing: self.divergence.agreeing_peers(),
            differing: self.divergence.differing_peers(),
        }
    }

    /// Starts the checks that are due.
    fn tick(&mut self, context: &mut Context<Self>) {
        let now_ms = self.now_ms();
        self.tick_ms.set(Arc::new(now_ms));
        self.ticked.notify_waiters();
        self.publish();
        if self.is_comparison_outdated() {
            self.schedule.hurry_divergence();
        }
        for check in self.schedule.take_due(now_ms, self.edges.raft.get().is_leader) {
            self.start_check(check, context);
        }
    }

    /// Runs `steps` in the background, on a clone of [`Checks`]. When the steps have finished,
    /// calls `then` on the actor with their result.
    fn spawn<T: 'static>(
        &self,
        context: &mut Context<Self>,
        steps: impl AsyncFnOnce(Checks) -> T + 'static,
        then: impl FnOnce(&mut Self, &mut Context<Self>, T) + 'static,
    ) {
        let checks = self.checks.clone();
        context.run_when_ready(async move { steps(checks).await }, then);
    }

    /// Runs the checks that must pass before clients are served, and then starts the periodic
    /// checks.
    fn begin(&mut self, checks_hashes: bool, context: &mut Context<Self>) {
        assert!(!self.has_caught_up, "the checks begin once");
        self.has_caught_up = true;
        self.publish();
        let runs_initial_check = checks_hashes && self.divergence.begin_initial_check();
        if runs_initial_check {
            let id = self.edges.member_id.to_string();
            tracing::info!({ "local-member-id" = id }, "starting initial corruption check");
        }
        let is_alone = self.edges.raft.get().is_leader && self.checks.peers.ids().is_empty();
        let first_checks = async move |checks: Checks| {
            if is_alone {
                // Without peers to ask, this takes no time. Set the cluster version now, so that
                // even the first client sees it.
                checks.update_cluster_version().await;
            }
            checks.update_peer_rules().await;
        };
        self.spawn(context, first_checks, move |monitor, context, ()| {
            monitor.check_divergence(context, move |monitor, context| {
                if runs_initial_check && monitor.divergence.quarantine() == Quarantine::None {
                    tracing::info!("initial corruption checking passed; no corruption");
                }
                monitor.log_enabled_checks();
                monitor.schedule.begin(monitor.now_ms(), monitor.view().db_size());
                monitor.admission = Admission::Granted;
                // Start the periodic checks without waiting for the next tick, because a new
                // cluster has no cluster version until they have run.
                monitor.tick(context);
            });
        });
    }

    fn log_enabled_checks(&self) {
        if let Some(interval) = self.schedule.pause(Check::NewestHashes, 0) {
            tracing::info!(?interval, "enabled corruption checking");
        }
    }

    fn start_check(&mut self, check: Check, context: &mut Context<Self>) {
        let is_leader = self.edges.raft.get().is_leader;
        // A quarantined leader raises no CORRUPT alarm for a peer, since its own data is suspect.
        let may_accuse_peers = is_leader && !self.divergence.quarantine().withholds_data();
        // The peers have one interval of the check to answer with their hashes. (The store size, 0
        // here, does not affect the checks that use this timeout.)
        let timeout = self.schedule.pause(check, 0).unwrap_or_default();
        let finish = move |monitor: &mut Self, _: &mut Context<Self>, ()| monitor.finish(check);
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
            Check::Divergence => {
                self.check_divergence(context, move |monitor, _| monitor.finish(check))
            }
            Check::PeerRules => self.check_peer_rules(context),
            // This member may not run these checks now, so only schedule their next run.
            Check::ClusterVersion
            | Check::Downgrade
            | Check::NewestHashes
            | Check::CompactionHashes => self.finish(check),
        }
    }

    /// Schedules the next run of a check that has ended or was skipped.
    fn finish(&mut self, check: Check) {
        self.schedule.finish(check, self.now_ms(), self.view().db_size());
    }

    fn check_compactions(&mut self, timeout: Duration, context: &mut Context<Self>) {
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

    /// Logs new warnings about peers that run etcd, and proposes new rules for these peers if the
    /// current rules no longer fit.
    fn check_peer_rules(&mut self, context: &mut Context<Self>) {
        let view = self.view();
        let peers = self.edges.peers.get();
        self.warnings.update(view.cluster(), &peers);
        if new_peer_rules(self.edges.member_id, view.cluster(), &peers).is_none() {
            self.finish(Check::PeerRules);
            return;
        }
        let update = async |checks: Checks| checks.update_peer_rules().await;
        self.spawn(context, update, |monitor, _, ()| monitor.finish(Check::PeerRules));
    }

    /// Runs an extra tick whenever the status of the peers changes. When a peer that runs etcd
    /// connects or leaves, the matching `PeerRules` are thus proposed without delay.
    fn tick_on_peer_changes(&mut self, context: &mut Context<Self>) {
        let mut peers = self.edges.peers.subscribe();
        context.run_when_ready(async move { peers.changed().await }, |monitor, context, _| {
            monitor.tick_on_peer_changes(context);
            monitor.tick(context);
        });
    }

    fn participants(&self) -> Participants {
        let connected = self.edges.peers.get().active_since.keys().copied().collect();
        Participants { members: self.view().cluster().conf_state(), connected }
    }

    /// Whether the last divergence check should be repeated at once. That is the case if the
    /// membership has changed since. It is also the case if that check found no majority and
    /// another peer has connected since.
    fn is_comparison_outdated(&self) -> bool {
        let now = self.participants();
        let before = &self.compared_among;
        if now.members != before.members {
            return true;
        }
        let has_new_peer = || !now.connected.is_subset(&before.connected);
        self.schedule.is_retrying() && has_new_peer()
    }

    /// Compares this member's store with the stores of its peers, if there is a reason to suspect a
    /// difference. Afterwards calls `then`, unless the initial corruption check has failed.
    fn check_divergence(
        &mut self,
        context: &mut Context<Self>,
        then: impl FnOnce(&mut Self, &mut Context<Self>) + 'static,
    ) {
        self.compared_among = self.participants();
        if !self.divergence.needs_comparison(&self.edges.peers.get()) {
            self.schedule.set_decided(true);
            then(self, context);
            return;
        }
        self.compare_after(Duration::ZERO, context, then);
    }

    /// Waits for `delay`, collects the digests of all members, and passes them and `then` to
    /// [`Self::record_digests`].
    fn compare_after(
        &mut self,
        delay: Duration,
        context: &mut Context<Self>,
        then: impl FnOnce(&mut Self, &mut Context<Self>) + 'static,
    ) {
        let compare = async move |checks: Checks| {
            if !delay.is_zero() {
                checks.peers.timer.sleep(delay).await;
            }
            checks.collect_digests().await
        };
        self.spawn(context, compare, |monitor, context, digests| {
            // `collect_digests` fails only when the member stops.
            if let Ok(digests) = digests {
                monitor.record_digests(&digests, context, then);
            }
        });
    }

    /// Updates and stores the quarantine according to the digests, and then calls `then`. A new
    /// difference is first confirmed by another comparison. If the initial corruption check fails,
    /// `then` is never called.
    fn record_digests(
        &mut self,
        digests: &Digests,
        context: &mut Context<Self>,
        then: impl FnOnce(&mut Self, &mut Context<Self>) + 'static,
    ) {
        let view = self.view();
        self.divergence.retain_peers(|id| view.cluster().members.contains_key(id));
        let voters: Vec<MemberId> = view.cluster().voters().map(|voter| voter.id).collect();
        let outcome = self.divergence.record(digests, &voters);
        match outcome {
            Outcome::Repeat => {
                self.compare_after(CONFIRMATION_DELAY, context, then);
                return;
            }
            Outcome::Exit => {
                self.admission = Admission::Refused;
                self.publish();
                return;
            }
            Outcome::Decided | Outcome::Open => {
                self.schedule.set_decided(outcome == Outcome::Decided);
            }
        }
        // A single digest is this member's own, so no peer has answered.
        let starts_without_comparison =
            self.admission == Admission::Pending && outcome == Outcome::Open && digests.len() == 1;
        if starts_without_comparison {
            tracing::warn!("failed to get hash from remote peer; serving without a comparison");
        }
        self.publish();
        let quarantine = self.divergence.quarantine();
        let dir = self.quarantine_dir.clone();
        let store_quarantine = async move |_| {
            let Some(dir) = dir else { return };
            // Fails only when the member stops.
            let _ = run_blocking(move |_| quarantine.store(&dir)).await;
        };
        // Update the metrics last. Once a comparison shows in the metrics, its quarantine has
        // already been published and stored.
        let compared_peer_count = digests.len().saturating_sub(1) as u64;
        self.spawn(context, store_quarantine, move |monitor, context, ()| {
            monitor.metrics.differing_peers.set(monitor.divergence.differing_peers() as i64);
            monitor.metrics.comparisons.inc_by(compared_peer_count);
            then(monitor, context);
        });
    }

    /// Tells RaftNode of a changed quarantine, and publishes a changed [`MonitorStatus`].
    fn publish(&mut self) {
        let quarantine = self.divergence.quarantine();
        let is_quarantined = quarantine.withholds_data();
        if is_quarantined != self.sent_quarantined {
            let message = RaftMessage::SetQuarantined(is_quarantined);
            // If the mailbox is full, the next tick tries again.
            if self.edges.raft_requests.try_send(message).is_ok() {
                self.sent_quarantined = is_quarantined;
            }
        }
        let before = *self.edges.status.get();
        let version = if self.has_caught_up { self.view().cluster().minor_version() } else { None };
        let highest_version = before.highest_version.max(version);
        let status = MonitorStatus { highest_version, quarantine, admission: self.admission };
        // `None` and `Lifted` look the same to clients, so a change between them is not logged.
        if quarantine.error() != before.quarantine.error() {
            quarantine.log(self.edges.member_id);
        }
        if status != before {
            self.edges.status.set(Arc::new(status));
            self.metrics.quarantined.set(i64::from(quarantine == Quarantine::Active));
        }
    }

    fn view(&self) -> Arc<View> {
        self.edges.hashes.view.get()
    }

    fn now_ms(&self) -> u64 {
        self.checks.peers.timer.clock.now_ms()
    }
}

impl Actor for ClusterMonitor {
    const NAME: &'static str = "cluster_monitor";

    fn start(&mut self, context: &mut Context<Self>) {
        context.run_interval(TICK, Self::tick);
        self.tick_on_peer_changes(context);
    }

    fn step(&mut self, context: &mut Context<Self>) {
        for message in context.take_batch(&mut self.messages).unwrap_or_default() {
            match message {
                MonitorMessage::Begin { checks_hashes } => self.begin(checks_hashes, context),
                MonitorMessage::PeerVersions(reply) => {
                    let ask = async |checks: Checks| checks.peers.ask_versions().await;
                    self.spawn(context, ask, |_, _, versions| {
                        // Fails only if the caller no longer waits for the answer.
                        let _ = reply.send(versions);
                    });
                }
            }
        }
    }
}
