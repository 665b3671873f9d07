//! The results of a single workload.

use std::collections::BTreeMap;

use serde::Serialize;
use serde_json::json;

use super::{Report, Stop, WorkloadReport, add_counts, build_note, field_list};
use crate::load::driver::{Measured, Meter};
use crate::load::latency::LatencySummary;
use crate::load::usage::{Memory, us_per};
use crate::load::work::Outcome;
use crate::load::work::watch::WatchReport;

#[derive(Debug, Serialize)]
pub(crate) struct SingleReport {
    #[serde(skip_serializing_if = "Option::is_none")]
    note: Option<String>,
    /// Set if the guard of the quota has ended the workload early.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) stopped: Option<Stop>,
    /// Whether calls had to wait for that guard, which the rate and the latencies include.
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    pub(crate) paused_for_quota: bool,
    pub(crate) endpoints: Vec<String>,
    /// Calls a second that were due; only in the open loop.
    pub(crate) target_rate: Option<f64>,
    pub(crate) clients: usize,
    pub(crate) connections: usize,
    pub(crate) threads: usize,
    /// Length of the measured window.
    pub(crate) seconds: f64,
    /// Calls that ended in the window.
    pub(crate) calls: u64,
    pub(crate) calls_per_second: f64,
    /// Keys that these calls read or wrote.
    pub(crate) keys_per_second: f64,
    pub(crate) latency: LatencySummary,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) kinds: BTreeMap<&'static str, KindReport>,
    pub(crate) generator_cpu_seconds: f64,
    pub(crate) generator_cpu_us_per_call: f64,
    pub(crate) server: Option<ServerReport>,
    /// Calls that were due and not made, because all clients were waiting for responses.
    pub(crate) unsent: u64,
    pub(crate) error_count: u64,
    /// Failed calls by error text.
    pub(crate) errors: BTreeMap<String, u64>,
    /// Calls that showed a broken guarantee, by its name.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) violations: BTreeMap<String, u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) watch: Option<WatchReport>,
    /// Has recorded the calls.
    #[serde(skip)]
    pub(crate) meter: Meter,
}

/// The calls of one kind.
#[derive(Debug, Serialize)]
pub(crate) struct KindReport {
    calls: u64,
    latency: LatencySummary,
}

#[derive(Debug, Serialize)]
pub(crate) struct ProcessReport {
    pub(crate) pid: u32,
    pub(crate) cpu_us_per_call: f64,
    /// CPU time for each call in microseconds, by thread name.
    #[serde(skip)]
    pub(crate) threads: BTreeMap<String, f64>,
}

/// Resources used by all processes of the server.
#[derive(Debug, Serialize)]
pub(crate) struct ServerReport {
    pub(crate) processes: Vec<ProcessReport>,
    cpu_seconds: f64,
    written_bytes: u64,
    pub(crate) cpu_us_per_call: f64,
    #[serde(flatten)]
    pub(crate) memory: Memory,
    pub(crate) written_bytes_per_call: f64,
}

impl From<Outcome> for SingleReport {
    fn from(outcome: Outcome) -> Self {
        let Measured { plan, recorder, seconds, usage, .. } = &outcome.calls;
        let calls = recorder.calls;
        let kinds = recorder.kinds.iter().map(|kind| {
            (kind.name, KindReport { calls: kind.calls, latency: kind.latencies.summary() })
        });
        let processes = plan.pids.iter().zip(&usage.process_cpu).map(|(pid, cpu)| {
            let threads = usage.thread_cpu.iter().filter(|((process, _), _)| process == pid);
            let threads = threads.map(|((_, name), cpu)| (name.clone(), us_per(*cpu, calls)));
            ProcessReport {
                pid: *pid,
                cpu_us_per_call: us_per(*cpu, calls),
                threads: threads.collect(),
            }
        });
        Self {
            note: build_note(),
            stopped: None,
            paused_for_quota: false,
            endpoints: plan.endpoints.iter().map(ToString::to_string).collect(),
            target_rate: plan.rate,
            clients: plan.clients,
            connections: plan.connections,
            threads: plan.threads,
            seconds: *seconds,
            calls,
            calls_per_second: calls as f64 / seconds.max(1e-9),
            keys_per_second: recorder.keys as f64 / seconds.max(1e-9),
            latency: recorder.latencies.summary(),
            kinds: kinds.collect(),
            generator_cpu_seconds: usage.generator_cpu.as_secs_f64(),
            generator_cpu_us_per_call: usage.generator_us_per(calls),
            server: usage.server.map(|server| ServerReport {
                processes: processes.collect(),
                cpu_seconds: server.cpu.as_secs_f64(),
                written_bytes: server.written_bytes,
                cpu_us_per_call: usage.server_us_per(calls).unwrap_or_default(),
                memory: server.memory,
                written_bytes_per_call: server.written_bytes as f64 / calls.max(1) as f64,
            }),
            unsent: recorder.unsent,
            error_count: recorder.errors.values().sum(),
            errors: recorder.errors.clone(),
            violations: recorder.violations.clone(),
            watch: outcome.watch,
            meter: plan.meter.clone(),
        }
    }
}

impl SingleReport {
    /// `work` is the name of the command.
    pub(crate) fn report(&self, work: &str, has_passed: bool) -> Report {
        let row = WorkloadReport::new(work, &self.meter, BTreeMap::new(), self.seconds);
        let mut json = json!(self);
        json["work"] = json!(work);
        json["loop"] = json!(if self.target_rate.is_some() { "open" } else { "closed" });
        json["histogram"] = json!(row.histogram);
        json["series"] = json!(row.series);
        if let Some(watch) = &self.watch {
            json["watch"]["series"] = json!(watch.meter.finish(self.seconds).series);
        }
        Report { listing: Some(field_list(self)), ..Report::new(has_passed, &json) }
    }

    /// Failed calls, errors of watchers and violations, by their texts.
    pub(crate) fn all_errors(&self) -> BTreeMap<String, u64> {
        let mut all = self.errors.clone();
        add_counts(&mut all, self.violations.clone());
        if let Some(watch) = &self.watch {
            add_counts(&mut all, watch.errors.clone());
            add_counts(&mut all, watch.violations());
        }
        all
    }

    pub(crate) fn failures(&self) -> u64 {
        self.all_errors().values().sum()
    }

    /// Violations, and events that have not arrived.
    pub(crate) fn broken_guarantees(&self) -> u64 {
        let of_events = self
            .watch
            .as_ref()
            .map(|it| it.violations().values().sum::<u64>() + it.overdue() + it.compacted_events);
        self.violations.values().sum::<u64>() + of_events.unwrap_or(0)
    }
}
