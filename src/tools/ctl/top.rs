//! `top`: a live view of the members.

use std::fmt::Write as _;
use std::io::IsTerminal;
use std::time::{Duration, Instant};

use castd_proto::etcdserverpb::{MemberListRequest, StatusRequest, StatusResponse};
use futures::future::join_all;

use super::Context;
use super::args::Global;
use super::metrics::Metrics;
use crate::cli::{self, Failure, human_bytes, table};

/// Clears the screen and moves the cursor to its first line.
const CLEAR: &str = "\x1b[H\x1b[2J";

/// The most mailboxes that are shown.
const MAILBOXES_MAX: usize = 8;

/// A member at one moment.
struct Sample {
    endpoint: String,
    name: String,
    taken: Instant,
    /// Or why it does not respond.
    status: Result<StatusResponse, String>,
    metrics: Metrics,
}

pub(super) async fn run(
    global: &Global,
    count: Option<u64>,
    interval: Duration,
) -> Result<(), Failure> {
    let context = Context::new(global).await?;
    let members = context.connection.call(MemberListRequest { linearizable: false }).await?.members;
    let endpoints = members
        .into_iter()
        .filter_map(|member| Some((member.client_urls.into_iter().next()?, member.name)));
    let endpoints: Vec<(String, String)> = endpoints.collect();
    let sample = || join_all(endpoints.iter().map(|(url, name)| Sample::take(&context, url, name)));
    let mut before = sample().await;
    for number in 0.. {
        if count.is_some_and(|count| number == count) {
            break;
        }
        tokio::time::sleep(interval).await;
        let now = sample().await;
        let view = view(&before, &now);
        let is_live = count.is_none() && std::io::stdout().is_terminal();
        let clear = if is_live { CLEAR } else { "" };
        cli::write(format!("{clear}{view}").as_bytes())?;
        before = now;
    }
    Ok(())
}

impl Sample {
    async fn take(context: &Context, endpoint: &str, name: &str) -> Self {
        let tls = context.servers.options.tls.as_deref();
        let status = async { context.servers.connect_to(endpoint)?.call(StatusRequest {}).await };
        let (status, metrics) = tokio::join!(status, Metrics::read(endpoint, tls));
        Self {
            endpoint: endpoint.to_owned(),
            name: name.to_owned(),
            taken: Instant::now(),
            status: status.map_err(|failure| failure.text),
            // A member may serve its metrics on another address only.
            metrics: metrics.unwrap_or_default(),
        }
    }

    fn row(&self, before: &Self, last_index: u64) -> Vec<String> {
        let mut row = vec![self.name.clone(), self.endpoint.clone()];
        let status = match &self.status {
            Ok(status) => status,
            Err(error) => {
                row.push(error.lines().next().unwrap_or_default().to_owned());
                row.resize(TITLES.len(), String::new());
                return row;
            }
        };
        let seconds = (self.taken - before.taken).as_secs_f64();
        let rate = |method: &str| {
            let handled =
                |sample: &Self| sample.metrics.sum("grpc_server_handled_total", &[method]);
            format!("{:.0}", (handled(self) - handled(before)) / seconds)
        };
        let latency = |name: &str| {
            let p99 = self.metrics.quantile(&before.metrics, name, 0.99);
            p99.map_or("-".to_owned(), |seconds| format!("{:.1} ms", seconds * 1000.0))
        };
        let role = match status.header.unwrap_or_default().member_id == status.leader {
            true => "leader",
            false if status.is_learner => "learner",
            false => "follower",
        };
        let watchers = self.metrics.get("etcd_debugging_mvcc_watcher_total").unwrap_or_default();
        let memory = self.metrics.get("process_resident_memory_bytes").unwrap_or_default();
        row.extend([
            role.to_owned(),
            status.raft_term.to_string(),
            last_index.saturating_sub(status.raft_applied_index).to_string(),
            rate("grpc_method=\"Put\""),
            rate("grpc_method=\"Range\""),
            rate("grpc_method=\"Txn\""),
            watchers.to_string(),
            latency("etcd_disk_wal_fsync_duration_seconds"),
            human_bytes(status.db_size.unsigned_abs()),
            human_bytes(memory as u64),
            status.errors.join(", "),
            self.program(&status.version),
        ]);
        row
    }

    /// The status has a version of etcd for both programs, so the metrics tell them apart.
    fn program(&self, version: &str) -> String {
        if self.metrics.family("castd_mailbox_depth").next().is_some() {
            "castd".to_owned()
        } else if self.metrics.get("etcd_server_has_leader").is_some() {
            format!("etcd {version}")
        } else {
            "unknown: no metrics".to_owned()
        }
    }
}

const TITLES: [&str; 14] = [
    "NAME",
    "ENDPOINT",
    "ROLE",
    "TERM",
    "LAG",
    "PUT/S",
    "RANGE/S",
    "TXN/S",
    "WATCHERS",
    "FSYNC P99",
    "DB SIZE",
    "MEMORY",
    "ERRORS",
    "PROGRAM",
];

fn view(before: &[Sample], now: &[Sample]) -> String {
    let indexes = now.iter().filter_map(|sample| sample.status.as_ref().ok());
    let last_index = indexes.map(|status| status.raft_index).max().unwrap_or_default();
    let rows = now.iter().zip(before).map(|(now, before)| now.row(before, last_index));
    let mut text = table(&TITLES, &rows.collect::<Vec<_>>()) + "\n";
    let mut mailboxes: Vec<(f64, String)> = now.iter().flat_map(waiting_mailboxes).collect();
    mailboxes.sort_by(|a, b| b.0.total_cmp(&a.0));
    if !mailboxes.is_empty() {
        text.push_str("\nMailboxes with waiting messages:\n");
    }
    for (_, line) in mailboxes.into_iter().take(MAILBOXES_MAX) {
        // Writing to a String cannot fail.
        let _ = writeln!(text, "  {line}");
    }
    text
}

/// The mailboxes of a castd in which messages wait, with the share of their capacity.
fn waiting_mailboxes(sample: &Sample) -> Vec<(f64, String)> {
    let depths = sample.metrics.family("castd_mailbox_depth");
    let waiting = depths.filter(|(_, depth)| *depth > 0.0);
    waiting
        .map(|(labels, depth)| {
            let capacity = sample.metrics.get(&format!("castd_mailbox_capacity{labels}"));
            let share = depth / capacity.unwrap_or(f64::INFINITY);
            let mailbox = labels.split('"').nth(1).unwrap_or_default();
            let line = format!("{}  {mailbox}: {depth} ({:.0} %)", sample.name, share * 100.0);
            (share, line)
        })
        .collect()
}
