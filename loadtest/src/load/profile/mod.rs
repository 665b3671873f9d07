//! Profiles: TOML files with workloads that run at the same time.

mod values;
mod workload;

pub(crate) use values::{Amount, Time};
pub(crate) use workload::{Kind, ThresholdSpec, WorkloadSpec};

use std::num::NonZeroU64;
use std::ops::Range;
use std::path::Path;
use std::time::Duration;

use serde::Deserialize;
use toml::de::DeTable;

use crate::error::LoadError;
use crate::format::printable;
use crate::load::driver::{Shape, Slope};

/// Names and texts.
pub(crate) const BUILT_IN: [(&str, &str); 4] = [
    ("kubernetes", include_str!("kubernetes.toml")),
    ("service-discovery", include_str!("service-discovery.toml")),
    ("config-push", include_str!("config-push.toml")),
    ("leader-election", include_str!("leader-election.toml")),
];
const DEFAULT_DURATION: Duration = Duration::from_secs(30);
const DEFAULT_SCALE: u64 = 100;
const LOAD_MAX: f64 = 1000.0;

#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields)]
pub(crate) struct Profile {
    #[serde(default)]
    pub(crate) name: String,
    scale: Option<NonZeroU64>,
    /// What the scale counts, in the plural.
    unit: Option<String>,
    pub(crate) duration: Option<Time>,
    #[serde(default, deserialize_with = "values::duration")]
    pub(crate) warmup: Duration,
    pub(crate) compact_every: Option<Time>,
    #[serde(default)]
    pub(crate) thresholds: ThresholdSpec,
    #[serde(default, rename = "phase")]
    phases: Vec<Phase>,
    #[serde(rename = "workload")]
    pub(crate) workloads: Vec<WorkloadSpec>,
}

#[derive(Debug, Clone, Deserialize)]
#[serde(deny_unknown_fields)]
struct Phase {
    #[serde(default)]
    name: String,
    duration: Time,
    /// The factor of all rates.
    load: Option<f64>,
    /// The load changes linearly from that of the phase before, or from 0.
    #[serde(default)]
    ramp: bool,
}

/// What is wrong at a byte offset of the file.
struct Mistake(usize, String);

impl From<toml::de::Error> for Mistake {
    fn from(error: toml::de::Error) -> Self {
        Self(error.span().unwrap_or_default().start, error.message().to_owned())
    }
}

/// The tables of an array in the file.
fn tables<'a>(root: &'a DeTable<'a>, name: &str) -> impl Iterator<Item = &'a DeTable<'a>> {
    let array = root.get(name).and_then(|value| value.get_ref().as_array());
    array.into_iter().flatten().filter_map(|element| element.get_ref().as_table())
}

fn check_keys(
    table: &DeTable<'_>,
    problem: impl Fn(&str) -> Option<&'static str>,
) -> Result<(), Mistake> {
    for key in table.keys() {
        if let Some(problem) = problem(key.get_ref()) {
            return Err(Mistake(key.span().start, format!("`{key}` {problem}")));
        }
    }
    Ok(())
}

/// The text of a built-in profile or of a file.
pub(crate) fn text(source: &str) -> Result<String, LoadError> {
    if let Some((_, text)) = BUILT_IN.iter().find(|(name, _)| *name == source) {
        return Ok((*text).to_owned());
    }
    std::fs::read_to_string(source).map_err(|error| {
        let names = BUILT_IN.map(|(name, _)| name).join(", ");
        LoadError::Usage(format!("cannot read the profile {source:?}: {error}; built in: {names}"))
    })
}

impl Profile {
    /// `source` is the name of a built-in profile, or a path.
    pub(crate) fn load(source: &str) -> Result<Self, LoadError> {
        Self::parse(source, &text(source)?)
    }

    pub(crate) fn parse(file: &str, text: &str) -> Result<Self, LoadError> {
        let mut profile = Self::validated(text).map_err(|Mistake(offset, problem)| {
            let line = 1 + text.bytes().take(offset).filter(|byte| *byte == b'\n').count();
            LoadError::Profile { file: printable(file), line, problem: printable(&problem) }
        })?;
        if profile.name.is_empty() {
            profile.name = Path::new(file).file_stem().unwrap_or_default().display().to_string();
        }
        if !profile.is_scaled() {
            profile.unit = Some("percent of the rates".into());
            let paced = profile.workloads.iter_mut().filter(|it| !it.is_held());
            for rate in paced.filter_map(|it| it.rate.as_mut()) {
                *rate = Amount { factor: rate.factor / DEFAULT_SCALE as f64, is_scaled: true };
            }
        }
        Ok(profile)
    }

    fn validated(text: &str) -> Result<Self, Mistake> {
        let mut profile: Self = toml::from_str(text)?;
        if profile.workloads.is_empty() {
            return Err(Mistake(0, "a profile needs a [[workload]]".into()));
        }
        let root = DeTable::parse(text)?.into_inner();
        check_keys(&root, |key| profile.problem(key))?;
        for (table, phase) in tables(&root, "phase").zip(&profile.phases) {
            check_keys(table, |key| profile.phase_problem(phase, key))?;
        }
        for (index, table) in tables(&root, "workload").enumerate() {
            check_keys(table, |key| profile.workload_problem(index, key))?;
            let settings = table.iter().filter(|(_, value)| !value.get_ref().is_table());
            let written =
                settings.map(|(key, value)| (key.to_string(), text[value.span()].to_owned()));
            profile.workloads[index].written = written.collect();
        }
        Ok(profile)
    }

    /// The error text if this top-level TOML key of the profile is not allowed.
    fn problem(&self, key: &str) -> Option<&'static str> {
        let is_idle = matches!(key, "scale" | "unit") && !self.is_scaled();
        is_idle.then_some("has no effect: no setting is written as \"NUMBER * scale\"")
    }

    fn phase_problem(&self, phase: &Phase, key: &str) -> Option<&'static str> {
        let has_rates = self.workloads.iter().any(|it| it.rate.is_some() && !it.is_held());
        match key {
            "load" if !(0.0..=LOAD_MAX).contains(&phase.load?) => Some("is not between 0 and 1000"),
            "load" | "ramp" if !has_rates => {
                Some("of a phase has no effect: no workload has a `rate`")
            }
            _ => None,
        }
    }

    /// What is wrong with a key of workload number `index`.
    fn workload_problem(&self, index: usize, key: &str) -> Option<&'static str> {
        let workload = &self.workloads[index];
        match key {
            _ if !workload.uses(key) => Some("has no effect on this workload"),
            "name" if self.workloads[..index].iter().any(|it| it.name == workload.name) => {
                Some("is that of an earlier workload")
            }
            "keys_of" if !self.workloads[self.key_owner(index)].keeps_keys() => Some(
                "must name a put, get, pages, count or txn workload without `ttl` or `keys_of`",
            ),
            _ => None,
        }
    }

    /// Index of the workload whose keys workload number `index` uses.
    pub(crate) fn key_owner(&self, index: usize) -> usize {
        let name = self.workloads[index].keys_of.as_ref();
        self.workloads.iter().position(|other| Some(&other.name) == name).unwrap_or(index)
    }

    /// Whether the load depends on the scale.
    pub(crate) fn is_scaled(&self) -> bool {
        self.workloads.iter().any(WorkloadSpec::is_scaled)
    }

    pub(crate) fn scale(&self) -> u64 {
        self.scale.map_or(DEFAULT_SCALE, NonZeroU64::get)
    }

    pub(crate) fn unit(&self) -> &str {
        self.unit.as_deref().unwrap_or("units")
    }

    /// Length of the measured window.
    pub(crate) fn duration(&self) -> Duration {
        let usual = if self.phases.is_empty() { DEFAULT_DURATION } else { self.phases_duration() };
        self.duration.map_or(usual, |time| time.0)
    }

    fn phases_duration(&self) -> Duration {
        self.phases.iter().map(|phase| phase.duration.0).sum()
    }

    /// The names of the phases, and their places in the window, in seconds.
    pub(crate) fn phases(&self) -> impl Iterator<Item = (&str, Range<f64>)> {
        self.phases.iter().zip(self.slopes()).scan(0.0, |end, (phase, slope)| {
            let start = std::mem::replace(end, *end + slope.seconds);
            Some((phase.name.as_str(), start..*end))
        })
    }

    /// The phases, stretched to the length of the window.
    fn slopes(&self) -> impl Iterator<Item = Slope> {
        let stretch = self.duration().div_duration_f64(self.phases_duration());
        self.phases.iter().scan(0.0, move |load, phase| {
            let to = phase.load.unwrap_or(1.0);
            let before = std::mem::replace(load, to);
            let from = if phase.ramp { before } else { to };
            let seconds = phase.duration.0.as_secs_f64() * stretch;
            Some(Slope { seconds, from, to })
        })
    }

    /// The warmup has the load with which the first phase begins.
    pub(crate) fn shape(&self) -> Shape {
        let mut slopes: Vec<Slope> = self.slopes().collect();
        if let Some(&Slope { from, .. }) = slopes.first()
            && !self.warmup.is_zero()
        {
            slopes.insert(0, Slope { seconds: self.warmup.as_secs_f64(), from, to: from });
        }
        Shape(slopes)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GET: &str = "[[workload]]\nname = 'a'\nkind = 'get'\n";

    #[test]
    fn built_in_profiles_are_valid_also_as_windows_saves_them() {
        for (name, text) in BUILT_IN {
            let saved = format!("\u{feff}{}", text.replace('\n', "\r\n"));
            assert!(Profile::parse(name, &saved).unwrap().is_scaled(), "{name}");
        }
    }

    #[test]
    fn mistake_is_reported_with_its_line() {
        for (rest, expected) in [
            ("rat = 5", "line 4: unknown field `rat`"),
            ("\nrate = -1", "line 5: \"-1\" is not a number"),
            ("keys = 0", "line 4: \"0\" is not a number"),
            ("rate = '2 * nodes'", "line 4: \"2 * nodes\" is not"),
            ("value_size = '4 bit'", "line 4: not a size"),
            ("distribution = 'zip'", "line 4: unknown variant `zip`"),
            ("ttl = '5s'", "line 4: `ttl` has no effect"),
            ("keys_of = 'b'", "line 4: `keys_of` must name"),
            ("[thresholds]\np98 = '1s'", "line 5: unknown field `p98`"),
            ("[[phase]]\nduration = 0", "line 5: less than 1ms"),
            ("[[phase]]\nduration = 1\nload = nan", "line 6: `load` is not"),
            ("[[phase]]\nduration = 1\nramp = true", "line 6: `ramp` of a phase has no effect"),
            ("value_size = '2KB..1KB'", "line 4: the smaller size comes first"),
            (GET, "line 5: `name` is that of an earlier"),
        ] {
            let error = Profile::parse("p.toml", &format!("{GET}{rest}")).unwrap_err().to_string();
            assert!(error.starts_with(&format!("p.toml, {expected}")), "{error}");
        }
    }

    #[test]
    fn phases_are_stretched_to_the_duration() {
        let phases = "phase = [{ duration = 1, load = 2 }, { duration = 3, ramp = true }]";
        let text = format!("duration = 8\nwarmup = 1\n{phases}\n{GET}rate = 50");
        let profile = Profile::parse("p", &text).unwrap();
        let slopes = [(1.0, 2.0), (2.0, 2.0), (6.0, 1.0)];
        assert_eq!(profile.shape().0, slopes.map(|(seconds, to)| Slope { seconds, from: 2.0, to }));
        assert_eq!(profile.workloads[0].rate.unwrap().at(200), 100.0, "the scale is in percent");
    }
}
