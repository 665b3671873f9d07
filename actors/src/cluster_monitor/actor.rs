//! The ClusterMonitor actor, which runs the checks when [`Schedule`] says that they are due, and
//! passes the compared hashes to [`Divergence`].

use std::collections::BTreeSet;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use castd_storage::MemberId;
use castd_storage::cluster_version::Version;
use castd_storage::disk::RealDisk;
use castd_storage::majority::Digests;
use castd_storage::mvcc::View;
use raft::eraftpb::ConfState;

use super::checks::Checks;
use super::divergence::{Divergence, Outcome};
use super::peer_rules::{Warnings, new_peer_rules};
use super::peers::{Peers, Timer, is_final_answer};
use super::schedule::{Check, Schedule};
use super::{MonitorMetrics, MonitorSettings};
use crate::framework::{Actor, Clock, Context, Inbox, Mailbox, Published, Publisher, run_blocking};
use crate::messages::cluster_monitor::{MonitorMessage, MonitorStatus, Quarantine};
use crate::messages::compactor::StoreHashes;
use crate::messages::exit::{Exit, ExitSender, Inconsistency};
use crate::messages::peer_transport::{PeerMessage, PeerStatus};
use crate::messages::proposer::Proposer;
use crate::messages::raft_node::{RaftMessage, RaftStatus};

/// The time between two ticks of ClusterMonitor. Its pauses and timeouts end only at a tick.
pub const TICK: Duration = Duration::from_millis(100);

/// A comparison that finds a new difference is repeated after this delay, to confirm the
/// difference.
const CONFIRMATION_DELAY: Duration = Duration::from_millis(500);

/// What ClusterMonitor needs from the rest of the member: mailboxes, published state, and the
/// member's id and version.
#[derive(Debug)]
pub struct MonitorEdges {
    /// This member's id.
    pub member_id: MemberId,
    /// The etcd version that this castd implements.
    pub own_version: Option<Version>,
    /// Proposes the cluster version, alarms, and the rules for peers that run etcd.
    pub proposer: Proposer,
    /// RaftNode's mailbox, used to tell RaftNode when this member enters or leaves quarantine. A
    /// quarantined member avoids leading and sends no snapshots.
    pub raft_requests: Mailbox<RaftMessage>,
    /// PeerTransport's mailbox, used to ask the peers for their versions and hashes.
    pub transport: Mailbox<PeerMessage>,
    /// Gives access to the newest applied state, and to the hashes of recent compactions.
    pub hashes: StoreHashes,
    /// Raft's status, which shows whether this member is the leader.
    pub raft: Published<RaftStatus>,
    /// Shows the connected peers, and whether each runs castd or etcd.
    pub peers: Published<PeerStatus>,
    /// The status that ClusterMonitor publishes.
    pub status: Publisher<MonitorStatus>,
    /// Is told when the initial corruption check fails.
    pub exit: ExitSender,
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

/// The actor that compares this member with its peers, by version and by the hash of the store.
pub struct ClusterMonitor {
    schedule: Schedule,
    divergence: Divergence,
    warnings: Warnings,
    /// The revision of the newest compaction for which all members have reported the same hash.
    checked_compaction: i64,
    /// Whether this member has applied everything that was committed before its start.
    has_caught_up: bool,
    is_admitted: bool,
    /// The membership and the connected peers at the start of the last comparison of hashes.
    compared_among: Participants,
    /// The last value that was sent to RaftNode in a `SetQuarantined` message.
    sent_quarantined: bool,
    quarantine_dir: Option<(RealDisk, PathBuf)>,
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
    /// Creates the actor. If the member was quarantined before its restart, the quarantine takes
    /// effect during this call, before RaftNode runs.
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
            is_admitted: false,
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

    /// Wakes the checks that wait for a timeout, publishes the status, and starts the checks that
    /// are due.
    fn tick(&mut self, context: &mut Context<Self>) {
        let now_ms = self.now_ms();
        self.tick_ms.set(Arc::new(now_ms));
        self.ticked.notify_waiters();
        self.publish();
        if self.is_comparison_outdated() {
            self.schedule.hurry_divergence();
        }
        let is_leader = self.edges.raft.get().is_leader;
        for check in self.schedule.take_due(now_ms, is_leader) {
            self.start_check(check, context);
        }
    }

    /// Runs the async closure `task` in the background, and passes it a clone of [`Checks`]. When
    /// the task has finished, calls `then` with the actor and the task's result.
    fn spawn<T: 'static>(
        &self,
        context: &mut Context<Self>,
        task: impl AsyncFnOnce(Checks) -> T + 'static,
        then: impl FnOnce(&mut Self, &mut Context<Self>, T) + 'static,
    ) {
        let checks = self.checks.clone();
        context.run_when_ready(async move { task(checks).await }, then);
    }

    /// Runs the checks that must pass before clients are served, and then starts the periodic
    /// checks. `checks_hashes` says whether to run the initial corruption check.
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
        // Run `first_checks`, then compare the hashes, and only then accept clients.
        self.spawn(context, first_checks, move |monitor, context, ()| {
            monitor.check_divergence(context, move |monitor, context| {
                monitor.finish_startup(runs_initial_check, context);
            });
        });
    }

    /// Lets the member accept clients, and starts the periodic checks.
    fn finish_startup(&mut self, ran_initial_check: bool, context: &mut Context<Self>) {
        if ran_initial_check && self.divergence.quarantine() == Quarantine::None {
            tracing::info!("initial corruption checking passed; no corruption");
        }
        self.log_enabled_checks();
        self.schedule.begin(self.now_ms(), self.view().db_size());
        self.is_admitted = true;
        // Start the periodic checks without waiting for the next tick, because a new cluster has no
        // cluster version until they have run.
        self.tick(context);
    }

    fn log_enabled_checks(&self) {
        // The interval of this check does not depend on the size of the store.
        let store_bytes = 0;
        if let Some(interval) = self.schedule.pause(Check::NewestHashes, store_bytes) {
            tracing::info!(?interval, "enabled corruption checking");
        }
    }

    /// Starts a periodic check in the background. Most checks run only on the leader.
    fn start_check(&mut self, check: Check, context: &mut Context<Self>) {
        let is_leader = self.edges.raft.get().is_leader;
        // A quarantined leader raises no CORRUPT alarm for a peer, since its own data is suspect.
        let may_accuse_peers = is_leader && !self.divergence.quarantine().withholds_data();
        // The two hash checks of the leader use their interval as the timeout for the peers'
        // answers. These intervals do not depend on the size of the store.
        let store_bytes = 0;
        let timeout = self.schedule.pause(check, store_bytes).unwrap_or_default();
        let schedule_next_run =
            move |monitor: &mut Self, _: &mut Context<Self>, ()| monitor.finish(check);
        match check {
            Check::ClusterVersion if is_leader => {
                let update = async |checks: Checks| checks.update_cluster_version().await;
                self.spawn(context, update, schedule_next_run);
            }
            Check::Downgrade if is_leader => {
                let end_downgrade = async |checks: Checks| checks.finish_downgrade().await;
                self.spawn(context, end_downgrade, schedule_next_run);
            }
            Check::NewestHashes if may_accuse_peers => {
                let compare = async move |checks: Checks| {
                    if let Err(error) = checks.compare_newest_hashes(timeout).await {
                        tracing::warn!(%error, "failed to check hash KV");
                    }
                };
                self.spawn(context, compare, schedule_next_run);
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

    /// Compares the members' hashes of the compactions that were not checked yet, in the
    /// background.
    fn check_compactions(&mut self, timeout: Duration, context: &mut Context<Self>) {
        let checked_revision = self.checked_compaction;
        let compare =
            async move |checks: Checks| checks.compare_compactions(checked_revision, timeout).await;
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

    /// Warns about etcd peers whose data could diverge from this member's data. Also proposes new
    /// `PeerRules` (the etcd behavior that castd imitates) if the current rules no longer match the
    /// peers' etcd versions.
    fn check_peer_rules(&mut self, context: &mut Context<Self>) {
        let view = self.view();
        let peers = self.edges.peers.get();
        self.warnings.update(view.cluster(), &peers);
        let new_rules = new_peer_rules(self.edges.member_id, view.cluster(), &peers);
        if new_rules.is_none() {
            self.finish(Check::PeerRules);
            return;
        }
        let update = async |checks: Checks| checks.update_peer_rules().await;
        self.spawn(context, update, |monitor, _, ()| monitor.finish(Check::PeerRules));
    }

    /// Runs an extra tick whenever the status of the peers changes. castd thus adapts its
    /// `PeerRules` at once when an etcd peer connects or leaves.
    fn tick_on_peer_changes(&mut self, context: &mut Context<Self>) {
        let mut peers = self.edges.peers.subscribe();
        let next_change = async move { peers.changed().await };
        context.run_when_ready(next_change, |monitor, context, _| {
            // Subscribe again, for the change after this one.
            monitor.tick_on_peer_changes(context);
            monitor.tick(context);
        });
    }

    fn participants(&self) -> Participants {
        let peer_status = self.edges.peers.get();
        // `active_since` has an entry for each connected peer.
        let connected = peer_status.active_since.keys().copied().collect();
        let members = self.view().cluster().conf_state();
        Participants { members, connected }
    }

    /// Whether the comparison of hashes must be repeated at once. A change of the membership always
    /// requires that. A newly connected peer requires it only if the last comparison found no
    /// majority of equal hashes.
    fn is_comparison_outdated(&self) -> bool {
        let now = self.participants();
        let before = &self.compared_among;
        if now.members != before.members {
            return true;
        }
        let found_no_majority = self.schedule.is_retrying();
        if !found_no_majority {
            return false;
        }
        now.connected.iter().any(|peer| !before.connected.contains(peer))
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
            // There is nothing to compare, so no early retry is needed.
            self.schedule.set_decided(true);
            then(self, context);
            return;
        }
        self.compare_after(Duration::ZERO, context, then);
    }

    /// Waits for `delay`, and then collects the digests (store hashes) of all members.
    /// [`Self::record_digests`] evaluates the digests, and calls `then`.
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

    /// Decides from the members' digests (store hashes) whether this member is quarantined, saves
    /// that state to disk, and then calls `then`.
    ///
    /// If the digests show a new difference, the comparison is first repeated to confirm it. If the
    /// initial corruption check fails, `then` is never called.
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
                self.publish();
                let member_id = self.edges.member_id;
                self.edges.exit.send(Exit::Inconsistent(Inconsistency { member_id }));
                return;
            }
            Outcome::Decided | Outcome::Open => {
                self.schedule.set_decided(outcome == Outcome::Decided);
            }
        }
        let has_only_own_digest = digests.len() == 1;
        let starts_without_comparison =
            !self.is_admitted && outcome == Outcome::Open && has_only_own_digest;
        if starts_without_comparison {
            tracing::warn!("failed to get hash from remote peer; serving without a comparison");
        }
        self.publish();
        let quarantine = self.divergence.quarantine();
        let dir = self.quarantine_dir.clone();
        let store_quarantine = async move |_| {
            let Some((disk, dir)) = dir else { return };
            // Fails only when the member stops.
            let _ = run_blocking(move |_| quarantine.store(&disk, &dir)).await;
        };
        let compared_peer_count = digests.len().saturating_sub(1) as u64;
        self.spawn(context, store_quarantine, move |monitor, context, ()| {
            // The metrics are updated last, so that they show a comparison only after the resulting
            // quarantine state has been published and saved.
            monitor.metrics.differing_peers.set(monitor.divergence.differing_peers() as i64);
            monitor.metrics.comparisons.inc_by(compared_peer_count);
            then(monitor, context);
        });
    }

    /// Publishes the [`MonitorStatus`] if it has changed. Also tells RaftNode when this member
    /// enters or leaves quarantine.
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
        // Ignore the cluster versions that this member only replays while it catches up.
        let version = if self.has_caught_up { self.view().cluster().minor_version() } else { None };
        let highest_version = before.highest_version.max(version);
        let status = MonitorStatus { highest_version, quarantine, is_admitted: self.is_admitted };
        // Log only the changes that clients notice. `Quarantine::None` and `Quarantine::Lifted`
        // look the same to them.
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
        let messages = context.take_batch(&mut self.messages).unwrap_or_default();
        for message in messages {
            match message {
                MonitorMessage::Begin { checks_hashes } => self.begin(checks_hashes, context),
                MonitorMessage::PeerVersions(reply) => {
                    // A request fails while the link to a peer that has just started is set up.
                    let ask =
                        async |checks: Checks| checks.peers.ask_versions(is_final_answer).await;
                    self.spawn(context, ask, |_, _, versions| {
                        // Fails only if the caller no longer waits for the answer.
                        let _ = reply.send(versions);
                    });
                }
            }
        }
    }
}
