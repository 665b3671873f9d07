//! A process of a member: the actors that run in production, without threads.

use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use castd_actors::actor_system::data_dir::Opened;
use castd_actors::actor_system::{
    ActorSystem, ActorSystemConfig, Basics, HubParts, Incarnation, assemble,
};
use castd_actors::apply_loop::ApplyLoop;
use castd_actors::checkpointer::Checkpointer;
use castd_actors::cluster_monitor::{ClusterMonitor, MonitorSettings};
use castd_actors::compactor::{AutoCompaction, Compactor, ScrubPace};
use castd_actors::framework::{Clock, FatalReport, Published};
use castd_actors::lease_manager::LeaseManager;
use castd_actors::messages::budgets::Budgets;
use castd_actors::messages::exit::{Exit, ExitReceiver};
use castd_actors::mvcc::{CheckpointPolicy, Mvcc};
use castd_actors::peer_transport::PeerParts;
use castd_actors::raft_node::RaftNode;
use castd_actors::storage_monitor::StorageMonitor;
use castd_actors::wal_writer::WalWriter;
use castd_actors::watch_hub::WatchHub;
use castd_storage::auth::Access;
use parking_lot::Mutex;

use super::Member;
use super::turns::{AnyActor, SimActor, TaskSet};
use super::wal_queue::WalQueue;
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
    StorageMonitor,
    WatchHub,
    PeerTransport,
    /// No actor, but the tasks of client requests and links.
    Tasks,
}

impl ActorKind {
    pub(crate) const ALL: [Self; 12] = [
        Self::RaftNode,
        Self::WalWriter,
        Self::ApplyLoop,
        Self::Mvcc,
        Self::Checkpointer,
        Self::LeaseManager,
        Self::Compactor,
        Self::ClusterMonitor,
        Self::StorageMonitor,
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
            Self::StorageMonitor => "StorageMonitor",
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
    pub(crate) serves_as_learner: bool,
    pub(crate) snapshot_count: u64,
    pub(crate) budgets: Budgets,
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
pub(crate) const ELECTION: Duration = Duration::from_secs(1);
/// Interval at which the leader compares the stores of all members.
const HASH_INTERVAL: Duration = Duration::from_secs(2);
/// Interval at which a member inspects its directories.
const INSPECTION_INTERVAL: Duration = Duration::from_millis(250);
/// Interval of progress notifications to idle watchers.
const WATCH_PROGRESS: Duration = Duration::from_secs(10);

/// Why a process ended by itself: the name of the actor, and its error.
pub(crate) type ExitReason = (String, String);

/// The panic payload with which an actor's panic ends the turn.
struct ProcessExit;

pub(crate) struct Process {
    pub(crate) incarnation: u16,
    pub(crate) actors: ActorSystem,
    pub(crate) raft: SimActor<RaftNode>,
    apply: SimActor<ApplyLoop>,
    leases: SimActor<LeaseManager>,
    compactor: SimActor<Compactor>,
    pub(crate) monitor: SimActor<ClusterMonitor>,
    storage_monitor: SimActor<StorageMonitor>,
    exits: ExitReceiver,
    pub(crate) mvcc: SimActor<Mvcc>,
    wal: SimActor<WalWriter>,
    pub(crate) wal_queue: WalQueue,
    checkpointer: SimActor<Checkpointer>,
    hub: SimActor<WatchHub>,
    pub(crate) peers: PeerParts,
    /// Client requests, answers to other members, and exports of snapshots.
    pub(crate) tasks: TaskSet<TaskOutput>,
    clock: Clock,
    clock_ms: Arc<AtomicU64>,
    exit_reason: Arc<Mutex<Option<ExitReason>>>,
    /// The [`Instant`] of virtual time 0.
    start_instant: Instant,
    /// Actors that have a turn scheduled.
    pub(crate) scheduled: Vec<ActorKind>,
    /// The time of the earliest timer event that is scheduled.
    pub(crate) timer_at: Option<Nanos>,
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
        disk.end_watches();
        let mut opened = castd_actors::actor_system::data_dir::sim::open(
            disk,
            config.segment_bytes,
            identity,
            initial_state,
            false,
        )
        .map_err(|error| error.to_string())?;
        castd_actors::actor_system::data_dir::sim::watch(disk)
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
        let actors_config = actor_system_config(config, &opened, run, Arc::clone(&exit_reason));
        let mut assembled = assemble(opened, &actors_config).map_err(|error| error.to_string())?;
        let runtime = actors_config.runtime;
        let mut process = Self {
            incarnation,
            actors: assembled.actors,
            raft: SimActor::new(assembled.raft_node, &runtime),
            apply: SimActor::new(assembled.apply_loop, &runtime),
            leases: SimActor::new(assembled.lease_manager, &runtime),
            compactor: SimActor::new(assembled.compactor, &runtime),
            monitor: SimActor::new(assembled.cluster_monitor, &runtime),
            storage_monitor: SimActor::new(assembled.storage_monitor, &runtime),
            exits: assembled.exits,
            mvcc: SimActor::new(assembled.mvcc, &runtime),
            wal_queue: WalQueue::in_front_of(&mut assembled.wal),
            wal: SimActor::new(assembled.wal, &runtime),
            checkpointer: SimActor::new(assembled.checkpointer, &runtime),
            hub: SimActor::new(watch_hub(assembled.hub), &runtime),
            peers: assembled.peers,
            clock: runtime.clock,
            tasks: TaskSet::default(),
            clock_ms,
            exit_reason,
            start_instant: Instant::now(),
            scheduled: Vec::new(),
            timer_at: None,
        };
        if config.checks != HashChecks::Off {
            let has_initial_check = config.checks != HashChecks::Comparison;
            process.tasks.push(begin_checks(process.actors.clone(), has_initial_check));
        }
        Ok(process)
    }

    /// Sets the time that the actors see.
    pub(crate) fn set_clock(&self, now_ms: u64) {
        self.clock_ms.store(now_ms, Relaxed);
    }

    /// The panic of an actor, or else its exit. A removed member runs until the world stops it.
    pub(crate) fn take_exit_reason(&mut self) -> Option<ExitReason> {
        if let Some(panic) = self.exit_reason.lock().take() {
            return Some(panic);
        }
        let storage = ActorKind::StorageMonitor.name();
        loop {
            let (actor, error) = match self.exits.try_next()? {
                Exit::Failed { actor, failure } => (actor, failure.reason),
                Exit::Damaged(damage) => (storage, damage.to_string()),
                Exit::Replaced(replaced) => (storage, replaced.to_string()),
                Exit::Lost(lost) => (storage, lost.to_string()),
                Exit::Inconsistent(error) => (ActorKind::ClusterMonitor.name(), error.to_string()),
                Exit::Removed => continue,
            };
            return Some((actor.to_owned(), error));
        }
    }

    /// `None` for PeerTransport, which the simulated network replaces, and for the tasks.
    fn actor(&mut self, kind: ActorKind) -> Option<&mut dyn AnyActor> {
        Some(match kind {
            ActorKind::RaftNode => &mut self.raft,
            ActorKind::WalWriter => &mut self.wal,
            ActorKind::ApplyLoop => &mut self.apply,
            ActorKind::Mvcc => &mut self.mvcc,
            ActorKind::Checkpointer => &mut self.checkpointer,
            ActorKind::LeaseManager => &mut self.leases,
            ActorKind::Compactor => &mut self.compactor,
            ActorKind::ClusterMonitor => &mut self.monitor,
            ActorKind::StorageMonitor => &mut self.storage_monitor,
            ActorKind::WatchHub => &mut self.hub,
            ActorKind::PeerTransport | ActorKind::Tasks => return None,
        })
    }

    /// The time until an actor needs a turn; `None` if it waits only for other actors.
    pub(crate) fn next_turn(&mut self, kind: ActorKind) -> Option<Duration> {
        let has_work = match kind {
            ActorKind::PeerTransport => {
                let edges = &self.peers.edges;
                let can_report = edges.status.has_unsent() && edges.raft.room() > 0;
                can_report || self.peers.messages.waiting() > 0
            }
            ActorKind::Tasks => self.tasks.is_woken(),
            ActorKind::WalWriter => self.wal.is_woken() || !self.wal_queue.is_empty(),
            ActorKind::Mvcc if !self.mvcc.actor().has_room() => return None,
            _ => self.actor(kind)?.is_woken(),
        };
        if has_work {
            Some(Duration::ZERO)
        } else {
            Some(self.actor(kind)?.deadline()?.saturating_duration_since(self.clock.now()))
        }
    }

    /// Runs one turn of an actor. Returns the outputs of the tasks that have ended.
    pub(crate) fn turn(&mut self, kind: ActorKind) -> Vec<TaskOutput> {
        match kind {
            ActorKind::Tasks => return self.tasks.poll(),
            ActorKind::Mvcc if !self.mvcc.actor().has_room() => {}
            ActorKind::WalWriter => {
                self.wal.turn();
                self.wal_queue.end_group();
            }
            _ => self.actor(kind).into_iter().for_each(AnyActor::turn),
        }
        Vec::new()
    }

    /// Converts virtual time to an [`Instant`].
    pub(crate) fn instant(&self, now: Nanos) -> Instant {
        self.start_instant + Duration::from_nanos(now)
    }
}

/// Waits until the member has caught up, and then begins ClusterMonitor's checks.
async fn begin_checks(actors: ActorSystem, has_initial_check: bool) -> TaskOutput {
    while actors.read_index().await.is_err() {}
    actors.begin_checks(has_initial_check).await;
    TaskOutput::Admitted
}

/// A hub with a single shard.
fn watch_hub(parts: HubParts) -> WatchHub {
    let HubParts { settings, edges, metrics, shards } = parts;
    let inboxes = shards.into_iter().next().expect("a hub has a shard");
    WatchHub::new(0, settings, edges, inboxes, metrics)
}

fn actor_system_config(
    config: &MemberConfig,
    opened: &Opened,
    incarnation: Incarnation,
    exit_reason: Arc<Mutex<Option<ExitReason>>>,
) -> ActorSystemConfig {
    let fatal: FatalReport = Arc::new(move |actor, failure| {
        exit_reason.lock().get_or_insert((actor.to_owned(), failure.reason));
        std::panic::resume_unwind(Box::new(ProcessExit));
    });
    let basics = Basics {
        heartbeat: HEARTBEAT,
        election: ELECTION,
        serves_as_learner: config.serves_as_learner,
        budgets: Published::new(config.budgets),
        incarnation,
        ..Basics::default()
    };
    let mut actors = ActorSystemConfig::new(opened, basics);
    actors.raft.pre_vote = config.pre_vote;
    actors.raft.snapshot_count = config.snapshot_count;
    actors.raft.catchup_entries = config.snapshot_count / 2;
    actors.mvcc.checkpoint_policy = config.checkpoint_policy;
    actors.compactor.auto_compaction = config.compaction;
    actors.compactor.pace =
        ScrubPace { records: config.scrub_records, pause: Duration::from_millis(10) };
    actors.monitor = MonitorSettings {
        newest_hashes_interval: (config.checks == HashChecks::All).then_some(HASH_INTERVAL),
        downgrade_interval: Some(HASH_INTERVAL),
        // No member runs etcd, but after each start the stores are compared as if one had.
        is_taken_over: true,
        ..MonitorSettings::default()
    };
    actors.hub.progress_interval = WATCH_PROGRESS;
    actors.hub.fragment_bytes = config.fragment_bytes;
    actors.storage.inspection_interval = Some(INSPECTION_INTERVAL);
    actors.runtime.fatal = fatal;
    actors
}
