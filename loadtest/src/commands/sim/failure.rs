//! A seed that failed: shrunk, run again, and described.

use std::collections::HashSet;
use std::fmt;

use castd_check::Problem;
use castd_common::errln;
use castd_sim::{Outcome, Settings, Verdict, shrink_with};
use serde::Serialize;

use super::{replay_command, run_seed, seconds};

/// Printed lines before the problem.
const LINES: usize = 40;
/// Printed milestones before those lines: faults, starts and elections.
const MILESTONES: usize = 20;
/// Lines with these are no milestones: messages and connections.
const MINOR: [&str; 2] = [" -> m", " connected to "];
/// Frequent messages that are not printed.
const HEARTBEATS: [&str; 2] = [" Heartbeat ", " HeartbeatResponse "];
/// Printed problems; the first one often causes the others.
const PROBLEMS: usize = 3;

#[derive(Debug, Clone, PartialEq, Serialize)]
pub(super) struct Failure {
    seed: u64,
    profile: String,
    problems: Vec<Problem>,
    /// The command that runs the seed again.
    replay: String,
    /// The faults that were injected, with their numbers.
    faults: Vec<(usize, String)>,
    /// What happened before the problem.
    trace: Vec<String>,
    /// When the run ended, in virtual time.
    ended_seconds: f64,
    shrunk: Option<Shrinking>,
}

/// What shrinking has achieved.
#[derive(Debug, Clone, Copy, PartialEq, Serialize)]
struct Shrinking {
    runs: usize,
    faults_before: usize,
    faults: usize,
    span_seconds_before: f64,
    span_seconds: f64,
}

/// The smallest settings found that break the same promise as `first`.
fn shrink(settings: &Settings, first: &Outcome, runs_max: usize) -> (Settings, Shrinking) {
    errln!("seed {} failed; looking for the faults that it needs", settings.seed);
    let quiet = Settings { verbose: false, ..settings.clone() };
    let promise = first.problems.first().map(|problem| problem.promise);
    let start = Verdict { fails: true, ended: first.ended };
    let mut runs = 0;
    let least = shrink_with(&quiet, first.plan.len(), start, runs_max, |attempt| {
        runs += 1;
        let outcome = castd_sim::run(attempt.settings);
        let fails = outcome.problems.iter().any(|problem| Some(problem.promise) == promise);
        Verdict { fails, ended: outcome.ended }
    });
    let faults = |settings: &Settings| first.plan.len().saturating_sub(settings.without.len());
    let shrinking = Shrinking {
        runs,
        faults_before: faults(settings),
        faults: faults(&least),
        span_seconds_before: seconds(settings.span),
        span_seconds: seconds(least.span),
    };
    (least, shrinking)
}

impl Failure {
    /// Runs a failed seed again with its trace, and before that without the faults that the
    /// failure does not need, if it is to be shrunk.
    pub(super) fn examine(
        settings: &Settings,
        outcome: Result<Outcome, String>,
        shrink_runs: Option<usize>,
    ) -> Self {
        let first = match outcome {
            Ok(outcome) => outcome,
            Err(panic) => return Self::panicked(settings, panic),
        };
        let (shrunk, shrinking) = shrink_runs.map(|runs| shrink(settings, &first, runs)).unzip();
        let shrunk = shrunk.unwrap_or_else(|| settings.clone());
        let is_unchanged = shrunk.span == settings.span && shrunk.without == settings.without;
        let (shrunk, outcome) = run_seed(Settings { verbose: true, ..shrunk });
        let outcome = match outcome {
            Ok(outcome) => outcome,
            Err(panic) => return Self::panicked(&shrunk, panic),
        };
        let mut problems = outcome.problems;
        if problems.is_empty() || (is_unchanged && outcome.digest != first.digest) {
            problems = first.problems;
            let text = "a second run of this seed had another result";
            problems.insert(0, Problem::new("a seed determines everything", text));
        }
        let faults = outcome.plan.into_iter().enumerate();
        Self {
            seed: settings.seed,
            profile: settings.profile.to_string(),
            ended_seconds: seconds(outcome.ended),
            shrunk: shrinking,
            trace: relevant_story(&outcome.trace, &problems[0].text),
            problems,
            replay: replay_command(&shrunk),
            faults: faults.filter(|(number, _)| !shrunk.without.contains(number)).collect(),
        }
    }

    fn panicked(settings: &Settings, panic: String) -> Self {
        Self {
            seed: settings.seed,
            problems: vec![Problem::new("the simulator does not panic", panic)],
            replay: replay_command(settings),
            faults: Vec::new(),
            trace: Vec::new(),
            profile: settings.profile.to_string(),
            ended_seconds: 0.0,
            shrunk: None,
        }
    }
}

/// The last milestones, then the last lines before the time that the problem names, or before
/// the end.
fn relevant_story(trace: &[String], problem: &str) -> Vec<String> {
    let time = |line: &String| line.split_whitespace().next().and_then(parse_time);
    let Some(end) = trace.last().and_then(time) else { return trace.to_vec() };
    let until = last_time(problem, end).unwrap_or(end);
    // From the end, so that of repeated lines the last one is kept.
    let mut texts = HashSet::new();
    let mut lines: Vec<&String> = trace
        .iter()
        .rev()
        .filter(|line| time(line).is_none_or(|time| time <= until))
        .filter(|line| !HEARTBEATS.iter().any(|heartbeat| line.contains(heartbeat)))
        .filter(|line| texts.insert(line.trim_start().split_once(' ').map_or("", |(_, text)| text)))
        .collect();
    let earlier = lines.split_off(lines.len().min(LINES));
    let is_milestone = |line: &&&String| !MINOR.iter().any(|minor| line.contains(minor));
    let milestones: Vec<&String> =
        earlier.iter().filter(is_milestone).take(MILESTONES).copied().collect();
    let gap = (earlier.len() > milestones.len()).then(|| format!("{:>14}", "..."));
    let lines = lines.into_iter().cloned().chain(gap).chain(milestones.into_iter().cloned());
    let mut lines: Vec<String> = lines.collect();
    lines.reverse();
    lines
}

/// Parses a time of a trace: seconds with six decimal places.
fn parse_time(text: &str) -> Option<f64> {
    let (_, decimals) = text.split_once('.')?;
    if decimals.len() == 6 { text.parse().ok() } else { None }
}

/// The latest time that a text names, up to `end`.
fn last_time(text: &str, end: f64) -> Option<f64> {
    let words = text.split(|c: char| !c.is_ascii_digit() && c != '.');
    words.filter_map(parse_time).filter(|time| *time <= end).max_by(f64::total_cmp)
}

impl fmt::Display for Failure {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(out, "\nFAILED: seed {}", self.seed)?;
        for Problem { promise, text } in self.problems.iter().take(PROBLEMS) {
            writeln!(out, "  violated    {promise}")?;
            let mut lines = text.lines().filter(|line| !line.trim().is_empty());
            lines.try_for_each(|line| writeln!(out, "              {line}"))?;
        }
        if self.problems.len() > PROBLEMS {
            writeln!(out, "              and {} more", self.problems.len() - PROBLEMS)?;
        }
        writeln!(out, "  replay      {}", self.replay)?;
        writeln!(out, "  faults")?;
        for (number, fault) in &self.faults {
            writeln!(out, "        {number:>4}  {fault}")?;
        }
        writeln!(out, "  milestones, then the last lines, without heartbeats and repetitions")?;
        self.trace.iter().try_for_each(|line| writeln!(out, "{line}"))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use castd_sim::{Profile, SECOND};

    fn trace() -> Vec<String> {
        let line = |at: usize| match at % 4 {
            0 => format!("m1 leads in term {at}"),
            1 => format!("m1 -> m2 Append term {at}"),
            2 => "m1 -> m2 Heartbeat term 1".to_owned(),
            _ => "m1 connected to m2".to_owned(),
        };
        (0..400).map(|at| format!("{:>14} {}", format!("{at}.000000"), line(at))).collect()
    }

    #[test]
    fn story_ends_with_the_problem() {
        let lines = relevant_story(&trace(), "");
        assert_eq!(lines.len(), MILESTONES + 1 + LINES);
        assert!(lines.last().unwrap().contains(" 399.000000 "), "{lines:?}");
        assert!(lines[..MILESTONES].iter().all(|line| line.contains("leads")), "{lines:?}");
        assert_eq!(lines[MILESTONES].trim(), "...");
        assert!(!lines.iter().any(|line| line.contains("Heartbeat")));
        let problem = "[  7.500000   8.000001] client 1 saw 400 of 900.000000";
        let lines = relevant_story(&trace(), problem);
        assert_eq!(lines.len(), 6, "repeated lines are printed once: {lines:?}");
        assert!(lines.last().unwrap().contains(" 8.000000 m1 leads in term 8"), "{lines:?}");
        assert_eq!(relevant_story(&[], "x"), Vec::<String>::new());
    }

    #[test]
    fn problem_that_does_not_occur_again_is_reported() {
        let settings = Settings { span: SECOND, ..Settings::new(1, Profile::Quiet) };
        let (settings, outcome) = run_seed(settings);
        let mut outcome = outcome.unwrap();
        let problem = Problem::new("guarantee", "first line\nsecond line");
        outcome.problems.push(problem.clone());
        let failure = Failure::examine(&settings, Ok(outcome), None);
        assert_eq!(failure.problems[0].promise, "a seed determines everything");
        assert_eq!(failure.problems[1..], [problem]);
        assert_eq!(failure.replay, "loadtest sim --seed 1 --profile quiet --span 1 --verbose");
        assert!(failure.to_string().contains("\n              second line\n"), "{failure}");
    }

    #[test]
    fn panic_is_reported_with_the_replay_command() {
        let settings = Settings::new(5, Profile::Wild);
        let failure = Failure::examine(&settings, Err("oh".to_owned()), Some(1));
        assert_eq!(failure.replay, "loadtest sim --seed 5 --verbose");
        assert!(failure.to_string().contains("oh"), "{failure}");
    }
}
