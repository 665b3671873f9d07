//! Statistics of this member, its followers and the store.

use std::collections::BTreeMap;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{SystemTime, UNIX_EPOCH};

use axum::response::{IntoResponse, Response};
use http::StatusCode;
use http::header::CONTENT_TYPE;
use prometheus::Registry;
use prometheus::proto::{Histogram, Metric, MetricFamily};
use serde::Serialize;

use super::{Call, JSON, json, message};
use crate::config::GoDuration;

fn respond(text: String) -> Response {
    ([(CONTENT_TYPE, JSON)], text).into_response()
}

fn format_system_time(time: SystemTime) -> String {
    let since = time.duration_since(UNIX_EPOCH).unwrap_or_default();
    castd_actors::v2::format_time(i64::try_from(since.as_nanos()).unwrap_or(i64::MAX))
}

pub(super) fn of_self(call: &Call, registry: &Registry) -> Response {
    let services = &call.services;
    let actors = &services.actors;
    let raft = actors.raft_status();
    let id = actors.identity().member_id;
    let view = actors.view();
    let name = view.cluster().members.get(&id).map(|member| member.name.clone());
    let leader = raft.leader;
    let known = *services.leader.borrow();
    // The `LeaderMonitor` may not have noticed a new leader yet.
    let since = if known.id == leader { known.since } else { SystemTime::now() };
    let uptime = GoDuration::from(since.elapsed().unwrap_or_default()).to_string();
    let families = registry.gather();
    let count = |name| sum(&families, name);
    let state = if raft.is_leader { "StateLeader" } else { "StateFollower" };
    respond(format!(
        "{{\"name\":{},\"id\":\"{id}\",\"state\":\"{state}\",\"startTime\":\"{}\",\
         \"leaderInfo\":{{\"leader\":\"{leader}\",\"uptime\":\"{uptime}\",\"startTime\":\"{}\"}},\
         \"recvAppendRequestCnt\":{},\"sendAppendRequestCnt\":{}}}",
        json::quote(name.unwrap_or_default().as_bytes()),
        format_system_time(services.started),
        format_system_time(since),
        count("castd_peer_appends_received_total"),
        count("castd_peer_appends_sent_total"),
    ))
}

fn metrics<'a>(
    families: &'a [MetricFamily],
    name: &'static str,
) -> impl Iterator<Item = &'a Metric> {
    let named = families.iter().filter(move |family| family.name() == name);
    named.flat_map(MetricFamily::get_metric)
}

fn sum(families: &[MetricFamily], name: &'static str) -> u64 {
    metrics(families, name).map(|metric| metric.get_counter().get_value() as u64).sum()
}

/// The followers, with the round-trip times that this member has measured.
pub(super) fn of_leader(call: &Call, registry: &Registry) -> Response {
    let actors = &call.services.actors;
    if !actors.raft_status().is_leader {
        return message(StatusCode::FORBIDDEN, "not current leader");
    }
    let families = registry.gather();
    let to = |metric: &Metric| {
        metric.get_label().first().map(|label| label.value().to_owned()).unwrap_or_default()
    };
    let failures: BTreeMap<String, u64> =
        metrics(&families, "etcd_network_peer_sent_failures_total")
            .map(|metric| (to(metric), metric.get_counter().get_value() as u64))
            .collect();
    let followers = metrics(&families, "etcd_network_peer_round_trip_time_seconds").map(|metric| {
        let id = to(metric);
        let histogram = metric.get_histogram();
        let fail = failures.get(&id).copied().unwrap_or_default();
        let counts = Counts { fail, success: histogram.get_sample_count() };
        (id, Follower { latency: Latency::of(histogram), counts })
    });
    let leader = actors.identity().member_id.to_string();
    respond(json::serialize(&Leader { leader, followers: followers.collect() }))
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
    fn of(histogram: &Histogram) -> Self {
        let count = histogram.get_sample_count();
        let average = match count {
            0 => 0.0,
            count => histogram.get_sample_sum() / count as f64,
        };
        let mut lower = 0.0;
        let mut below = 0;
        let mut minimum = None;
        let mut maximum = 0.0;
        let mut squares = 0.0;
        for bucket in histogram.get_bucket() {
            let inside = bucket.cumulative_count() - below;
            if inside > 0 {
                minimum.get_or_insert(lower);
                maximum = bucket.upper_bound();
                let distance: f64 = f64::midpoint(lower, maximum) - average;
                squares += distance * distance * inside as f64;
            }
            lower = bucket.upper_bound();
            below = bucket.cumulative_count();
        }
        let deviation = if count == 0 { 0.0 } else { (squares / count as f64).sqrt() };
        Self {
            current: average * 1000.0,
            average: average * 1000.0,
            standard_deviation: deviation * 1000.0,
            minimum: minimum.unwrap_or_default() * 1000.0,
            maximum: maximum * 1000.0,
        }
    }
}

pub(super) fn of_store(call: &Call) -> Response {
    let store = call.store();
    let counters = store.counters();
    let reads = &call.services.v2_reads;
    let succeeded = reads.succeeded.load(Relaxed);
    let failed = reads.failed.load(Relaxed);
    let mut members = vec![format!("\"getsSuccess\":{succeeded},\"getsFail\":{failed}")];
    for (name, counter) in [
        ("sets", counters.set),
        ("delete", counters.delete),
        ("update", counters.update),
        ("create", counters.create),
        ("compareAndSwap", counters.compare_and_swap),
        ("compareAndDelete", counters.compare_and_delete),
    ] {
        members.push(format!("\"{name}Success\":{}", counter.succeeded));
        members.push(format!("\"{name}Fail\":{}", counter.failed));
    }
    let watches = reads.watches.load(Relaxed);
    members.push(format!("\"expireCount\":{},\"watchers\":{watches}", counters.expired));
    respond(format!("{{{}}}", members.join(",")))
}
