//! Starts a member, runs it, and stops it.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use castd_actors::actor_system::data_dir::{InitialState, OpenError, Opened, RealDataDir, open};
use castd_actors::actor_system::{ActorSystem, StartError, start};
use castd_actors::messages::cluster_monitor::Quarantine;
use castd_actors::messages::exit::{Exit, ExitReceiver};
use castd_actors::peer_transport::Dialer;
use castd_storage::cluster::ClusterState;
use castd_storage::disk::RealDisk;
use castd_storage::wal::{self, Identity};
use castd_storage::{ClusterId, MemberId};
use futures_util::FutureExt;
use futures_util::future::join3;
use prometheus::{IntCounter, Registry};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use super::actor_settings::{Prepared, actor_system_config, directories, monitor_settings};
use super::fatal::Fatal;
use super::options::server_options;
use super::replayed_tokens::Absence;
use super::shutdown::{Held, inform_watchers, transfer_leadership};
use super::startup::Startup;
use super::{RunError, clocks, v2_expiry};
use crate::audit_log::AuditLog;
use crate::bootstrap::peers::check_before_migration;
use crate::bootstrap::{bootstrap_or_join, check_supported, join, warn_if_alone};
use crate::config::{Config, Discovery};
use crate::data_dir::disk_space::DiskSpace;
use crate::data_dir::files::failed;
use crate::data_dir::owner::AsOwner;
use crate::data_dir::{DataDir, find_data_nearby, warn_if_temporary};
use crate::diagnostics::Traces;
use crate::limits::RulesReader;
use crate::memory::MemoryMonitor;
use crate::metrics::register_features;
use crate::migration::restored_log::move_restored_log;
use crate::migration::{has_etcd_data, log_program_to_start, migrate};
use crate::resources::full_memory;
use crate::resources::plan::{Plan, Resources};
use crate::resources::planned_memory::PlannedMemory;
use crate::server::{Listeners, Port, Role, ServerHandle, serve};
use crate::tls;
use crate::vitals::{Sampler, Vitals};

const PUBLISH_RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// The minimum time for which a member keeps running after it was removed from its cluster.
const REMOVAL_GRACE_PERIOD: Duration = Duration::from_millis(200);

/// What differs between a start by the program `castd` and the start of an embedded member.
#[derive(Default)]
pub(super) struct Launch {
    pub(super) startup: Startup,
    /// Whether the member has its process to itself. It then waits for a locked data directory,
    /// instead of failing, and its log is not the host's.
    pub(super) owns_process: bool,
    /// Sockets that are already bound to configured addresses.
    pub(super) reserved_ports: Vec<Port>,
    /// Whether the data is removed when the member stops.
    pub(super) is_temporary: bool,
}

/// The steps that a member has taken. No field goes back to false.
#[derive(Clone, Debug, Default)]
pub(super) struct Status {
    pub(super) endpoints: Vec<String>,
    pub(super) is_started: bool,
    pub(super) is_ready: bool,
    pub(super) is_stopping: bool,
}

/// Connects a running member with its [`Member`](super::Member).
pub(super) struct Control {
    pub(super) status: watch::Sender<Status>,
    pub(super) stop: CancellationToken,
    /// Cancelled if the stop must not wait for clients.
    pub(super) disconnect: CancellationToken,
}

/// Why a member has stopped without an error.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Ending {
    Requested,
    Removed,
}

/// Runs a member until it ends. The caller must then free its threads and its lock with
/// [`Held::release`].
pub(super) async fn run(
    config: &Config,
    launch: Launch,
    control: &Control,
    held: &mut Held,
) -> Result<Ending, RunError> {
    // If the directory cannot be inspected, assume that it has etcd's data. The migration then
    // reports what is wrong with the files.
    let needs_migration = has_etcd_data(&config.snap_dir()).unwrap_or(true);
    let error = match run_member(config, launch, control, held, needs_migration).await {
        Ok(ending) => return Ok(ending),
        Err(error) => error,
    };
    held.stop_actors();
    if needs_migration {
        log_program_to_start(&config.snap_dir(), &config.wal_dir());
    }
    if error.is_disk_full() {
        let advice = DiskSpace::new(config).advice();
        return Err(RunError::DiskFull { advice, source: Box::new(error) });
    }
    Err(error)
}

/// Runs a member from its start to its shutdown. `needs_migration` is true if the data directory is
/// in etcd's format, and is migrated during this start.
async fn run_member(
    config: &Config,
    launch: Launch,
    control: &Control,
    held: &mut Held,
    needs_migration: bool,
) -> Result<Ending, RunError> {
    let Launch { startup, owns_process, reserved_ports, is_temporary } = launch;
    join::check_flags(config)?;
    let registry = Registry::new();
    let monitor = MemoryMonitor::default();
    let plan = Plan::new(Resources::of_process(config, &monitor));
    let memory = PlannedMemory::start(config, plan, monitor, owns_process, &registry)?;

    let audit_log = start_audit_log(config, &memory, &registry)?;

    let member_dir = config.member_dir();
    let mut options = server_options(config, &plan, &memory.monitor).map_err(RunError::Listen)?;
    let dialer = tls::configure(config, plan.handshake_threads, &mut options)?;
    // Ask the peers for their versions before binding the ports. Otherwise members that start at
    // the same time would accept each other's connections, and wait for answers that none of them
    // can give yet.
    tokio::select! {
        checked = check_before_migration(config, &dialer) => checked?,
        () = control.stop.cancelled() => return Ok(Ending::Requested),
    }
    // Bind the ports before opening the data directory. That way, a port that is in use fails the
    // start before anything is written. Also, connections from other members wait in the listen
    // backlog until this member has read its data.
    let listeners = Listeners::bind_with(&options, reserved_ports)
        .map_err(|e| RunError::Listen(e.to_string()))?;
    let endpoints =
        listeners.local_client_urls().map_err(RunError::system("inspect a listener"))?;

    let data_dir = if owns_process {
        tokio::select! {
            opened = DataDir::open_when_unlocked(&config.data_dir, &member_dir) => opened?,
            () = control.stop.cancelled() => return Ok(Ending::Requested),
        }
    } else {
        DataDir::open(&config.data_dir, &member_dir)?
    };
    let data_dir = held.data_dir.insert(data_dir);
    let disk = data_dir.disk().clone();
    // The downtime before this start decides which auth tokens stay valid.
    let mut absence = Absence::take(data_dir.lock_file(), config.auth.simple_token_ttl)
        .map_err(failed("read", &member_dir.join("lock")))?;
    tokio::select! {
        migrated = migrate_from_etcd(config, disk.clone(), startup.clone()) => migrated?,
        () = control.stop.cancelled() => return Ok(Ending::Requested),
    }
    // `bootstrap` is `None` if the member already has data.
    let bootstrap = tokio::select! {
        bootstrap = bootstrap_without_data(config, &disk, &memory, &dialer, &listeners) => bootstrap?,
        () = control.stop.cancelled() => return Ok(Ending::Requested),
    };
    let check_hashes = config.initial_corrupt_check && bootstrap.is_none();

    register_features(&registry, config.features.iter().copied())?;
    let monitor = monitor_settings(config, &disk, needs_migration)?;
    let fatal = Fatal::new(config, owns_process);
    // While the data is read, this thread's CPU time shows that the start makes progress.
    startup.follow_this_thread();
    let is_restart = bootstrap.is_none() && !needs_migration;
    // If root runs the member, new files still get the owner of the existing data. The actors'
    // threads inherit that from this thread.
    let owner_guard = AsOwner::of(&config.snap_dir())?;
    let opened = open_data(config, &directories(config, &disk, &memory), bootstrap)?;
    data_dir.watch(&config.snap_dir())?;
    data_dir.watch(&config.wal_dir())?;
    if !is_temporary {
        for dir in std::iter::once(&config.data_dir).chain(&config.dedicated_wal_dir) {
            warn_if_temporary(dir);
        }
    }
    if is_restart {
        absence.set_log_end(opened.log.last());
    }
    let prepared = Prepared {
        plan: &plan,
        memory: &memory,
        registry: &registry,
        dialer: &dialer,
        monitor,
        fatal: fatal.panic_report(),
        audit_log: audit_log.as_ref().map(|log| log.edge.clone()),
    };
    let mut actors_config = actor_system_config(config, &opened, prepared);
    if is_temporary {
        actors_config.mvcc.checkpoint_policy.save_interval = None;
    }
    let mut arbiters =
        held.network.start(c"network", plan.network_threads).map_err(StartError::Thread)?;
    let (actors, running, mut exits) = start(opened, &actors_config)?;
    drop(owner_guard);
    let running = held.actors.insert(running);
    // From here on, raft's status shows whether the start makes progress.
    startup.follow_raft(actors.clone());
    DiskSpace::new(config).check_quota(config.quota_backend_bytes);
    let sampler = Vitals::register(config, &actors, &registry)?;
    let members = actors.view().cluster().members.len();
    options.max_connections = plan.connections(members)?;
    let identity = actors.identity();
    let client_limit = memory.monitor.limit_clients(options.client_budget());
    tracing::info!(
        { "local-member-id" = %identity.member_id,
          "cluster-id" = %identity.cluster_id,
          "client-connections-max" = client_limit.connections,
          "client-connections-limited-by" = client_limit.cause() },
        "started member"
    );

    // The server answers peers at once, because the members must talk to each other to elect a
    // leader. Clients are accepted later, in `serve_clients`.
    if arbiters.is_empty() {
        arbiters.push(running.consensus_arbiter());
    }
    options.services.traces = start_traces(config);
    let limits = RulesReader::new(Arc::clone(&options.services.limits), actors.clone(), &registry)?;
    let server = serve(listeners, &actors, &registry, &options, &arbiters)?;
    control.status.send_replace(Status { endpoints, is_started: true, ..Status::default() });
    let on_ready = || {
        drop(startup);
        control.status.send_modify(|status| status.is_ready = true);
    };
    let duties = Duties { sampler: &sampler, absence: &absence, disk: &disk, limits, check_hashes };
    let ending = tokio::select! {
        () = control.stop.cancelled() => Ending::Requested,
        exit = exits.next() => ending_of(exit, &fatal)?,
        never = serve_clients(&actors, config, &server, duties, on_ready) => never,
        never = clocks::compare_periodically(&actors, &dialer) => never,
    };

    let was_serving = server.is_accepting_clients();
    control.status.send_modify(|status| status.is_stopping = true);
    tokio::select! {
        biased;
        never = end_process_at_failure(&mut exits, &fatal) => never,
        () = stop(&actors, server, ending, config, control, held) => {}
    }
    if let Some(traces) = options.services.traces {
        traces.stop().await;
    }
    match ending {
        // The member never served clients, so it had already been removed before this start.
        Ending::Removed if !was_serving => Err(RunError::Removed),
        ending => Ok(ending),
    }
}

/// What follows from an actor's exit.
fn ending_of(exit: Exit, fatal: &Fatal) -> Result<Ending, RunError> {
    match exit {
        Exit::Failed { actor, failure } => fatal.end_process(actor, failure),
        Exit::Damaged(damage) => Err(damage.into()),
        Exit::Replaced(replaced) => Err(replaced.into()),
        Exit::Lost(lost) => Err(lost.into()),
        Exit::Inconsistent(inconsistency) => Err(inconsistency.into()),
        Exit::Removed => Ok(Ending::Removed),
    }
}

/// Receives the exits during a stop. Only a failure counts then, since the stop may wait for the
/// failed actor.
async fn end_process_at_failure(exits: &mut ExitReceiver, fatal: &Fatal) -> ! {
    loop {
        if let Exit::Failed { actor, failure } = exits.next().await {
            fatal.end_process(actor, failure);
        }
    }
}

fn start_audit_log(
    config: &Config,
    memory: &PlannedMemory,
    registry: &Registry,
) -> Result<Option<AuditLog>, RunError> {
    let Some(path) = &config.audit_log else { return Ok(None) };
    let pool = memory.monitor.pools().audit_log.clone();
    let dropped_lines = IntCounter::new(
        "castd_audit_dropped_lines_total",
        "Changes that have no line in --audit-log, because the file was too slow or has failed.",
    )?;
    registry.register(Box::new(dropped_lines.clone()))?;
    let started = AuditLog::start(path, config.audit_log_max_mib, pool, dropped_lines);
    Ok(Some(started.map_err(failed("open the audit log", path))?))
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
async fn migrate_from_etcd(
    config: &Config,
    disk: RealDisk,
    startup: Startup,
) -> Result<(), RunError> {
    let snap_dir = config.snap_dir();
    let wal_dir = config.wal_dir();
    let member_dir = config.member_dir();
    let migrating = tokio::task::spawn_blocking(move || {
        // This thread's CPU time shows that the start makes progress.
        startup.follow_this_thread();
        // If root runs the member, new files still get the owner of the existing data.
        let _owner = AsOwner::of(&snap_dir)?;
        move_restored_log(&disk, &member_dir, &wal_dir)?;
        Ok(migrate(&disk, &snap_dir, &wal_dir)?)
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
    disk: &RealDisk,
    memory: &PlannedMemory,
    dialer: &Dialer,
    listeners: &Listeners,
) -> Result<Option<(Identity, InitialState)>, RunError> {
    if wal::exists(&config.wal_dir()).map_err(OpenError::Wal)? {
        if config.discovery != Discovery::Static {
            tracing::warn!("discovery is ignored since cluster already initialized");
        }
        return Ok(None);
    }
    // An unfinished `castd join` may have left a checkpoint without a WAL.
    if config.join.is_some() && join::has_data(config, &directories(config, disk, memory))? {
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
            Some(_) => Ok(join::register(config, disk, dialer).await?),
            None => bootstrap_or_join(config, dialer).await.map_err(RunError::Bootstrap),
        }
    };
    tokio::select! {
        result = entering_cluster => result.map(Some),
        never = listeners.reject_connections(is_rejected) => never,
    }
}

/// Opens the member's WAL and store. For a new member, `bootstrap` holds its identity and initial
/// state. For a member that already has data, it is `None`.
fn open_data(
    config: &Config,
    dir: &RealDataDir,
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
    let opened = open(dir, identity, &initial_state, force_new)?;
    check_supported(&opened.cluster).map_err(RunError::Bootstrap)?;
    Ok(opened)
}

/// What a started member's own tasks need.
struct Duties<'a> {
    sampler: &'a Sampler,
    absence: &'a Absence,
    disk: &'a RealDisk,
    limits: RulesReader,
    /// Whether to run the initial corruption check.
    check_hashes: bool,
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
    duties: Duties<'_>,
    on_ready: impl FnOnce(),
) -> ! {
    let Duties { sampler, absence, disk, mut limits, check_hashes } = duties;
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
        actors.begin_checks(check_hashes).await;
    };
    tokio::join!(catching_up.clone(), corruption_check);
    warn_if_alone(config, actors.view().cluster());
    // After `castd join`, wait for the promotion to a voter before accepting clients, but for at
    // most one request timeout. A learner would refuse the requests of clients that have already
    // connected, and end their watches.
    let joining = join::finish(config, disk, actors).shared();
    let _ = tokio::time::timeout(config.request_timeout(), joining.clone()).await;
    limits.refresh().await;
    server.accept_clients();
    // The Testcontainers library waits for this log line to detect that the member is ready.
    tracing::info!(service = "", status = "SERVING", "grpc service status changed");
    tracing::info!("ready to serve client requests");
    for url in &config.listen.client_urls {
        let manner = if url.scheme().is_tls() { "securely" } else { "insecurely" };
        tracing::info!(address = url.authority(), %url, "serving client traffic {manner}");
    }
    on_ready();
    let tasks =
        join3(v2_expiry::expire_periodically(actors), sampler.sample_periodically(), joining);
    tokio::select! {
        (never, ..) = tasks => never,
        never = absence.record_time_periodically(actors) => never,
        never = limits.follow() => never,
        never = full_memory::log_changes(actors) => never,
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

/// Waits until this member has applied its removal, and then a little longer. The extra time lets
/// the member replicate the removal to its peers, and respond to the client that requested the
/// removal.
async fn finish_removal(actors: &ActorSystem, config: &Config) {
    let raft = actors.raft();
    raft.wait_until_removed().await;
    tracing::warn!(error = %RunError::Removed, "server error");
    tracing::warn!(
        { "data-dir" = %config.data_dir.display() },
        "data-dir used by this member must be removed"
    );
    tracing::warn!(
        "to return with a new id, move the data directory away, and start with 'castd join'"
    );
    tokio::join!(tokio::time::sleep(REMOVAL_GRACE_PERIOD), raft.wait_until_removal_is_known());
}

/// Stops the server and the actors.
async fn stop(
    actors: &ActorSystem,
    server: ServerHandle,
    ending: Ending,
    config: &Config,
    control: &Control,
    held: &mut Held,
) {
    match ending {
        Ending::Requested => {
            transfer_leadership(actors, config).await;
            control.disconnect.run_until_cancelled(inform_watchers(actors)).await;
            control.disconnect.run_until_cancelled(server.stop()).await;
            actors.raft().write_commit().await;
            held.stop_actors_cleanly().await;
        }
        Ending::Removed => {
            control.stop.run_until_cancelled(finish_removal(actors, config)).await;
            // Pending requests can never complete on a removed member.
            drop(server);
            held.stop_actors();
        }
    }
    tracing::info!("closed etcd server");
}
