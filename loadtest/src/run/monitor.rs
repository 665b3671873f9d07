//! Observes the members: sets the write budget from their sizes, and samples their metrics.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

use castd_client::Client;
use castd_proto::etcdserverpb::{StatusRequest, StatusResponse};
use futures::future::{join_all, try_join_all};
use tokio::time::MissedTickBehavior;
use tonic::Code;

use super::Settings;
use super::admin::{self, Admin};
use super::scrape::{QUOTA, SIZE, Scrape};
use crate::driver::WriteBudget;
use crate::error::LoadError;
use crate::format::{megabytes, percent};
use crate::grpc::{CallError, Endpoint};
use crate::results::MemberReport;

/// The share of a quota that a run may fill. The rest is for other clients and the clean-up.
const QUOTA_SHARE: f64 = 0.8;
/// etcd's default.
const DEFAULT_QUOTA_BYTES: u64 = 2 << 30;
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
    last_response: Cell<Instant>,
}

#[derive(Debug)]
struct Member {
    client: Client,
    metrics: Endpoint,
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
    /// Fails if a member does not answer, or has no room for a run.
    pub(super) async fn new(admin: &Admin, settings: &Settings) -> Result<Self, LoadError> {
        let clients = admin.clients.iter().enumerate();
        let members =
            try_join_all(clients.map(|(index, client)| Member::new(client, index, settings)))
                .await?;
        let monitor = Self {
            members,
            budget: Arc::default(),
            generators: Cell::new(1),
            last_response: Cell::new(Instant::now()),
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
            if let Ok(status) = status(&member.client, &member.metrics).await {
                self.last_response.set(Instant::now());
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
        self.last_response.get().elapsed() > SILENCE_MAX
    }

    pub(super) fn take_reports(&self) -> Vec<MemberReport> {
        self.members.iter().map(|member| member.report.take()).collect()
    }
}

impl Member {
    async fn new(client: &Client, index: usize, settings: &Settings) -> Result<Self, LoadError> {
        let endpoint = &settings.endpoints[index];
        let metrics = settings.metrics_urls.get(index).unwrap_or(endpoint).clone();
        let endpoint = endpoint.to_string();
        let status = status(client, &metrics).await.map_err(|error| {
            LoadError::server(&endpoint, format!("cannot get the status: {error}"))
        })?;
        let scrape = Scrape::of(&metrics).await;
        // The status has a quota since etcd 3.6. A negative one is disabled.
        let stated = [
            Some(status.db_size_quota),
            scrape.as_ref().and_then(|it| Some(it.get(QUOTA)? as i64)),
        ];
        let stated = stated.into_iter().flatten().find(|quota| *quota != 0);
        let stated = stated.map(|quota| u64::try_from(quota).unwrap_or(u64::MAX));
        let known = stated.into_iter().chain(settings.quota_bytes).min();
        if scrape.is_none() {
            eprintln!("loadtest: {metrics} has no /metrics; see --metrics-urls");
        }
        if known.is_none() {
            eprintln!("loadtest: {endpoint} does not state its quota; assuming --quota 2GiB");
        }
        let quota_bytes = known.unwrap_or(DEFAULT_QUOTA_BYTES);
        let room_bytes = Cell::new(room(quota_bytes, &status));
        if room_bytes.get() == 0 {
            let (share, quota) = (percent(QUOTA_SHARE), megabytes(quota_bytes as f64));
            let problem = format!("the store already fills {share} of the quota of {quota}");
            return Err(LoadError::server(&endpoint, problem));
        }
        let report = MemberReport { endpoint, version: status.version, series: Vec::new() }.into();
        Ok(Self {
            client: client.clone(),
            metrics,
            quota_bytes,
            included_bytes: Cell::new(0),
            room_bytes,
            last_scrape: RefCell::default(),
            report,
        })
    }

    async fn sample(&self, begin: Instant) {
        let Some(now) = Scrape::of(&self.metrics).await else { return };
        let sample = self.last_scrape.take().map(|before| now.since(&before, begin));
        self.report.borrow_mut().series.extend(sample);
        self.last_scrape.replace(Some(now));
    }
}

/// Bytes that may still be written.
fn room(quota_bytes: u64, status: &StatusResponse) -> u64 {
    (quota_bytes as f64 * QUOTA_SHARE - status.db_size as f64).max(0.0) as u64 / AMPLIFICATION
}

/// The status of a member, or only its size if the user may not get the status.
async fn status(client: &Client, metrics: &Endpoint) -> Result<StatusResponse, CallError> {
    match admin::call(client, StatusRequest {}).await {
        Err(error) if error.has_code(Code::PermissionDenied) => {
            let size =
                Scrape::of(metrics).await.and_then(|scrape| scrape.get(SIZE)).ok_or(error)?;
            Ok(StatusResponse { db_size: size as i64, ..StatusResponse::default() })
        }
        result => result,
    }
}
