//! Observes all members of the cluster, and sets the write budget from the room that they have.

use std::cell::{Cell, RefCell};
use std::collections::VecDeque;
use std::sync::Arc;
use std::time::{Duration, Instant};

use castd_proto::etcdserverpb::{self, MemberListRequest};
use futures_util::future::{join_all, try_join_all};
use tokio::time::{MissedTickBehavior, sleep, timeout};

use super::member::Member;
use super::metrics::Series;
use super::resources::{Demand, Resource};
use super::{CALL_TIMEOUT, Settings};
use crate::client::{Endpoint, Scrape, Session};
use crate::error::LoadError;
use crate::format::{count, megabytes};
use crate::load::driver::{Account, WriteBudget};
use crate::report::{MemberReport, Outage, OutageKind, QuotaUse};

const POLL_INTERVAL: Duration = Duration::from_millis(200);
/// Polls until a write is certain to be part of the size: stores commit in batches.
const SIZE_LAG_POLLS: usize = 3;
const SAMPLE_INTERVAL: Duration = Duration::from_secs(1);
/// A run stops if no member has answered for this long.
const SILENCE_MAX: Duration = Duration::from_secs(15);
/// The time to reach a member at a URL from the member list.
const SEARCH_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Debug)]
pub(super) struct Monitor {
    /// The members in `--endpoints`.
    members: Vec<Member>,
    /// The other members. They get no calls, but store all writes.
    others: Vec<Member>,
    /// The members behind the endpoints, as `--metrics-urls` names them.
    backends: Vec<Series>,
    /// A sentence for each member that is not guarded, or only in part.
    pub(super) unseen: Vec<String>,
    pub(super) budget: Arc<WriteBudget>,
    demands: Vec<Demand>,
    /// Whether unknown generators may write to the cluster too.
    limits_bursts: bool,
    /// Number of runs that share the room.
    generators: Cell<u64>,
    /// The resource that limits each account of the budget, and its member.
    scarcest: RefCell<Vec<(Resource, String)>>,
}

impl Monitor {
    /// Fails if the size or the quota of an endpoint is unknown, or if any member has no room for a run.
    pub(super) async fn new(
        endpoints: &[Endpoint],
        settings: &Settings,
    ) -> Result<Self, LoadError> {
        let mut monitor = Self::connect(endpoints, settings).await?;
        let unseen = monitor.all().filter_map(|member| describe_unseen(member, &member.unseen()));
        monitor.unseen.extend(Vec::from_iter(unseen));
        monitor.with_first_budget()
    }

    /// As [`Monitor::new`], but only the quota limits the budget.
    pub(super) async fn of_quota(settings: &Settings) -> Result<Self, LoadError> {
        let mut monitor = Self::connect(&settings.endpoints, settings).await?;
        monitor.limits_bursts = true;
        for member in monitor.all() {
            member.rooms.borrow_mut().retain(|resource, _| *resource == Resource::Quota);
        }
        let without_quota = monitor.all().filter(|member| member.rooms.borrow().is_empty());
        let unseen = without_quota.filter_map(|member| describe_unseen(member, &[Resource::Quota]));
        monitor.unseen.extend(Vec::from_iter(unseen));
        monitor.with_first_budget()
    }

    fn with_first_budget(self) -> Result<Self, LoadError> {
        self.check_room()?;
        self.update_budget();
        Ok(self)
    }

    async fn connect(endpoints: &[Endpoint], settings: &Settings) -> Result<Self, LoadError> {
        let mut unseen = Vec::new();
        let list =
            Session::new(endpoints, 0, CALL_TIMEOUT).call_any(&MemberListRequest::default()).await;
        let mut listed = list.map(|list| list.members).unwrap_or_else(|error| {
            unseen.push(format!(
                "Not guarded: members outside --endpoints, which cannot be listed: {error}."
            ));
            Vec::new()
        });
        let size = listed.len().max(endpoints.len());
        let members = try_join_all(endpoints.iter().enumerate().map(async |(index, endpoint)| {
            let metrics = metrics_of(endpoints, index, &settings.metrics_urls).await;
            Member::connect(endpoint, metrics, settings.quota_bytes, size).await
        }))
        .await?;
        let backends = find_backends(&members, &settings.metrics_urls).await;
        // A gRPC proxy lists itself, without an id.
        if listed.iter().any(|it| it.id == 0) {
            let text = match settings.quota_bytes {
                Some(_) => "Not guarded: the disks and the memory of the members behind the proxy.",
                None => {
                    "Not guarded: the members behind the proxy. Give --quota the lowest of their quotas."
                }
            };
            unseen.push(text.into());
            listed.clear();
        }
        listed.retain(|other| members.iter().all(|member| member.id != Some(other.id)));
        let others =
            join_all(listed.iter().map(|it| find(it, &endpoints[0], settings, size))).await;
        for (listed, _) in listed.iter().zip(&others).filter(|(_, found)| found.is_none()) {
            let etcdserverpb::Member { name, client_urls, .. } = listed;
            unseen.push(format!(
                "Not guarded: member {name:?}, which does not answer at {client_urls:?}."
            ));
        }
        let others: Vec<Member> = others.into_iter().flatten().collect();
        Ok(Self {
            members,
            others,
            backends,
            unseen,
            budget: Arc::default(),
            demands: Vec::new(),
            limits_bursts: false,
            generators: Cell::new(1),
            scarcest: RefCell::default(),
        })
    }

    pub(super) fn all(&self) -> impl Iterator<Item = &Member> {
        self.members.iter().chain(&self.others)
    }

    fn check_room(&self) -> Result<(), LoadError> {
        if let Some(member) = self.members.iter().find(|it| it.unseen().contains(&Resource::Quota))
        {
            let problem = "does not state its quota, and a run could fill it: give --quota the member's \
                           --quota-backend-bytes (2GiB by default), or see --metrics-urls";
            return Err(LoadError::server(&member.endpoint.to_string(), problem));
        }
        for member in self.all() {
            if let Some((resource, _)) =
                member.rooms.borrow().iter().find(|(_, room)| room.left == 0)
            {
                let problem = format!(
                    "too little of its {} is left for a run; a compaction and `etcdctl defrag` may free some",
                    resource.name()
                );
                return Err(LoadError::server(&member.endpoint.to_string(), problem));
            }
        }
        Ok(())
    }

    /// Fails unless the endpoints can meet the demands of all jobs, and still serve other clients.
    pub(super) fn admit(&mut self, demands: Vec<Demand>) -> Result<(), LoadError> {
        let each = |of: fn(&Demand) -> u64| {
            demands.iter().map(of).fold(0, u64::saturating_add).div_ceil(self.members.len() as u64)
        };
        for member in &self.members {
            let needs = [
                ("connections", each(|it| it.connections), member.free_connections),
                (
                    "bytes of memory for its streams",
                    each(Demand::memory_bytes),
                    member.free_memory_bytes,
                ),
            ];
            for (name, needed, free) in needs {
                if let Some(free) = free.filter(|free| *free <= needed) {
                    let needed = count(needed);
                    let free = count(free);
                    let problem = format!(
                        "the run needs {needed} {name}, and the member's limits leave room for {free}"
                    );
                    return Err(LoadError::server(&member.endpoint.to_string(), problem));
                }
            }
        }
        self.demands = demands;
        self.check_prefill()
    }

    fn check_prefill(&self) -> Result<(), LoadError> {
        for member in self.all() {
            let Some(resource) = member.too_small_for(&self.demands) else { continue };
            let bytes =
                self.demands.iter().map(|it| it.prefill_puts as f64 * it.put_bytes as f64).sum();
            let problem = format!(
                "the {} of keys that the run puts first do not fit into its {}: use a smaller --scale, or --max-data",
                megabytes(bytes),
                resource.name()
            );
            return Err(LoadError::server(&member.endpoint.to_string(), problem));
        }
        Ok(())
    }

    /// The part of a resource's room that deleting the keys of the run takes.
    fn clean_up_cost(&self, resource: Resource) -> u64 {
        let keys = self.demands.iter().map(|it| it.keys).fold(0, u64::saturating_add);
        let each = self.demands.iter().map(|it| it.tombstone_bytes).max().unwrap_or(0);
        let is_storage = matches!(resource, Resource::Quota | Resource::Disk);
        if is_storage { keys.min(self.budget.changes.answered()) * each } else { 0 }
    }

    /// Keeps the budget up to date. Never returns.
    pub(super) async fn guard(&self) {
        let metrics = join_all(self.all().map(|member| self.guard_metrics(member)));
        tokio::join!(self.guard_sizes(), metrics);
    }

    /// As [`Monitor::guard`], for the quota alone.
    pub(super) async fn guard_sizes(&self) {
        let sizes = join_all(self.all().map(|member| self.guard_size(member)));
        // A poll does not end while its member is silent.
        let silences = async {
            loop {
                sleep(POLL_INTERVAL).await;
                self.update_budget();
            }
        };
        tokio::join!(sizes, silences);
    }

    async fn guard_size(&self, member: &Member) {
        let mut written = VecDeque::from([0; SIZE_LAG_POLLS]);
        loop {
            sleep(POLL_INTERVAL).await;
            written.push_back(self.budget.bytes.answered());
            let included_bytes = written.pop_front().unwrap_or_default();
            if let Some(size_bytes) = member.poll_size(included_bytes).await {
                // A member that is down will have about this size when it has caught up.
                for silent in self.all().filter(|it| !it.is_answering()) {
                    silent.set_size(size_bytes, included_bytes);
                }
            }
            self.update_budget();
        }
    }

    async fn guard_metrics(&self, member: &Member) {
        loop {
            sleep(POLL_INTERVAL / 2).await;
            member.poll_metrics(&self.budget).await;
            self.update_budget();
        }
    }

    /// Leaves an equal part of the room to each generator.
    pub(super) fn share_room(&self, generators: u64) {
        self.generators.set(generators.max(1));
        self.update_budget();
    }

    fn update_budget(&self) {
        if self.limits_bursts {
            let limit = self
                .all()
                .filter(|it| it.is_answering())
                .filter_map(Member::burst_limit_bytes)
                .min();
            // Without any size, one call at a time goes on, so that the report shows the outage.
            self.budget.pause_beyond(limit.unwrap_or_else(|| self.budget.bytes.answered()));
        }
        if !self.budget.is_exhausted() {
            let accounts = [&self.budget.bytes, &self.budget.changes];
            self.scarcest
                .replace(accounts.into_iter().filter_map(|it| self.update_account(it)).collect());
        }
    }

    /// Returns the resource that limits the account, and its member.
    fn update_account(&self, account: &Account) -> Option<(Resource, String)> {
        let mut allowed = u64::MAX;
        let mut scarcest = None;
        for member in self.all() {
            for (resource, room) in &*member.rooms.borrow() {
                let total = room.included.saturating_add(room.left / self.generators.get());
                let total = total.saturating_sub(self.clean_up_cost(*resource));
                if total < allowed && std::ptr::eq(resource.account(&self.budget), account) {
                    allowed = total;
                    scarcest = Some((*resource, member.endpoint.to_string()));
                }
            }
        }
        account.allow(allowed);
        scarcest
    }

    /// The resource that has ended the budget, and its member.
    pub(super) fn exhausted(&self) -> Option<(Resource, String)> {
        self.scarcest
            .borrow()
            .iter()
            .find(|(it, _)| it.account(&self.budget).is_exhausted())
            .cloned()
    }

    /// Samples the metrics each second, except shortly before `end`. Never returns.
    pub(super) async fn sample(&self, begin: Instant, end: Instant) {
        let members = self.members.iter().map(|member| {
            each_second(begin, end, async move || member.sample(begin, &self.budget).await)
        });
        let backends = self
            .backends
            .iter()
            .map(|series| each_second(begin, end, async move || series.sample(begin).await));
        tokio::join!(join_all(members), join_all(backends));
    }

    pub(super) async fn sample_once(&self, begin: Instant) {
        let members = self.members.iter().map(|member| member.sample(begin, &self.budget));
        let backends = self.backends.iter().map(|series| series.sample(begin));
        tokio::join!(join_all(members), join_all(backends));
    }

    pub(super) fn is_cluster_silent(&self) -> bool {
        self.members.iter().all(|member| member.outages.silence() > SILENCE_MAX)
    }

    /// Waits until the stalled members answer. Returns a member that is still stalled after `patience`.
    pub(super) async fn wait_for_stalled(&self, patience: Duration) -> Option<&Endpoint> {
        let stalled = self.members.iter().filter(|member| member.outages.stalled().is_some());
        let waits = stalled.map(async |member| {
            let answer = timeout(patience, member.poll_size(self.budget.bytes.answered())).await;
            answer.is_err().then_some(&member.endpoint)
        });
        join_all(waits).await.into_iter().flatten().next()
    }

    /// The highest use of a quota among the members.
    pub(super) async fn quota_use(&self) -> Option<QuotaUse> {
        let uses = join_all(self.all().filter(|it| it.is_answering()).map(Member::quota_use)).await;
        uses.into_iter().flatten().max_by(|one, other| one.share().total_cmp(&other.share()))
    }

    /// A sentence for the report, if the cluster has members outside `--endpoints`.
    pub(super) fn idle_members_note(&self) -> Option<String> {
        let others = Vec::from_iter(self.others.iter().map(|member| member.endpoint.to_string()));
        (!others.is_empty()).then(|| {
            format!(
                "Not in --endpoints, and so without clients unless a balancer leads to them: {}.",
                others.join(", ")
            )
        })
    }

    pub(super) fn reports(&self) -> Vec<MemberReport> {
        self.members
            .iter()
            .map(Member::report)
            .chain(self.backends.iter().map(Series::report))
            .collect()
    }

    /// The outages of all members, with times that count from `begin`.
    pub(super) fn outages(&self, begin: Instant) -> impl Iterator<Item = Outage> {
        let outages = move |member: &Member| member.outages.outages(begin);
        // No call waits for a link to another member.
        let has_ended = |it: &Outage| matches!(it.kind, OutageKind::Down | OutageKind::Restart);
        self.members
            .iter()
            .flat_map(outages)
            .chain(self.others.iter().flat_map(outages).filter(has_ended))
    }
}

/// Calls `sample` each second, except shortly before `end`. Never returns.
async fn each_second(begin: Instant, end: Instant, sample: impl AsyncFn()) {
    let mut ticks = tokio::time::interval_at(begin.into(), SAMPLE_INTERVAL);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Skip);
    loop {
        if ticks.tick().await.into_std() + SAMPLE_INTERVAL / 2 < end {
            sample().await;
        }
    }
}

/// The address of the metrics for endpoint number `index`.
async fn metrics_of<'a>(
    endpoints: &'a [Endpoint],
    index: usize,
    urls: &'a [Endpoint],
) -> &'a Endpoint {
    let endpoint = &endpoints[index];
    if urls.len() == endpoints.len() {
        &urls[index]
    } else if urls.is_empty() || Scrape::of(endpoint).await.is_some() {
        endpoint
    } else {
        &urls[0]
    }
}

/// The rows for the URLs of `--metrics-urls` that are not the own metrics of an endpoint.
async fn find_backends(members: &[Member], urls: &[Endpoint]) -> Vec<Series> {
    let is_paired = urls.len() == members.len();
    let mut backends = Vec::new();
    for (index, url) in urls.iter().enumerate() {
        let is_endpoint =
            members.iter().any(|member| member.endpoint.authority() == url.authority());
        let is_own = is_paired
            && (!members[index].series.source.is_proxy() || Scrape::of_proxy(url).await.is_some());
        if !is_endpoint && !is_own {
            backends.push(Series::of_url(url).await);
        }
    }
    backends
}

/// Connects to a listed member. Its URL may lead elsewhere from here, as `localhost` does.
async fn find(
    listed: &etcdserverpb::Member,
    known: &Endpoint,
    settings: &Settings,
    size: usize,
) -> Option<Member> {
    let attempts = listed.client_urls.iter().map(async |url| {
        let endpoint = known.other_member(url)?;
        let connecting = Member::connect(&endpoint, &endpoint, settings.quota_bytes, size);
        timeout(SEARCH_TIMEOUT, connecting).await.ok()?.ok()
    });
    join_all(attempts).await.into_iter().flatten().find(|member| member.id == Some(listed.id))
}

fn describe_unseen(member: &Member, unseen: &[Resource]) -> Option<String> {
    let names: Vec<&str> = unseen.iter().map(|resource| resource.name()).collect();
    (!names.is_empty()).then(|| {
        format!("Not guarded, as {} does not report it: {}.", member.endpoint, names.join(", "))
    })
}
