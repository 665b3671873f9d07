//! What happened in all simulated clusters, and what never did.

use std::collections::BTreeMap;
use std::time::Duration;

use castd_sim::{Counts, Coverage, Nanos};
use serde::Serialize;
use serde_json::{Value, json};

use super::failure::Failure;
use super::{SeedResult, seconds};
use crate::error::LoadError;
use crate::load::usage::cpu_time;

#[derive(Debug, Default, Serialize)]
pub(super) struct Summary {
    from: u64,
    seeds_requested: u64,
    /// Seeds that were run.
    seeds: u64,
    /// Number of seeds with each profile.
    profiles: BTreeMap<String, u64>,
    virtual_hours: f64,
    real_seconds: f64,
    cpu_seconds: f64,
    /// Virtual time divided by CPU time.
    speed_on_one_core: f64,
    /// Events of the simulator.
    steps: u64,
    calls: BTreeMap<&'static str, u64>,
    /// What the checker compared.
    checked: BTreeMap<&'static str, u64>,
    faults: Counts,
    states: Counts,
    messages: Counts,
    /// Turns of each actor.
    turns: Counts,
    /// What can happen and did not, by category.
    never_seen: BTreeMap<&'static str, Vec<&'static str>>,
    /// Equal if all clusters behaved in the same way.
    digest: String,
    #[serde(skip)]
    virtual_time: Nanos,
    #[serde(skip)]
    coverage: Coverage,
    #[serde(skip)]
    digest_sum: u64,
    #[serde(skip)]
    cpu_before: Duration,
}

impl Summary {
    pub(super) fn new(from: u64, seeds_requested: u64) -> Result<Self, LoadError> {
        let cpu_before = cpu_time(std::process::id())?;
        Ok(Self { from, seeds_requested, cpu_before, ..Self::default() })
    }

    pub(super) fn add(&mut self, (settings, outcome): &SeedResult) {
        self.seeds += 1;
        *self.profiles.entry(settings.profile.to_string()).or_default() += 1;
        let Ok(outcome) = outcome else { return };
        self.virtual_time += outcome.ended;
        self.steps += outcome.steps;
        let calls = &outcome.calls;
        let check_report = &outcome.check_report;
        for (name, count) in
            [("ok", calls.ok), ("failed", calls.failed), ("unknown", calls.unknown)]
        {
            *self.calls.entry(name).or_default() += count;
        }
        for (name, count) in [
            ("operations", check_report.operations),
            ("range_reads", check_report.range_reads),
            ("watched_events", check_report.watched),
            ("events_stored", check_report.events),
            ("leases", check_report.leases),
            ("undecided_keys", check_report.undecided),
        ] {
            *self.checked.entry(name).or_default() += count;
        }
        self.coverage.add(outcome);
        // Seeds end in any order, which must not change the sum.
        let digest = (outcome.digest ^ outcome.seed).wrapping_mul(0x9e37_79b9_7f4a_7c15);
        self.digest_sum = self.digest_sum.wrapping_add(digest);
    }

    pub(super) fn to_json(&self, failures: &[Failure]) -> Value {
        let mut json = json!(self);
        json["failures"] = json!(failures);
        json
    }

    /// Called after the last seed.
    pub(super) fn finish(&mut self, real: Duration) -> Result<(), LoadError> {
        let cpu = cpu_time(std::process::id())?.saturating_sub(self.cpu_before);
        self.virtual_hours = seconds(self.virtual_time) / 3600.0;
        self.real_seconds = real.as_secs_f64();
        self.cpu_seconds = cpu.as_secs_f64();
        self.speed_on_one_core = seconds(self.virtual_time) / self.cpu_seconds.max(1e-3);
        self.digest = format!("{:016x}", self.digest_sum);
        for (category, name) in self.coverage.missing() {
            self.never_seen.entry(category).or_default().push(name);
        }
        let mut coverage = self.coverage.clone();
        for counts in [
            &mut coverage.faults,
            &mut coverage.states,
            &mut coverage.messages,
            &mut coverage.turns,
        ] {
            counts.retain(|_, count| *count > 0);
        }
        self.faults = coverage.faults;
        self.states = coverage.states;
        self.messages = coverage.messages;
        self.turns = coverage.turns;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use castd_sim::{Profile, SECOND, Settings};

    use super::super::run_seed;
    use super::*;

    fn summary(seeds: &[u64]) -> Summary {
        let mut summary = Summary::new(seeds[0], seeds.len() as u64).unwrap();
        for seed in seeds {
            let settings = Settings { span: SECOND, ..Settings::new(*seed, Profile::Quiet) };
            summary.add(&run_seed(settings));
        }
        summary.finish(Duration::from_secs(1)).unwrap();
        summary
    }

    #[test]
    fn summary_has_the_sums_of_all_seeds() {
        let [both, one, other] = [&[3, 4][..], &[3], &[4]].map(summary);
        assert_eq!(both.calls["ok"], one.calls["ok"] + other.calls["ok"]);
        assert_eq!(both.turns["RaftNode"], one.turns["RaftNode"] + other.turns["RaftNode"]);
        assert_eq!(both.digest, summary(&[4, 3]).digest);
        assert_ne!(both.digest, one.digest);
        assert!(both.never_seen["fault"].contains(&"power cut"), "{both:?}");
        assert!(!both.faults.contains_key("power cut") && both.messages["Append"] > 0, "{both:?}");
    }
}
