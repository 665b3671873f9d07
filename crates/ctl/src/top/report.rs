//! What `top` shows. The names of the fields are those of `-w json`, where a figure that is not
//! known is `null`.

use std::collections::BTreeMap;

use castd_common::metrics::{Labels, Metrics};
use castd_proto::castdpb::{self, ActivityResponse};
use castd_proto::etcdserverpb::StatusResponse;
use serde::Serialize;

use super::agreement;
use super::clients::{self, Client};
use super::findings::findings;
use super::reserves::Reserves;
use super::sample::{OWN_METHODS, Sample, Samples};

const REQUEST_SECONDS: &str = "etcd_server_request_duration_seconds";
const BLOCKED_DIRECTION: &str = "castd_peer_direction_blocked";
const THROTTLED: &str = "castd_cpu_throttled_seconds_total";
const REFUSALS: &str = "castd_limit_refusals_total";
const HANDLED: &str = "grpc_server_handled_total";

/// One update.
#[derive(Default, Serialize)]
pub(super) struct Report {
    /// What needs attention, with its cause.
    pub(super) findings: Vec<String>,
    pub(super) members: Vec<Member>,
    /// The sums of the members' `clients` and `holdings`.
    pub(super) clients: Vec<Client>,
    /// `None` if no member has reported it.
    pub(super) stored: Option<Vec<Stored>>,
    /// Why `stored` is missing.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(super) stored_unknown: Option<String>,
}

#[derive(Default, Serialize)]
pub(super) struct Member {
    pub(super) name: String,
    /// In hexadecimal.
    pub(super) id: String,
    pub(super) endpoint: String,
    pub(super) program: Option<String>,
    /// `None` for etcd.
    pub(super) castd_version: Option<String>,
    pub(super) role: Option<&'static str>,
    pub(super) term: Option<u64>,
    /// Entries that the member has not applied.
    pub(super) lag: Option<u64>,
    /// Alarms, and a missing leader.
    pub(super) errors: Vec<String>,
    /// Number of peers whose data differed from the member's data at the last comparison.
    pub(super) differing_peers: Option<u64>,
    pub(super) db_size_bytes: Option<u64>,
    pub(super) db_size_in_use_bytes: Option<u64>,
    /// `Some(0)` for no quota.
    pub(super) quota_bytes: Option<u64>,
    pub(super) memory_bytes: Option<u64>,
    pub(super) watchers: Option<u64>,
    pub(super) puts_per_second: Option<f64>,
    pub(super) ranges_per_second: Option<f64>,
    pub(super) txns_per_second: Option<f64>,
    /// Failed calls, without streams.
    pub(super) errors_per_second: Option<f64>,
    /// The upper limit of a bucket, as is the next field. `Some(0.0)` if there was none.
    pub(super) request_p99_seconds: Option<f64>,
    pub(super) fsync_p99_seconds: Option<f64>,
    /// Seconds in each second for which a CPU limit stopped the member, summed over the cores.
    pub(super) cpu_throttled: Option<f64>,
    /// The log waited for the disk in the whole interval.
    pub(super) disk_stalled: Option<bool>,
    /// The blocked directions of the member's links that work in the other direction.
    pub(super) blocked_directions: Vec<Direction>,
    /// The shorter of the last two round trips to each other member, by its id.
    pub(super) round_trip_seconds: BTreeMap<String, f64>,
    pub(super) heartbeat_seconds: Option<f64>,
    #[serde(flatten)]
    pub(super) reserves: Reserves,
    pub(super) holdings: Vec<Holding>,
    /// The requests that limits refuse, by the name of their rule.
    pub(super) refusals_per_second: BTreeMap<String, f64>,
    pub(super) has_unreadable_limits: bool,
    pub(super) mailboxes: Vec<Mailbox>,
    pub(super) clients: Vec<Traffic>,
    pub(super) prefixes: Vec<Traffic>,
    pub(super) lagging_watchers: Vec<LaggingStream>,
    pub(super) slow_requests: Vec<SlowRequest>,
    /// The reasons for what is missing, by part.
    pub(super) unknown: BTreeMap<&'static str, String>,
}

/// Member ids in hexadecimal.
#[derive(Serialize)]
pub(super) struct Direction {
    pub(super) from: String,
    pub(super) to: String,
}

#[derive(Serialize)]
pub(super) struct Mailbox {
    pub(super) name: String,
    pub(super) depth: u64,
    pub(super) capacity: u64,
    pub(super) messages_per_second: Option<f64>,
    pub(super) refused_per_second: Option<f64>,
    /// The share of the time in which the actor worked on its messages.
    pub(super) busy: Option<f64>,
}

#[derive(Serialize)]
pub(super) struct Traffic {
    pub(super) name: String,
    pub(super) requests_per_second: f64,
    pub(super) bytes_per_second: f64,
    pub(super) events_per_second: f64,
    pub(super) largest_method: String,
    pub(super) largest_prefix: String,
    pub(super) largest_client: String,
    pub(super) largest_bytes: u64,
}

#[derive(Serialize)]
pub(super) struct Holding {
    pub(super) client: String,
    pub(super) watchers: u64,
    pub(super) leases: u64,
}

#[derive(Serialize)]
pub(super) struct Stored {
    pub(super) prefix: String,
    pub(super) keys: u64,
    pub(super) bytes: u64,
    pub(super) history_bytes: u64,
}

#[derive(Serialize)]
pub(super) struct LaggingStream {
    pub(super) client: String,
    pub(super) range: String,
    pub(super) watchers: u64,
    pub(super) revisions: i64,
    pub(super) seconds: f64,
    pub(super) blocked: bool,
}

#[derive(Serialize)]
pub(super) struct SlowRequest {
    pub(super) seconds_ago: f64,
    pub(super) client: String,
    pub(super) method: String,
    pub(super) request: String,
    pub(super) seconds: f64,
    pub(super) stage: String,
    pub(super) outcome: String,
}

/// Converts a message into the struct with the same fields.
macro_rules! convert {
    ($name:ident { $($field:ident),* }) => {
        |castdpb::$name { $($field),* }| $name { $($field),* }
    };
}

impl Report {
    pub(super) fn new(samples: &Samples<'_>) -> Self {
        let statuses = samples.now.iter().filter_map(|sample| sample.status.as_ref().ok());
        let last_index = statuses.map(|status| status.raft_index).max().unwrap_or_default();
        let member = |now: &Sample| {
            let before = samples.before.iter().find(|before| before.endpoint == now.endpoint);
            Member::new(now, before, last_index)
        };
        let stored = samples.stored.clone().map(|rows| {
            rows.into_iter().map(convert!(Stored { prefix, keys, bytes, history_bytes })).collect()
        });
        let mut report = Self {
            findings: Vec::new(),
            members: samples.now.iter().map(member).collect(),
            clients: Vec::new(),
            stored_unknown: stored.as_ref().err().map(ToString::to_string),
            stored: stored.ok(),
        };
        report.members.sort_by(|a, b| a.name.cmp(&b.name));
        report.clients = clients::sum(&report.members);
        Self { findings: findings(&report, agreement::findings(samples)), ..report }
    }
}

impl Direction {
    fn new(labels: &Labels) -> Option<Self> {
        Some(Self { from: labels.get("From")?.to_owned(), to: labels.get("To")?.to_owned() })
    }
}

impl Member {
    fn new(now: &Sample, before: Option<&Sample>, last_index: u64) -> Self {
        let name = now.name.clone();
        let endpoint = now.endpoint.clone();
        let mut member = Self { name, id: format!("{:x}", now.id), endpoint, ..Self::default() };
        match &now.status {
            Ok(status) => member.add_status(status, last_index),
            Err(reason) => {
                member.unknown.insert("status", reason.to_string());
                return member;
            }
        }
        match &now.metrics {
            Ok(metrics) => member.add_metrics(&Change::new(metrics, now, before), now),
            Err(reason) => drop(member.unknown.insert("metrics", reason.to_string())),
        }
        match &now.activity {
            Ok(activity) => member.add_activity(activity.clone()),
            Err(reason) => drop(member.unknown.insert("activity", reason.to_string())),
        }
        member
    }

    fn add_status(&mut self, status: &StatusResponse, last_index: u64) {
        let id = status.header.unwrap_or_default().member_id;
        self.id = format!("{id:x}");
        self.role = Some(match id == status.leader {
            true => "leader",
            false if status.is_learner => "learner",
            false => "follower",
        });
        self.term = Some(status.raft_term);
        self.lag = Some(last_index.saturating_sub(status.raft_applied_index));
        self.errors = status.errors.iter().map(|error| error.trim().to_owned()).collect();
        self.db_size_bytes = Some(status.db_size.unsigned_abs());
        self.db_size_in_use_bytes = Some(status.db_size_in_use.unsigned_abs());
        // etcd 3.5 leaves it out.
        self.quota_bytes = (status.db_size_quota != 0).then(|| status.db_size_quota.max(0) as u64);
    }

    fn add_metrics(&mut self, change: &Change<'_>, sample: &Sample) {
        let gauge = |name: &str| change.now.get(name).map(|value| value as u64);
        if gauge("castd_is_replica") == Some(1) {
            self.role = Some("replica");
        }
        self.mailboxes = change.mailboxes();
        // The status has a version of etcd for both programs.
        self.program = if self.mailboxes.is_empty() {
            sample.status.as_ref().ok().map(|status| format!("etcd {}", status.version))
        } else {
            Some("castd".to_owned())
        };
        self.castd_version = change.now.by_label("castd_build_info", "version").into_keys().next();
        let blocked = change.now.series(BLOCKED_DIRECTION).filter(|(_, value)| *value > 0.0);
        self.blocked_directions =
            blocked.filter_map(|(labels, _)| Direction::new(labels)).collect();
        self.round_trip_seconds = change.now.by_label("castd_peer_latency_seconds", "To");
        self.round_trip_seconds.retain(|_, seconds| *seconds > 0.0);
        self.heartbeat_seconds = change.now.get("castd_heartbeat_interval_seconds");
        self.differing_peers = gauge("castd_peers_diverged");
        for rule in change.now.by_label(REFUSALS, "rule").into_keys() {
            let rate = change.rate(|it| it.sum(REFUSALS, &[("rule", &rule)])).unwrap_or_default();
            if rate > 0.0 {
                self.refusals_per_second.insert(rule, rate);
            }
        }
        self.has_unreadable_limits = gauge("castd_limits_unreadable") == Some(1);
        self.reserves = Reserves::new(change.now);
        self.quota_bytes = gauge("etcd_server_quota_backend_bytes");
        self.memory_bytes = gauge("process_resident_memory_bytes");
        self.watchers = gauge("etcd_debugging_mvcc_watcher_total");
        let calls = |method: &str| change.rate(|it| it.sum(HANDLED, &[("grpc_method", method)]));
        self.puts_per_second = calls("Put");
        self.ranges_per_second = calls("Range");
        self.txns_per_second = calls("Txn");
        self.errors_per_second = change.rate(|metrics| {
            let unary = ("grpc_type", "unary");
            metrics.sum(HANDLED, &[unary]) - metrics.sum(HANDLED, &[unary, ("grpc_code", "OK")])
        });
        self.request_p99_seconds = change.p99(REQUEST_SECONDS);
        self.fsync_p99_seconds = change.p99("etcd_disk_wal_fsync_duration_seconds");
        self.cpu_throttled =
            change.now.get(THROTTLED).and_then(|_| change.rate(|it| it.sum(THROTTLED, &[])));
        self.disk_stalled = change.before.is_some().then(|| change.is_disk_stalled());
        if change.before.is_none() {
            self.unknown.insert("rates", "the member has just started or responded".to_owned());
        } else if self.request_p99_seconds.is_none() {
            self.unknown.insert("latency", format!("no metric {REQUEST_SECONDS}"));
        }
    }

    fn add_activity(&mut self, activity: ActivityResponse) {
        let rate = |count: u64| count as f64 / activity.window_seconds.max(f64::EPSILON);
        let traffic = |row: castdpb::Traffic| Traffic {
            name: row.name,
            requests_per_second: rate(row.requests),
            bytes_per_second: rate(row.bytes),
            events_per_second: rate(row.events),
            largest_method: row.largest_method,
            largest_prefix: row.largest_prefix,
            largest_client: row.largest_client,
            largest_bytes: row.largest_bytes,
        };
        self.clients = activity.clients.into_iter().map(traffic).collect();
        self.prefixes = activity.prefixes.into_iter().map(traffic).collect();
        let holding = convert!(Holding { client, watchers, leases });
        self.holdings = activity.holdings.into_iter().map(holding).collect();
        let lagging =
            convert!(LaggingStream { client, range, watchers, revisions, seconds, blocked });
        self.lagging_watchers = activity.lagging.into_iter().map(lagging).collect();
        let slow =
            convert!(SlowRequest { seconds_ago, client, method, request, seconds, stage, outcome });
        self.slow_requests = activity.slow.into_iter().map(slow).collect();
        self.slow_requests.retain(|request| !OWN_METHODS.contains(&request.method.as_str()));
    }

    /// The size of the store divided by the quota; `Some(0.0)` without a quota.
    pub(super) fn quota_share(&self) -> Option<f64> {
        let (size, quota) = self.db_size_bytes.zip(self.quota_bytes)?;
        Some(if quota == 0 { 0.0 } else { size as f64 / quota as f64 })
    }
}

/// The metrics of a member, and those of the same process some seconds before.
struct Change<'a> {
    now: &'a Metrics,
    before: Option<(&'a Metrics, f64)>,
}

impl<'a> Change<'a> {
    fn new(now: &'a Metrics, sample: &Sample, before: Option<&'a Sample>) -> Self {
        let started = |metrics: &Metrics| metrics.get("process_start_time_seconds");
        let before = before.and_then(|before| {
            let metrics = before.metrics.as_ref().ok().filter(|it| started(it) == started(now))?;
            Some((metrics, (sample.taken - before.taken).as_secs_f64()))
        });
        Self { now, before }
    }

    fn rate(&self, counter: impl Fn(&Metrics) -> f64) -> Option<f64> {
        let (before, seconds) = self.before?;
        Some((counter(self.now) - counter(before)).max(0.0) / seconds)
    }

    fn p99(&self, histogram: &str) -> Option<f64> {
        self.now.quantile(self.before?.0, histogram, 0.99)
    }

    /// Whether appends waited for WalWriter at both ends of the interval, and it has neither taken
    /// any nor ended an fsync.
    fn is_disk_stalled(&self) -> bool {
        let Some((before, _)) = self.before else { return false };
        let wal_writer = [("mailbox", "wal_writer")];
        let is_waiting = |metrics: &Metrics| metrics.sum("castd_mailbox_depth", &wal_writer) > 0.0;
        let progress = |metrics: &Metrics| {
            let taken = metrics.sum("castd_mailbox_messages_total", &wal_writer);
            (taken, metrics.get("etcd_disk_wal_fsync_duration_seconds_count"))
        };
        is_waiting(before) && is_waiting(self.now) && progress(before) == progress(self.now)
    }

    fn mailboxes(&self) -> Vec<Mailbox> {
        let mailbox = |(labels, depth): (&Labels, f64)| {
            let get = |metrics: &Metrics, name: &str| {
                metrics.get_with(&format!("castd_mailbox_{name}"), labels).unwrap_or_default()
            };
            Mailbox {
                name: labels.get("mailbox").unwrap_or_default().to_owned(),
                depth: depth as u64,
                capacity: get(self.now, "capacity") as u64,
                messages_per_second: self.rate(|metrics| get(metrics, "messages_total")),
                refused_per_second: self.rate(|metrics| get(metrics, "refused_total")),
                busy: self.rate(|metrics| get(metrics, "busy_seconds_total")),
            }
        };
        self.now.series("castd_mailbox_depth").map(mailbox).collect()
    }
}

impl Mailbox {
    pub(super) fn share(&self) -> f64 {
        self.depth as f64 / self.capacity.max(1) as f64
    }
}
