//! Observes the members: sets the write budget from their sizes, samples their metrics, and logs their outages.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

use castd_proto::etcdserverpb::{StatusRequest, StatusResponse};
use futures::future::{join_all, try_join_all};
use tokio::time::MissedTickBehavior;
use tonic::Code;

use super::outages::{CPU_TIME, OutageLog};
use super::{CALL_TIMEOUT, Settings};
use crate::client::{CallError, Endpoint, Scrape, Session};
use crate::error::LoadError;
use crate::format::{megabytes, percent};
use crate::load::driver::WriteBudget;
use crate::load::latency::Latencies;
use crate::report::{MemberReport, MemberSample, Outage};

/// The share of a quota that a run may fill. The rest is for other clients and the clean-up.
const QUOTA_SHARE: f64 = 0.8;
const SIZE: &str = "etcd_mvcc_db_total_size_in_bytes";
const QUOTA: &str = "etcd_server_quota_backend_bytes";
/// Growth of a store for each byte written: pages may be half empty.
const AMPLIFICATION: u64 = 2;
const SIZE_INTERVAL: Duration = Duration::from_millis(200);
/// Polls until a write is certain to be part of the size: stores commit in batches.
const SIZE_LAG_POLLS: usize = 3;
const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);
/// A run stops if no member has answered for this long.
const SILENCE_MAX: Duration = Duration::from_secs(15);

#[derive(Debug)]
pub(super) struct Monitor {
    members: Vec<Member>,
    pub(super) budget: Arc<WriteBudget>,
    /// Number of runs that share the room below the quota.
    generators: Cell<u64>,
}

#[derive(Debug)]
struct Member {
    session: Session,
    metrics: Endpoint,
    outages: OutageLog,
    status_latencies: RefCell<Latencies>,
    /// `u64::MAX` without a quota.
    quota_bytes: u64,
    /// How many of the bytes that this run wrote count as part of the last reported database size.
    included_bytes: Cell<u64>,
    /// Bytes that all generators together may add to that size.
    room_bytes: Cell<u64>,
    last_scrape: RefCell<Option<Scrape>>,
    report: RefCell<MemberReport>,
}

impl Monitor {
    /// Fails if the size or the quota of a member is unknown, or if it has no room for a run.
    pub(super) async fn new(
        endpoints: &[Endpoint],
        settings: &Settings,
    ) -> Result<Self, LoadError> {
        let members = endpoints.iter().enumerate().map(|(index, endpoint)| {
            Member::new(
                endpoint,
                settings.metrics_urls.get(index).unwrap_or(endpoint),
                settings.quota_bytes,
            )
        });
        let monitor = Self {
            members: try_join_all(members).await?,
            budget: Arc::default(),
            generators: Cell::new(1),
        };
        monitor.update_budget();
        Ok(monitor)
    }

    /// Keeps the budget up to date. Never returns.
    pub(super) async fn guard(&self) {
        join_all(self.members.iter().map(|member| self.guard_member(member))).await;
    }

    async fn guard_member(&self, member: &Member) {
        let mut written = VecDeque::from([0; SIZE_LAG_POLLS]);
        loop {
            tokio::time::sleep(SIZE_INTERVAL).await;
            written.push_back(self.budget.answered_bytes());
            let included_bytes = written.pop_front().unwrap_or_default();
            let Member { session, metrics, outages, .. } = member;
            let (status, took) =
                outages.ask(session.is_connected(), async || status(session, metrics).await).await;
            took.inspect(|took| member.status_latencies.borrow_mut().record(*took));
            if let Ok(status) = status {
                member.included_bytes.set(included_bytes);
                member.room_bytes.set(room(member.quota_bytes, &status));
                self.update_budget();
            }
        }
    }

    /// Leaves an equal part of the room below the quota to each generator.
    pub(super) fn share_room(&self, generators: u64) {
        self.generators.set(generators.max(1));
        self.update_budget();
    }

    fn update_budget(&self) {
        let allowed = self.members.iter().map(|member| {
            member.included_bytes.get() + member.room_bytes.get() / self.generators.get()
        });
        self.budget.allow(allowed.min().unwrap_or_default());
    }

    /// Samples the metrics each second, except shortly before `end`. Never returns.
    pub(super) async fn sample(&self, begin: Instant, end: Instant) {
        let members = self.members.iter().map(|member| async move {
            let mut ticks = tokio::time::interval_at(begin.into(), SAMPLE_INTERVAL);
            ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
            loop {
                if ticks.tick().await.into_std() + SAMPLE_INTERVAL / 2 < end {
                    member.sample(begin).await;
                }
            }
        });
        join_all(members).await;
    }

    pub(super) async fn sample_once(&self, begin: Instant) {
        join_all(self.members.iter().map(|member| member.sample(begin))).await;
    }

    pub(super) fn is_cluster_silent(&self) -> bool {
        self.members.iter().all(|member| member.outages.silence() > SILENCE_MAX)
    }

    pub(super) fn stalled_member(&self) -> Option<&Endpoint> {
        self.members.iter().find_map(|member| member.outages.stalled())
    }

    pub(super) fn take_reports(&self) -> Vec<MemberReport> {
        let report = |member: &Member| {
            let latencies = member.status_latencies.borrow();
            let (round_trip_ms, status_latency) = (latencies.quantile_ms(0.0), latencies.summary());
            MemberReport { round_trip_ms, status_latency, ..member.report.take() }
        };
        self.members.iter().map(report).collect()
    }

    /// Their times count from `begin`.
    pub(super) fn outages(&self, begin: Instant) -> impl Iterator<Item = Outage> {
        self.members.iter().flat_map(move |member| member.outages.outages(begin))
    }
}

impl Member {
    async fn new(
        endpoint: &Endpoint,
        metrics: &Endpoint,
        quota_bytes: Option<u64>,
    ) -> Result<Self, LoadError> {
        let session = Session::new(std::slice::from_ref(endpoint), 0, CALL_TIMEOUT);
        let refused = |problem: &str| LoadError::server(&endpoint.to_string(), problem);
        let unknown = |error| {
            refused(&format!("cannot get the size of the store: {error}; see --metrics-urls"))
        };
        session.connect().await.map_err(LoadError::Connect)?;
        let (asked, mut latencies) = (Instant::now(), Latencies::default());
        let status = status(&session, metrics).await.map_err(unknown)?;
        latencies.record(asked.elapsed());
        let scrape = Scrape::of(metrics).await;
        // The status has a quota since etcd 3.6. A negative one is disabled.
        let stated = [
            Some(status.db_size_quota),
            scrape.as_ref().and_then(|it| Some(it.get(QUOTA)? as i64)),
        ];
        let stated = stated.into_iter().flatten().find(|quota| *quota != 0);
        let stated = stated.map(|quota| u64::try_from(quota).unwrap_or(u64::MAX));
        let known = stated.into_iter().chain(quota_bytes).min();
        if scrape.is_none() {
            eprintln!("loadtest: {metrics} has no /metrics; see --metrics-urls");
        }
        let quota_bytes = known.ok_or_else(|| {
            refused(
                "does not state its quota, and a run could fill it: give --quota the member's \
                 --quota-backend-bytes (2GiB by default), or see --metrics-urls",
            )
        })?;
        let room_bytes = Cell::new(room(quota_bytes, &status));
        if room_bytes.get() == 0 {
            let (share, quota) = (percent(QUOTA_SHARE), megabytes(quota_bytes as f64));
            let problem = format!("the store already fills {share} of the quota of {quota}");
            return Err(refused(&problem));
        }
        let report = MemberReport {
            endpoint: endpoint.to_string(),
            version: status.version,
            ..MemberReport::default()
        }
        .into();
        Ok(Self {
            session,
            metrics: metrics.clone(),
            outages: OutageLog::new(endpoint, metrics, scrape.as_ref()),
            status_latencies: latencies.into(),
            quota_bytes,
            included_bytes: Cell::new(0),
            room_bytes,
            last_scrape: RefCell::default(),
            report,
        })
    }

    async fn sample(&self, begin: Instant) {
        let Some(now) = Scrape::of(&self.metrics).await else { return };
        let sample = self.last_scrape.take().map(|before| sample(&before, &now, begin));
        self.report.borrow_mut().series.extend(sample);
        self.last_scrape.replace(Some(now));
    }
}

/// What happened between two scrapes. Its time counts from `begin`.
fn sample(before: &Scrape, now: &Scrape, begin: Instant) -> MemberSample {
    let growth = |name| now.growth_since(before, name);
    let fsyncs = growth("etcd_disk_wal_fsync_duration_seconds_count").filter(|it| *it > 0.0);
    let fsync_seconds = growth("etcd_disk_wal_fsync_duration_seconds_sum");
    MemberSample {
        second: (now.time - begin).as_secs_f64(),
        cpu_cores: now.rate_since(before, CPU_TIME),
        memory_bytes: now.get("process_resident_memory_bytes"),
        fsync_mean_ms: fsync_seconds.zip(fsyncs).map(|(sum, count)| sum / count * 1e3),
        size_bytes: now.get(SIZE),
        elections: growth("etcd_server_leader_changes_seen_total"),
    }
}

/// Bytes that may still be written.
fn room(quota_bytes: u64, status: &StatusResponse) -> u64 {
    (quota_bytes as f64 * QUOTA_SHARE - status.db_size as f64).max(0.0) as u64 / AMPLIFICATION
}

/// The status of a member, or only its size if the user may not get the status.
async fn status(session: &Session, metrics: &Endpoint) -> Result<StatusResponse, CallError> {
    match session.call(&StatusRequest {}).await {
        Err(error) if error.has_code(Code::PermissionDenied) => {
            let size =
                Scrape::of(metrics).await.and_then(|scrape| scrape.get(SIZE)).ok_or(error)?;
            Ok(StatusResponse { db_size: size as i64, ..StatusResponse::default() })
        }
        result => result,
    }
}
