//! The commands around profiles and their reports.

use std::io::IsTerminal;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use clap::Args;
use clap::builder::NonEmptyStringValueParser;

use super::connection::{ConnectionArgs, with_variable};
use crate::commands::diff::{self, Diff, Run};
use crate::commands::merge::merge;
use crate::commands::record::{Recording, record};
use crate::commands::run::{self, DEFAULT_PREFIX, Settings};
use crate::error::LoadError;
use crate::format::Table;
use crate::load::profile::{self, Profile, Time};
use crate::report::{self, Output, check_path, write_file};
use crate::{interrupt, parse};

#[derive(Debug, Clone, Args)]
#[command(mut_args = with_variable)]
pub(crate) struct RunArgs {
    /// kubernetes, service-discovery, config-push, leader-election, or a TOML file.
    profile: String,
    /// Size of the load, in the unit of the profile: nodes, instances, watchers, elections.
    #[arg(long, visible_alias = "nodes", value_parser = parse::size)]
    scale: Option<u64>,
    /// Length of the measured window: 10s, 5m [default: that of the profile].
    #[arg(long, value_parser = parse::positive_duration)]
    duration: Option<Duration>,
    /// Load before the measured window [default: that of the profile].
    #[arg(long, value_parser = parse::duration)]
    warmup: Option<Duration>,
    /// Replace all thresholds of the 99th percentile.
    #[arg(long, value_name = "DURATION", value_parser = parse::latency)]
    max_p99: Option<Duration>,
    /// Raise the scale until a threshold fails. This overloads the cluster.
    #[arg(long, conflicts_with = "start_at")]
    find_limit: bool,
    /// End the search for the limit within about this time.
    #[arg(long, value_name = "DURATION", value_parser = parse::duration, requires = "find_limit")]
    time_limit: Option<Duration>,
    /// Record the history of further clients, and check that it is linearizable.
    #[arg(long)]
    check: bool,
    /// While a member is down, move its calls and watchers to the others. No write is repeated.
    #[arg(long)]
    failover: bool,
    /// What all keys start with. No such key may exist.
    #[arg(long, default_value = DEFAULT_PREFIX, value_parser = NonEmptyStringValueParser::new())]
    prefix: String,
    /// Compact during and after the run. This discards the history of all keys of the cluster.
    #[arg(long)]
    compact: bool,
    /// The quota to stay below. Required if a member does not state its own.
    #[arg(long, value_name = "SIZE", value_parser = parse::bytes)]
    quota: Option<u64>,
    /// Use fewer keys where the values of a workload would exceed this size.
    #[arg(long, value_name = "SIZE", value_parser = parse::bytes)]
    max_data: Option<u64>,
    /// Prepare, then start at this time: 2030-01-31T12:00:00Z, or seconds since 1970.
    #[arg(long, value_name = "TIME", value_parser = parse::timestamp)]
    start_at: Option<SystemTime>,
    /// Where each endpoint, or each member behind the endpoints, serves /metrics [default: at the endpoint].
    #[arg(long, value_name = "URLS", value_delimiter = ',')]
    metrics_urls: Vec<String>,
    /// Show no progress.
    #[arg(long)]
    no_progress: bool,
    #[command(flatten)]
    output: OutputArgs,
    #[command(flatten)]
    connection: ConnectionArgs,
}

impl RunArgs {
    pub(super) fn run(&self) -> Result<bool, LoadError> {
        let mut profile = Profile::load(&self.profile)?;
        profile.duration = self.duration.map(Time).or(profile.duration);
        profile.warmup = self.warmup.unwrap_or(profile.warmup);
        let settings = Settings {
            endpoints: self.connection.endpoints()?,
            metrics_urls: self.connection.resolve(&self.metrics_urls)?,
            prefix: self.prefix.clone(),
            quota_bytes: self.quota,
            data_bytes_max: self.max_data,
            p99_max: self.max_p99,
            start_at: self.start_at,
            compacts: self.compact,
            checks: self.check,
            fails_over: self.failover,
            shows_progress: !self.no_progress,
        };
        self.validate(&profile)?;
        interrupt::catch()?;
        let scale = self.scale.unwrap_or(profile.scale());
        let run = |profile: &Profile, scale| {
            run::run(profile, scale, &settings).map_err(|error| self.connection.explain(error))
        };
        self.output.output().publish(|| {
            if self.find_limit {
                Ok(run::find_limit(&profile, scale, self.time_limit, run)?.report())
            } else {
                Ok(run(&profile, scale)?.report())
            }
        })
    }

    fn validate(&self, profile: &Profile) -> Result<(), LoadError> {
        let problem = if self.scale == Some(0) {
            "the scale must be at least 1"
        } else if (self.scale.is_some() || self.find_limit) && !profile.is_scaled() {
            "nothing in this profile depends on the scale"
        } else if self.start_at.is_some_and(|start| start < SystemTime::now()) {
            "--start-at is in the past"
        } else if self
            .output
            .output()
            .paths()
            .any(|path| is_same_file(path, Path::new(&self.profile)))
        {
            "the report would overwrite the profile"
        } else {
            return Ok(());
        };
        Err(LoadError::Usage(problem.into()))
    }
}

#[derive(Debug, Clone, Args)]
#[command(next_help_heading = "Report")]
struct OutputArgs {
    /// Write the report with charts to this file.
    #[arg(long, value_name = "FILE")]
    html: Option<PathBuf>,
    /// Print one line of JSON instead of tables.
    #[arg(long)]
    json: bool,
    /// Write the line of JSON to this file, for `diff` and `merge`.
    #[arg(long, value_name = "FILE")]
    json_file: Option<PathBuf>,
    /// Write JUnit XML to this file, with a test for the verdict and for each workload.
    #[arg(long, value_name = "FILE")]
    junit: Option<PathBuf>,
    /// Write the verdict and the tables as Markdown to this file.
    #[arg(long, value_name = "FILE")]
    markdown: Option<PathBuf>,
}

fn is_same_file(one: &Path, other: &Path) -> bool {
    one.canonicalize().is_ok_and(|one| other.canonicalize().is_ok_and(|other| one == other))
}

impl OutputArgs {
    fn output(&self) -> Output {
        Output {
            html_file: self.html.clone(),
            json_file: self.json_file.clone(),
            junit_file: self.junit.clone(),
            markdown_file: self.markdown.clone(),
            prints_json: self.json,
            is_text_on_stderr: false,
        }
    }
}

#[derive(Debug, Clone, Args)]
#[command(mut_args = with_variable)]
pub(crate) struct RecordArgs {
    /// How long to observe. Ctrl-C ends it early.
    #[arg(long, value_parser = parse::positive_duration, default_value = "1m")]
    duration: Duration,
    /// Write the profile to this file [default: standard output].
    #[arg(long, value_name = "FILE")]
    output: Option<PathBuf>,
    /// Where the members serve /metrics [default: at their client URLs].
    #[arg(long, value_name = "URLS", value_delimiter = ',')]
    metrics_urls: Vec<String>,
    #[command(flatten)]
    connection: ConnectionArgs,
}

impl RecordArgs {
    pub(super) fn run(&self) -> Result<bool, LoadError> {
        let metrics_urls = self.connection.resolve(&self.metrics_urls)?;
        self.output.as_deref().map(check_path).transpose()?;
        interrupt::catch()?;
        let Recording { profile, comparison } =
            record(&self.connection.endpoints()?, &metrics_urls, self.duration)
                .map_err(|error| self.connection.explain(error))?;
        match &self.output {
            Some(path) => write_file(path, &profile)?,
            None => report::print(&profile)?,
        }
        if self.output.is_some() || !std::io::stdout().is_terminal() {
            castd_common::cli::write_error(&comparison.to_string());
        }
        Ok(true)
    }
}

#[derive(Debug, Clone, Args)]
#[command(mut_args = with_variable)]
pub(crate) struct CleanArgs {
    /// The --prefix of the runs. Keys in it that belong to no run are kept.
    #[arg(long, default_value = DEFAULT_PREFIX, value_parser = NonEmptyStringValueParser::new())]
    prefix: String,
    #[command(flatten)]
    connection: ConnectionArgs,
}

impl CleanArgs {
    pub(super) fn run(&self) -> Result<bool, LoadError> {
        let removed = run::clean(&self.connection.endpoints()?, &self.prefix)
            .map_err(|error| self.connection.explain(error))?;
        report::print(&format!(
            "removed {} runs in {:?}: {} leases with their keys, and {} other keys\n",
            removed.runs, self.prefix, removed.leases, removed.keys
        ))?;
        Ok(true)
    }
}

#[derive(Debug, Clone, Args)]
pub(crate) struct MergeArgs {
    /// JSON reports. A single one is only converted.
    #[arg(required = true)]
    reports: Vec<PathBuf>,
    #[command(flatten)]
    output: OutputArgs,
}

impl MergeArgs {
    pub(super) fn run(&self) -> Result<bool, LoadError> {
        self.output.output().publish(|| Ok(merge(&self.reports)?.report()))
    }
}

#[derive(Debug, Clone, Args)]
pub(crate) struct DiffArgs {
    /// The JSON report from before the change, or several with commas between them.
    before: String,
    /// The same from after the change.
    after: String,
    /// Exit with status 1 if something became worse.
    #[arg(long)]
    fail_if_worse: bool,
    /// Print one line of JSON instead of a table.
    #[arg(long)]
    json: bool,
    /// Write a page with both sides to this file. It needs reports of `run`.
    #[arg(long, value_name = "FILE")]
    html: Option<PathBuf>,
}

impl DiffArgs {
    pub(super) fn run(&self) -> Result<bool, LoadError> {
        let before = self.paths(&self.before)?;
        let after = self.paths(&self.after)?;
        let read = |paths: &[&Path]| -> Result<Vec<Run>, _> {
            paths.iter().map(|it| Run::read(it)).collect()
        };
        let diff = Diff::new(&read(&before)?, &read(&after)?)?;
        let mut report = diff.report();
        if self.html.is_some() {
            diff::add_page(&mut report, &diff, &before, &after)?;
        }
        let html_file = self.html.clone();
        let output = Output { html_file, prints_json: self.json, ..Output::default() };
        Ok(output.publish(|| Ok(report))? || !self.fail_if_worse)
    }

    /// The reports of one side.
    fn paths<'a>(&self, list: &'a str) -> Result<Vec<&'a Path>, LoadError> {
        let is_list = Path::new(list).metadata().is_err();
        let paths: Vec<&Path> = list.split(|it| is_list && it == ',').map(Path::new).collect();
        if (1..paths.len()).any(|at| paths[..at].iter().any(|it| is_same_file(it, paths[at]))) {
            return Err(LoadError::Usage("the same run is given twice".into()));
        }
        if self.html.iter().any(|page| paths.iter().any(|path| is_same_file(page, path))) {
            return Err(LoadError::Usage("the page would overwrite a report".into()));
        }
        Ok(paths)
    }
}

/// Prints a profile, or lists the built-in ones with their first lines.
pub(super) fn print(name: Option<&str>) -> Result<bool, LoadError> {
    let mut list = Table::new(2, &["profile", "load"]);
    for (name, text) in profile::BUILT_IN {
        let comment = text.lines().next().unwrap_or_default();
        list.push([name, comment.trim_start_matches("# ")].map(str::to_owned));
    }
    report::print(&name.map_or(Ok(list.to_string()), profile::text)?)?;
    Ok(true)
}
