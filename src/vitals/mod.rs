//! Metrics of resources that run out slowly: the validity of certificates, disk space, memory and
//! the storage quota. Also reports the largest number of watchers and of leases that a single
//! client holds.

mod history;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use castd_actors::actor_system::ActorSystem;
use castd_actors::framework::{Published, Publisher};
use castd_common::clients::ClientName;
use castd_common::expiry::{expiry_notice, unix_now};
use castd_tls::TlsOptions;
use parking_lot::Mutex;
use prometheus::Registry;
use prometheus::core::{Collector, Desc};
use prometheus::proto::MetricFamily;
use tokio::time::{MissedTickBehavior, interval};

use crate::config::Config;
use crate::control_groups::throttled_time;
use crate::data_dir::disk_space::DiskSpace;
use crate::diagnostics::holdings;
use crate::metrics::{Family, MetricDesc};
use crate::tls;
use history::{History, Size};

const SAMPLE_INTERVAL: Duration = Duration::from_secs(5);
const CERTIFICATE_WARNING_INTERVAL: Duration = Duration::from_secs(3600);
const YEAR_SECONDS: f64 = 365.0 * 24.0 * 3600.0;

const CERTIFICATE_EXPIRY: MetricDesc = MetricDesc::gauge(
    "castd_tls_certificate_expiry_timestamp_seconds",
    "When a certificate or CA in a file expires, in seconds since 1970.",
);
const DISK_FREE: MetricDesc = MetricDesc::gauge(
    "castd_disk_free_bytes",
    "Free space on the disk of the store or of the log.",
);
const DISK_SIZE: MetricDesc =
    MetricDesc::gauge("castd_disk_size_bytes", "Size of the disk of the store or of the log.");
const DISK_INODES: MetricDesc = MetricDesc::gauge(
    "castd_disk_free_inodes",
    "Files that can still be created on the disk of the store or of the log.",
);
const KEY_MEMORY_MAX: MetricDesc = MetricDesc::gauge(
    "castd_key_memory_max_bytes",
    "The value of castd_key_memory_bytes above which puts are refused.",
);
const HISTORY_FILLS_QUOTA: MetricDesc = MetricDesc::gauge(
    "castd_history_fills_quota_seconds",
    "Predicted seconds until history fills the quota. One year if that is not expected sooner.",
);
const CLIENT_WATCHERS: MetricDesc =
    MetricDesc::gauge("castd_client_watchers_max", "The most watchers that one client holds.");
const CLIENT_LEASES: MetricDesc =
    MetricDesc::gauge("castd_client_leases_max", "The most leases that one client holds.");
const HEARTBEAT: MetricDesc =
    MetricDesc::gauge("castd_heartbeat_interval_seconds", "The value of --heartbeat-interval.");
const CPU_THROTTLED: MetricDesc = MetricDesc::counter(
    "castd_cpu_throttled_seconds_total",
    "Time for which the CPU limit of a control group has stopped the member, summed over the cores.",
);

const METRICS: [MetricDesc; 10] = [
    CPU_THROTTLED,
    CERTIFICATE_EXPIRY,
    DISK_FREE,
    DISK_SIZE,
    DISK_INODES,
    KEY_MEMORY_MAX,
    HISTORY_FILLS_QUOTA,
    CLIENT_WATCHERS,
    CLIENT_LEASES,
    HEARTBEAT,
];

/// The highest watcher count and the highest lease count among all clients.
#[derive(Clone, Copy, Default)]
struct MostHeld {
    watchers: u64,
    leases: u64,
}

/// The Prometheus collector for this module's metrics. It computes most values on each scrape, and
/// takes the rest from the latest samples of the [`Sampler`].
pub(crate) struct Vitals {
    actors: ActorSystem,
    disk: DiskSpace,
    heartbeat: Duration,
    certificates: Arc<Certificates>,
    history: Published<History>,
    most_held: Published<MostHeld>,
    descs: Vec<Desc>,
}

impl Vitals {
    /// Registers the metrics, and returns their [`Sampler`], which the caller runs once the member
    /// is ready. The task that warns about expiring certificates starts at once, because a member
    /// with an expired certificate may never become ready.
    pub(crate) fn register(
        config: &Config,
        actors: &ActorSystem,
        registry: &Registry,
    ) -> prometheus::Result<Sampler> {
        let history = History::new(config.quota_backend_bytes, config.auto_compaction);
        let sampler = Sampler {
            actors: actors.clone(),
            history: Publisher::new(history),
            most_held: Publisher::new(MostHeld::default()),
        };
        let certificates =
            Arc::new(Certificates { options: tls::in_use(config), expiries: Mutex::default() });
        let vitals = Self {
            actors: actors.clone(),
            disk: DiskSpace::new(config),
            heartbeat: config.heartbeat(),
            certificates: Arc::clone(&certificates),
            history: sampler.history.reader(),
            most_held: sampler.most_held.reader(),
            descs: METRICS.iter().map(MetricDesc::desc).collect::<prometheus::Result<_>>()?,
        };
        registry.register(Box::new(vitals))?;
        actix::spawn(certificates.warn_periodically());
        Ok(sampler)
    }
}

/// Periodically samples the store's size, and the number of watchers and leases per client.
/// Publishes the samples for [`Vitals`].
pub(crate) struct Sampler {
    actors: ActorSystem,
    history: Publisher<History>,
    most_held: Publisher<MostHeld>,
}

impl Sampler {
    /// Takes samples until the member stops. Call this only once the member has caught up, so that
    /// replaying the log is not mistaken for growth of the store.
    pub(crate) async fn sample_periodically(&self) {
        let mut ticks = interval(SAMPLE_INTERVAL);
        ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            ticks.tick().await;
            let mut history = History::clone(&self.history.get());
            history.record(Size::of(&self.actors.view()));
            self.history.set(Arc::new(history));

            // Each row has the number of watchers and leases of one client.
            let Ok(rows) = holdings(&self.actors).await else { return };
            let mut most = MostHeld::default();
            for row in &rows {
                let client = ClientName::parse(&row.client);
                if client.may_leak_watchers() {
                    most.watchers = most.watchers.max(row.watchers);
                }
                if client.may_leak_leases() {
                    most.leases = most.leases.max(row.leases);
                }
            }
            self.most_held.set(Arc::new(most));
        }
    }
}

impl Collector for Vitals {
    fn desc(&self) -> Vec<&Desc> {
        self.descs.iter().collect()
    }

    fn collect(&self) -> Vec<MetricFamily> {
        let mut expiries = Family::new(CERTIFICATE_EXPIRY);
        for (file, expiry) in self.certificates.read() {
            expiries = expiries.with(&[("file", &file.to_string_lossy())], expiry as f64);
        }
        let mut free = Family::new(DISK_FREE);
        let mut size = Family::new(DISK_SIZE);
        let mut inodes = Family::new(DISK_INODES);
        for (name, space) in self.disk.spaces() {
            free = free.with(&[("disk", name)], space.free_bytes as f64);
            size = size.with(&[("disk", name)], space.size_bytes as f64);
            inodes = inodes.with(&[("disk", name)], space.free_inodes as f64);
        }
        let view = self.actors.view();
        let seconds_to_quota = self.history.get().seconds_to_quota(Size::of(&view));
        // Report at most one year. That is also the value if there is no estimate.
        let seconds_to_quota =
            seconds_to_quota.map_or(YEAR_SECONDS, |seconds| seconds.min(YEAR_SECONDS));
        let MostHeld { watchers, leases } = *self.most_held.get();
        let mut families = vec![
            expiries.build(),
            free.build(),
            size.build(),
            inodes.build(),
            KEY_MEMORY_MAX.with_value(self.actors.key_room(&view).bytes as f64),
            HISTORY_FILLS_QUOTA.with_value(seconds_to_quota),
            CLIENT_WATCHERS.with_value(watchers as f64),
            CLIENT_LEASES.with_value(leases as f64),
            CPU_THROTTLED.with_value(throttled_time().as_secs_f64()),
            HEARTBEAT.with_value(self.heartbeat.as_secs_f64()),
        ];
        families.retain(|family| !family.get_metric().is_empty());
        families
    }
}

/// Tracks when the member's certificates expire.
struct Certificates {
    /// The TLS settings for clients and for peers, in that order.
    options: [TlsOptions; 2],
    /// The expiry time of each certificate file, in seconds since 1970. If a file can no longer be
    /// loaded, its last known expiry time is kept, because the member keeps using the certificate
    /// that it loaded earlier.
    expiries: Mutex<BTreeMap<PathBuf, i64>>,
}

impl Certificates {
    /// Reads the certificate files again, and returns the expiry time of each file.
    fn read(&self) -> BTreeMap<PathBuf, i64> {
        let found = tls::expiries(&self.options);
        let mut expiries = self.expiries.lock();
        expiries.extend(found);
        expiries.clone()
    }

    async fn warn_periodically(self: Arc<Self>) {
        loop {
            for (file, expiry) in self.read() {
                let file = file.to_string_lossy();
                if let Some(detail) = expiry_notice(&file, expiry, unix_now()) {
                    tracing::warn!(%file, detail, "certificate expires soon or has expired");
                }
            }
            tokio::time::sleep(CERTIFICATE_WARNING_INTERVAL).await;
        }
    }
}
