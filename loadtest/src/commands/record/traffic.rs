//! The load of a cluster, as the metrics of its members show it.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use castd_proto::etcdserverpb::MemberListRequest;
use futures_util::future::join_all;
use tonic::Code;

use crate::client::{Endpoint, Scrape, Session};
use crate::error::LoadError;
use crate::interrupt;
use crate::runtime::until;

/// The numbers of keys and watchers are the medians of this many readings after the first.
const READINGS: u32 = 5;
/// Each address is asked this often, because a balancer leads the requests to different members.
const SEARCHES: usize = 8;
const STARTED: &str = "grpc_server_started_total";
const SENT: &str = "grpc_server_msg_sent_total";
const KEEP_ALIVE: &str = "LeaseKeepAlive";
const CONNECTIONS: &str = "castd_client_connections";
/// About as many open files has an etcd without clients.
const ETCD_OWN_FILES: f64 = 14.0;
const ETCD_FILES_PER_PEER: f64 = 8.0;
/// About what a store needs for each key, besides the key and its value.
pub(super) const RECORD_OVERHEAD_BYTES: f64 = 64.0;

/// The load of all members together. Calls, events, and bytes that are sent or put are rates a second.
#[derive(Debug, Clone, Default)]
pub(super) struct Traffic {
    pub(super) members: usize,
    pub(super) seconds: f64,
    /// The calls a second of each gRPC method.
    pub(super) calls: BTreeMap<String, f64>,
    pub(super) events: f64,
    /// The bytes of all responses and events.
    pub(super) sent_bytes: f64,
    /// The keys that were put, also in transactions.
    pub(super) put_keys: f64,
    /// The bytes of those keys and their values.
    pub(super) put_bytes: f64,
    /// Also those of transactions and expired leases. The deletion of a range counts once.
    pub(super) deletions: f64,
    /// The size of the store, with its history.
    pub(super) used_bytes: f64,
    pub(super) keys: f64,
    pub(super) leases: f64,
    pub(super) watchers: f64,
    pub(super) streams: f64,
    /// The connections of clients. For etcd this is an estimate from its open files.
    pub(super) connections: f64,
}

/// The address of each member's metrics, by its id. Adds a gap for each member without one.
pub(super) async fn find_members(
    session: &Session,
    endpoints: &[Endpoint],
    metrics_urls: &[Endpoint],
    gaps: &mut Vec<String>,
) -> Result<BTreeMap<u64, Endpoint>, LoadError> {
    let listed = session.call_any(&MemberListRequest::default()).await.map(|list| list.members);
    // The password is wrong.
    if let Err(error) = &listed
        && error.has_code(Code::InvalidArgument)
    {
        return Err(LoadError::Connect(error.clone()));
    }
    let mut listed = listed
        .inspect_err(|error| gaps.push(format!("Other members, which cannot be listed ({error}).")))
        .unwrap_or_default();
    // A gRPC proxy lists itself, without an id.
    if listed.iter().any(|member| member.id == 0) {
        gaps.push("Further members behind the proxy. Name them in --metrics-urls.".into());
        gaps.push("The watchers that share a watch at the proxy.".into());
        listed.clear();
    }
    let own_urls = listed.iter().flat_map(|member| &member.client_urls);
    let mut addresses = metrics_urls.to_vec();
    addresses.extend(own_urls.filter_map(|url| endpoints[0].other_member(url)));
    addresses.extend_from_slice(endpoints);
    let searches = addresses.iter().map(async |address| {
        let mut ids = Vec::new();
        while ids.len() < SEARCHES
            && let Some(scrape) = Scrape::of(address).await
        {
            ids.extend(scrape.member_id());
        }
        ids
    });
    let mut members = BTreeMap::new();
    for (address, ids) in addresses.iter().zip(join_all(searches).await) {
        // An advertised URL, such as one with `localhost`, may lead to another cluster.
        for id in
            ids.into_iter().filter(|id| listed.is_empty() || listed.iter().any(|it| it.id == *id))
        {
            members.entry(id).or_insert_with(|| address.clone());
        }
    }
    if members.is_empty() {
        session.connect().await.map_err(LoadError::Connect)?;
        return Err(LoadError::server(
            &endpoints[0].to_string(),
            "found no /metrics of this cluster at the endpoints or at the members' client URLs: check http:// or https://, and see --metrics-urls",
        ));
    }
    for member in listed.iter().filter(|member| !members.contains_key(&member.id)) {
        gaps.push(format!(
            "The calls to member {:x}, whose /metrics did not answer. See --metrics-urls.",
            member.id
        ));
    }
    Ok(members)
}

/// An interrupt ends the observation early.
pub(super) async fn observe(
    members: &BTreeMap<u64, Endpoint>,
    duration: Duration,
) -> Result<Traffic, LoadError> {
    let mut traffic = Traffic { members: members.len(), ..Traffic::default() };
    let readings = join_all(members.iter().map(|(id, address)| read(*id, address, duration))).await;
    for scrapes in readings {
        traffic.add(&scrapes?);
    }
    Ok(traffic)
}

/// Returns at least two readings of one process.
async fn read(id: u64, address: &Endpoint, duration: Duration) -> Result<Vec<Scrape>, LoadError> {
    let start = Instant::now();
    let mut scrapes = Vec::new();
    for number in 0..=READINGS {
        let due = start + duration * number / READINGS;
        until(|| Instant::now() >= due || interrupt::is_requested()).await;
        scrapes.extend(Scrape::of_member(address, Some(id)).await);
    }
    let start_time = |scrape: &Scrape| scrape.get("process_start_time_seconds");
    match &scrapes[..] {
        [first, .., last] if start_time(first) == start_time(last) => Ok(scrapes),
        _ => Err(LoadError::server(
            &address.to_string(),
            "has stopped or restarted during the recording",
        )),
    }
}

impl Traffic {
    pub(super) fn rate_of(&self, method: &str) -> f64 {
        self.calls.get(method).copied().unwrap_or(0.0)
    }

    /// Adds the readings of one member.
    fn add(&mut self, scrapes: &[Scrape]) {
        let [first, .., last] = scrapes else { return };
        let rate = |name: &str| last.rate_since(first, name).unwrap_or(0.0);
        let median = |name: &str| {
            let mut values: Vec<f64> =
                scrapes.iter().filter_map(|scrape| scrape.get(name)).collect();
            values.sort_by(f64::total_cmp);
            values.get(values.len() / 2).copied().unwrap_or(0.0)
        };
        self.seconds = (last.time - first.time).as_secs_f64();
        // Renewals are counted by their responses, because etcd 3.7 counts each request of a stream twice.
        for name in [STARTED, SENT] {
            for (labels, calls) in last.metrics.growth(&first.metrics, name) {
                let Some(method) = labels.get("grpc_method") else { continue };
                let counter = if method == KEEP_ALIVE { SENT } else { STARTED };
                if name == counter {
                    *self.calls.entry(method.to_owned()).or_default() += calls / self.seconds;
                }
            }
        }
        self.events += rate("etcd_debugging_mvcc_events_total");
        self.sent_bytes += rate("etcd_network_client_grpc_sent_bytes_total");
        self.watchers += median("etcd_debugging_mvcc_watcher_total");
        self.streams += median("etcd_debugging_mvcc_watch_stream_total");
        self.connections += if last.get(CONNECTIONS).is_some() {
            median(CONNECTIONS)
        } else {
            let peers = (self.members - 1) as f64;
            (median("process_open_fds") - ETCD_OWN_FILES - peers * ETCD_FILES_PER_PEER).max(0.0)
        };
        // Each member applies all writes.
        self.put_keys = self.put_keys.max(rate("etcd_mvcc_put_total"));
        self.deletions = self.deletions.max(rate("etcd_mvcc_delete_total"));
        self.put_bytes = self.put_bytes.max(rate("etcd_debugging_mvcc_total_put_size_in_bytes"));
        self.used_bytes = self.used_bytes.max(median("etcd_mvcc_db_total_size_in_use_in_bytes"));
        self.keys = self.keys.max(median("etcd_debugging_mvcc_keys_total"));
        let leases = median("etcd_debugging_lease_granted_total")
            - median("etcd_debugging_lease_revoked_total");
        self.leases = self.leases.max(leases);
    }
}
