//! Starts a member, runs it, and stops it.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use actix_rt::ArbiterHandle;
use castd_actors::actor_system::{Running, StartError, start};
use castd_actors::block_file::ValueCache;
use castd_actors::cluster_monitor::{InitialCheckError, Quarantine};
use castd_actors::data_dir::{BlockFileFailure, InitialState, OpenError, Opened, open};
use castd_actors::framework::named_arbiter;
use castd_actors::peer_transport::Dialer;
use castd_actors::pinned::{DirLost, DirReplaced};
use castd_actors::wal_writer;
use castd_actors::{ActorSystem, ClusterId, ClusterState, Identity, MemberId};
use castd_common::os::{notify_ready, notify_stopping};
use castd_common::signals::signal;
use futures::FutureExt;
use futures::future::{join3, try_join};
use prometheus::Registry;
use rustix::fs::Mode;
use tokio::signal::unix::{Signal, SignalKind};

use super::actor_settings::{
    actor_system_config, monitor_settings, peer_config, value_cache, wal_options,
};
use super::bootstrap::{bootstrap_or_join, check_supported};
use super::data_dir::{DataDir, DataDirError, find_data_nearby};
use super::dir_watch::PostponedDamage;
use super::disk_space::DiskSpace;
use super::exchange::{FileError, failed};
use super::join::{self, JoinError};
use super::migration::{MigrationError, has_etcd_data, log_program_to_start, migrate};
use super::options::server_options;
use super::owner::AsOwner;
use super::peers::{PeerError, check_before_migration};
use super::plan::{Plan, Resources};
use super::replayed_tokens::Absence;
use super::startup::Startup;
use super::tls::TlsError;
use super::vitals::{Sampler, Vitals};
use super::{descriptors, dir_watch, tls, v2_expiry};
use crate::config::{Config, Discovery};
use crate::diagnostics::Traces;
use crate::metrics::register_features;
use crate::server::{Listeners, Role, ServeError, ServerHandle, serve};

/// How long a shutdown waits for the final checkpoint. If the checkpoint does not finish in time,
/// the next start has to replay more of the log.
const LAST_CHECKPOINT_TIMEOUT: Duration = Duration::from_secs(10);

const PUBLISH_RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// The minimum time for which a member keeps running after it was removed from its cluster.
const REMOVAL_GRACE_PERIOD: Duration = Duration::from_millis(200);

/// A leadership transfer may take one election timeout plus this much time.
const LEADER_TRANSFER_SLACK: Duration = Duration::from_millis(1500);

/// After transferring leadership, the former leader keeps serving for this many heartbeat
/// intervals, because some followers may not know the new leader yet.
const LEADER_TRANSFER_HEARTBEATS: u32 = 2;

/// Why a member cannot run.
#[derive(Debug, thiserror::Error)]
pub enum RunError {
    /// The data directory cannot be used.
    #[error(transparent)]
    DataDir(#[from] DataDirError),
    /// A directory with the member's data was replaced, for example because a volume was mounted
    /// over it.
    #[error(transparent)]
    DirReplaced(#[from] DirReplaced),
    /// A directory with the member's data was deleted, moved or forbidden.
    #[error("{0}; put it back, or replace this member with 'castd join'")]
    DirLost(#[from] DirLost),
    /// A stored value is damaged.
    #[error(transparent)]
    Damaged(#[from] BlockFileFailure),
    /// etcd's data cannot be migrated to castd's format.
    #[error(transparent)]
    Migration(#[from] MigrationError),
    /// A file operation failed.
    #[error(transparent)]
    File(#[from] FileError),
    /// The disk is full.
    #[error("{advice} ({source})")]
    DiskFull {
        /// A message that tells the operator how much space is needed.
        advice: String,
        /// The underlying error, which the full disk caused.
        source: Box<RunError>,
    },
    /// A peer runs a version of etcd that castd cannot work with.
    #[error(transparent)]
    Peer(#[from] PeerError),
    /// The data on disk cannot be used.
    #[error(transparent)]
    Open(#[from] OpenError),
    /// The actor system cannot start.
    #[error(transparent)]
    Start(#[from] StartError),
    /// A new member can neither bootstrap nor join its cluster.
    #[error("{0}")]
    Bootstrap(String),
    /// `castd join` refuses to register this member.
    #[error(transparent)]
    Join(#[from] JoinError),
    /// The data belongs to a member that was removed from the cluster.
    #[error("the member has been permanently removed from the cluster")]
    Removed,
    /// This member's store differs from its peers' stores.
    #[error(transparent)]
    Corrupt(#[from] InitialCheckError),
    /// A certificate or key cannot be used.
    #[error(transparent)]
    Tls(#[from] TlsError),
    /// A listener cannot be opened.
    #[error("{0}")]
    Listen(String),
    /// The file descriptor limit is too low.
    #[error(transparent)]
    Descriptors(#[from] descriptors::TooFewDescriptors),
    /// A metric is registered twice.
    #[error("metrics: {0}")]
    Metrics(#[from] prometheus::Error),
    /// The server cannot start.
    #[error(transparent)]
    Serve(#[from] ServeError),
    /// A system call failed, and no other variant describes the failure.
    #[error("{action}: {source}")]
    System {
        /// The operation.
        action: &'static str,
        /// The error of the operating system.
        source: std::io::Error,
    },
}

/// Why a member has stopped.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum StopReason {
    /// The member received this signal.
    Signal(i32),
    /// The member was removed from its cluster.
    Removed,
}

/// Runs a member until it receives a signal or is removed from its cluster.
///
/// # Errors
/// When the member cannot start, or has to stop because it cannot rely on its data. [`RunError`]
/// lists the causes.
pub async fn run(config: Config) -> Result<StopReason, RunError> {
    let disk = DiskSpace::new(&config);
    let snap_dir = config.snap_dir();
    let wal_dir = config.wal_dir();
    // If the directory cannot be inspected, assume that it has etcd's data. The migration then
    // reports what is wrong with the files.
    let needs_migration = has_etcd_data(&snap_dir).unwrap_or(true);
    let stopped = run_member(config, needs_migration).await;
    if needs_migration && stopped.is_err() {
        log_program_to_start(&snap_dir, &wal_dir);
    }
    // If a full disk has caused the error, add advice for the operator.
    stopped.map_err(|error| match disk.advice(&error.to_string()) {
        // The advice states the space that a normal start needs. A migration needs more, and
        // explains that in its own error message.
        Some(advice) if !matches!(error, RunError::Migration(_)) => {
            RunError::DiskFull { advice, source: Box::new(error) }
        }
        _ => error,
    })
}

/// Runs a member from its start to its shutdown. `needs_migration` is true if the data directory is
/// in etcd's format, and is migrated during this start.
async fn run_member(config: Config, needs_migration: bool) -> Result<StopReason, RunError> {
    join::check_flags(&config)?;
    let mut signals = Signals::listen()?;
    let startup = Startup::begin().map_err(StartError::Thread)?;
    let plan = Plan::new(Resources::of_process(&config));
    plan.log();
    if config.memory_mlock {
        lock_memory()?;
    }

    let member_dir = config.member_dir();
    let mut options = server_options(&config, &plan).map_err(RunError::Listen)?;
    let dialer = tls::configure(&config, plan.handshake_threads, &mut options)?;
    // Ask the peers for their versions before binding the ports. Otherwise members that start at
    // the same time would accept each other's connections, and wait for answers that none of them
    // can give yet.
    check_before_migration(&config, &dialer).await?;
    // Bind the ports before opening the data directory. That way, a port that is in use fails the
    // start before anything is written. Also, connections from other members wait in the listen
    // backlog until this member has read its data.
    let listeners = Listeners::bind(&options).map_err(|e| RunError::Listen(e.to_string()))?;

    // The umask lets only the owner access new files in the data directory. It is set after the
    // Unix sockets are created, because it would restrict their permissions too.
    rustix::process::umask(Mode::RWXG | Mode::RWXO);
    let mut data_dir = tokio::select! {
        opened = DataDir::open_when_unlocked(&config.data_dir, &member_dir) => opened?,
        signal = signals.next() => return Ok(StopReason::Signal(signal)),
    };
    // The downtime before this start decides which auth tokens stay valid.
    let mut absence = Absence::take(data_dir.lock_file(), config.auth.simple_token_ttl)
        .map_err(failed("read", &member_dir.join("lock")))?;
    tokio::select! {
        migrated = migrate_from_etcd(&config, startup.clone()) => migrated?,
        signal = signals.next() => return Ok(StopReason::Signal(signal)),
    }
    // `bootstrap` is `None` if the member already has data.
    let bootstrap = tokio::select! {
        bootstrap = bootstrap_without_data(&config, &plan, &dialer, &listeners) => bootstrap?,
        signal = signals.next() => return Ok(StopReason::Signal(signal)),
    };
    let check_hashes = config.initial_corrupt_check && bootstrap.is_none();

    let registry = Registry::new();
    register_features(&registry, config.features.iter().copied())?;
    let peers = peer_config(&config, dialer, &plan, &options);
    let monitor = monitor_settings(&config, needs_migration)?;
    let actors_config = actor_system_config(&config, &plan, &registry, peers, monitor);
    // While the data is read, this thread's CPU time shows that the start makes progress.
    startup.follow_this_thread();
    let is_restart = bootstrap.is_none() && !needs_migration;
    let damage = PostponedDamage::default();
    let cache = value_cache(&config, Arc::clone(&damage), &plan, &registry)?;
    let opened = open_data(&config, cache, bootstrap)?;
    data_dir.pin(&config.snap_dir())?;
    data_dir.pin(&config.wal_dir())?;
    if is_restart {
        absence.set_log_end(opened.log.last());
    }
    let (actors, running) = start(opened, &actors_config)?;
    // From here on, raft's status shows whether the start makes progress.
    startup.follow_raft(actors.clone());
    DiskSpace::new(&config).check_quota(config.quota_backend_bytes);
    let sampler = Vitals::register(&config, plan.services.keys, &actors, &registry)?;
    let members = actors.view().cluster().members.len();
    options.max_connections = plan.connections(members)?;
    let identity = actors.identity();
    tracing::info!(
        { "local-member-id" = %identity.member_id,
          "cluster-id" = %identity.cluster_id,
          "client-connections-max" = options.max_connections.clients },
        "started member"
    );

    // The server answers peers at once, because the members must talk to each other to elect a
    // leader. Clients are accepted later, in `serve_clients`.
    let arbiters = network_arbiters(&running, plan.network_threads);
    options.services.traces = start_traces(&config);
    let server = serve(listeners, &actors, &registry, &options, &arbiters)?;
    let stop_reason = tokio::select! {
        stop_reason = wait_for_stop(&actors, &mut signals) => stop_reason,
        failed = serve_clients(&actors, &config, &server, &sampler, &absence, check_hashes, startup) => {
            let Err(error) = failed;
            running.stop();
            return Err(error);
        }
        error = dir_watch::watch(&actors, &config, &damage) => {
            running.stop();
            return Err(error);
        }
    };

    let was_serving = server.is_accepting_clients();
    stop(&actors, server, running, stop_reason, &config).await;
    if let Some(traces) = options.services.traces {
        traces.stop().await;
    }
    match stop_reason {
        // The member never served clients, so it had already been removed before this start.
        StopReason::Removed if !was_serving => Err(RunError::Removed),
        stop_reason => Ok(stop_reason),
    }
}

/// Starts distributed tracing, if it is configured. As in etcd, a failure is only logged, and does
/// not stop the member.
fn start_traces(config: &Config) -> Option<Traces> {
    let options = config.traces.as_ref()?;
    match Traces::start(options) {
        Ok(traces) => {
            tracing::info!(address = options.address, "distributed tracing setup enabled");
            Some(traces)
        }
        Err(error) => {
            tracing::warn!(%error, "distributed tracing is disabled");
            None
        }
    }
}

/// Migrates the data directory to castd's format, if it has etcd's data. An interrupted migration
/// is continued or started over at the next start.
async fn migrate_from_etcd(config: &Config, startup: Startup) -> Result<(), RunError> {
    let snap_dir = config.snap_dir();
    let wal_dir = config.wal_dir();
    let member_dir = config.member_dir();
    let migrating = tokio::task::spawn_blocking(move || {
        // This thread's CPU time shows that the start makes progress.
        startup.follow_this_thread();
        // If root runs the member, new files still get the owner of the existing data.
        let _owner = AsOwner::of(&snap_dir)?;
        super::restored_log::move_restored_log(&member_dir, &wal_dir)?;
        Ok(migrate(&snap_dir, &wal_dir)?)
    });
    match migrating.await {
        Ok(migrated) => migrated,
        Err(panic) => std::panic::resume_unwind(panic.into_panic()),
    }
}

/// Bootstraps a new cluster or joins an existing cluster, and returns the identity and initial
/// state of this member. Returns `None` and does neither if the member already has data.
async fn bootstrap_without_data(
    config: &Config,
    plan: &Plan,
    dialer: &Dialer,
    listeners: &Listeners,
) -> Result<Option<(Identity, InitialState)>, RunError> {
    if wal_writer::exists(&config.wal_dir()).map_err(OpenError::Wal)? {
        if config.discovery != Discovery::Static {
            tracing::warn!("discovery is ignored since cluster already initialized");
        }
        return Ok(None);
    }
    // An unfinished `castd join` may have left a checkpoint without a WAL.
    if config.join.is_some()
        && join::has_data(config, value_cache(config, Arc::default(), plan, &Registry::new())?)?
    {
        return Ok(None);
    }
    for found in find_data_nearby(&config.data_dir) {
        tracing::warn!(
            { "data-dir" = %config.data_dir.display(), found = %found.display() },
            "starting without data, although a directory nearby has a member's data: check --data-dir"
        );
    }
    // This member cannot answer requests yet. It closes the connections of peers at once, so that
    // members that start at the same time do not wait for each other's responses. With `castd
    // join`, it closes all other connections too.
    let is_rejected = |role: Role| role == Role::Peer || config.join.is_some();
    let entering_cluster = async {
        match config.join {
            Some(_) => join::register(config, dialer).await,
            None => bootstrap_or_join(config, dialer).await.map_err(RunError::Bootstrap),
        }
    };
    tokio::select! {
        result = entering_cluster => result.map(Some),
        never = listeners.reject_connections(is_rejected) => match never {},
    }
}

/// Opens the member's WAL and store. For a new member, `bootstrap` holds its identity and initial
/// state. For a member that already has data, it is `None`.
fn open_data(
    config: &Config,
    cache: Arc<ValueCache>,
    bootstrap: Option<(Identity, InitialState)>,
) -> Result<Opened, RunError> {
    let has_data = bootstrap.is_none();
    // A member that has data reads its identity and state from disk, so `open` ignores these
    // placeholders.
    let (identity, initial_state) = bootstrap.unwrap_or_else(|| {
        let identity = Identity { cluster_id: ClusterId::default(), member_id: MemberId::NONE };
        (identity, InitialState::Bootstrap(ClusterState::default()))
    });
    // As in etcd, `--force-new-cluster` applies only to a member that has data.
    let force_new = config.force_new_cluster && has_data;
    if config.force_new_cluster && !has_data {
        tracing::warn!("--force-new-cluster is ignored: this member has no data yet");
    }
    // If root runs the member, new files still get the owner of the existing data.
    let owner_guard = AsOwner::of(&config.snap_dir())?;
    let opened =
        open(wal_options(config), &config.snap_dir(), cache, identity, &initial_state, force_new)?;
    drop(owner_guard);
    check_supported(&opened.cluster).map_err(RunError::Bootstrap)?;
    Ok(opened)
}

/// Waits until the member has caught up with the cluster, starts accepting clients, and then runs
/// the periodic tasks.
///
/// The member has caught up once it has published its name and client URLs through raft. Clients
/// are not accepted earlier, because a client with several endpoints would send some requests to
/// this member, where they would have to wait.
async fn serve_clients(
    actors: &ActorSystem,
    config: &Config,
    server: &ServerHandle,
    sampler: &Sampler,
    absence: &Absence,
    check_hashes: bool,
    startup: Startup,
) -> Result<Infallible, RunError> {
    let catching_up = async {
        // Publishing goes through the log. So when it returns, this member has applied all entries
        // that were committed before its start.
        publish_attributes(actors, config).await;
        // Replaying the log has revived auth tokens that may have expired. Revoke them.
        actors.revoke_tokens_up_to(absence.last_doubtful_index(SystemTime::now())).await;
    }
    .shared();
    let corruption_check = async {
        // The corruption check normally begins after the member has caught up. But if the previous
        // check ended undecided (no majority agreed on the data), this member sends no snapshots.
        // The cluster may then lack a quorum, and catching up would never finish. So such a member
        // waits only until a timeout.
        let is_undecided = actors.quarantine() == Quarantine::Undecided;
        let catch_up_timeout = if is_undecided { config.request_timeout() } else { Duration::MAX };
        let _ = tokio::time::timeout(catch_up_timeout, catching_up.clone()).await;
        actors.begin_checks(check_hashes).await
    };
    try_join(catching_up.clone().map(Ok), corruption_check).await?;
    // After `castd join`, wait for the promotion to a voter before accepting clients, but for at
    // most one request timeout. A learner would refuse the requests of clients that have already
    // connected, and end their watches.
    let joining = join::finish(config, actors).shared();
    let _ = tokio::time::timeout(config.request_timeout(), joining.clone()).await;
    server.accept_clients();
    // The Testcontainers library waits for this log line to detect that the member is ready.
    tracing::info!(service = "", status = "SERVING", "grpc service status changed");
    tracing::info!("ready to serve client requests");
    for url in &config.listen.client_urls {
        let manner = if url.scheme().is_tls() { "securely" } else { "insecurely" };
        tracing::info!(address = url.authority(), %url, "serving client traffic {manner}");
    }
    // Stop the thread that reports the progress of the start.
    drop(startup);
    notify_ready();
    let tasks =
        join3(v2_expiry::expire_periodically(actors), sampler.sample_periodically(), joining);
    tokio::select! {
        (never, ..) = tasks => Ok(never),
        never = absence.record_time_periodically(actors) => Ok(never),
        error = actors.wait_for_failed_check() => Err(error.into()),
    }
}

/// Publishes this member's name and client URLs to the cluster. Retries until that succeeds.
async fn publish_attributes(actors: &ActorSystem, config: &Config) {
    let urls: Vec<String> =
        config.advertise_client_urls.iter().map(|url| url.as_str().to_owned()).collect();
    while let Err(error) = actors.publish(&config.name, &urls).await {
        tracing::warn!(%error, "failed to publish local member to cluster; retrying");
        tokio::time::sleep(PUBLISH_RETRY_INTERVAL).await;
    }
    tracing::info!(
        { "cluster-id" = %actors.identity().cluster_id },
        "published local member to cluster through raft"
    );
}

/// Waits for a signal or the removal of this member.
async fn wait_for_stop(actors: &ActorSystem, signals: &mut Signals) -> StopReason {
    tokio::select! {
        signal = signals.next() => StopReason::Signal(signal),
        () = wait_until_removed(actors) => StopReason::Removed,
    }
}

/// Waits until this member is removed from its cluster, and then a little longer. The extra time
/// lets the member replicate the removal to its peers, and respond to the client that requested the
/// removal.
async fn wait_until_removed(actors: &ActorSystem) {
    let raft = actors.raft();
    raft.wait_until_removed().await;
    tracing::warn!(error = %RunError::Removed, "server error");
    tracing::warn!("data-dir used by this member must be removed");
    tracing::warn!(
        "to return with a new id, move the data directory away, and start with 'castd join'"
    );
    tokio::join!(tokio::time::sleep(REMOVAL_GRACE_PERIOD), raft.wait_until_removal_is_known());
}

/// Starts `threads` network threads, and returns their arbiters. If `threads` is 0, returns the
/// arbiter of the consensus thread instead.
fn network_arbiters(running: &Running, threads: usize) -> Vec<ArbiterHandle> {
    match threads {
        0 => vec![running.consensus_arbiter()],
        _ => (0..threads).map(|_| named_arbiter(c"network").handle()).collect(),
    }
}

/// Stops the server and the actors. After a signal, also transfers leadership first, and waits for
/// a final checkpoint at the end.
async fn stop(
    actors: &ActorSystem,
    server: ServerHandle,
    running: Running,
    stop_reason: StopReason,
    config: &Config,
) {
    if let StopReason::Signal(signal) = stop_reason {
        tracing::info!(signal, "received signal; shutting down");
    }
    notify_stopping();
    match stop_reason {
        StopReason::Signal(_) => {
            transfer_leadership(actors, config).await;
            server.stop().await;
            // Write the commit index to the WAL.
            actors.raft().write_commit().await;
        }
        // Pending requests can never complete on a removed member.
        StopReason::Removed => drop(server),
    }
    let checkpointer = running.stop();
    if let StopReason::Signal(_) = stop_reason {
        let finished = tokio::task::spawn_blocking(move || checkpointer.stop());
        if tokio::time::timeout(LAST_CHECKPOINT_TIMEOUT, finished).await.is_err() {
            tracing::warn!("last checkpoint timed out; stopping without it");
        }
    }
    tracing::info!("closed etcd server");
}

/// Transfers leadership to another voter, if this member is the leader. Called while clients are
/// still served, so that they do not have to wait for an election.
async fn transfer_leadership(actors: &ActorSystem, config: &Config) {
    if !actors.raft_status().is_leader || actors.view().cluster().voters().count() < 2 {
        return;
    }
    tracing::info!("leadership transfer starting");
    let timeout = config.election_timeout() + LEADER_TRANSFER_SLACK;
    // With `MemberId::NONE`, raft chooses the new leader among the connected voters.
    match tokio::time::timeout(timeout, actors.raft().transfer_leader(MemberId::NONE)).await {
        Ok(Ok(())) => {
            tracing::info!("leadership transfer finished");
            // Followers learn of the new leader from its first heartbeat. Until then this member
            // forwards their requests.
            tokio::time::sleep(LEADER_TRANSFER_HEARTBEATS * config.heartbeat()).await;
        }
        Ok(Err(error)) => tracing::warn!(%error, "leadership transfer failed"),
        Err(_) => tracing::warn!("leadership transfer took too long"),
    }
}

/// Locks the process's memory, so that it is never swapped out (`--memory-mlock`).
fn lock_memory() -> Result<(), RunError> {
    use rustix::mm::{MlockAllFlags, mlockall};
    // `ONFAULT` locks a page only when it is first used. The allocator and the thread stacks
    // reserve far more memory than they use.
    let flags = MlockAllFlags::CURRENT | MlockAllFlags::FUTURE | MlockAllFlags::ONFAULT;
    mlockall(flags).map_err(|error| RunError::System {
        action: "lock memory (--memory-mlock needs an unlimited `ulimit -l`, or CAP_IPC_LOCK)",
        source: error.into(),
    })
}

struct Signals {
    terminate: Signal,
    interrupt: Signal,
    /// Handlers for SIGUSR1, SIGUSR2 and SIGALRM, which would otherwise end the process. As in
    /// etcd, these signals are ignored.
    _ignored: [Signal; 3],
}

impl Signals {
    fn listen() -> Result<Self, RunError> {
        let listen = |kind| {
            signal(kind).map_err(|source| RunError::System { action: "listen for signals", source })
        };
        Ok(Self {
            terminate: listen(SignalKind::terminate())?,
            interrupt: listen(SignalKind::interrupt())?,
            _ignored: [
                listen(SignalKind::user_defined1())?,
                listen(SignalKind::user_defined2())?,
                listen(SignalKind::alarm())?,
            ],
        })
    }

    /// Waits for SIGTERM or SIGINT, and returns the signal's number.
    async fn next(&mut self) -> i32 {
        tokio::select! {
            _ = self.terminate.recv() => SignalKind::terminate().as_raw_value(),
            _ = self.interrupt.recv() => SignalKind::interrupt().as_raw_value(),
        }
    }
}
