//! Names what needs attention, and its cause.

use std::collections::{BTreeMap, BTreeSet};

use castd_proto::Error;

use super::client_findings::{heavy_client, large_holdings, limits};
use super::report::{Direction, Member, Report};
use super::sample::{FOR_VOTERS_ONLY, Unknown};
use super::tables::{bytes, duration, percent, prefix};

/// A disk is slow from this p99 of its fsyncs on. The p99 is the upper bound of a histogram bucket,
/// so the real value is above 32 ms.
const SLOW_FSYNC_SECONDS: f64 = 0.064;

/// A store of this share of its quota is almost full.
const FULL_SHARE: f64 = 0.8;

/// A CPU limit that stops a member for this share of the time also lengthens its fsyncs and round trips.
const THROTTLED_SHARE: f64 = 0.1;

const LAGGING_SECONDS: f64 = 1.0;

/// A link is slow if a round trip takes a heartbeat interval, and at least this long.
const SLOW_LINK_SECONDS_MIN: f64 = 0.05;

/// Slow requests are named for this long.
const RECENT_SECONDS: f64 = 10.0;

/// One sentence for each finding. Causes come before their symptoms.
pub(super) fn findings(report: &Report, disagreements: Vec<String>) -> Vec<String> {
    let mut found: Vec<String> = differing_data(report).into_iter().collect();
    found.extend(full_store(report));
    found.extend(growing_history(report));
    found.extend(report.members.iter().filter_map(throttling));
    found.extend(one_way_links(report));
    found.extend(slow_links(report));
    for member in &report.members {
        let lasting = member.reserves.findings();
        found.extend(lasting.map(|text| format!("{}: {text}", member.name)));
    }
    found.extend(large_holdings(report));
    found.extend(disagreements);
    let of_members = |check: fn(&Member) -> Option<String>| {
        report
            .members
            .iter()
            .filter_map(move |member| Some(format!("{}: {}", member.name, check(member)?)))
    };
    found.extend([unreachable, errors, slow_disk].into_iter().flat_map(of_members));
    found.extend(heavy_client(report));
    found.extend(limits(report));
    found.extend([lagging_watcher, slow_requests].into_iter().flat_map(of_members));
    found
}

/// Blames no member. Only castd reports a difference, and the wrong data may be that of an etcd peer.
fn differing_data(report: &Report) -> Option<String> {
    let differs = report.members.iter().any(|member| member.differing_peers > Some(0));
    let text = "the members have different data; QUARANTINE.md shows how to find the wrong data";
    differs.then(|| text.to_owned())
}

fn full_store(report: &Report) -> Option<String> {
    let shares = report.members.iter().filter_map(|member| Some((member.quota_share()?, member)));
    let (share, member) = shares.max_by(|a, b| a.0.total_cmp(&b.0))?;
    let has_alarm = member.errors.iter().any(|error| error.contains("NOSPACE"))
        && !member.errors.contains(&Error::KeysExceedMemory.to_string());
    if share < FULL_SHARE && !has_alarm {
        return None;
    }
    let mut text = format!("{}: the store has {} of its quota", member.name, percent(share));
    let (size, in_use) = member.db_size_bytes.zip(member.db_size_in_use_bytes)?;
    if in_use < size / 10 * 9 {
        text += &format!("; defrag would free {}", bytes(size - in_use));
    }
    if let Some(largest) = report.stored.iter().flatten().next() {
        let name = prefix(&largest.prefix);
        let keys = match largest.keys {
            1 => "1 key".to_owned(),
            count => format!("{count} keys"),
        };
        let all = bytes(largest.bytes);
        let history = bytes(largest.history_bytes);
        text += &format!("; {name} takes {all} with {keys}, of which {history} are history");
    }
    Some(text)
}

/// All members store the same history, so only the one with the least time left is named.
fn growing_history(report: &Report) -> Option<String> {
    let left = |it: &Member| it.reserves.history_fills_quota_seconds.unwrap_or(f64::INFINITY);
    let member = report.members.iter().min_by(|a, b| left(a).total_cmp(&left(b)))?;
    Some(format!("{}: {}", member.name, member.reserves.growing_history()?))
}

fn name_of<'a>(report: &'a Report, id: &'a str) -> &'a str {
    report.members.iter().find(|member| member.id == id).map_or(id, |member| &member.name)
}

/// Names the member at which the most slow links end, then does the same for the other links.
fn slow_links(report: &Report) -> Vec<String> {
    let mut links: BTreeMap<[&str; 2], f64> = BTreeMap::new();
    for member in &report.members {
        let least = member.heartbeat_seconds.unwrap_or_default().max(SLOW_LINK_SECONDS_MIN);
        for (peer, seconds) in member.round_trip_seconds.iter().filter(|(_, it)| **it >= least) {
            let mut ends = [member.id.as_str(), peer];
            ends.sort_unstable();
            let longest = links.entry(ends).or_default();
            *longest = longest.max(*seconds);
        }
    }
    for member in report.members.iter().filter(|member| throttling(member).is_some()) {
        links.retain(|ends, _| !ends.contains(&member.id.as_str()));
    }
    let leads = |id: &str| report.members.iter().any(|it| it.id == id && it.role == Some("leader"));
    let mut found = Vec::new();
    loop {
        let rank = |id: &&str| (links.keys().filter(|ends| ends.contains(id)).count(), !leads(id));
        let Some(id) = links.keys().flatten().copied().max_by_key(rank) else { return found };
        let trips = links.extract_if(.., |ends, _| ends.contains(&id)).map(|([a, b], seconds)| {
            format!("{} to {}", duration(seconds), name_of(report, if a == id { b } else { a }))
        });
        let trips = trips.collect::<Vec<String>>().join(", ");
        found.push(format!(
            "{}: slow network link: a round trip takes {trips}",
            name_of(report, id)
        ));
    }
}

fn one_way_links(report: &Report) -> BTreeSet<String> {
    let blocked = report.members.iter().flat_map(|member| &member.blocked_directions);
    let describe = |Direction { from, to }: &Direction| {
        let is_mutual = blocked.clone().any(|other| other.from == *to && other.to == *from);
        let from = name_of(report, from);
        let to = name_of(report, to);
        if is_mutual {
            let one = from.min(to);
            let other = from.max(to);
            return format!("{one}: slow network link: connections to and from {other} time out");
        }
        format!("{from}: cannot connect to the peer URL of {to}; only the other direction works")
    };
    blocked.clone().map(describe).collect()
}

fn unreachable(member: &Member) -> Option<String> {
    let reason = member.unknown.get("status").filter(|it| !it.ends_with(FOR_VOTERS_ONLY))?;
    let advice = if *reason == Unknown::Timeout.to_string() {
        "; its log tells if it is starting, or has too many connections and from which host"
    } else {
        ""
    };
    Some(format!("does not respond: {reason}{advice}"))
}

fn errors(member: &Member) -> Option<String> {
    (!member.errors.is_empty()).then(|| member.errors.join(", "))
}

fn throttling(member: &Member) -> Option<String> {
    let share = member.cpu_throttled.filter(|share| *share > THROTTLED_SHARE)?;
    let name = &member.name;
    let share = percent(share.min(1.0));
    Some(format!("{name}: throttled by its CPU limit for up to {share} of the time"))
}

fn slow_disk(member: &Member) -> Option<String> {
    if throttling(member).is_some() {
        return None;
    }
    if member.disk_stalled == Some(true) {
        return Some("slow disk: writes wait, and no fsync has ended".to_owned());
    }
    let p99 = member.fsync_p99_seconds.filter(|p99| *p99 >= SLOW_FSYNC_SECONDS)?;
    Some(format!("slow disk: an fsync of the log takes up to {}", duration(p99)))
}

fn lagging_watcher(member: &Member) -> Option<String> {
    let stream = member.lagging_watchers.first().filter(|it| it.seconds >= LAGGING_SECONDS)?;
    let state = if stream.blocked { "does not read its watch" } else { "waits for events" };
    Some(format!(
        "client {} {state} of {}: {} revisions and {} behind",
        stream.client,
        stream.range,
        stream.revisions,
        duration(stream.seconds),
    ))
}

fn slow_requests(member: &Member) -> Option<String> {
    let recent = member.slow_requests.iter().filter(|slow| slow.seconds_ago < RECENT_SECONDS);
    let slowest = recent.max_by(|a, b| a.seconds.total_cmp(&b.seconds))?;
    Some(format!(
        "slow requests: {} of {} took {}, mostly in '{}' ({})",
        format!("{} {}", slowest.method, slowest.request).trim_end(),
        slowest.client,
        duration(slowest.seconds),
        slowest.stage,
        slowest.outcome,
    ))
}
