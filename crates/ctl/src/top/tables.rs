//! The tables of each view, and their text for pipes and files.

use std::cmp::Reverse;
use std::fmt::Display;

use super::super::args::TopView;
use super::client_findings::ADVICE;
use super::clients::Client;
use super::fit::wrap;
use super::report::{Mailbox, Member, Report};
use super::sample::Unknown;
pub(super) use castd_common::cli::human_bytes as bytes;

/// The most mailboxes that the text names.
const MAILBOXES_MAX: usize = 8;

/// The columns of the members in the text. A screen has two tables instead, which fit 80 columns.
const TEXT_COLUMNS: &str = "NAME,ENDPOINT,ROLE,TERM,LAG,PUT/S,RANGE/S,TXN/S,WATCHERS,FSYNC P99,\
                            DB SIZE,MEMORY,ERRORS,PROGRAM,ID,QUOTA,ERR/S,REQ P99";
const STATE_COLUMNS: &str = "NAME,ID,PROGRAM,ROLE,TERM,LAG,DB SIZE,QUOTA";
const LOAD_COLUMNS: &str = "NAME,PUT/S,RANGE/S,TXN/S,ERR/S,REQ P99,FSYNC P99,WATCHERS,MEMORY";

/// A table without control characters.
pub(super) struct Table {
    pub(super) titles: Vec<&'static str>,
    pub(super) rows: Vec<Vec<String>>,
}

impl Table {
    fn new(titles: &'static str, rows: impl Iterator<Item = Vec<String>>) -> Self {
        let rows = rows.map(|row| row.iter().map(|cell| printable(cell)).collect()).collect();
        Self { titles: titles.split(',').collect(), rows }
    }
}

/// Escapes control characters: names and errors come from other programs.
pub(super) fn printable(text: &str) -> String {
    let escape = |c: char| match c {
        '"' | '\'' | '\\' => c.to_string(),
        _ => c.escape_debug().to_string(),
    };
    text.chars().map(escape).collect()
}

/// The tables of a view.
pub(super) fn tables(report: &Report, view: TopView) -> Vec<Table> {
    match view {
        TopView::Members => vec![members(report, STATE_COLUMNS), members(report, LOAD_COLUMNS)],
        TopView::Clients => vec![clients(report), holdings(report)],
        TopView::Prefixes => vec![prefixes(report), stored(report)],
        TopView::Watchers => vec![watchers(report)],
        TopView::Slow => vec![slow(report)],
        TopView::Mailboxes => vec![mailboxes(report)],
    }
}

/// Why parts of a view are unknown.
pub(super) fn reasons(report: &Report, view: TopView) -> Vec<String> {
    let parts: &[&str] = match view {
        TopView::Members => &["metrics", "rates", "latency"],
        TopView::Mailboxes => &["metrics", "rates"],
        _ => &["activity"],
    };
    if report.members.is_empty() {
        return vec!["Waiting for the members. One that does not respond delays this.".to_owned()];
    }
    let mut reasons = Vec::new();
    for member in &report.members {
        if view == TopView::Mailboxes && member.program.is_some() && member.mailboxes.is_empty() {
            reasons.push(format!("{}: mailboxes unknown: {}", member.name, Unknown::NotOffered));
        }
        let unknown = member.unknown.iter().filter(|(part, _)| parts.contains(part));
        reasons
            .extend(unknown.map(|(part, why)| format!("{}: {part} unknown: {why}", member.name)));
    }
    let stored = report.stored_unknown.as_ref().filter(|_| view == TopView::Prefixes);
    reasons.extend(stored.map(|why| format!("stored bytes unknown: {why}")));
    reasons
}

/// The text of some views, or of the members, followed by the findings.
pub(super) fn text(report: &Report, views: &[TopView], width: Option<usize>) -> String {
    let mut lines = Vec::new();
    for view in if views.is_empty() { &[TopView::Members] } else { views } {
        let is_members = *view == TopView::Members;
        let all =
            if is_members { vec![members(report, TEXT_COLUMNS)] } else { tables(report, *view) };
        lines.extend(all.iter().map(|table| table.text(width)));
        lines.extend(reasons(report, *view).iter().map(|reason| wrap(&printable(reason), width)));
    }
    let mut waiting = by_share(report);
    waiting.retain(|(_, mailbox)| mailbox.depth > 0);
    let waiting = waiting.into_iter().take(MAILBOXES_MAX).map(|(member, mailbox)| {
        let Mailbox { name, depth, .. } = mailbox;
        format!("{}  {name}: {depth} ({})", member.name, percent(mailbox.share()))
    });
    let lists = [
        ("Mailboxes with waiting messages", waiting.collect()),
        ("Findings", report.findings.clone()),
    ];
    for (title, items) in
        lists.into_iter().filter(|(_, items): &(_, Vec<String>)| !items.is_empty())
    {
        lines.push(format!("\n{title}:"));
        lines.extend(items.iter().map(|item| list_item(&printable(item), width)));
    }
    lines.join("\n") + "\n"
}

/// A command gets a line of its own, which is not broken, so that it can be pasted.
fn list_item(item: &str, width: Option<usize>) -> String {
    match item.rsplit_once(ADVICE) {
        Some((finding, command)) => {
            format!("{}\n   {command}", wrap(&format!("  {finding}{ADVICE}"), width))
        }
        None => wrap(&format!("  {item}"), width),
    }
}

fn members(report: &Report, titles: &'static str) -> Table {
    let row = |member| titles.split(',').map(|title| member_cell(member, title)).collect();
    Table::new(titles, report.members.iter().map(row))
}

fn member_cell(member: &Member, title: &str) -> String {
    let latency = |seconds: f64| if seconds == 0.0 { "-".to_owned() } else { duration(seconds) };
    match title {
        "NAME" => member.name.clone(),
        "ENDPOINT" => member.endpoint.clone(),
        "ID" => member.id.clone(),
        "PROGRAM" => match &member.castd_version {
            Some(version) => format!("castd {version}"),
            None => known(member.program.as_ref()),
        },
        "ROLE" => known(member.role),
        "TERM" => known(member.term),
        "LAG" => known(member.lag),
        "PUT/S" => known(member.puts_per_second.map(rate)),
        "RANGE/S" => known(member.ranges_per_second.map(rate)),
        "TXN/S" => known(member.txns_per_second.map(rate)),
        "ERR/S" => known(member.errors_per_second.map(rate)),
        "REQ P99" => known(member.request_p99_seconds.map(latency)),
        "FSYNC P99" => known(member.fsync_p99_seconds.map(latency)),
        "WATCHERS" => known(member.watchers),
        "DB SIZE" => known(member.db_size_bytes.map(bytes)),
        "QUOTA" if member.quota_bytes == Some(0) => "none".to_owned(),
        "QUOTA" => known(member.quota_share().map(percent)),
        "MEMORY" => known(member.memory_bytes.map(bytes)),
        "ERRORS" => {
            member.unknown.get("status").cloned().unwrap_or_else(|| member.errors.join(", "))
        }
        _ => unreachable!("the columns of members are constants"),
    }
}

/// The rows of all members, in descending order of `key`.
fn all_rows<'a, T>(
    report: &'a Report,
    rows: impl Fn(&'a Member) -> &'a Vec<T>,
    key: impl Fn(&T) -> f64,
) -> Vec<(&'a Member, &'a T)> {
    let of_member = |member| rows(member).iter().map(move |row| (member, row));
    let mut all: Vec<(&Member, &T)> = report.members.iter().flat_map(of_member).collect();
    all.sort_by(|a, b| key(b.1).total_cmp(&key(a.1)));
    all
}

fn client_cells(client: &Client) -> Vec<String> {
    let name =
        if client.name.is_empty() { "(others)".to_owned() } else { client.name_with_ports() };
    vec![client.member_names(), name]
}

fn clients(report: &Report) -> Table {
    let active = report.clients.iter().filter(|client| !client.largest_method.is_empty());
    let rows = active.map(|client| {
        let mut cells = client_cells(client);
        cells.push(rate(client.requests_per_second));
        cells.push(bytes(client.bytes_per_second as u64));
        cells.push(rate(client.events_per_second));
        cells.push(format!("{} {}", client.largest_method, client.largest_prefix));
        cells
    });
    Table::new("MEMBERS,CLIENT,REQ/S,BYTES/S,EVENTS/S,LARGEST REQUEST", rows)
}

fn holdings(report: &Report) -> Table {
    let held = |client: &Client| client.watchers + client.leases;
    let mut holders: Vec<&Client> =
        report.clients.iter().filter(|client| held(client) > 0).collect();
    holders.sort_by_key(|client| Reverse(held(client)));
    let rows = holders.into_iter().map(|client| {
        let mut cells = client_cells(client);
        cells.extend([client.watchers.to_string(), client.leases.to_string()]);
        cells
    });
    Table::new("MEMBERS,CLIENT,WATCHERS,LEASES", rows)
}

fn prefixes(report: &Report) -> Table {
    let all = all_rows(report, |member| &member.prefixes, |row| row.bytes_per_second);
    let rows = all.into_iter().map(|(member, row)| {
        vec![
            member.name.clone(),
            prefix(&row.name),
            rate(row.requests_per_second),
            bytes(row.bytes_per_second as u64),
            rate(row.events_per_second),
            format!("{} {}", row.largest_method, row.largest_client),
        ]
    });
    Table::new("MEMBER,PREFIX,REQ/S,BYTES/S,EVENTS/S,LARGEST REQUEST", rows)
}

fn stored(report: &Report) -> Table {
    let rows = report.stored.iter().flatten().map(|row| {
        vec![prefix(&row.prefix), row.keys.to_string(), bytes(row.bytes), bytes(row.history_bytes)]
    });
    Table::new("PREFIX,KEYS,STORED,OF WHICH HISTORY", rows)
}

fn watchers(report: &Report) -> Table {
    let all = all_rows(report, |member| &member.lagging_watchers, |row| row.revisions as f64);
    let rows = all.into_iter().map(|(member, row)| {
        let waits_for = if row.blocked { "client" } else { "turn" };
        vec![
            member.name.clone(),
            row.client.clone(),
            row.revisions.to_string(),
            duration(row.seconds),
            waits_for.to_owned(),
            row.range.clone(),
        ]
    });
    Table::new("MEMBER,CLIENT,REVISIONS,BEHIND,WAITS FOR,RANGE", rows)
}

fn slow(report: &Report) -> Table {
    let all = all_rows(report, |member| &member.slow_requests, |row| -row.seconds_ago);
    let rows = all.into_iter().map(|(member, row)| {
        let outcome =
            if row.outcome == "OK" { String::new() } else { format!("{}: ", row.outcome) };
        vec![
            member.name.clone(),
            format!("{:.0} s", row.seconds_ago),
            row.client.clone(),
            duration(row.seconds),
            row.stage.clone(),
            format!("{outcome}{} {}", row.method, row.request),
        ]
    });
    Table::new("MEMBER,AGO,CLIENT,TOOK,LONGEST STAGE,REQUEST", rows)
}

/// All mailboxes, the fullest first, and among equally full ones the busiest.
fn by_share(report: &Report) -> Vec<(&Member, &Mailbox)> {
    let mut all = all_rows(report, |member| &member.mailboxes, |row| row.busy.unwrap_or_default());
    all.sort_by(|a, b| b.1.share().total_cmp(&a.1.share()));
    all
}

fn mailboxes(report: &Report) -> Table {
    let rows = by_share(report).into_iter().map(|(member, row)| {
        vec![
            member.name.clone(),
            row.name.clone(),
            format!("{}/{}", row.depth, row.capacity),
            known(row.messages_per_second.map(rate)),
            known(row.refused_per_second.map(rate)),
            known(row.busy.map(percent)),
        ]
    });
    Table::new("MEMBER,MAILBOX,DEPTH,MESSAGES/S,REFUSED/S,BUSY", rows)
}

fn known(value: Option<impl Display>) -> String {
    value.map_or_else(|| "unknown".to_owned(), |value| value.to_string())
}

pub(super) fn rate(per_second: f64) -> String {
    let decimals = usize::from(per_second > 0.0 && per_second < 0.95);
    format!("{per_second:.decimals$}")
}

pub(super) fn prefix(name: &str) -> String {
    if name.is_empty() { "(other keys)" } else { name }.to_owned()
}

pub(super) fn percent(share: f64) -> String {
    format!("{:.0} %", share * 100.0)
}

pub(super) fn duration(seconds: f64) -> String {
    if seconds < 1.0 { format!("{:.1} ms", seconds * 1000.0) } else { format!("{seconds:.1} s") }
}
