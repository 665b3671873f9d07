//! `/v2/stats`: statistics about this member, its followers and the v2 store.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{SystemTime, UNIX_EPOCH};

use axum::response::{IntoResponse, Response};
use castd_common::go::GoDuration;
use http::StatusCode;
use http::header::CONTENT_TYPE;
use prometheus::Registry;
use prometheus::proto::{Histogram, Metric, MetricFamily};
use serde::Serialize;

use super::{Call, JSON, error_response, json};

fn respond(text: String) -> Response {
    ([(CONTENT_TYPE, JSON)], text).into_response()
}

fn format_system_time(time: SystemTime) -> String {
    let since = time.duration_since(UNIX_EPOCH).unwrap_or_default();
    castd_storage::v2::format_time(i64::try_from(since.as_nanos()).unwrap_or(i64::MAX))
}

/// Serves `/v2/stats/self`: this member's identity, its leader, and the numbers of Raft append
/// messages that it has sent and received.
pub(super) fn of_self(call: &Call, registry: &Registry) -> Response {
    let services = &call.services;
    let actors = &services.actors;
    let raft = actors.raft_status();
    let id = actors.identity().member_id;
    let view = actors.view();
    let name = view.cluster().members.get(&id).map(|member| member.name.clone());
    let leader = raft.leader;
    let observed_leader = *services.leader.borrow();
    // `LeaderMonitor` records when the leader changes. If it has not noticed the current leader
    // yet, the leader was elected just now.
    let leader_since =
        if observed_leader.id == leader { observed_leader.since } else { SystemTime::now() };
    let uptime = GoDuration::from(leader_since.elapsed().unwrap_or_default()).to_string();
    let families = registry.gather();
    let count = |name| sum(&families, name);
    let state = if raft.is_leader { "StateLeader" } else { "StateFollower" };
    respond(format!(
        "{{\"name\":{},\"id\":\"{id}\",\"state\":\"{state}\",\"startTime\":\"{}\",\
         \"leaderInfo\":{{\"leader\":\"{leader}\",\"uptime\":\"{uptime}\",\"startTime\":\"{}\"}},\
         \"recvAppendRequestCnt\":{},\"sendAppendRequestCnt\":{}}}",
        json::quote(name.unwrap_or_default().as_bytes()),
        format_system_time(services.started),
        format_system_time(leader_since),
        count("castd_peer_appends_received_total"),
        count("castd_peer_appends_sent_total"),
    ))
}

/// Returns all series of the metric called `name`.
fn metrics<'a>(
    families: &'a [MetricFamily],
    name: &'static str,
) -> impl Iterator<Item = &'a Metric> {
    let named = families.iter().filter(move |family| family.name() == name);
    named.flat_map(MetricFamily::get_metric)
}

/// Adds up all series of the counter called `name`.
fn sum(families: &[MetricFamily], name: &'static str) -> u64 {
    metrics(families, name).map(|metric| metric.get_counter().get_value() as u64).sum()
}

/// Serves `/v2/stats/leader`: the round-trip times and failed sends that this member has measured
/// for each follower. Only the leader answers.
pub(super) fn of_leader(call: &Call, registry: &Registry) -> Response {
    let actors = &call.services.actors;
    if !actors.raft_status().is_leader {
        return error_response(StatusCode::FORBIDDEN, "not current leader");
    }
    let families = registry.gather();
    // The label of these per-peer metrics is the ID of the peer.
    let peer_id = |metric: &Metric| {
        metric.get_label().first().map(|label| label.value().to_owned()).unwrap_or_default()
    };
    let mut failures: BTreeMap<String, u64> = BTreeMap::new();
    for metric in metrics(&families, "etcd_network_peer_sent_failures_total") {
        failures.insert(peer_id(metric), metric.get_counter().get_value() as u64);
    }
    let mut followers = BTreeMap::new();
    for metric in metrics(&families, "etcd_network_peer_round_trip_time_seconds") {
        let id = peer_id(metric);
        let histogram = metric.get_histogram();
        let fail = failures.get(&id).copied().unwrap_or_default();
        let counts = Counts { fail, success: histogram.get_sample_count() };
        followers.insert(id, Follower { latency: Latency::from_histogram(histogram), counts });
    }
    let leader = actors.identity().member_id.to_string();
    respond(json::serialize(&Leader { leader, followers }))
}

#[derive(Serialize)]
struct Leader {
    leader: String,
    followers: BTreeMap<String, Follower>,
}

#[derive(Serialize)]
struct Follower {
    latency: Latency,
    counts: Counts,
}

#[derive(Serialize)]
struct Counts {
    fail: u64,
    success: u64,
}

/// Round-trip times in milliseconds. Only the average is exact. The other values are estimated from
/// the buckets of a histogram.
#[derive(Serialize)]
#[serde(rename_all = "camelCase")]
struct Latency {
    current: f64,
    average: f64,
    standard_deviation: f64,
    minimum: f64,
    maximum: f64,
}

impl Latency {
    /// Computes the statistics in milliseconds from a histogram whose samples are in seconds.
    fn from_histogram(histogram: &Histogram) -> Self {
        let count = histogram.get_sample_count();
        let average = match count {
            0 => 0.0,
            count => histogram.get_sample_sum() / count as f64,
        };
        let mut lower_bound = 0.0;
        let mut samples_below = 0;
        let mut minimum = None;
        let mut maximum = 0.0;
        let mut sum_of_squares = 0.0;
        for bucket in histogram.get_bucket() {
            let samples_in_bucket = bucket.cumulative_count() - samples_below;
            if samples_in_bucket > 0 {
                minimum.get_or_insert(lower_bound);
                maximum = bucket.upper_bound();
                // Assume that all samples lie at the midpoint of their bucket.
                let distance: f64 = f64::midpoint(lower_bound, bucket.upper_bound()) - average;
                sum_of_squares += distance * distance * samples_in_bucket as f64;
            }
            lower_bound = bucket.upper_bound();
            samples_below = bucket.cumulative_count();
        }
        let deviation = if count == 0 { 0.0 } else { (sum_of_squares / count as f64).sqrt() };
        Self {
            // A histogram does not keep the latest sample, so `current` repeats the average.
            current: average * 1000.0,
            average: average * 1000.0,
            standard_deviation: deviation * 1000.0,
            minimum: minimum.unwrap_or_default() * 1000.0,
            maximum: maximum * 1000.0,
        }
    }
}

/// Serves `/v2/stats/store`: how many operations on the v2 store have succeeded and failed.
pub(super) fn of_store(call: &Call) -> Response {
    let store = call.store();
    let counters = store.counters();
    let reads = &call.services.v2_reads;
    let succeeded = reads.succeeded.load(Relaxed);
    let failed = reads.failed.load(Relaxed);
    let mut fields = vec![format!("\"getsSuccess\":{succeeded},\"getsFail\":{failed}")];
    for (name, counter) in [
        ("sets", counters.set),
        ("delete", counters.delete),
        ("update", counters.update),
        ("create", counters.create),
        ("compareAndSwap", counters.compare_and_swap),
        ("compareAndDelete", counters.compare_and_delete),
    ] {
        fields.push(format!("\"{name}Success\":{}", counter.succeeded));
        fields.push(format!("\"{name}Fail\":{}", counter.failed));
    }
    let watches = reads.watches.load(Relaxed);
    fields.push(format!("\"expireCount\":{},\"watchers\":{watches}", counters.expired));
    respond(format!("{{{}}}", fields.join(",")))
}
