//! The flags and the output that all commands with one workload share.

use std::io::IsTerminal;
use std::path::PathBuf;
use std::time::Duration;

use castd_common::errln;
use clap::Args;

use super::connection::ConnectionArgs;
use crate::client::Endpoint;
use crate::commands::run::{Guarded, Settings, within_quota};
use crate::error::LoadError;
use crate::format::printable;
use crate::interrupt;
use crate::load::driver::{COUNTED_DURATION_MAX, Plan};
use crate::load::work::Outcome;
use crate::parse::{bytes, default_threads, duration, rate, size};
use crate::report::{Output, Progress, SingleReport, Stop};

const DEFAULT_DURATION: Duration = Duration::from_secs(10);

/// Whether a workload can fill the quota.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Access {
    Read,
    Write,
}

/// Where the load goes, and how much it is.
#[derive(Debug, Clone, Args)]
#[command(next_help_heading = "Load and output")]
pub(crate) struct LoadArgs {
    /// Clients. Each makes one call at a time.
    #[arg(long, default_value = "64")]
    clients: usize,
    /// Connections that the clients share, rounded up to the same number for each endpoint.
    #[arg(long, default_value = "8")]
    connections: usize,
    /// Threads of the generator [default: 1, or 2 on more than 2 cores].
    #[arg(long)]
    threads: Option<usize>,
    /// Calls a second, due whatever the server does: latencies count from then. Without it each
    /// client makes its next call when it has the response to the last one.
    #[arg(long, value_parser = rate)]
    rate: Option<f64>,
    /// Length of the measured window: 500ms, 10s, 2m [default: 10s, without --total].
    #[arg(long, value_parser = duration)]
    duration: Option<Duration>,
    /// End after this many calls (k and m allowed).
    #[arg(long, value_parser = size)]
    total: Option<u64>,
    /// Load before the measured window.
    #[arg(long, value_parser = duration, default_value = "0s")]
    warmup: Duration,
    /// Process ids of the server's members, to report their CPU time, memory and disk writes.
    #[arg(long, value_delimiter = ',')]
    pid: Vec<u32>,
    /// How long calls in flight at the end are waited for.
    #[arg(long, value_parser = duration, default_value = "10s")]
    drain: Duration,
    /// While a member is down, move its calls and watchers to the others. No write is repeated.
    #[arg(long)]
    failover: bool,
    /// More failed calls than this make the exit status 1. So does any broken guarantee.
    #[arg(long, default_value = "0")]
    max_errors: u64,
    /// The quota to stay below. Required for writes if a member does not state its own.
    #[arg(long, value_name = "SIZE", value_parser = bytes)]
    quota: Option<u64>,
    /// Where each endpoint serves /metrics, if its status lacks the quota [default: at the endpoint].
    #[arg(long, value_name = "URLS", value_delimiter = ',')]
    metrics_urls: Vec<String>,
    /// Print one line of JSON instead of a table.
    #[arg(long)]
    json: bool,
    /// Write the line of JSON to this file.
    #[arg(long, value_name = "FILE")]
    json_file: Option<PathBuf>,
    /// Show no progress in the terminal.
    #[arg(long)]
    no_progress: bool,
    #[command(flatten)]
    connection: ConnectionArgs,
}

impl LoadArgs {
    /// Runs a workload and prints its report. Returns whether it has few enough failures.
    pub(super) fn run(
        &self,
        name: &str,
        access: Access,
        work: impl FnOnce(&Plan) -> Result<Outcome, LoadError> + Send,
    ) -> Result<bool, LoadError> {
        let plan = self.plan()?;
        interrupt::catch()?;
        let output = Output {
            json_file: self.json_file.clone(),
            prints_json: self.json,
            ..Output::default()
        };
        output.publish(|| {
            let is_shown = !self.no_progress && std::io::stderr().is_terminal();
            let progress = is_shown.then(|| {
                Progress::show(vec![(name.to_owned(), plan.meter.clone())], plan.connecting.clone())
            });
            let guarded = match access {
                Access::Write => within_quota(&self.guard_settings(&plan)?, &plan, work),
                Access::Read => work(&plan).map(|result| Guarded { result, full_member: None, has_paused: false }),
            };
            drop(progress);
            let Guarded { result, full_member, has_paused } =
                guarded.map_err(|error| self.connection.explain(error))?;
            let mut result = SingleReport::from(result);
            result.paused_for_quota = has_paused;
            if has_paused {
                errln!(
                    "loadtest: calls waited to spare the quota, so the rate and the latencies are not \
                     the server's; a larger --quota-backend-bytes avoids this"
                );
            }
            if let Some(member) = full_member {
                errln!("loadtest: {}", LoadError::QuotaReached(printable(&member)));
                result.stopped = Some(Stop::Quota);
            }
            if result.unsent > 0 && self.total.is_none() {
                errln!("loadtest: {} calls of --rate could not be sent", result.unsent);
            }
            for note in plan.endpoints.iter().filter_map(Endpoint::stream_limit_note) {
                errln!("loadtest: {note}");
            }
            if result.latency.count == 0
                && let Some(hint) = self.connection.hint()
            {
                errln!("Hint: {hint}");
            }
            let is_sound = result.broken_guarantees() == 0 && result.failures() <= self.max_errors;
            let is_complete = result.stopped.is_none() && !interrupt::is_requested();
            Ok(result.report(name, is_sound && is_complete))
        })
    }

    fn guard_settings(&self, plan: &Plan) -> Result<Settings, LoadError> {
        Ok(Settings {
            endpoints: plan.endpoints.clone(),
            metrics_urls: self.connection.resolve(&self.metrics_urls)?,
            quota_bytes: self.quota,
            ..Settings::default()
        })
    }

    fn plan(&self) -> Result<Plan, LoadError> {
        let duration_max =
            if self.total.is_some() { COUNTED_DURATION_MAX } else { DEFAULT_DURATION };
        Ok(Plan {
            endpoints: self.connection.endpoints()?,
            connections: self.connections,
            clients: self.clients,
            threads: self.threads.unwrap_or_else(default_threads),
            rate: self.rate,
            warmup: self.warmup,
            duration: self.duration.unwrap_or(duration_max),
            total: self.total,
            drain: self.drain,
            pids: self.pid.clone(),
            fails_over: self.failover,
            ..Plan::default()
        })
    }
}
