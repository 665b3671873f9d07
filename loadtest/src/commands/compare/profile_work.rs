//! Runs a profile in a comparison: at a given scale, or at the largest scale that a server carries.

use std::time::Duration;

use castd_common::errln;

use super::binary::Binary;
use super::metrics::{
    ANON, CARRIED_SCALE, CARRIES, FAILED_SCALE, FAILS_AT, Metrics, P99, P999, PEAK_RSS, RATE, Row,
    SERVER_CPU,
};
use super::servers::Servers;
use super::settings::{Settings, new_dir, parse_count};
use crate::commands::run::{self, DEFAULT_PREFIX, find_limit};
use crate::error::LoadError;
use crate::format::printable;
use crate::load::profile::{BUILT_IN, Profile, Time};
use crate::load::usage::Usage;
use crate::report::{Bottleneck, RunReport, WorkloadReport};

/// Tells the path of a profile from the names of other work.
const EXTENSION: &str = ".toml";
/// The values of each workload in a search. All pods of 20,000 Kubernetes nodes would exceed the default quota.
const DATA_BYTES_MAX: u64 = 32_000_000;
/// The search may take this long, and [`WINDOWS_MAX`] measured windows.
const SETUP_TIME_MAX: Duration = Duration::from_secs(50);
const WINDOWS_MAX: u32 = 9;
/// A run at a given scale compacts this many times, unless its profile has an interval.
const COMPACTIONS: u32 = 5;

/// A profile in a comparison: `PROFILE`, `PROFILE-at-N`, or `PROFILE-N` for the search from scale N.
#[derive(Debug, Clone, PartialEq)]
pub(super) struct ProfileWork {
    /// The name of a built-in profile, or the path of a TOML file.
    source: String,
    scale: u64,
    pub(super) finds_limit: bool,
}

impl ProfileWork {
    /// Parses a name in `--work`. Returns `None` if it is not of this kind. Reads the profile, to report its mistakes early.
    pub(super) fn parse(name: &str) -> Result<Option<Self>, LoadError> {
        let file = name.rfind(EXTENSION).map(|at| &name[..at + EXTENSION.len()]);
        let built_in = BUILT_IN.into_iter().map(|it| it.0).find(|it| name.starts_with(it));
        let Some(source) = file.or(built_in) else { return Ok(None) };
        let profile = Profile::load(source)?;
        let scale_after = |infix: &str| {
            if profile.is_scaled() {
                parse_count(name, &format!("{source}{infix}"))
            } else {
                Err(LoadError::Usage(format!("nothing in {source:?} depends on the scale")))
            }
        };
        let (scale, finds_limit) = match &name[source.len()..] {
            "" => (profile.scale(), false),
            suffix if suffix.starts_with("-at-") => (scale_after("-at-")?, false),
            suffix if suffix.starts_with('-') => (scale_after("-")?, true),
            _ => {
                return Err(LoadError::Usage(format!(
                    "{name:?}: only -at-N or -N may follow a profile"
                )));
            }
        };
        Ok(Some(Self { source: source.to_owned(), scale, finds_limit }))
    }

    /// Returns a row for the whole profile, and a row for each workload. The server's CPU time and memory
    /// include putting and removing the keys.
    pub(super) fn run(
        &self,
        name: &str,
        binary: &Binary,
        settings: &Settings<'_>,
        servers: &Servers,
    ) -> Result<Vec<Row>, LoadError> {
        let mut profile = self.profile(settings)?;
        profile.compact_every.get_or_insert(Time(settings.seconds / COMPACTIONS));
        // Only root may compact.
        let endpoints = servers.cluster.root_endpoints().to_vec();
        let target = run::Settings { endpoints, compacts: true, ..target(servers) };
        let before = Usage::sample(&servers.cluster.pids())?;
        let report = run::run(&profile, self.scale, &target)?;
        // A run that stopped early cannot be compared with a complete run, so its row has no figures.
        if report.stopped.is_some() || report.latency().count == 0 {
            return Ok(vec![judged_row(name, binary, &report, Metrics::new())]);
        }
        let usage = Usage::sample(&servers.cluster.pids())?.since(&before);
        let latency = report.latency();
        let memory = servers.memory()?;
        let mut metrics = Metrics::from([
            (RATE, report.rate()),
            (P99, latency.p99_ms),
            (P999, latency.p999_ms),
            (PEAK_RSS, memory.rss_peak_bytes as f64),
            (ANON, memory.anon_bytes as f64),
        ]);
        metrics.extend(usage.server_us_per(latency.count).map(|cpu| (SERVER_CPU, cpu)));
        let mut rows = vec![judged_row(name, binary, &report, metrics)];
        for WorkloadReport { name: workload, rate, latency, .. } in
            report.workloads.iter().filter(|it| it.calls > 0)
        {
            let metrics =
                Metrics::from([(RATE, *rate), (P99, latency.p99_ms), (P999, latency.p999_ms)]);
            let row = Row::new(&printable(&format!("{name}: {workload}")), &binary.name, metrics);
            rows.push(Row { is_part_of_profile: true, ..row });
        }
        Ok(rows)
    }

    /// Searches the largest scale that passes. Each run of the search has its own cluster.
    pub(super) fn find_limit(
        &self,
        name: &str,
        binary: &Binary,
        settings: &Settings<'_>,
    ) -> Result<Row, LoadError> {
        let profile = self.profile(settings)?;
        let time_max = SETUP_TIME_MAX + settings.seconds * WINDOWS_MAX;
        let report = find_limit(&profile, self.scale, Some(time_max), |profile, scale| {
            let dir = new_dir(settings.dir)?;
            let servers = Servers::start(binary, false, None, dir.path(), settings)?;
            let target = run::Settings { data_bytes_max: Some(DATA_BYTES_MAX), ..target(&servers) };
            run::run(profile, scale, &target)
        })?;
        // Print the verdict, because the table does not say whether the search reached the server's limit.
        errln!("{}", printable(&report.verdict.line()));
        if !report.verdict.passed {
            return Ok(judged_row(name, binary, &report, Metrics::new()));
        }
        let (carries, fails_at) = if profile.unit() == "nodes" {
            (CARRIES, FAILS_AT)
        } else {
            (CARRIED_SCALE, FAILED_SCALE)
        };
        let mut metrics = Metrics::from([
            (carries, report.scale as f64),
            (RATE, report.rate()),
            (P99, report.latency().p99_ms),
        ]);
        if matches!(report.verdict.limited_by, Some(Bottleneck::Server | Bottleneck::Unknown)) {
            metrics.extend(
                report.limit.as_ref().and_then(|limit| Some((fails_at, limit.failed? as f64))),
            );
        }
        Ok(judged_row(name, binary, &report, metrics))
    }

    fn profile(&self, settings: &Settings<'_>) -> Result<Profile, LoadError> {
        let mut profile = Profile::load(&self.source)?;
        profile.duration = Some(Time(settings.seconds));
        profile.warmup = settings.warmup;
        Ok(profile)
    }
}

fn target(servers: &Servers) -> run::Settings {
    let endpoints = servers.endpoints();
    let prefix = DEFAULT_PREFIX.into();
    run::Settings { endpoints, prefix, ..run::Settings::default() }
}

/// A row in which a failed verdict counts as a failure.
fn judged_row(name: &str, binary: &Binary, report: &RunReport, metrics: Metrics) -> Row {
    let row = Row { run: Some(Box::new(report.clone())), ..Row::new(name, &binary.name, metrics) };
    if report.verdict.passed {
        return row;
    }
    let broken_guarantees = report.workloads.iter().flat_map(|it| it.violations.values()).sum();
    Row { failures: 1, broken_guarantees, errors: [(report.verdict.line(), 1)].into(), ..row }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn suffix_of_a_profile_gives_the_scale_or_a_search() {
        for (source, _) in BUILT_IN {
            let default = Profile::load(source).unwrap().scale();
            for (suffix, scale, finds_limit) in
                [("", default, false), ("-at-2k", 2000, false), ("-5", 5, true)]
            {
                let work = ProfileWork::parse(&format!("{source}{suffix}")).unwrap();
                assert_eq!(work, Some(ProfileWork { source: source.into(), scale, finds_limit }));
            }
        }
    }

    #[test]
    fn invalid_profile_is_refused_with_its_cause() {
        for (name, cause) in [
            ("kubernetes-at-0", "does nothing"),
            ("kubernetes@leader", "may follow a profile"),
            ("put-missing.toml", "cannot read the profile"),
        ] {
            let error = ProfileWork::parse(name).unwrap_err().to_string();
            assert!(error.contains(cause), "{name}: {error}");
        }
    }
}
