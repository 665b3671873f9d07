//! One member as a run sees it: the free part of each resource (its *room*), its samples, and its outages.

use std::cell::{Cell, RefCell};
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use castd_common::errln;
use castd_proto::etcdserverpb::{StatusRequest, StatusResponse};
use tonic::Code;

use super::metrics::{MetricsSource, Series};
use super::outages::OutageLog;
use super::resources::{Demand, Resource, burst_bytes, free_connections, free_memory, quota_room};
use super::sample::SIZE;
use super::{CALL_TIMEOUT, STALL_SECONDS_MIN};
use crate::client::{CallError, Endpoint, Scrape, Session};
use crate::error::LoadError;
use crate::load::driver::WriteBudget;
use crate::load::latency::Latencies;
use crate::report::{MemberReport, QuotaUse};

const QUOTA: &str = "etcd_server_quota_backend_bytes";
/// A little more than the interval of samples, which also refresh the rooms.
const SCRAPE_AGE_MAX: Duration = Duration::from_millis(1200);

/// What is left of a resource, in the unit of its account.
#[derive(Debug, Clone, Copy)]
pub(super) struct Room {
    /// The writes of this run that the member's figure includes.
    pub(super) included: u64,
    /// What all generators together may add.
    pub(super) left: u64,
}

#[derive(Debug)]
pub(super) struct Member {
    pub(super) endpoint: Endpoint,
    pub(super) session: Session,
    pub(super) outages: OutageLog,
    /// Without the resources that the member does not report.
    pub(super) rooms: RefCell<BTreeMap<Resource, Room>>,
    /// The connections that were free before the run.
    pub(super) free_connections: Option<u64>,
    /// The memory that was free before the run.
    pub(super) free_memory_bytes: Option<u64>,
    /// `None` if neither the status nor the metrics tell it.
    pub(super) id: Option<u64>,
    pub(super) series: Series,
    version: String,
    is_etcd: bool,
    cluster_size: usize,
    status_latencies: RefCell<Latencies>,
    /// `u64::MAX` if the quota is turned off.
    quota_bytes: Option<u64>,
    scraped: Cell<Instant>,
}

impl Member {
    /// `quota_bytes` is the value of `--quota`.
    pub(super) async fn connect(
        endpoint: &Endpoint,
        metrics: &Endpoint,
        quota_bytes: Option<u64>,
        cluster_size: usize,
    ) -> Result<Self, LoadError> {
        let session = Session::new(std::slice::from_ref(endpoint), 0, CALL_TIMEOUT);
        session.connect().await.map_err(LoadError::Connect)?;
        let asked = Instant::now();
        let mut latencies = Latencies::default();
        let status = status(&session, metrics).await.map_err(|error| {
            let problem = format!("cannot get the size of the store: {error}; see --metrics-urls");
            LoadError::server(&endpoint.to_string(), problem)
        })?;
        latencies.record(asked.elapsed());
        let source = MetricsSource::find(endpoint, metrics).await;
        let scrape = source.scrape().await;
        let scrape = scrape.as_ref();
        if scrape.is_none() {
            errln!("loadtest: {metrics} has no /metrics; see --metrics-urls");
        }
        // The status has a quota since etcd 3.6. A negative one is disabled.
        let stated =
            [Some(status.db_size_quota), scrape.and_then(|it| Some(it.get(QUOTA)? as i64))];
        let stated = stated.into_iter().flatten().find(|quota| *quota != 0);
        let stated = stated.map(|quota| u64::try_from(quota).unwrap_or(u64::MAX));
        let member = Self {
            endpoint: endpoint.clone(),
            session,
            outages: OutageLog::new(endpoint, &source, scrape),
            rooms: RefCell::default(),
            free_connections: scrape.and_then(free_connections),
            // The streams at a proxy take none of the member's memory.
            free_memory_bytes: if source.is_proxy() { None } else { scrape.and_then(free_memory) },
            id: status.header.map(|header| header.member_id).or_else(|| scrape?.member_id()),
            series: Series::new(endpoint, source, scrape),
            version: status.version.clone(),
            is_etcd: scrape.and_then(Scrape::program).as_deref() == Some("etcd"),
            cluster_size,
            status_latencies: latencies.into(),
            quota_bytes: stated.into_iter().chain(quota_bytes).min(),
            scraped: Cell::new(Instant::now()),
        };
        member.set_size(status.db_size, 0);
        scrape.inspect(|scrape| member.set_rooms(scrape, [0; 4]));
        Ok(member)
    }

    /// The resources that the member does not report. Only castd has a limit for keys.
    pub(super) fn unseen(&self) -> Vec<Resource> {
        let all = [Resource::Quota].into_iter().chain(Resource::IN_METRICS);
        let all = all.filter(|it| !self.is_etcd || *it != Resource::KeyMemory);
        all.filter(|it| !self.rooms.borrow().contains_key(it)).collect()
    }

    /// A resource that cannot hold the keys that the jobs put before their start.
    pub(super) fn too_small_for(&self, demands: &[Demand]) -> Option<Resource> {
        let needed = |resource: Resource| -> f64 {
            demands.iter().map(|demand| resource.room_for_prefill(demand, self.cluster_size)).sum()
        };
        let rooms = self.rooms.borrow();
        rooms.keys().copied().find(|resource| needed(*resource) > rooms[resource].left as f64)
    }

    /// Waits until the member tells its size, which includes this many bytes of the run.
    pub(super) async fn poll_size(&self, included_bytes: u64) -> Option<i64> {
        let Self { session, outages, .. } = self;
        let metrics = &self.series.source.address;
        let (status, took) =
            outages.ask(session.is_connected(), async || status(session, metrics).await).await;
        took.inspect(|took| self.status_latencies.borrow_mut().record(*took));
        let size_bytes = status.ok()?.db_size;
        self.set_size(size_bytes, included_bytes);
        Some(size_bytes)
    }

    /// Reads the metrics if they are old, or if the run has since used an eighth of a room.
    pub(super) async fn poll_metrics(&self, budget: &WriteBudget) {
        let is_scarce = |resource: &Resource| {
            let written = resource.account(budget).answered();
            self.rooms.borrow().get(resource).is_some_and(|it| written - it.included > it.left / 8)
        };
        if self.scraped.get().elapsed() > SCRAPE_AGE_MAX
            || Resource::IN_METRICS.iter().any(is_scarce)
        {
            self.scrape(budget).await;
        }
    }

    pub(super) async fn sample(&self, begin: Instant, budget: &WriteBudget) {
        self.series.add(self.scrape(budget).await, begin);
    }

    /// The total of bytes that a single command may have written, until the next size arrives.
    pub(super) fn burst_limit_bytes(&self) -> Option<u64> {
        let room = *self.rooms.borrow().get(&Resource::Quota)?;
        Some(room.included.saturating_add(burst_bytes(self.quota_bytes?, room.left)))
    }

    pub(super) fn is_answering(&self) -> bool {
        self.outages.silence().as_secs_f64() < STALL_SECONDS_MIN
    }

    /// `None` if the member has no quota, or does not answer.
    pub(super) async fn quota_use(&self) -> Option<QuotaUse> {
        let quota_bytes = self.quota_bytes.filter(|quota| *quota < u64::MAX)?;
        let size_bytes =
            status(&self.session, &self.series.source.address).await.ok()?.db_size as u64;
        Some(QuotaUse { size_bytes, quota_bytes })
    }

    pub(super) fn report(&self) -> MemberReport {
        let latencies = self.status_latencies.borrow();
        let round_trip_ms = latencies.quantile_ms(0.0);
        let status_latency = latencies.summary();
        MemberReport {
            round_trip_ms,
            status_latency,
            version: self.version.clone(),
            ..self.series.report()
        }
    }

    async fn scrape(&self, budget: &WriteBudget) -> Option<Scrape> {
        self.scraped.set(Instant::now());
        let included = Resource::IN_METRICS.map(|resource| resource.account(budget).answered());
        self.series.source.scrape().await.inspect(|scrape| self.set_rooms(scrape, included))
    }

    pub(super) fn set_size(&self, size_bytes: i64, included: u64) {
        let left = self.quota_bytes.map(|quota| quota_room(quota, size_bytes));
        self.rooms.borrow_mut().extend(left.map(|left| (Resource::Quota, Room { included, left })));
    }

    fn set_rooms(&self, scrape: &Scrape, included: [u64; 4]) {
        for (resource, included) in Resource::IN_METRICS.into_iter().zip(included) {
            let left = resource.room(scrape, self.cluster_size);
            self.rooms.borrow_mut().extend(left.map(|left| (resource, Room { included, left })));
        }
    }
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
