//! The report of a run: what was checked, and the clients' calls with the faults on the time axis.

use castd_check::CheckReport;

use super::report::{ChaosReport, RoundReport};
use crate::format::{Table, count, milliseconds, number};
use crate::report::{Report, Span, load_charts};

pub(super) fn report(results: &ChaosReport) -> Report {
    let rounds = &results.rounds;
    let failed = rounds.iter().filter(|round| !round.problems.is_empty());
    let failed: Vec<String> = failed.map(|round| round.seed.to_string()).collect();
    let sum = |of: fn(&RoundReport) -> u64| count(rounds.iter().map(of).sum());
    let minutes = rounds.iter().map(|round| round.seconds).sum::<f64>() / 60.0;
    let operations = sum(|round| round.check_report.operations);
    let gap_ms = rounds.iter().map(|round| round.write_gap_ms).fold(0.0, f64::max);
    let mut report = Report {
        title: format!(
            "{}: {} rounds, {minutes:.1} min, {operations} operations checked",
            results.server,
            rounds.len()
        ),
        summary: if failed.is_empty() {
            "all guarantees held".into()
        } else {
            format!("a guarantee was violated. FAILED: seeds {}", failed.join(", "))
        },
        details: rounds.iter().flat_map(details).collect(),
        figures: vec![
            ("faults", sum(|round| round.faults.len() as u64)),
            ("operations checked", operations),
            ("watch events checked", sum(|round| round.check_report.watched)),
            ("longest time without a write", milliseconds(gap_ms)),
        ],
        ..Report::new(results.has_succeeded(), results)
    };
    for round in rounds.iter() {
        add_round(&mut report, round);
    }
    let mut kinds =
        Table::new(1, &["kind of fault", "faults", "median without a write", "longest"]);
    for (name, kind) in &results.kinds {
        let gaps = [kind.median_write_gap_ms, kind.longest_write_gap_ms].map(milliseconds);
        kinds.push([name.clone(), kind.count.to_string()].into_iter().chain(gaps));
    }
    report.add_table("All faults", kinds);
    report
}

fn details(round: &RoundReport) -> Vec<String> {
    let RoundReport { seed, seconds, tally, check_report, write_gap_ms, .. } = round;
    let CheckReport { operations, keys, events, watched, leases, undecided, .. } = check_report;
    let mut lines = vec![
        format!(
            "{seconds:.0} s; calls {} ok, {} refused, {} unknown; {} times not connected",
            tally.ok, tally.failed, tally.unknown, tally.unconnected
        ),
        format!(
            "checked {operations} operations on {keys} keys, {events} stored events, {watched} watched \
             events, {leases} leases"
        ),
        format!("longest time without a successful write: {write_gap_ms:.0} ms"),
    ];
    lines.extend((*undecided > 0).then(|| format!("UNDECIDED {undecided} keys")));
    let ended = check_report.ended_by_etcd.iter();
    lines.extend(ended.map(|it| format!("ended early after a fault under an etcd leader: {it}")));
    lines.extend(round.problems.iter().map(|problem| format!("VIOLATED: {problem}")));
    lines.extend(round.kept.iter().map(|dir| format!("data and logs are in {}", dir.display())));
    lines.into_iter().map(|line| format!("seed {seed}: {line}")).collect()
}

fn add_round(report: &mut Report, round: &RoundReport) {
    let heading = format!("faults of seed {}", round.seed);
    let mut faults = Table::new(1, &[&heading, "begin s", "end s", "no write"]);
    let mut spans = Vec::new();
    for fault in &round.faults {
        let start = fault.begin_seconds;
        let end = fault.end_seconds;
        faults.push([
            fault.text.clone(),
            number(start),
            number(end),
            milliseconds(fault.write_gap_ms),
        ]);
        spans.push(Span { name: fault.kind.clone(), start, end, is_outage: false });
    }
    let mut errors = Table::new(1, &["error", "count"]);
    round.tally.errors.iter().for_each(|(text, times)| errors.push([text.clone(), count(*times)]));
    let charts = load_charts(&[&round.calls], round.load_seconds, &spans);
    report.add_charts(&format!("Seed {}", round.seed), charts);
    report.add_table("Faults", faults);
    report.add_table("Errors", errors);
}
