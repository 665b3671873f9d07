//! Runs simulated clusters, one for each seed, on several threads. [`castd_sim`] simulates them;
//! everything that happens in one follows from its settings.
//!
//! | module | content |
//! |---|---|
//! | [`failure`] | a seed that failed: shrunk, run again, described |
//! | [`summary`] | what happened in all clusters, and what never did |

mod failure;
mod summary;

use std::any::Any;
use std::collections::BTreeSet;
use std::fmt;
use std::io::{self, BufWriter, Write};
use std::num::NonZeroUsize;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::PathBuf;
use std::str::FromStr;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::sync::mpsc::sync_channel;
use std::time::{Duration, Instant};

use castd_common::errln;
use castd_sim::{Nanos, Outcome, Profile, SECOND, Settings};
use clap::Args;
use indicatif::{ProgressBar, ProgressDrawTarget, ProgressStyle};

use crate::error::LoadError;
use crate::parse::{duration, size};
use crate::report::{Output, Report, field_list};
use failure::Failure;
use summary::Summary;

const SPAN_MAX: Nanos = 24 * 3600 * SECOND;
/// The stack size of a program's first thread.
const STACK_BYTES: usize = 8 << 20;
/// Numbers of faults on the command line; clusters have far fewer.
const FAULTS_MAX: usize = 100_000;

#[derive(Debug, Clone, Args)]
pub(crate) struct SimArgs {
    /// Number of seeds (k and m allowed).
    #[arg(long, value_parser = size, default_value = "100")]
    seeds: u64,
    /// The first seed.
    #[arg(long, value_name = "SEED", default_value_t = 0)]
    from: u64,
    /// Run only this seed.
    #[arg(long, conflicts_with_all = ["seeds", "from"])]
    seed: Option<u64>,
    /// Which faults occur: quiet, wild, disk, membership; with all, seed n has number n mod 4.
    #[arg(long, default_value = "all")]
    profile: ProfileChoice,
    /// How long faults and clients are active, in virtual time [default: 20s].
    #[arg(long, value_parser = duration)]
    span: Option<Duration>,
    /// Numbers of planned faults to leave out: 3,7-9.
    #[arg(long, value_name = "FAULTS", requires = "seed")]
    without: Option<FaultNumbers>,
    /// Threads, each with one cluster at a time [default: one for each core].
    #[arg(long)]
    jobs: Option<NonZeroUsize>,
    /// Start no further seed after this time.
    #[arg(long, value_parser = duration)]
    time_limit: Option<Duration>,
    /// Run all seeds, even after one has failed.
    #[arg(long)]
    keep_going: bool,
    /// Look for the faults that each failure needs, not only the first, and also in replays.
    #[arg(long, conflicts_with = "no_shrink")]
    shrink: bool,
    /// Report failures with all their faults.
    #[arg(long)]
    no_shrink: bool,
    /// Runs that may be spent on shrinking a failure.
    #[arg(long, value_name = "RUNS", default_value = "100")]
    shrink_runs: NonZeroUsize,
    /// Print everything that happens with the seed to standard output: the same bytes every time.
    #[arg(long, requires = "seed", conflicts_with = "json")]
    verbose: bool,
    /// Print one line of JSON instead of a table.
    #[arg(long)]
    json: bool,
    /// Write the line of JSON to this file.
    #[arg(long, value_name = "FILE")]
    json_file: Option<PathBuf>,
    /// Show no progress bar.
    #[arg(long)]
    no_progress: bool,
}

/// One profile, or `None` for all in turn.
#[derive(Debug, Clone, Copy)]
struct ProfileChoice(Option<Profile>);

impl FromStr for ProfileChoice {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let profile = (text != "all").then(|| text.parse::<Profile>()).transpose();
        profile.map(Self).map_err(|error| format!("{error}, all"))
    }
}

/// Numbers of faults, as in `3,7-9`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
struct FaultNumbers(BTreeSet<usize>);

impl FromStr for FaultNumbers {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let number = |text: &str| match text.parse::<usize>() {
            Ok(number) if number < FAULTS_MAX => Ok(number),
            _ => Err(format!("not the number of a fault: {text:?}")),
        };
        let mut numbers = BTreeSet::new();
        for part in text.split(',') {
            let (first, last) = part.split_once('-').unwrap_or((part, part));
            numbers.extend(number(first)?..=number(last)?);
        }
        Ok(Self(numbers))
    }
}

impl fmt::Display for FaultNumbers {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut ranges: Vec<(usize, usize)> = Vec::new();
        for number in &self.0 {
            match ranges.last_mut() {
                Some((_, last)) if *last + 1 == *number => *last = *number,
                _ => ranges.push((*number, *number)),
            }
        }
        let range = |(first, last): &(usize, usize)| {
            if first == last { first.to_string() } else { format!("{first}-{last}") }
        };
        out.write_str(&ranges.iter().map(range).collect::<Vec<_>>().join(","))
    }
}

/// The result of a seed; an error if the simulator itself panicked.
type SeedResult = (Settings, Result<Outcome, String>);

/// Runs the seeds. The report has passed if every guarantee held.
pub(crate) fn run(args: &SimArgs) -> Result<Report, LoadError> {
    let (first, count) = args.seed.map_or((args.from, args.seeds), |seed| (seed, 1));
    if count == 0 || first.checked_add(count).is_none() {
        return Err(LoadError::Usage("there are no such seeds".into()));
    }
    if args.settings(first).span == 0 || args.settings(first).span > SPAN_MAX {
        return Err(LoadError::Usage("--span must be more than 0 and at most 24h".into()));
    }
    let mut summary = Summary::new(first, count)?;
    let mut failed = run_seeds(args, first, count, &mut summary)?;
    failed.sort_unstable_by_key(|(settings, _)| settings.seed);
    let is_replay = args.verbose || args.without.is_some();
    let mut failures = Vec::new();
    for (number, (settings, outcome)) in failed.into_iter().enumerate() {
        let is_shrunk = args.shrink || (number == 0 && !is_replay && !args.no_shrink);
        let failure =
            Failure::examine(&settings, outcome, is_shrunk.then_some(args.shrink_runs.get()));
        errln!("{failure}");
        failures.push(failure);
    }
    errln!("{}", if failures.is_empty() { "all guarantees held" } else { "FAILED" });
    let report = Report::new(failures.is_empty(), &summary.to_json(&failures));
    Ok(Report { listing: Some(field_list(&summary)), ..report })
}

impl SimArgs {
    pub(crate) fn output(&self) -> Output {
        Output {
            json_file: self.json_file.clone(),
            prints_json: self.json,
            // Standard output must not depend on the real time.
            is_text_on_stderr: self.verbose,
            html_file: None,
            ..Output::default()
        }
    }

    fn settings(&self, seed: u64) -> Settings {
        let usual = Settings::new(seed, self.profile.0.unwrap_or_else(|| default_profile(seed)));
        let span = self.span.map(|span| Nanos::try_from(span.as_nanos()).unwrap_or(Nanos::MAX));
        Settings {
            span: span.unwrap_or(usual.span),
            without: self.without.clone().unwrap_or_default().0,
            verbose: self.verbose,
            ..usual
        }
    }
}

fn default_profile(seed: u64) -> Profile {
    Profile::ALL[(seed % Profile::ALL.len() as u64) as usize]
}

/// Runs the seeds on several threads and returns those that failed.
fn run_seeds(
    args: &SimArgs,
    first: u64,
    count: u64,
    summary: &mut Summary,
) -> Result<Vec<SeedResult>, LoadError> {
    let start = Instant::now();
    let cores = || std::thread::available_parallelism().map_or(1, usize::from);
    let jobs = args.jobs.map_or_else(cores, usize::from);
    let next = AtomicU64::new(first);
    let stop = AtomicBool::new(false);
    let is_over = || {
        let is_late = args.time_limit.is_some_and(|limit| start.elapsed() >= limit);
        is_late || stop.load(Ordering::Relaxed)
    };
    let run_next = || {
        let seed = next.fetch_add(1, Ordering::Relaxed);
        (!is_over() && seed.wrapping_sub(first) < count).then(|| run_seed(args.settings(seed)))
    };
    let bar = progress_bar(count, args.no_progress || args.verbose);
    let mut failed = Vec::new();
    std::thread::scope(|scope| {
        let (sender, results) = sync_channel(jobs);
        for _ in 0..jobs {
            let sender = sender.clone();
            let run_next = &run_next;
            let thread = std::thread::Builder::new().stack_size(STACK_BYTES);
            let spawned = thread.spawn_scoped(scope, move || {
                while let Some(result) = run_next() {
                    if sender.send(result).is_err() {
                        return;
                    }
                }
            });
            if let Err(error) = spawned {
                stop.store(true, Ordering::Relaxed);
                return Err(LoadError::Runtime(error));
            }
        }
        drop(sender);
        for result in results {
            summary.add(&result);
            if args.verbose {
                // The reader may stop reading.
                let _ = write_story(&result);
            }
            if has_failed(&result) {
                failed.push(result);
                stop.store(!args.keep_going, Ordering::Relaxed);
            }
            bar.inc(1);
            bar.set_message(format!("{} failures", failed.len()));
        }
        Ok(())
    })?;
    bar.finish_and_clear();
    summary.finish(start.elapsed())?;
    Ok(failed)
}

fn run_seed(settings: Settings) -> SeedResult {
    let outcome = catch_unwind(AssertUnwindSafe(|| castd_sim::run(&settings)));
    (settings, outcome.map_err(|panic| panic_message(&*panic)))
}

fn panic_message(panic: &(dyn Any + Send)) -> String {
    let text = panic.downcast_ref::<String>().map(String::as_str);
    text.or_else(|| panic.downcast_ref::<&str>().copied()).unwrap_or("panic").to_owned()
}

fn has_failed((_, outcome): &SeedResult) -> bool {
    outcome.as_ref().map_or(true, |outcome| !outcome.problems.is_empty())
}

fn progress_bar(seeds: u64, is_hidden: bool) -> ProgressBar {
    if is_hidden {
        return ProgressBar::hidden();
    }
    let bar = ProgressBar::with_draw_target(Some(seeds), ProgressDrawTarget::stderr());
    let style = ProgressStyle::with_template("{bar:30} {pos}/{len} seeds  {msg}");
    bar.with_style(style.unwrap_or_else(|_| ProgressStyle::default_bar()))
}

/// Prints the plan, everything that happened, and the history of the clients.
fn write_story((settings, outcome): &SeedResult) -> io::Result<()> {
    let mut out = BufWriter::new(io::stdout().lock());
    let Settings { seed, profile, span, without, .. } = settings;
    writeln!(out, "seed {seed}, {profile}, {} s", seconds(*span))?;
    let outcome = match outcome {
        Ok(outcome) => outcome,
        Err(panic) => return writeln!(out, "the simulator panicked: {panic}"),
    };
    writeln!(out, "\n==== plan")?;
    for (number, fault) in outcome.plan.iter().enumerate() {
        let left_out = if without.contains(&number) { "  (left out)" } else { "" };
        writeln!(out, "{number:>4}  {fault}{left_out}")?;
    }
    writeln!(out, "\n==== trace\n{}", outcome.trace.join("\n"))?;
    writeln!(out, "\n==== history\n{}", outcome.history)?;
    let ended = seconds(outcome.ended);
    let steps = outcome.steps;
    let digest = outcome.digest;
    writeln!(out, "\n==== end\n{ended:.6} s, {steps} steps, digest {digest:016x}")?;
    for problem in &outcome.problems {
        writeln!(out, "{problem}")?;
    }
    out.flush()
}

/// The command that runs a seed again.
fn replay_command(settings: &Settings) -> String {
    let Settings { seed, profile, span, without, .. } = settings;
    let mut command = format!("loadtest sim --seed {seed}");
    if default_profile(*seed) != *profile {
        command += &format!(" --profile {profile}");
    }
    if !without.is_empty() {
        command += &format!(" --without {}", FaultNumbers(without.clone()));
    }
    if *span != Settings::new(*seed, *profile).span {
        let exact = format!("{}.{:09}", span / SECOND, span % SECOND);
        command += &format!(" --span {}", exact.trim_end_matches('0').trim_end_matches('.'));
    }
    command + " --verbose"
}

fn seconds(time: Nanos) -> f64 {
    Duration::from_nanos(time).as_secs_f64()
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;
    use crate::cli::{Cli, Command};

    fn args(words: &str) -> SimArgs {
        match Cli::parse_from(words.split(' ')).command {
            Command::Sim(args) => args,
            _ => panic!("not the sim command: {words}"),
        }
    }

    #[test]
    fn fault_numbers_are_parsed_and_formatted() {
        let numbers = |text: &str| text.parse::<FaultNumbers>().map(|it| Vec::from_iter(it.0));
        assert_eq!(numbers("3,7-9,8"), Ok(vec![3, 7, 8, 9]));
        assert_eq!(numbers("9-7"), Ok(vec![]));
        for text in ["", "x", "1,", "-1", "1-", "1-2-3", "0-100000"] {
            assert!(numbers(text).is_err(), "{text:?}");
        }
        for text in ["3", "0-4", "0-1,3,7-9"] {
            assert_eq!(text.parse::<FaultNumbers>().unwrap().to_string(), text);
        }
    }

    #[test]
    fn replay_command_gives_the_same_settings() {
        let commands = [
            "loadtest sim --seed 17 --verbose",
            "loadtest sim --seed 17 --profile disk --verbose",
            "loadtest sim --seed 18446744073709551614 --without 0-4,7 --span 6.2 --verbose",
            "loadtest sim --seed 0 --profile wild --span 0.100000001 --verbose",
        ];
        for command in commands {
            let args = args(command);
            assert_eq!(replay_command(&args.settings(args.seed.unwrap())), command);
        }
        let settings = args(commands[2]).settings(3);
        assert_eq!(settings.without, [0, 1, 2, 3, 4, 7].into());
        assert_eq!((settings.span, settings.profile), (62 * SECOND / 10, Profile::Membership));
    }
}
