//! Metrics that are read from the actor system on each scrape.

use castd_actors::actor_system::ActorSystem;
use castd_actors::framework::MailboxStats;
use castd_actors::messages::raft_node::RaftStatus;
use castd_proto::etcdserverpb::AlarmType;
use castd_storage::MemberId;
use castd_storage::mixed::checks_outer_ranges;
use castd_storage::mvcc::View;
use prometheus::core::{Collector, Desc};
use prometheus::proto::MetricFamily;

use super::families::{Family, MetricDesc};
use crate::config::CASTD_VERSION;

const HAS_LEADER: MetricDesc =
    MetricDesc::gauge("etcd_server_has_leader", "1 if there is a leader.");
const IS_LEADER: MetricDesc =
    MetricDesc::gauge("etcd_server_is_leader", "1 if this member is the leader.");
const IS_REPLICA: MetricDesc =
    MetricDesc::gauge("castd_is_replica", "1 if this member is a learner that serves clients.");
const IS_LEARNER: MetricDesc =
    MetricDesc::gauge("etcd_server_is_learner", "1 if this member is a learner.");
const LEADER_CHANGES: MetricDesc = MetricDesc::counter(
    "etcd_server_leader_changes_seen_total",
    "Leader changes seen by this member.",
);
const SLOW_READ_INDEXES: MetricDesc = MetricDesc::counter(
    "etcd_server_slow_read_indexes_total",
    "Read index requests that timed out, and responses that came too late.",
);
const FAILED_READ_INDEXES: MetricDesc = MetricDesc::counter(
    "etcd_server_read_indexes_failed_total",
    "Read index requests that failed because the leader changed.",
);
const REFUSED_APPENDS: MetricDesc = MetricDesc::counter(
    "castd_raft_refused_appends_total",
    "Append messages rejected because too many entries wait for the disk and the store.",
);
const CHECKS_OUTER_RANGES: MetricDesc = MetricDesc::gauge(
    "castd_checks_outer_ranges",
    "1 if transactions proposed by etcd members are refused when a top-level range fails.",
);
const COMMITTED: MetricDesc =
    MetricDesc::gauge("etcd_server_proposals_committed_total", "The last committed log index.");
const APPLIED: MetricDesc =
    MetricDesc::gauge("etcd_server_proposals_applied_total", "The last applied log index.");
const QUOTA: MetricDesc =
    MetricDesc::gauge("etcd_server_quota_backend_bytes", "The space quota in bytes.");
const SERVER_ID: MetricDesc =
    MetricDesc::gauge("etcd_server_id", "1, labelled with the id of this member in hexadecimal.");
const BUILD_INFO: MetricDesc =
    MetricDesc::gauge("castd_build_info", "1, labelled with the version of castd.");
const CLUSTER_INFO: MetricDesc =
    MetricDesc::gauge("castd_cluster_info", "1, labelled with the id of the cluster.");
const SERVER_VERSION: MetricDesc =
    MetricDesc::gauge("etcd_server_version", "1, labelled with the etcd version of this member.");
const CLUSTER_VERSION: MetricDesc =
    MetricDesc::gauge("etcd_cluster_version", "1, labelled with the cluster version.");
const ALARMS: MetricDesc =
    MetricDesc::gauge("etcd_debugging_server_alarms", "1 for every active alarm.");
const DB_SIZE: MetricDesc =
    MetricDesc::gauge("etcd_mvcc_db_total_size_in_bytes", "Size of the store on disk, in bytes.");
const DB_IN_USE: MetricDesc = MetricDesc::gauge(
    "etcd_mvcc_db_total_size_in_use_in_bytes",
    "Size of the store on disk that is in use, in bytes.",
);
const VALUES_IN_MEMORY: MetricDesc = MetricDesc::gauge(
    "castd_values_memory_bytes",
    "Memory used by cached values and by values that are not in a checkpoint yet.",
);
const VALUES_ON_DISK: MetricDesc = MetricDesc::gauge(
    "castd_values_disk_bytes",
    "Size of the values that are in the page cache or on disk only.",
);
const KEYS: MetricDesc = MetricDesc::gauge("etcd_debugging_mvcc_keys_total", "Keys in the store.");
const KEY_MEMORY: MetricDesc = MetricDesc::gauge(
    "castd_key_memory_bytes",
    "Memory of the keys and their history. Puts are refused above castd_key_memory_max_bytes.",
);
const REVISION: MetricDesc =
    MetricDesc::gauge("etcd_debugging_mvcc_current_revision", "Current revision of the store.");
const COMPACTED: MetricDesc =
    MetricDesc::gauge("etcd_debugging_mvcc_compact_revision", "Revision of the last compaction.");
const AUTH_REVISION: MetricDesc = MetricDesc::gauge(
    "etcd_debugging_auth_revision",
    "Incremented by every change of users, roles or permissions.",
);
const DEPTH: MetricDesc =
    MetricDesc::gauge("castd_mailbox_depth", "Number of messages in a mailbox.");
const CAPACITY: MetricDesc =
    MetricDesc::gauge("castd_mailbox_capacity", "Maximum number of messages in a mailbox.");
const MESSAGES: MetricDesc =
    MetricDesc::counter("castd_mailbox_messages_total", "Messages received from a mailbox.");
const BATCHES: MetricDesc =
    MetricDesc::counter("castd_mailbox_batches_total", "Batches received from a mailbox.");
const REFUSED: MetricDesc =
    MetricDesc::counter("castd_mailbox_refused_total", "Messages rejected by a full mailbox.");
const BUSY: MetricDesc = MetricDesc::counter(
    "castd_mailbox_busy_seconds_total",
    "Time spent processing the messages of a mailbox.",
);

const METRICS: [MetricDesc; 32] = [
    HAS_LEADER,
    IS_LEADER,
    IS_LEARNER,
    IS_REPLICA,
    LEADER_CHANGES,
    SLOW_READ_INDEXES,
    FAILED_READ_INDEXES,
    REFUSED_APPENDS,
    COMMITTED,
    APPLIED,
    QUOTA,
    SERVER_ID,
    BUILD_INFO,
    CLUSTER_INFO,
    SERVER_VERSION,
    CLUSTER_VERSION,
    ALARMS,
    DB_SIZE,
    DB_IN_USE,
    VALUES_IN_MEMORY,
    VALUES_ON_DISK,
    KEYS,
    KEY_MEMORY,
    REVISION,
    COMPACTED,
    AUTH_REVISION,
    DEPTH,
    CAPACITY,
    MESSAGES,
    BATCHES,
    REFUSED,
    BUSY,
];

/// Collects the metrics of store, raft and mailboxes on each scrape.
pub struct ActorSystemCollector {
    actors: ActorSystem,
    version: String,
    descs: Vec<Desc>,
}

impl ActorSystemCollector {
    /// Creates the collector. `version` is the etcd version of this member.
    ///
    /// # Errors
    /// Never, as long as the metric names are valid.
    pub fn new(actors: ActorSystem, version: &str) -> prometheus::Result<Self> {
        let descs = METRICS.iter().map(MetricDesc::desc).collect::<prometheus::Result<_>>()?;
        Ok(Self { actors, version: version.to_owned(), descs })
    }

    /// The metrics whose labels carry the ids and versions of this member and of its cluster.
    fn identity(&self, view: &View) -> Vec<MetricFamily> {
        let member_id = self.actors.identity().member_id.to_string();
        let cluster_id = self.actors.identity().cluster_id.to_string();
        let mut cluster_version = Family::new(CLUSTER_VERSION);
        if let Some(version) = &view.cluster().version {
            // As in etcd, the label omits the patch number: `3.6.0` becomes `3.6`.
            let (major_minor, _patch) = version.rsplit_once('.').unwrap_or((version, ""));
            cluster_version = cluster_version.with(&[("cluster_version", major_minor)], 1.0);
        }
        vec![
            Family::new(SERVER_ID).with(&[("server_id", &member_id)], 1.0).build(),
            Family::new(BUILD_INFO).with(&[("version", CASTD_VERSION)], 1.0).build(),
            Family::new(CLUSTER_INFO).with(&[("cluster_id", &cluster_id)], 1.0).build(),
            Family::new(SERVER_VERSION).with(&[("server_version", &self.version)], 1.0).build(),
            cluster_version.build(),
        ]
    }
}

impl Collector for ActorSystemCollector {
    fn desc(&self) -> Vec<&Desc> {
        self.descs.iter().collect()
    }

    fn collect(&self) -> Vec<MetricFamily> {
        let view = self.actors.view();
        let mut families = raft_metrics(&self.actors.raft_status(), self.actors.is_learner());
        families.push(IS_REPLICA.with_value(bool_value(self.actors.is_replica())));
        families.extend(self.identity(&view));
        families.extend(store_metrics(&view));
        let cached = self.actors.cached_bytes();
        let in_memory_bytes = view.unsaved_bytes() + cached;
        let only_on_disk_bytes = view.saved_bytes().saturating_sub(cached);
        families.push(VALUES_IN_MEMORY.with_value(in_memory_bytes as f64));
        families.push(VALUES_ON_DISK.with_value(only_on_disk_bytes as f64));
        families.extend(mailbox_metrics(&self.actors.mailboxes()));
        families.push(QUOTA.with_value(self.actors.quota().signed_bytes() as f64));
        // Prometheus' text encoder rejects a metric family without values.
        families.retain(|family| !family.get_metric().is_empty());
        families
    }
}

fn raft_metrics(raft: &RaftStatus, is_learner: bool) -> Vec<MetricFamily> {
    vec![
        HAS_LEADER.with_value(bool_value(raft.leader != MemberId::NONE)),
        IS_LEADER.with_value(bool_value(raft.is_leader)),
        IS_LEARNER.with_value(bool_value(is_learner)),
        LEADER_CHANGES.with_value(raft.leader_changes as f64),
        SLOW_READ_INDEXES.with_value(raft.slow_read_indexes as f64),
        FAILED_READ_INDEXES.with_value(raft.failed_read_indexes as f64),
        REFUSED_APPENDS.with_value(raft.refused_appends as f64),
        COMMITTED.with_value(raft.committed.get() as f64),
    ]
}

fn store_metrics(view: &View) -> Vec<MetricFamily> {
    let mut alarms = Family::new(ALARMS);
    for alarm in &view.cluster().alarms {
        let kind = AlarmType::try_from(alarm.kind).map_or("UNKNOWN", |kind| kind.as_str_name());
        let member = alarm.member_id.to_string();
        alarms = alarms.with(&[("server_id", &member), ("alarm_type", kind)], 1.0);
    }
    let db_sizes = view.reported_db_sizes();
    vec![
        alarms.build(),
        CHECKS_OUTER_RANGES.with_value(bool_value(checks_outer_ranges(view.cluster()))),
        DB_SIZE.with_value(db_sizes.total_bytes as f64),
        DB_IN_USE.with_value(db_sizes.in_use_bytes as f64),
        KEYS.with_value(view.keys() as f64),
        KEY_MEMORY.with_value(view.key_memory().used_bytes as f64),
        REVISION.with_value(view.revision() as f64),
        COMPACTED.with_value(view.compact_revision() as f64),
        AUTH_REVISION.with_value(view.cluster().auth.revision() as f64),
        // Take the applied index from the store. The index in the raft status would lag, because it
        // is updated only after clients have received their responses.
        APPLIED.with_value(view.applied_index().get() as f64),
    ]
}

fn mailbox_metrics(mailboxes: &[std::sync::Arc<MailboxStats>]) -> Vec<MetricFamily> {
    type ValueOf = fn(&MailboxStats) -> f64;
    let values: [(MetricDesc, ValueOf); 6] = [
        (DEPTH, |stats| stats.depth() as f64),
        (CAPACITY, |stats| stats.capacity as f64),
        (MESSAGES, |stats| stats.taken() as f64),
        (BATCHES, |stats| stats.batches() as f64),
        (REFUSED, |stats| stats.refused() as f64),
        (BUSY, |stats| stats.busy().as_secs_f64()),
    ];
    let mut families = Vec::new();
    for (desc, value_of) in values {
        let mut family = Family::new(desc);
        for stats in mailboxes {
            family = family.with(&[("mailbox", stats.name.as_str())], value_of(stats));
        }
        families.push(family.build());
    }
    families
}

fn bool_value(is_set: bool) -> f64 {
    f64::from(u8::from(is_set))
}
