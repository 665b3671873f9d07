//! Shrinks a failing run: leaves out faults and time that the failure does not need.
//!
//! Each fault changes everything after it, so a failure may disappear with a fault that did not
//! cause it. The result still fails, but is not always minimal.

use std::collections::BTreeSet;

use crate::run::{Settings, run};
use crate::time::{Nanos, SECOND};

/// Granularity of [`Settings::span`] while shrinking.
const SPAN_STEP: Nanos = SECOND / 10;

/// The result of an attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Verdict {
    /// Whether a problem of the same promise occurred.
    pub fails: bool,
    /// When the run ended.
    pub ended: Nanos,
}

/// A run that may still fail.
#[derive(Debug)]
pub struct Attempt<'a> {
    /// The settings of the run.
    pub settings: &'a Settings,
    /// Number of earlier attempts.
    pub runs: usize,
    /// Number of planned faults that are not left out.
    pub faults: usize,
}

/// Searches for the fewest faults and the shortest span with which the same promise is broken, in
/// at most `runs_max` runs. Returns `failing` itself if it does not fail.
pub fn shrink(failing: &Settings, runs_max: usize) -> Settings {
    let quiet = Settings { verbose: false, ..failing.clone() };
    let first = run(&quiet);
    let Some(promise) = first.problems.first().map(|problem| problem.promise) else {
        return failing.clone();
    };
    let start = Verdict { fails: true, ended: first.ended };
    shrink_with(&quiet, first.plan.len(), start, runs_max, |attempt| {
        let outcome = run(attempt.settings);
        let fails = outcome.problems.iter().any(|problem| problem.promise == promise);
        Verdict { fails, ended: outcome.ended }
    })
}

/// Like [`shrink`], but `attempt` runs the settings. `faults` is the number of planned faults,
/// and `first` the result of the failing run.
pub fn shrink_with(
    failing: &Settings,
    faults: usize,
    first: Verdict,
    runs_max: usize,
    attempt: impl FnMut(&Attempt<'_>) -> Verdict,
) -> Settings {
    let kept = (0..faults).filter(|fault| !failing.without.contains(fault)).collect();
    let best = failing.clone();
    let ended = first.ended;
    let mut search = Search { best, kept, faults, ended, runs: 0, runs_max, attempt };
    search.end_early();
    search.drop_faults();
    search.end_early();
    search.shorten();
    search.drop_each();
    search.best
}

struct Search<A> {
    /// The smallest settings known to fail.
    best: Settings,
    /// The faults of `best`, by number.
    kept: Vec<usize>,
    /// Number of planned faults.
    faults: usize,
    /// When the run of `best` ended.
    ended: Nanos,
    runs: usize,
    runs_max: usize,
    attempt: A,
}

impl<A: FnMut(&Attempt<'_>) -> Verdict> Search<A> {
    /// Runs a candidate, and keeps it as `best` if it fails.
    fn fails(&mut self, kept: &[usize], span: Nanos) -> bool {
        if self.runs >= self.runs_max {
            return false;
        }
        let without: BTreeSet<usize> =
            (0..self.faults).filter(|fault| !kept.contains(fault)).collect();
        let settings = Settings { without, span, ..self.best.clone() };
        let attempt = Attempt { settings: &settings, runs: self.runs, faults: kept.len() };
        let Verdict { fails, ended } = (self.attempt)(&attempt);
        self.runs += 1;
        if fails {
            self.best = settings;
            self.kept = kept.to_vec();
            self.ended = ended;
        }
        fails
    }

    /// Ends the span with the first problem.
    fn end_early(&mut self) {
        let span = (self.ended + 1).next_multiple_of(SPAN_STEP);
        if span < self.best.span {
            let kept = self.kept.clone();
            self.fails(&kept, span);
        }
    }

    /// Leaves out all faults, then halves, quarters and so on, down to single faults.
    fn drop_faults(&mut self) {
        if self.kept.is_empty() || self.fails(&[], self.best.span) {
            return;
        }
        let mut size = self.kept.len().div_ceil(2);
        while size > 1 {
            self.drop_chunks(size);
            size = size.div_ceil(2).min(self.kept.len());
        }
        self.drop_each();
    }

    /// Leaves out single faults until each one is needed.
    fn drop_each(&mut self) {
        while self.kept.len() > 1 && self.drop_chunks(1) {}
    }

    /// Leaves out `size` faults at a time. Returns whether any could be left out.
    fn drop_chunks(&mut self, size: usize) -> bool {
        let before = self.kept.len();
        let mut at = 0;
        while at < self.kept.len() && self.runs < self.runs_max {
            let end = (at + size).min(self.kept.len());
            let others = [&self.kept[..at], &self.kept[end..]].concat();
            if others.is_empty() || !self.fails(&others, self.best.span) {
                at = end;
            }
        }
        self.kept.len() < before
    }

    /// Shortens the span by half, by a quarter, by an eighth and so on.
    fn shorten(&mut self) {
        let mut less = self.best.span / 2;
        while less >= SPAN_STEP {
            let span = (self.best.span - less).next_multiple_of(SPAN_STEP);
            let kept = self.kept.clone();
            if span >= self.best.span || !self.fails(&kept, span) {
                less /= 2;
            }
            less = less.min(self.best.span / 2);
        }
    }
}

#[cfg(test)]
mod tests {
    use rand::SeedableRng;
    use rand::rngs::StdRng;

    use super::*;
    use crate::plan::{Plan, Profile};

    /// So fault numbers stay valid when the span is shortened.
    #[test]
    fn shorter_plan_is_prefix_of_longer_plan() {
        let mut faults = 0;
        for seed in 0..200 {
            let profile = Profile::ALL[seed as usize % Profile::ALL.len()];
            let begins = |span: Nanos| {
                let plan = Plan::draw(profile, &mut StdRng::seed_from_u64(seed), span, 3);
                plan.faults.into_iter().map(|planned| (planned.at, planned.fault))
            };
            let shorter = begins(7 * SECOND);
            let longer = begins(20 * SECOND);
            let begin: Vec<_> = longer.take(shorter.len()).collect();
            faults += begin.len();
            assert_eq!(shorter.collect::<Vec<_>>(), begin, "{seed} {profile}");
        }
        assert!(faults > 100, "{faults}");
    }
}
