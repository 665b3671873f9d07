//! The part of a report that is compared.

use std::collections::BTreeMap;
use std::path::Path;

use serde::Deserialize;
use serde_json::json;

use crate::error::LoadError;
use crate::load::driver::Second;
use crate::load::latency::LatencySummary;
use crate::report::{Evidence, Limit, Outage, Stop, Verdict, read_json};

#[derive(Debug, Default, Deserialize)]
pub(crate) struct Run {
    /// A single command has none.
    pub(super) verdict: Option<Verdict>,
    pub(super) limit: Option<Limit>,
    pub(super) scale: Option<u64>,
    pub(super) stopped: Option<Stop>,
    /// A single command has none, nor has a report of an earlier release.
    pub(super) outages: Option<Vec<Outage>>,
    pub(super) seconds: f64,
    /// Of all cores in the report of a profile, and of one in that of a single command.
    pub(super) generator_cpu_share: Option<f64>,
    pub(super) workloads: Vec<Workload>,
}

#[derive(Debug, Default, Deserialize)]
pub(super) struct Workload {
    #[serde(alias = "work")]
    pub(super) name: String,
    pub(super) rate: f64,
    pub(super) unsent: u64,
    pub(super) error_count: u64,
    #[serde(default)]
    pub(super) violations: BTreeMap<String, u64>,
    #[serde(default)]
    pub(super) evidence: Evidence,
    pub(super) latency: LatencySummary,
    /// The figures of each second of the run, without a last incomplete one.
    pub(super) series: Vec<Second>,
}

impl Run {
    /// Reads the report of a profile or of a single command.
    pub(crate) fn read(path: &Path) -> Result<Self, LoadError> {
        let mut json: serde_json::Value = read_json(path)?;
        if json.get("work").is_some() {
            let seconds = json["seconds"].as_f64();
            let share =
                json["generator_cpu_seconds"].as_f64().zip(seconds).map(|(cpu, all)| cpu / all);
            let watch = &json["watch"];
            let violations = ["missing", "duplicated", "out_of_order", "split", "unexpected"]
                .map(|it| &watch[it]);
            let errors = watch["errors"].as_object().into_iter().flat_map(|errors| errors.values());
            let errors = errors.chain([&json["error_count"]]);
            let errors: u64 = errors.filter_map(|count| count.as_u64()).sum();
            let violations: u64 = violations.iter().filter_map(|count| count.as_u64()).sum();
            (json["error_count"], json["violations"]) =
                (json!(errors), json!({ "of watchers": violations }));
            json = json!({ "seconds": seconds, "generator_cpu_share": share, "workloads": [json] });
        }
        let invalid = |source| LoadError::Report { path: path.into(), source };
        let mut run = Self::deserialize(json).map_err(invalid)?;
        run.workloads
            .iter_mut()
            .for_each(|workload| workload.series.truncate(run.seconds as usize));
        Ok(run)
    }

    /// The logarithm of the generator's CPU time for a call.
    pub(super) fn generator_cost(&self) -> Option<f64> {
        let rate: f64 = self.workloads.iter().map(|workload| workload.rate).sum();
        Some((self.generator_cpu_share? / rate).ln()).filter(|it| it.is_finite())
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
