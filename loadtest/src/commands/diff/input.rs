//! The part of a report that is compared.

use std::collections::BTreeMap;
use std::path::Path;

use serde::Deserialize;
use serde_json::{Value, json};

use crate::error::LoadError;
use crate::load::driver::Second;
use crate::load::latency::LatencySummary;
use crate::report::{
    Evidence, Limit, MemberReport, MemberSample, Outage, Stop, Verdict, read_json,
};

/// A figure that a report has once. Less is better.
#[derive(Debug, Clone, Copy)]
pub(super) struct Figure {
    pub(super) name: &'static str,
    pub(super) of: fn(&Run) -> Option<f64>,
    /// A smaller difference is no finding. `None` if the figure depends on the server's past, and
    /// is only shown.
    pub(super) difference_min: Option<f64>,
}

pub(super) const FIGURES: [Figure; 9] = {
    const fn figure(
        name: &'static str,
        difference_min: Option<f64>,
        of: fn(&Run) -> Option<f64>,
    ) -> Figure {
        Figure { name, of, difference_min }
    }
    [
        figure("seconds to create the watchers", Some(0.1), |it| {
            it.watch["created"]["seconds"].as_f64()
        }),
        figure("seconds to receive the history", Some(0.1), |it| {
            it.watch["history"]["seconds"].as_f64()
        }),
        figure("ms until stopped watchers recover", Some(100.0), |it| {
            it.watch["slow"]["recovery"]["p50_ms"].as_f64()
        }),
        figure("the server's µs of CPU for a call", Some(1.0), |it| {
            it.server["cpu_us_per_call"].as_f64()
        }),
        figure("the server's bytes written for a call", None, |it| {
            it.server["written_bytes_per_call"].as_f64()
        }),
        figure("the server's bytes of memory", None, |it| it.server["rss_peak_bytes"].as_f64()),
        figure("a member's CPU cores", None, |it| it.of_members(|sample| sample.cpu_cores)),
        figure("a member's bytes of memory", None, |it| {
            it.of_members(|sample| sample.memory_bytes)
        }),
        figure("a member's ms for an fsync", None, |it| {
            it.of_members(|sample| sample.fsync_mean_ms)
        }),
    ]
};

#[derive(Debug, Default, Deserialize)]
pub(crate) struct Run {
    /// A single command has none.
    pub(super) verdict: Option<Verdict>,
    pub(super) limit: Option<Limit>,
    pub(super) scale: Option<u64>,
    pub(super) stopped: Option<Stop>,
    #[serde(default)]
    pub(super) paused_for_quota: bool,
    /// A single command has none.
    pub(super) outages: Option<Vec<Outage>>,
    pub(super) seconds: f64,
    #[serde(default)]
    pub(super) members: Vec<MemberReport>,
    /// These parts of a single command's report.
    #[serde(default)]
    pub(super) watch: Value,
    #[serde(default)]
    pub(super) server: Value,
    pub(super) workloads: Vec<Workload>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct Workload {
    pub(super) name: String,
    pub(super) rate: Option<f64>,
    pub(super) unsent: u64,
    pub(super) undelivered: u64,
    pub(super) conflicts: Option<u64>,
    pub(super) error_count: u64,
    pub(super) violations: BTreeMap<String, u64>,
    pub(super) evidence: Evidence,
    pub(super) latency: LatencySummary,
    /// The figures of each second of the run, without a last incomplete one.
    pub(super) series: Vec<Second>,
}

impl Run {
    /// Reads the report of a profile, of a single command or of `disk`.
    pub(crate) fn read(path: &Path) -> Result<Self, LoadError> {
        let mut json: Value = read_json(path)?;
        if json.get("work").is_some() {
            json["workloads"] = single_workloads(&json).into();
        } else if json.get("syncs_per_second").is_some() {
            json = disk_run(&json);
        }
        let invalid = |source| LoadError::Report { path: path.into(), source };
        let mut run = Self::deserialize(json).map_err(invalid)?;
        run.workloads
            .iter_mut()
            .for_each(|workload| workload.series.truncate(run.seconds as usize));
        Ok(run)
    }

    /// The highest mean of a member.
    fn of_members(&self, value: fn(&MemberSample) -> Option<f64>) -> Option<f64> {
        self.members.iter().filter_map(|member| member.mean(value)).reduce(f64::max)
    }

    /// The longest time in which a member did not answer.
    pub(super) fn outage_seconds(&self) -> Option<f64> {
        let of_members = self.outages.as_ref()?.iter().filter(|outage| outage.member.is_some());
        Some(of_members.map(Outage::seconds).fold(0.0, f64::max))
    }

    pub(super) fn workload(&self, name: &str) -> Option<&Workload> {
        self.workloads.iter().find(|workload| workload.name == name)
    }
}

/// The calls of a single command, its kinds of calls, and its events.
fn single_workloads(report: &Value) -> Vec<Value> {
    let work = report["work"].as_str().unwrap_or_default();
    let mut calls = report.clone();
    calls["name"] = json!(work);
    calls["rate"] = report["calls_per_second"].clone();
    let mut workloads = vec![calls];
    // The rates of the kinds follow from that of all calls, and from chance.
    for (kind, calls) in report["kinds"].as_object().into_iter().flatten() {
        workloads.push(json!({ "name": format!("{work} ({kind})"), "latency": calls["latency"] }));
    }
    if let Some(watch) = report.get("watch") {
        let kinds = [
            "missing",
            "duplicated",
            "out_of_order",
            "split",
            "unexpected",
            "falsified",
            "behind_progress",
        ];
        let violations: Value =
            kinds.into_iter().map(|kind| (kind, watch[kind].as_u64().unwrap_or(0))).collect();
        let errors = watch["errors"].as_object().into_iter().flat_map(|errors| errors.values());
        workloads.push(json!({
            "name": format!("{work} (events)"),
            "rate": watch["events_per_second"],
            "error_count": errors.filter_map(Value::as_u64).sum::<u64>(),
            "undelivered": watch["history"]["pending"].as_u64().unwrap_or(0),
            "violations": violations,
            "latency": watch["latency"],
            "series": watch["series"],
        }));
    }
    workloads
}

fn disk_run(report: &Value) -> Value {
    json!({
        "verdict": {
            "passed": report["passed"],
            "summary": report["summary"],
            "reasons": [],
            "findings": [],
        },
        "seconds": report["seconds"].as_f64().unwrap_or(0.0),
        "workloads": [{
            "name": "fdatasync",
            "rate": report["syncs_per_second"],
            "latency": report["latency"],
            "series": report["series"],
        }],
    })
}
