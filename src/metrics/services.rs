//! Metrics of client requests: proposals, reads, health checks.

use std::time::Duration;

use prometheus::{
    Histogram, HistogramOpts, HistogramVec, IntCounter, IntCounterVec, IntGauge, IntGaugeVec,
    Registry, exponential_buckets,
};

use super::{counter, gauge, register};

macro_rules! request_kinds {
    ($($name:ident,)*) => {
        /// The type of a client request.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        #[repr(u8)]
        #[allow(missing_docs, reason = "the names are those of the requests")]
        pub enum RequestKind {
            $($name,)*
        }

        impl RequestKind {
            /// The names of all variants, each at the index `kind as usize`.
            const NAMES: &'static [&'static str] = &[$(stringify!($name),)*];
        }
    };
}

request_kinds! {
    Range,
    ReadonlyTxn,
    Put,
    DeleteRange,
    Txn,
    Compaction,
    LeaseGrant,
    LeaseRevoke,
    Alarm,
    Authenticate,
    AuthEnable,
    AuthDisable,
    AuthUserAdd,
    AuthUserDelete,
    AuthUserChangePassword,
    AuthUserGrantRole,
    AuthUserRevokeRole,
    AuthRoleAdd,
    AuthRoleDelete,
    AuthRoleGrantPermission,
    AuthRoleRevokePermission,
}

/// Metrics of client requests.
pub struct ServiceMetrics {
    /// Request latencies, indexed by `RequestKind` and then by outcome: 0 is failure, 1 is success.
    requests: Vec<[Histogram; 2]>,
    /// Durations of range reads, indexed by outcome: 0 is failure, 1 is success.
    range_seconds: [Histogram; 2],
    /// Number of proposals that are not committed yet.
    pub proposals_pending: IntGauge,
    /// Number of failed proposals.
    pub proposals_failed: IntCounter,
    /// Number of slow requests, by the stage that took longest.
    pub slow_requests: IntCounterVec,
    /// Number of long reads, hashes and backups that are currently running on the read threads.
    pub long_reads: IntGauge,
    /// Number of successful `/health` requests.
    pub health_success: IntCounter,
    /// Number of failed `/health` requests.
    pub health_failures: IntCounter,
    health_last: IntGaugeVec,
    health_total: IntCounterVec,
    /// Number of failed streams, by direction and API.
    pub stream_failures: IntCounterVec,
    /// Duration of hashing the store at a revision.
    pub hash_revision_seconds: Histogram,
    /// Duration of hashing the whole store.
    pub hash_seconds: Histogram,
    /// Duration of sending a snapshot to a client.
    pub snapshot_seconds: Histogram,
}

impl ServiceMetrics {
    pub(super) fn new(registry: &Registry) -> prometheus::Result<Self> {
        let health_last_opts =
            prometheus::opts!("etcd_server_healthcheck", "Result of the last health check.");
        let health_total_opts =
            prometheus::opts!("etcd_server_healthchecks_total", "Health checks by result.");
        let stream_failures_opts =
            prometheus::opts!("etcd_network_server_stream_failures_total", "Failed streams.");
        let slow_requests_opts = prometheus::opts!(
            "castd_slow_requests_total",
            "Requests that took longer than --warning-unary-request-duration, by their longest stage."
        );
        Ok(Self {
            requests: requests(registry)?,
            range_seconds: range_seconds(registry)?,
            proposals_pending: gauge(
                registry,
                "etcd_server_proposals_pending",
                "Proposals that are not committed yet.",
            )?,
            proposals_failed: counter(
                registry,
                "etcd_server_proposals_failed_total",
                "Proposals that failed, or whose client stopped waiting.",
            )?,
            slow_requests: register(registry, IntCounterVec::new(slow_requests_opts, &["stage"])?)?,
            long_reads: gauge(
                registry,
                "etcd_mvcc_db_open_read_transactions",
                "Long reads, hashes and backups that are running.",
            )?,
            health_success: counter(
                registry,
                "etcd_server_health_success",
                "Successful health checks.",
            )?,
            health_failures: counter(
                registry,
                "etcd_server_health_failures",
                "Failed health checks.",
            )?,
            health_last: register(
                registry,
                IntGaugeVec::new(health_last_opts, &["type", "name"])?,
            )?,
            health_total: register(
                registry,
                IntCounterVec::new(health_total_opts, &["type", "name", "status"])?,
            )?,
            stream_failures: register(
                registry,
                IntCounterVec::new(stream_failures_opts, &["Type", "API"])?,
            )?,
            hash_revision_seconds: long_seconds(
                registry,
                "etcd_mvcc_hash_rev_duration_seconds",
                "Duration of hashing the store at a revision.",
                15,
            )?,
            hash_seconds: long_seconds(
                registry,
                "etcd_mvcc_hash_duration_seconds",
                "Duration of hashing the store.",
                15,
            )?,
            snapshot_seconds: long_seconds(
                registry,
                "etcd_disk_backend_snapshot_duration_seconds",
                "Duration of sending a snapshot to a client.",
                17,
            )?,
        })
    }

    /// Records the latency of a request.
    pub fn record_request(&self, kind: RequestKind, success: bool, took: Duration) {
        self.requests[kind as usize][usize::from(success)].observe(took.as_secs_f64());
    }

    /// Records how long reading a range from the store took. `took` excludes any waiting before the
    /// read.
    pub fn record_range(&self, success: bool, took: Duration) {
        self.range_seconds[usize::from(success)].observe(took.as_secs_f64());
    }

    /// Records the result of the health check `name`, which ran for the HTTP endpoint `endpoint`.
    pub fn record_health_check(&self, endpoint: &str, name: &str, success: bool) {
        let status = if success { "success" } else { "error" };
        self.health_last.with_label_values(&[endpoint, name]).set(i64::from(success));
        self.health_total.with_label_values(&[endpoint, name, status]).inc();
    }
}

/// Registers the latency histograms. Returns `[failure, success]` for each [`RequestKind`].
fn requests(registry: &Registry) -> prometheus::Result<Vec<[Histogram; 2]>> {
    let options = HistogramOpts::new(
        "etcd_server_request_duration_seconds",
        "Latency of client requests, by type.",
    )
    .buckets(exponential_buckets(0.001, 2.0, 14)?);
    let vec = register(registry, HistogramVec::new(options, &["type", "success"])?)?;
    let mut histograms = Vec::with_capacity(RequestKind::NAMES.len());
    for name in RequestKind::NAMES {
        let failure = vec.with_label_values(&[*name, "false"]);
        let success = vec.with_label_values(&[*name, "true"]);
        histograms.push([failure, success]);
    }
    Ok(histograms)
}

/// Registers the histograms of range read durations. Returns `[failure, success]`.
fn range_seconds(registry: &Registry) -> prometheus::Result<[Histogram; 2]> {
    let options =
        HistogramOpts::new("etcd_server_range_duration_seconds", "Duration of reading a range.")
            .buckets(exponential_buckets(0.0001, 2.0, 20)?);
    let vec = register(registry, HistogramVec::new(options, &["success"])?)?;
    Ok(["false", "true"].map(|success| vec.with_label_values(&[success])))
}

/// Registers a histogram for the durations of long operations. The first bucket has an upper bound
/// of 10 ms, and the bound doubles with each further bucket.
fn long_seconds(
    registry: &Registry,
    name: &str,
    help: &str,
    buckets: usize,
) -> prometheus::Result<Histogram> {
    let options = HistogramOpts::new(name, help).buckets(exponential_buckets(0.01, 2.0, buckets)?);
    register(registry, Histogram::with_opts(options)?)
}
