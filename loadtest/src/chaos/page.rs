//! The HTML page of a run: the clients' calls, with the faults on the time axis.

use super::report::{ChaosReport, RoundReport};
use crate::format::{Table, count, milliseconds, number};
use crate::html::{Page, Span};
use crate::results::load_charts;

pub(super) fn page(report: &ChaosReport) -> Page {
    let (rounds, has_succeeded) = (&report.rounds, report.has_succeeded());
    let mut page = Page::new(&format!("loadtest chaos: {}", report.server));
    let problems = rounds.iter().flat_map(|round| {
        round.problems.iter().map(|problem| format!("seed {}: {problem}", round.seed))
    });
    let summary = if has_succeeded { "all guarantees held" } else { "a guarantee was violated" };
    page.verdict(has_succeeded, summary, &Vec::from_iter(problems));
    let sum = |of: fn(&RoundReport) -> u64| count(rounds.iter().map(of).sum());
    let gap_ms = rounds.iter().map(|round| round.write_gap_ms).fold(0.0, f64::max);
    page.figures(&[
        ("faults", sum(|round| round.faults.len() as u64)),
        ("operations checked", sum(|round| round.check_report.operations)),
        ("watch events checked", sum(|round| round.check_report.watched)),
        ("longest time without a write", milliseconds(gap_ms)),
    ]);
    rounds.iter().for_each(|round| add_round(&mut page, round));
    page
}

fn add_round(page: &mut Page, round: &RoundReport) {
    let mut faults = Table::new(1, &["fault", "begin s", "end s", "longest time without a write"]);
    let mut spans = Vec::new();
    for fault in &round.faults {
        let (start, end) = (fault.begin_seconds, fault.end_seconds);
        faults.push([
            fault.text.clone(),
            number(start),
            number(end),
            milliseconds(fault.write_gap_ms),
        ]);
        spans.push(Span { name: fault.kind.clone(), start, end });
    }
    let mut errors = Table::new(1, &["error", "count"]);
    round.tally.errors.iter().for_each(|(text, times)| errors.push([text.clone(), count(*times)]));
    page.charts(
        &format!("Seed {}", round.seed),
        &load_charts(&[&round.calls], round.load_seconds, &spans),
    );
    page.table("Faults", &faults);
    page.table("Errors", &errors);
}
