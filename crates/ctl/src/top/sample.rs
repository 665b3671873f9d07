//! Asks the members for their status, metrics and activity.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use castd_client::Rpc;
use castd_common::cli::Failure;
use castd_common::metrics::Metrics;
use castd_proto::castdpb::{ActivityRequest, ActivityResponse, Stored};
use castd_proto::etcdserverpb::{Member, MemberListRequest, StatusRequest, StatusResponse};
use futures_util::future::join_all;
use tonic::Code;

use super::super::Context;
use super::super::connect::{Connection, describe};

/// How long an update waits for a member, unless `--command-timeout` is given.
const MEMBER_TIMEOUT: Duration = Duration::from_secs(2);

/// The time between two counts of the stored bytes, and the limit of one. A count visits every
/// revision.
const STORED_INTERVAL: Duration = Duration::from_secs(30);

/// The end of the error with which a learner refuses a member list or a login.
pub(super) const FOR_VOTERS_ONLY: &str = "not supported for learner";

/// The methods that `top` calls.
pub(super) const OWN_METHODS: [&str; 3] = ["Activity", "MemberList", "Status"];

/// Why something could not be read.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum Unknown {
    #[error("the member has not started")]
    NotStarted,
    #[error("only castd reports this")]
    NotOffered,
    #[error("needs the role root")]
    NotRoot,
    #[error("no response in time")]
    Timeout,
    #[error("{0}")]
    Failed(String),
}

/// A member at one moment.
pub(super) struct Sample {
    pub(super) id: u64,
    pub(super) name: String,
    pub(super) endpoint: String,
    pub(super) taken: Instant,
    pub(super) status: Result<StatusResponse, Unknown>,
    pub(super) metrics: Result<Metrics, Unknown>,
    pub(super) activity: Result<ActivityResponse, Unknown>,
    /// From a linearizable request, in order. `None` for a learner, without a leader, and without permission.
    pub(super) member_ids: Option<Result<Vec<u64>, Unknown>>,
}

/// What one report is made of.
pub(super) struct Samples<'a> {
    pub(super) before: Vec<Sample>,
    pub(super) now: &'a [Sample],
    /// All members store the same keys, so one is asked.
    pub(super) stored: &'a Result<Vec<Stored>, Unknown>,
}

/// Takes samples at an interval.
pub(super) struct Sampler {
    context: Context,
    interval: Duration,
    members: Vec<Member>,
    /// The endpoints of the command line that lead to none of these members. Their id is 0, unless a
    /// separate store has the id of a member.
    strangers: Vec<Member>,
    /// By endpoint. Kept, because a new one logs in again.
    connections: HashMap<String, Result<Connection, Unknown>>,
    last: Vec<Sample>,
    stored: Result<Vec<Stored>, Unknown>,
    stored_at: Option<Instant>,
}

impl Sampler {
    /// Finds the members.
    pub(super) async fn start(mut context: Context, interval: Duration) -> Result<Self, Failure> {
        let members = match context.connection.request(MemberListRequest::default()).await {
            Ok(list) => list.members,
            // A learner does not list the members.
            Err(status) if status.message().ends_with(FOR_VOTERS_ONLY) => {
                context.servers.options.endpoints.iter().cloned().map(unnamed_member).collect()
            }
            Err(status) => return Err(Failure::new(1, describe(&status))),
        };
        if !context.has_timeout {
            context.connection.timeout = MEMBER_TIMEOUT;
        }
        let connections = HashMap::new();
        let last = Vec::new();
        let stored = Err(Unknown::NotOffered);
        let strangers = find_strangers(&context, &members).await;
        Ok(Self {
            context,
            interval,
            members,
            strangers,
            connections,
            last,
            stored,
            stored_at: None,
        })
    }

    /// Waits for the interval, and takes samples.
    pub(super) async fn next(&mut self) -> Samples<'_> {
        if self.last.is_empty() {
            self.last = self.sample_all().await;
        }
        let listing = self.context.connection.request(MemberListRequest::default());
        // Without a new list, the members stay the same.
        let (list, ()) = tokio::join!(listing, tokio::time::sleep(self.interval));
        // With separate stores, each list could come from another store.
        let is_one_store = self.strangers.iter().all(|stranger| stranger.id == 0);
        if is_one_store && let Ok(list) = list {
            self.members = list.members;
        }
        let now = self.sample_all().await;
        let before = std::mem::replace(&mut self.last, now);
        if self.stored_at.is_none_or(|at| at.elapsed() >= STORED_INTERVAL) {
            self.count_stored().await;
        }
        Samples { before, now: &self.last, stored: &self.stored }
    }

    async fn sample_all(&mut self) -> Vec<Sample> {
        let all = || self.members.iter().chain(&self.strangers);
        let servers = &self.context.servers;
        let timeout = self.context.connection.timeout;
        for endpoint in all().filter_map(|member| servers.urls_of(member).into_iter().next()) {
            self.connections.entry(endpoint).or_insert_with_key(|endpoint| {
                let connected = servers.connect_to(endpoint);
                let mut connection = connected.map_err(|failure| Unknown::Failed(failure.text))?;
                connection.timeout = timeout;
                Ok(connection)
            });
        }
        let mut samples = join_all(all().map(|member| self.sample(member))).await;
        // An endpoint that was down at the start may turn out to be a member.
        samples.retain(|sample| {
            let id = sample.status.as_ref().ok().and_then(|status| Some(status.header?.member_id));
            sample.id != 0 || self.members.iter().all(|member| Some(member.id) != id)
        });
        samples
    }

    async fn sample(&self, member: &Member) -> Sample {
        let urls = self.context.servers.urls_of(member);
        let endpoint = urls.into_iter().next().unwrap_or_default();
        let (status, mut activity) = tokio::join!(
            self.ask(&endpoint, StatusRequest {}),
            self.ask(&endpoint, ActivityRequest { metrics: true, stored: false })
        );
        // castd also sends its metrics over gRPC, as HTTP may have a port of its own.
        let metrics = match (&mut activity, &status) {
            (Ok(activity), _) => Ok(Metrics::parse(&std::mem::take(&mut activity.metrics))),
            (Err(_), Ok(_)) => self.read_metrics(&endpoint).await,
            (Err(_), Err(unknown)) => Err(unknown.clone()),
        };
        let id = member.id;
        let name = if member.name.is_empty() { format!("{id:x}") } else { member.name.clone() };
        let taken = Instant::now();
        let member_ids = match &status {
            Ok(status) if status.leader != 0 && !status.is_learner => {
                Some(self.member_ids(&endpoint).await)
            }
            _ => None,
        };
        let member_ids = member_ids.filter(|ids| *ids != Err(Unknown::NotRoot));
        Sample { id, name, endpoint, taken, status, metrics, activity, member_ids }
    }

    async fn member_ids(&self, endpoint: &str) -> Result<Vec<u64>, Unknown> {
        let list = self.ask(endpoint, MemberListRequest { linearizable: true }).await?;
        let mut ids: Vec<u64> = list.members.iter().map(|member| member.id).collect();
        ids.sort_unstable();
        Ok(ids)
    }

    async fn read_metrics(&self, endpoint: &str) -> Result<Metrics, Unknown> {
        let reading = self.context.servers.metrics(endpoint);
        let read = tokio::time::timeout(self.context.connection.timeout, reading).await;
        read.map_err(|_| Unknown::Timeout)?.map_err(|error| {
            Unknown::Failed(format!(
                "no /metrics at the client URL (--listen-client-http-urls?): {error}"
            ))
        })
    }

    async fn count_stored(&mut self) {
        let sample = self.last.iter().find(|sample| sample.activity.is_ok());
        let Some(Ok(connection)) = sample.and_then(|sample| self.connections.get(&sample.endpoint))
        else {
            let reason = self.last.iter().find_map(|sample| sample.activity.clone().err());
            self.stored = Err(reason.unwrap_or(Unknown::NotStarted));
            return;
        };
        let mut connection = connection.clone();
        connection.timeout = connection.timeout.max(STORED_INTERVAL);
        let counted = ask(&connection, ActivityRequest { metrics: false, stored: true }).await;
        self.stored = counted.map(|it| it.stored);
        self.stored_at = Some(Instant::now());
    }

    async fn ask<R: Rpc>(&self, endpoint: &str, request: R) -> Result<R::Response, Unknown> {
        match self.connections.get(endpoint) {
            Some(Ok(connection)) => ask(connection, request).await,
            Some(Err(reason)) => Err(reason.clone()),
            None => Err(Unknown::NotStarted),
        }
    }
}

async fn ask<R: Rpc>(connection: &Connection, request: R) -> Result<R::Response, Unknown> {
    let asking = tokio::time::timeout(connection.timeout, connection.client.call(request));
    asking.await.map_err(|_| Unknown::Timeout)?.map_err(|status| match status.code() {
        Code::Unimplemented => Unknown::NotOffered,
        Code::PermissionDenied => Unknown::NotRoot,
        _ => match castd_client::connect_error(&status) {
            Some(error) => Unknown::Failed(error.to_string()),
            None => Unknown::Failed(status.message().to_owned()),
        },
    })
}

/// Only one endpoint has listed the members. The others may belong to another cluster, or to none.
async fn find_strangers(context: &Context, members: &[Member]) -> Vec<Member> {
    let endpoints = &context.servers.options.endpoints;
    let is_listed = |it: &String| {
        members.iter().flat_map(|member| &member.client_urls).any(|url| url.ends_with(it))
    };
    let unlisted = endpoints.iter().filter(|it| endpoints.len() > 1 && !is_listed(it));
    let strangers = unlisted.map(async |endpoint| {
        let connection = context.servers.connect_to(endpoint).ok()?;
        let status = ask(&connection, StatusRequest {}).await;
        let id = status.ok().and_then(|status| Some(status.header?.member_id));
        let stranger = unnamed_member(endpoint.clone());
        let Some(listed) = members.iter().find(|member| Some(member.id) == id) else {
            return Some(stranger);
        };
        // Ids follow from the peer URLs, so members that began alone with the default URL have the
        // same id. Their names or client URLs tell them from another address of the listed member.
        let list = ask(&connection, MemberListRequest::default()).await.ok()?;
        let [own] = &list.members[..] else { return None };
        (own.id == listed.id && own != listed).then_some(Member { id: own.id, ..stranger })
    });
    join_all(strangers).await.into_iter().flatten().collect()
}

fn unnamed_member(endpoint: String) -> Member {
    Member { name: endpoint.clone(), client_urls: vec![endpoint], ..Member::default() }
}
