//! Names the clients that cause much load, the command that limits each, and what limits refuse.

use std::collections::BTreeMap;

use castd_common::clients::{ClientName, USER_CHARS_MAX};

use super::clients::Client;
use super::report::Report;
use super::tables::{bytes, percent, rate};

/// A client with half of the cluster's traffic is named from one of these rates on.
const HEAVY_BYTES_PER_SECOND: f64 = 2e6;
const HEAVY_REQUESTS_PER_SECOND: f64 = 2000.0;

/// A client is named if it holds this many.
const HELD_WATCHERS: u64 = 2000;
const HELD_LEASES: u64 = 1000;

/// Precedes the command at the end of a finding.
pub(super) const ADVICE: &str = "; to limit it:";

const LEAK: &str = "if they keep growing, it leaks them";

pub(super) fn large_holdings(report: &Report) -> Vec<String> {
    let mut found = Vec::new();
    for member in &report.members {
        for row in member.holdings.iter().filter(|row| row.watchers >= HELD_WATCHERS) {
            if ClientName::parse(&row.client).may_leak_watchers() {
                let advice = advice_unless_limited(
                    report,
                    &row.client,
                    &format!("--watchers {}", row.watchers),
                );
                found.push(format!(
                    "{}: client {} holds {} watchers; {LEAK}{advice}",
                    member.name, row.client, row.watchers
                ));
            }
        }
    }
    for client in report.clients.iter().filter(|client| client.leases >= HELD_LEASES) {
        if ClientName::parse(&client.name).may_leak_leases() {
            let advice = advice_unless_limited(report, &client.name, "--writes 0");
            found.push(format!(
                "{} holds {} leases; {LEAK}{advice}",
                subject(client),
                client.leases
            ));
        }
    }
    found
}

pub(super) fn heavy_client(report: &Report) -> Option<String> {
    let all_bytes: f64 = report.clients.iter().map(|client| client.bytes_per_second).sum();
    let all_requests: f64 = report.clients.iter().map(|client| client.requests_per_second).sum();
    let client = report.clients.iter().filter(|client| !client.name.is_empty()).find(|client| {
        client.bytes_per_second >= HEAVY_BYTES_PER_SECOND.max(all_bytes / 2.0)
            || client.requests_per_second >= HEAVY_REQUESTS_PER_SECOND.max(all_requests / 2.0)
    })?;
    let limits = match client.largest_method.as_str() {
        "Put" | "LeaseGrant" | "Lock" | "Campaign" | "Proclaim" => Some("--writes 0"),
        "Range" | "RangeStream" | "Leader" | "LeaseTimeToLive" | "LeaseLeases" => Some("--reads 0"),
        "Txn" => Some("--writes 0 --reads 0"),
        "Watch" => Some("--watchers 0"),
        _ => None,
    };
    Some(format!(
        "{} causes {}/s ({} of all) with {:.0} requests/s; the largest: {} {} ({}){}",
        subject(client),
        bytes(client.bytes_per_second as u64),
        percent(client.bytes_per_second / all_bytes.max(1.0)),
        client.requests_per_second,
        client.largest_method,
        client.largest_prefix,
        bytes(client.largest_bytes),
        limits
            .map(|limits| advice_unless_limited(report, &client.name, limits))
            .unwrap_or_default(),
    ))
}

pub(super) fn limits(report: &Report) -> Vec<String> {
    let mut sums: BTreeMap<&str, f64> = BTreeMap::new();
    for (rule, per_second) in report.members.iter().flat_map(|member| &member.refusals_per_second) {
        *sums.entry(rule).or_default() += per_second;
    }
    let finding = |(rule, sum)| format!("the limit for {rule} refuses {} requests/s", rate(sum));
    let mut found: Vec<String> = sums.into_iter().map(finding).collect();
    if report.members.iter().any(|member| member.has_unreadable_limits) {
        found.push("the key castd/limits is unreadable; castctl limit list says why".to_owned());
    }
    found
}

fn subject(client: &Client) -> String {
    format!("{}: client {}", client.member_names(), client.name_with_ports())
}

/// Empty if a rule for the client's user or host refuses requests already.
fn advice_unless_limited(report: &Report, client: &str, limits: &str) -> String {
    let name = ClientName::parse(client);
    let is_limited = |rule: ClientName| {
        rule.user == name.user && rule.host().is_none_or(|it| Some(it) == name.host())
    };
    let mut rules = report.members.iter().flat_map(|member| member.refusals_per_second.keys());
    let has_rule = rules.any(|rule| is_limited(ClientName::parse(rule)));
    if has_rule { String::new() } else { advice(client, limits) }
}

/// The command that limits a client, as the end of a finding. Empty if no rule can name the client.
fn advice(client: &str, limits: &str) -> String {
    let client = ClientName::parse(client);
    let mut flags = String::new();
    if let Some(user) = &client.user {
        // The report has escaped or shortened such a name. Its escapes include the single quote.
        if user.contains('\\') || user.chars().count() >= USER_CHARS_MAX {
            return String::new();
        }
        let is_plain = user.chars().all(|it| it.is_ascii_alphanumeric() || "._-:@/".contains(it));
        let quote = if is_plain { "" } else { "'" };
        flags += &format!(" --for-user={quote}{user}{quote}");
    }
    if let Some(host) = client.host() {
        flags += &format!(" --for-host={host}");
    }
    if flags.is_empty() { flags } else { format!("{ADVICE} castctl limit set{flags} {limits}") }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn advice_is_safe_to_paste_or_absent() {
        for (client, flags) in [
            ("search@[::1]:7", Some("--for-user=search --for-host=::1")),
            ("$(id) x@*", Some("--for-user='$(id) x'")),
            ("10.0.0.7", Some("--for-host=10.0.0.7")),
            (r"o\'neil@10.0.0.7", None),
            ("unix", None),
        ] {
            let command =
                flags.map(|it| format!("; to limit it: castctl limit set {it} --writes 0"));
            assert_eq!(advice(client, "--writes 0"), command.unwrap_or_default());
        }
    }
}
