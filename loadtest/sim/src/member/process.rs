//! A process of a member: the actors that run in production, without threads.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};

use castd_actors::actor_system::{
    ActorSystem, ActorSystemConfig, Assembled, Budgets, HubParts, Incarnation, MembershipRules,
    PeerParts, WalToRaft, WatchThreads, assemble,
};
use castd_actors::apply_loop::ApplyLoop;
use castd_actors::auth::Access;
use castd_actors::checkpointer::CheckpointWriter;
use castd_actors::cluster_monitor::{ClusterMonitor, MonitorSettings};
use castd_actors::compactor::{AutoCompaction, Compactor, ScrubPace};
use castd_actors::lease_manager::LeaseManager;
use castd_actors::mvcc::{CheckpointPolicy, Mvcc, MvccMessage};
use castd_actors::quota::Quota;
use castd_actors::raft_node::RaftBudgets;
use castd_actors::raft_node::RaftNode;
use castd_actors::shared::{Clock, FatalReport, ThreadInbox};
use castd_actors::wal_writer::WalWriter;
use castd_actors::watch_hub::WatchHub;
use parking_lot::Mutex;
use prometheus::Registry;

use super::Member;
use super::context::{SimContext, TaskSet};
use crate::request::TaskOutput;
use crate::time::Nanos;

/// What can have a turn.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum ActorKind {
    RaftNode,
    WalWriter,
    ApplyLoop,
    Mvcc,
    Checkpointer,
    LeaseManager,
    Compactor,
    ClusterMonitor,
    WatchHub,
    PeerTransport,
    /// No actor, but the tasks of client requests and links.
    Tasks,
}

impl ActorKind {
    pub(crate) const ALL: [Self; 11] = [
        Self::RaftNode,
        Self::WalWriter,
        Self::ApplyLoop,
        Self::Mvcc,
        Self::Checkpointer,
        Self::LeaseManager,
        Self::Compactor,
        Self::ClusterMonitor,
        Self::WatchHub,
        Self::PeerTransport,
        Self::Tasks,
    ];

    pub(crate) fn name(self) -> &'static str {
        match self {
            Self::RaftNode => "RaftNode",
            Self::WalWriter => "WalWriter",
            Self::ApplyLoop => "ApplyLoop",
            Self::Mvcc => "Mvcc",
            Self::Checkpointer => "Checkpointer",
            Self::LeaseManager => "LeaseManager",
            Self::Compactor => "Compactor",
            Self::ClusterMonitor => "ClusterMonitor",
            Self::WatchHub => "WatchHub",
            Self::PeerTransport => "PeerTransport",
            Self::Tasks => "request tasks",
        }
    }
}

/// The configuration of all members of a world.
#[derive(Clone, Copy, Debug)]
pub(crate) struct MemberConfig {
    pub(crate) pre_vote: bool,
    pub(crate) snapshot_count: u64,
    pub(crate) backlog_bytes_max: u64,
    pub(crate) checkpoint_policy: CheckpointPolicy,
    pub(crate) segment_bytes: u64,
    pub(crate) scrub_records: usize,
    pub(crate) compaction: AutoCompaction,
    /// Watch responses larger than this are fragmented, if the client allows it.
    pub(crate) fragment_bytes: usize,
    pub(crate) checks: HashChecks,
}

/// What ClusterMonitor does.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum HashChecks {
    /// It does not run, so that only the commands of a script add log entries.
    Off,
    /// It compares the stores as beside etcd, which can lead to a quarantine.
    Comparison,
    /// It also runs the initial corruption check.
    Initial,
    /// It also runs the periodic check, which raises an alarm.
    All,
}

/// Duration of a raft tick.
pub(crate) const HEARTBEAT: Duration = Duration::from_millis(100);
const ELECTION: Duration = Duration::from_secs(1);
/// Interval at which the leader compares the stores of all members.
const HASH_INTERVAL: Duration = Duration::from_secs(2);
/// Interval of progress notifications to idle watchers.
pub(crate) const WATCH_PROGRESS: Duration = Duration::from_secs(10);

/// Why a process ended by itself: the name of the actor, and its error.
pub(crate) type ExitReason = (String, String);

/// The panic payload with which an actor's fatal error ends the turn.
struct ProcessExit;

pub(crate) struct Process {
    pub(crate) incarnation: u16,
    pub(crate) actors: ActorSystem,
    pub(crate) raft: RaftNode,
    apply: ApplyLoop,
    pub(crate) leases: LeaseManager,
    pub(crate) lease_context: SimContext<LeaseManager>,
    pub(crate) compactor: Compactor,
    pub(crate) compactor_context: SimContext<Compactor>,
    pub(crate) monitor: ClusterMonitor,
    pub(crate) monitor_context: SimContext<ClusterMonitor>,
    mvcc: Mvcc,
    mvcc_messages: ThreadInbox<MvccMessage>,
    wal: WalWriter<WalToRaft>,
    checkpoint_writer: CheckpointWriter,
    pub(crate) peers: PeerParts,
    pub(crate) hub: WatchHub,
    pub(crate) hub_context: SimContext<WatchHub>,
    /// Client requests, answers to other members, and exports of snapshots.
    pub(crate) tasks: TaskSet<TaskOutput>,
    clock_ms: Arc<AtomicU64>,
    exit_reason: Arc<Mutex<Option<ExitReason>>>,
    /// The [`Instant`] of virtual time 0.
    start_instant: Instant,
    /// Actors that have a turn scheduled.
    pub(crate) scheduled: Vec<ActorKind>,
}

pub(crate) struct TurnResult {
    /// Whether the actor had something to do and could do it.
    pub(crate) made_progress: bool,
    pub(crate) outputs: Vec<TaskOutput>,
}

impl Process {
    /// Starts a process on the data of a member's disk. `now_ms` is the time of the member's clock.
    pub(crate) fn start(
        member: &Member,
        config: &MemberConfig,
        seed: u64,
        now_ms: u64,
    ) -> Result<Self, String> {
        let Member { ref disk, identity, ref initial_state, incarnations: incarnation, .. } =
            *member;
        let exit_reason: Arc<Mutex<Option<ExitReason>>> = Arc::default();
        let mut opened =
            castd_actors::sim::open(disk, config.segment_bytes, identity, initial_state, false)
                .map_err(|error| error.to_string())?;
        if let Some(request) = member.damage.clone() {
            opened
                .store
                .put(request, &Access::unrestricted())
                .map_err(|error| error.to_string())?;
            opened.store.finish_batch();
        }
        let clock_ms = Arc::new(AtomicU64::new(now_ms));
        let run = Incarnation {
            started_ms: u64::from(incarnation) << 24,
            seed,
            clock: Clock::manual(Arc::clone(&clock_ms)),
        };
        let actors_config = actor_system_config(config, Arc::clone(&exit_reason));
        let assembled =
            assemble(opened, &actors_config, &run).map_err(|error| error.to_string())?;
        let Assembled { actors, raft_node, apply_loop, lease_manager, compactor, .. } = assembled;
        let Assembled { mvcc, mvcc_messages, wal, checkpoint_writer, peers, hub, .. } = assembled;
        let mut process = Self {
            incarnation,
            actors,
            raft: raft_node,
            apply: apply_loop,
            leases: lease_manager,
            lease_context: SimContext::default(),
            compactor,
            compactor_context: SimContext::default(),
            monitor: assembled.cluster_monitor,
            monitor_context: SimContext::default(),
            mvcc,
            mvcc_messages,
            wal,
            checkpoint_writer,
            peers,
            hub: watch_hub(hub),
            hub_context: SimContext::default(),
            tasks: TaskSet::default(),
            clock_ms,
            exit_reason,
            start_instant: Instant::now(),
            scheduled: Vec::new(),
        };
        process.raft.begin();
        process.hub.watch_blocked_streams(&mut process.hub_context);
        process.compactor.begin(&mut process.compactor_context);
        if config.checks != HashChecks::Off {
            let has_initial_check = config.checks != HashChecks::Comparison;
            process.tasks.push(begin_checks(process.actors.clone(), has_initial_check));
            let actors = process.actors.clone();
            process
                .tasks
                .push(async move { TaskOutput::FailedCheck(actors.wait_for_failed_check().await) });
        }
        Ok(process)
    }

    /// Sets the time that the actors see.
    pub(crate) fn set_clock(&self, now_ms: u64) {
        self.clock_ms.store(now_ms, Relaxed);
    }

    /// The first fatal error that an actor has reported.
    pub(crate) fn take_exit_reason(&self) -> Option<ExitReason> {
        self.exit_reason.lock().take()
    }

    pub(crate) fn has_work(&self, actor: ActorKind) -> bool {
        match actor {
            ActorKind::RaftNode => self.raft.waiting() > 0,
            ActorKind::WalWriter => self.wal.waiting() > 0,
            ActorKind::ApplyLoop => self.apply.waiting() > 0,
            ActorKind::Mvcc => self.mvcc_messages.waiting() > 0,
            ActorKind::Checkpointer => self.checkpoint_writer.waiting() > 0,
            ActorKind::LeaseManager => self.leases.waiting() > 0 || self.lease_context.is_woken(),
            ActorKind::Compactor => {
                self.compactor.waiting() > 0 || self.compactor_context.is_woken()
            }
            ActorKind::ClusterMonitor => {
                self.monitor.waiting() > 0 || self.monitor_context.is_woken()
            }
            ActorKind::WatchHub => self.hub.waiting() > 0 || self.hub_context.is_woken(),
            ActorKind::PeerTransport => self.peers.messages.waiting() > 0,
            ActorKind::Tasks => self.tasks.is_woken(),
        }
    }

    /// Runs one turn of an actor. The messages to PeerTransport are taken by the simulated
    /// network.
    pub(crate) fn turn(&mut self, actor: ActorKind) -> Result<TurnResult, ExitReason> {
        let mut result = TurnResult { made_progress: true, outputs: Vec::new() };
        match actor {
            ActorKind::RaftNode => result.made_progress = self.raft.turn(),
            ActorKind::WalWriter => {
                result.made_progress =
                    self.wal.turn().map_err(|error| ("wal_writer".into(), error.to_string()))?;
            }
            ActorKind::ApplyLoop => result.made_progress = self.apply.turn(),
            ActorKind::Mvcc => result.made_progress = self.mvcc.turn(&self.mvcc_messages),
            ActorKind::Checkpointer => {
                result.made_progress = self
                    .checkpoint_writer
                    .turn()
                    .map_err(|error| ("checkpointer".into(), error.to_string()))?;
            }
            ActorKind::LeaseManager => {
                self.leases.turn(&mut self.lease_context);
                self.lease_context.poll(&mut self.leases);
            }
            ActorKind::Compactor => {
                self.compactor.turn(&mut self.compactor_context);
                self.compactor_context.poll(&mut self.compactor);
            }
            ActorKind::ClusterMonitor => {
                self.monitor.turn(&mut self.monitor_context);
                self.monitor_context.poll(&mut self.monitor);
            }
            ActorKind::WatchHub => {
                self.hub.turn(&mut self.hub_context);
                self.hub_context.poll(&mut self.hub);
            }
            ActorKind::PeerTransport => {}
            ActorKind::Tasks => result.outputs = self.tasks.poll(),
        }
        Ok(result)
    }

    /// Converts virtual time to an [`Instant`].
    pub(crate) fn instant(&self, now: Nanos) -> Instant {
        self.start_instant + Duration::from_nanos(now)
    }
}

/// Waits until the member has caught up, and then begins ClusterMonitor's checks.
async fn begin_checks(actors: ActorSystem, has_initial_check: bool) -> TaskOutput {
    while actors.read_index().await.is_err() {}
    actors.begin_checks(has_initial_check).await.map_or(TaskOutput::None, |()| TaskOutput::Admitted)
}

/// A hub with a single shard.
fn watch_hub(parts: HubParts) -> WatchHub {
    let HubParts { settings, edges, metrics, shards } = parts;
    let inboxes = shards.into_iter().next().expect("a hub has a shard");
    WatchHub::new(0, settings, edges, WATCH_PROGRESS, inboxes, metrics)
}

fn actor_system_config(
    config: &MemberConfig,
    exit_reason: Arc<Mutex<Option<ExitReason>>>,
) -> ActorSystemConfig {
    let fatal: FatalReport = Arc::new(move |actor, reason| {
        exit_reason.lock().get_or_insert((actor.to_owned(), reason));
        std::panic::resume_unwind(Box::new(ProcessExit));
    });
    ActorSystemConfig {
        heartbeat: HEARTBEAT,
        election: ELECTION,
        pre_vote: config.pre_vote,
        campaign_at_once: true,
        rules: MembershipRules { strict: true, max_learners: 1 },
        quota: Quota::default(),
        slow_apply: Duration::from_secs(3600),
        snapshot_count: config.snapshot_count,
        catchup_entries: config.snapshot_count / 2,
        budgets: Budgets {
            raft: RaftBudgets::with_backlog(config.backlog_bytes_max),
            ..Budgets::default()
        },
        checkpoint_policy: config.checkpoint_policy,
        compaction: config.compaction,
        scrub: ScrubPace { records: config.scrub_records, pause: Duration::from_millis(10) },
        hash_compactions: false,
        monitor: MonitorSettings {
            newest_hashes_interval: (config.checks == HashChecks::All).then_some(HASH_INTERVAL),
            downgrade_interval: Some(HASH_INTERVAL),
            // No member runs etcd, but after each start the stores are compared as if one had.
            is_taken_over: true,
            ..MonitorSettings::default()
        },
        watch_threads: WatchThreads::Consensus,
        watch_progress: WATCH_PROGRESS,
        watch_response_bytes_max: usize::MAX,
        watch_fragment_bytes: config.fragment_bytes,
        peers: Default::default(),
        lease_checkpoints: true,
        token_ttl: Duration::from_secs(300),
        version: "3.7.1".to_owned(),
        registry: Registry::new(),
        fatal,
    }
}
