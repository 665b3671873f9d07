//! Translates the configuration and the resource plan ([`Plan`]) into the settings of the actors
//! and their storage.

use std::sync::Arc;
use std::time::Duration;

use castd_actors::actor_system::data_dir::{Opened, RealDataDir};
use castd_actors::actor_system::{ActorSystemConfig, Basics, Incarnation, MembershipRules};
use castd_actors::cluster_monitor::MonitorSettings;
use castd_actors::compactor::{AutoCompaction, CompactorSettings, ScrubPace};
use castd_actors::framework::{FatalReport, Runtime};
use castd_actors::lease_manager::LeaseSettings;
use castd_actors::messages::audit_log::AuditEdge;
use castd_actors::messages::cluster_monitor::Quarantine;
use castd_actors::mvcc::{CheckpointPolicy, MvccSettings};
use castd_actors::peer_transport::{Dialer, EtcdLimits, PeerSettings};
use castd_actors::raft_node::RaftSettings;
use castd_actors::storage_monitor::StorageSettings;
use castd_actors::watch_hub::HubSettings;
use castd_common::ETCD_VERSION;
use castd_storage::disk::RealDisk;
use castd_storage::mvcc::PIECE_BYTES;
use castd_storage::quota::Quota;
use castd_storage::wal::WalOptions;
use prometheus::Registry;

use crate::config::{self, Config};
use crate::data_dir::files::{FileError, failed};
use crate::resources::descriptors;
use crate::resources::plan::Plan;
use crate::resources::planned_memory::PlannedMemory;
use crate::services::MESSAGE_OVERHEAD_BYTES;

/// A checkpoint starts when this many bytes or entries have been logged since the last checkpoint.
/// A restart may replay up to twice as much, because writes continue while a checkpoint is written.
/// Values stay in memory until a checkpoint has saved them.
const CHECKPOINT_POLICY: CheckpointPolicy =
    CheckpointPolicy { log_bytes: 32 << 20, entries: 50_000, save_interval: Some(SAVE_INTERVAL) };

/// Leaves a checkpoint one minute, so that it has each write at most ten minutes after the write.
const SAVE_INTERVAL: Duration = Duration::from_secs(9 * 60);

const INSPECTION_INTERVAL: Duration = Duration::from_millis(500);

/// Maximum number of entries between two truncations of the in-memory raft log, even if
/// `--snapshot-count` is higher. etcd has had the same limit since 3.6.
const TRUNCATION_ENTRIES_MAX: u64 = 100;

/// The WAL's options. A positive `--max-wals` limits the number of old segments that are kept for
/// reuse.
fn wal_options(config: &Config) -> WalOptions {
    let mut wal = WalOptions {
        unsafe_no_fsync: config.unsafe_no_fsync,
        covered_entries_max: config.snapshot_catchup_entries,
        ..WalOptions::new(config.wal_dir())
    };
    if let Ok(max_wals) = usize::try_from(config.max_wals)
        && max_wals > 0
    {
        wal.spare_segments = wal.spare_segments.min(max_wals);
    }
    wal
}

/// The member's directories on `disk`, with the cache of the values that are saved there.
pub(super) fn directories(config: &Config, disk: &RealDisk, memory: &PlannedMemory) -> RealDataDir {
    let values = Arc::clone(&memory.values);
    RealDataDir { disk: disk.clone(), wal: wal_options(config), snap: config.snap_dir(), values }
}

/// What the start has prepared for the actors, besides their data.
pub(super) struct Prepared<'a> {
    pub(super) plan: &'a Plan,
    pub(super) memory: &'a PlannedMemory,
    pub(super) registry: &'a Registry,
    pub(super) dialer: &'a Dialer,
    pub(super) monitor: MonitorSettings,
    pub(super) fatal: FatalReport,
    pub(super) audit_log: Option<AuditEdge>,
}

pub(super) fn actor_system_config(
    config: &Config,
    opened: &Opened,
    prepared: Prepared<'_>,
) -> ActorSystemConfig {
    let Prepared { plan, memory, registry, dialer, monitor, fatal, audit_log } = prepared;
    let fragment_bytes = config.max_request_bytes.saturating_add(MESSAGE_OVERHEAD_BYTES as u64);
    let compaction_batch = usize::try_from(config.compaction_batch_limit).unwrap_or(usize::MAX);
    let pools = memory.monitor.pools();
    let base = ActorSystemConfig::new(opened, basics(config, memory));
    ActorSystemConfig {
        raft: RaftSettings {
            pre_vote: config.pre_vote,
            campaign_at_once: config.initial_election_tick_advance,
            snapshot_count: config.snapshot_count.min(TRUNCATION_ENTRIES_MAX),
            catchup_entries: config.snapshot_catchup_entries,
            ..base.raft
        },
        mvcc: MvccSettings {
            checkpoint_policy: CHECKPOINT_POLICY,
            slow_apply: config.warning_apply_duration,
            hash_compactions: true,
            ..base.mvcc
        },
        leases: LeaseSettings { uses_checkpoints: config.lease_checkpoint, ..base.leases },
        keep_alives: base.keep_alives,
        compactor: CompactorSettings {
            auto_compaction: auto_compaction(config.auto_compaction),
            pace: ScrubPace { records: compaction_batch, pause: config.compaction_sleep_interval },
            ..base.compactor
        },
        monitor,
        storage: storage_settings(config),
        hub: HubSettings {
            fragment_bytes: usize::try_from(fragment_bytes).unwrap_or(usize::MAX),
            response_bytes_max: PIECE_BYTES,
            informs_all: config.watch_progress_for_all,
            progress_interval: config.watch_progress_notify_interval,
            ..base.hub
        },
        peers: PeerSettings {
            dialer: dialer.clone(),
            advertised_urls: config.advertise_peer_urls.iter().map(ToString::to_string).collect(),
            keepalive_timeout: base.peers.keepalive_timeout.max(config.raft_read_timeout),
            etcd: EtcdLimits {
                read_timeout: config.raft_read_timeout,
                write_timeout: config.raft_write_timeout,
                requests_max: descriptors::etcd_requests_max(plan.resources.open_files),
                client_descriptors: Some(pools.clients.clone()),
            },
            ..base.peers
        },
        token_ttl: config.auth.simple_token_ttl,
        watch_threads: plan.watch_threads,
        has_peer_thread: plan.has_peer_thread,
        pending_writes: pools.pending_writes.clone(),
        unsent: pools.unsent.clone(),
        kept_views: pools.compacted_views.clone(),
        audit_log,
        registry: registry.clone(),
        runtime: Runtime { fatal, ..base.runtime },
        basics: base.basics,
    }
}

fn basics(config: &Config, memory: &PlannedMemory) -> Basics {
    Basics {
        heartbeat: config.heartbeat(),
        election: config.election_timeout(),
        version: ETCD_VERSION,
        quota: Quota {
            max_bytes: config.quota_backend_bytes,
            unused_bytes_max: config.auto_defrag_threshold_bytes,
        },
        serves_as_learner: config.serve_as_learner,
        rules: MembershipRules {
            strict: config.strict_reconfig_check,
            max_learners: config.max_learners,
        },
        budgets: memory.budgets.clone(),
        incarnation: Incarnation::now(),
    }
}

fn storage_settings(config: &Config) -> StorageSettings {
    let client_url = config.advertise_client_urls.first().map_or("URL", |url| url.as_str());
    StorageSettings {
        inspection_interval: Some(INSPECTION_INTERVAL),
        client_url: client_url.to_owned(),
    }
}

/// The settings of the cluster monitor, the actor that runs the corruption and downgrade checks.
/// `is_taken_over` says whether etcd's data was imported during this startup.
pub(super) fn monitor_settings(
    config: &Config,
    disk: &RealDisk,
    is_taken_over: bool,
) -> Result<MonitorSettings, FileError> {
    let snap_dir = config.snap_dir();
    let unless_zero = |interval: Duration| (!interval.is_zero()).then_some(interval);
    Ok(MonitorSettings {
        newest_hashes_interval: unless_zero(config.corrupt_check_time),
        compaction_hashes_interval: config.compact_hash_check_time,
        downgrade_interval: unless_zero(config.downgrade_check_time),
        is_taken_over,
        has_initial_check: config.initial_corrupt_check,
        quarantine: Quarantine::read(&snap_dir).map_err(failed("read", &snap_dir))?,
        quarantine_dir: Some((disk.clone(), snap_dir)),
    })
}

fn auto_compaction(mode: config::AutoCompaction) -> AutoCompaction {
    match mode {
        config::AutoCompaction::Off => AutoCompaction::Off,
        config::AutoCompaction::Periodic(retention) => AutoCompaction::Periodic {
            retention_ms: u64::try_from(retention.as_millis()).unwrap_or(u64::MAX),
        },
        config::AutoCompaction::Revision(retention) => {
            AutoCompaction::Revision { retention: i64::try_from(retention).unwrap_or(i64::MAX) }
        }
    }
}
