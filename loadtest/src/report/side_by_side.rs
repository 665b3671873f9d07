//! The page that compares servers: a verdict for each, one table, and charts with a line for each.
//! `compare` and `diff` both write it.

use std::collections::BTreeMap;

use serde::Serialize;

use super::charts::member_charts;
use super::{
    Chart, MemberReport, Report, RowResult, RunReport, Thresholds, WorkloadReport, load_charts,
};
use crate::format::{Table, count, megabytes, milliseconds, number};

#[derive(Debug, Clone, Serialize)]
pub(crate) struct ServerVerdict {
    pub(crate) server: String,
    pub(crate) passed: bool,
    pub(crate) details: Vec<String>,
}

/// A comparison of servers. Each ratio is the first server's figure divided by another server's.
#[derive(Debug, Default)]
pub(crate) struct SideBySide {
    pub(crate) verdicts: Vec<ServerVerdict>,
    figures: Vec<Figure>,
    /// The count of each error, by work, server and text.
    errors: BTreeMap<[String; 3], u64>,
    /// With their headings.
    charts: Vec<(String, Vec<Chart>)>,
    /// The settings of each profile, with their headings.
    loads: Vec<(String, Table)>,
}

/// A row of the table.
#[derive(Debug)]
struct Figure {
    work: String,
    name: String,
    /// One for each server.
    cells: Vec<Cell>,
    /// False if the servers had different loads.
    has_ratio: bool,
}

#[derive(Debug)]
struct Cell {
    value: Option<f64>,
    text: String,
    has_failed: bool,
}

/// With fewer calls or events, a p99 is the latency of some single calls.
const P99_SAMPLES_MIN: u64 = 1000;

/// The name, the format and the value of a figure of a whole run.
type RunFigure = (&'static str, fn(f64) -> String, fn(&RunReport) -> Option<f64>);

const RUN_FIGURES: [RunFigure; 7] = [
    ("calls a second", number, |run| Some(run.rate())),
    ("events a second", number, |run| {
        run.rows(true).map(|row| row.rate).reduce(|sum, rate| sum + rate)
    }),
    ("errors and violations", number, |run| {
        let violations = run.workloads.iter().flat_map(|row| row.violations.values());
        Some(run.workloads.iter().map(|row| &row.error_count).chain(violations).sum::<u64>() as f64)
    }),
    ("CPU cores of the busiest member", number, |run| {
        run.members.iter().filter_map(|member| member.mean(|it| it.cpu_cores)).reduce(f64::max)
    }),
    ("peak memory of a member", megabytes, |run| {
        let samples = run.members.iter().flat_map(|member| &member.series);
        samples.filter_map(|sample| sample.memory_bytes).reduce(f64::max)
    }),
    ("median latency of all calls", milliseconds, |run| {
        Some(run.latency()).filter(|latency| latency.count > 0).map(|latency| latency.p50_ms)
    }),
    ("p99 of all calls", milliseconds, |run| {
        Some(run.latency()).filter(|latency| latency.count > 0).map(|latency| latency.p99_ms)
    }),
];

/// The middle value, or the mean of the two in the middle.
pub(crate) fn median(values: impl IntoIterator<Item = f64>) -> Option<f64> {
    let mut values = Vec::from_iter(values);
    values.sort_unstable_by(f64::total_cmp);
    let upper = values.get(values.len() / 2)?;
    Some(upper.midpoint(values[(values.len() - 1) / 2]))
}

impl SideBySide {
    /// Each server has passed so far.
    pub(crate) fn new(servers: &[String]) -> Self {
        let verdict = |server: &String| ServerVerdict {
            server: server.clone(),
            passed: true,
            details: Vec::new(),
        };
        let verdicts = servers.iter().map(verdict).collect();
        Self { verdicts, ..Self::default() }
    }

    /// `values` has an element for each server. A figure that no server has is left out.
    pub(crate) fn add_figure(
        &mut self,
        work: &str,
        name: &str,
        values: impl IntoIterator<Item = Option<f64>>,
        format: impl Fn(f64) -> String,
    ) {
        let cells = values.into_iter().map(|value| Cell::new(value, &format)).collect();
        self.push(Figure { work: work.to_owned(), name: name.to_owned(), cells, has_ratio: true });
    }

    fn push(&mut self, figure: Figure) {
        if figure.cells.iter().any(|cell| cell.value.is_some() || cell.has_failed) {
            self.figures.push(figure);
        }
    }

    pub(crate) fn add_errors(&mut self, work: &str, server: &str, errors: &BTreeMap<String, u64>) {
        for (text, times) in errors {
            *self.errors.entry([work, server, text].map(str::to_owned)).or_default() += times;
        }
    }

    pub(crate) fn add_charts(&mut self, heading: String, charts: impl Into<Vec<Chart>>) {
        self.charts.push((heading, charts.into()));
    }

    /// Adds the runs of the profile named `work`. `sides` has a non-empty list of runs for each server.
    pub(crate) fn add_runs(&mut self, work: &str, sides: &[Vec<&RunReport>]) {
        for (index, runs) in sides.iter().enumerate() {
            self.verdicts[index].add_runs(work, runs);
            let server = self.verdicts[index].server.clone();
            for row in runs.iter().flat_map(|run| &run.workloads) {
                self.add_errors(&format!("{work}: {}", row.name), &server, &row.errors);
                self.add_errors(&format!("{work}: {}", row.name), &server, &row.violations);
            }
        }
        let first = sides[0][0];
        let has_one_load = sides.iter().flatten().all(|run| run.has_load_of(first));
        let shown = Vec::from_iter(sides.iter().map(|runs| shown_run(runs)));
        self.add_run_figures(work, sides, has_one_load);
        self.add_run_charts(work, &shown);
        let has_same_thresholds = shown.iter().all(|run| run.thresholds() == first.thresholds());
        if has_one_load && has_same_thresholds {
            self.loads.push((format!("{work}: the load"), first.settings_table()));
            return;
        }
        let difference = if has_one_load { "thresholds" } else { "loads" };
        for (verdict, run) in self.verdicts.iter_mut().zip(shown) {
            verdict
                .details
                .push(format!("The runs had different {difference}, which are listed below."));
            self.loads
                .push((format!("{work}: the load of {}", verdict.server), run.settings_table()));
        }
    }

    fn add_run_figures(&mut self, work: &str, sides: &[Vec<&RunReport>], has_ratio: bool) {
        let first = sides[0][0];
        let all = || sides.iter().flatten();
        if all().any(|run| run.scale != first.scale || run.limit.is_some()) {
            let scales = sides.iter().map(|runs| median_of(runs, |run| Some(run.scale as f64)));
            self.add_figure(work, first.unit.as_deref().unwrap_or("scale"), scales, number);
        }
        for (name, format, value) in RUN_FIGURES {
            let cells = sides.iter().map(|runs| Cell::new(median_of(runs, value), format));
            let name = name.to_owned();
            self.push(Figure { work: work.to_owned(), name, cells: cells.collect(), has_ratio });
        }
        let mut rows: Vec<&WorkloadReport> = Vec::new();
        for row in all().flat_map(|run| &run.workloads) {
            if rows.iter().all(|known| known.name != row.name) {
                rows.push(row);
            }
        }
        for row in rows {
            let mut name = format!("p99 of {}", row.name);
            if row.latency.count < P99_SAMPLES_MIN {
                name += &format!(" (from only {})", count(row.latency.count));
            }
            let cells = sides.iter().map(|runs| Cell::of_workload(runs, &row.name)).collect();
            self.push(Figure { work: work.to_owned(), name, cells, has_ratio });
        }
    }

    /// `runs` has one run for each server.
    fn add_run_charts(&mut self, work: &str, runs: &[&RunReport]) {
        let seconds = runs.iter().map(|run| run.seconds).fold(0.0, f64::max);
        let phases = &runs[0].phases;
        let servers = Vec::from_iter(self.verdicts.iter().map(|it| it.server.clone()));
        for (title, is_watch) in [("calls", false), ("watch events, timed from their put", true)] {
            let sums = runs.iter().zip(&servers).map(|(run, name)| run.sum_of_rows(name, is_watch));
            let sums = Vec::from_iter(sums);
            let charts = load_charts(&Vec::from_iter(&sums), seconds, phases);
            self.add_charts(format!("{work}: {title}"), charts);
        }
        let members = runs.iter().zip(&servers).map(|(run, name)| run.highest_member(name));
        let charts = member_charts(&Vec::from_iter(members), seconds, phases);
        self.add_charts(format!("{work}: the highest figure of any member"), charts);
    }

    /// Moves the comparison into `report`, with the table of figures under `heading`.
    pub(crate) fn write_to(self, report: &mut Report, heading: &str) {
        report.add_table(heading, self.table());
        let mut errors = Table::new(3, &["work", "server", "error", "count"]);
        for (names, times) in self.errors {
            errors.push(names.into_iter().chain([count(times)]));
        }
        report.add_table("Errors", errors);
        for (heading, charts) in self.charts {
            report.add_charts(&heading, charts);
        }
        for (heading, table) in self.loads {
            report.add_page_table(&heading, table);
        }
        report.servers = self.verdicts;
    }

    fn table(&self) -> Table {
        let has_works = self.figures.iter().any(|it| it.work != self.figures[0].work);
        let mut headings = Vec::from_iter(has_works.then(|| "work".to_owned()));
        headings.push("figure".into());
        let text_columns = headings.len();
        let servers = || self.verdicts.iter().map(|it| it.server.clone());
        headings.extend(servers());
        headings.extend(servers().skip(1).map(|it| format!("{} / {it}", self.verdicts[0].server)));
        let mut table =
            Table::new(text_columns, &Vec::from_iter(headings.iter().map(String::as_str)));
        for figures in self.figures.chunk_by(|one, next| one.work == next.work) {
            for (index, figure) in figures.iter().enumerate() {
                let work = if index == 0 { figure.work.clone() } else { String::new() };
                let names = has_works.then_some(work).into_iter().chain([figure.name.clone()]);
                let texts = figure.cells.iter().map(|cell| cell.text.clone());
                table.push(names.chain(texts).chain(figure.ratios()));
                for (server, _) in servers().zip(&figure.cells).filter(|(_, cell)| cell.has_failed)
                {
                    table.mark_last(&server);
                }
            }
        }
        table
    }
}

impl ServerVerdict {
    /// The server fails if any run has failed.
    fn add_runs(&mut self, work: &str, runs: &[&RunReport]) {
        let failed = runs.iter().filter(|run| !run.verdict.passed).count();
        self.passed &= failed == 0;
        let verdict = &shown_run(runs).verdict;
        let mut summary = format!("{work}: {}", verdict.summary);
        if failed > 0 && runs.len() > 1 {
            summary += &format!(" ({failed} of {} runs failed)", runs.len());
        }
        self.details.push(summary);
        let lines = verdict.reasons.iter().chain(&verdict.findings);
        self.details.extend(lines.filter(|line| **line != verdict.summary).cloned());
    }
}

/// The run whose verdict and charts the page has: the slowest failed run, or else the run with the median p99.
fn shown_run<'a>(runs: &[&'a RunReport]) -> &'a RunReport {
    let mut sorted = runs.to_vec();
    sorted.sort_by(|one, other| one.latency().p99_ms.total_cmp(&other.latency().p99_ms));
    sorted.iter().rfind(|run| !run.verdict.passed).unwrap_or(&sorted[sorted.len() / 2])
}

/// A run that was stopped cannot be compared with a complete run, so it does not count.
fn median_of(runs: &[&RunReport], value: impl Fn(&RunReport) -> Option<f64>) -> Option<f64> {
    median(runs.iter().filter(|run| run.stopped.is_none()).filter_map(|run| value(run)))
}

impl Figure {
    fn ratios(&self) -> impl Iterator<Item = String> {
        self.cells.iter().skip(1).map(|other| match (self.cells[0].value, other.value) {
            (Some(own), Some(other)) if self.has_ratio && other > 0.0 => ratio(own / other),
            _ => "-".into(),
        })
    }
}

fn ratio(value: f64) -> String {
    if (0.1..10.0).contains(&value) { format!("{value:.2}") } else { number(value) }
}

impl Cell {
    fn new(value: Option<f64>, format: impl Fn(f64) -> String) -> Self {
        Self { value, text: value.map_or("-".into(), format), has_failed: false }
    }

    /// The p99 of a workload, with its threshold. It is marked if the workload has failed in any run.
    fn of_workload(runs: &[&RunReport], name: &str) -> Self {
        let p99_ms = |run: &RunReport| {
            run.workload(name).filter(|row| row.latency.count > 0).map(|row| row.latency.p99_ms)
        };
        let mut cell = Self::new(median_of(runs, p99_ms), milliseconds);
        let rows = || runs.iter().filter_map(|run| run.workload(name));
        if let Some(max_ms) = rows().find_map(|row| row.thresholds.p99_ms) {
            cell.text += &format!(" (≤ {})", milliseconds(max_ms));
        }
        let failed = rows().filter(|row| row.result == RowResult::Failed).count();
        cell.has_failed = failed > 0;
        match (failed, runs.len()) {
            (0, _) => {}
            (_, 1) => cell.text += "; the workload failed",
            (_, all) => cell.text += &format!("; {failed} of {all} runs failed"),
        }
        cell
    }
}

fn are_within(factor: f64, one: Option<f64>, other: Option<f64>) -> bool {
    let [one, other] = [one, other].map(Option::unwrap_or_default);
    one.max(other) <= factor * one.min(other)
}

fn connections(row: &WorkloadReport) -> Option<f64> {
    row.settings.get("connections")?.parse().ok()
}

fn other_settings(row: &WorkloadReport) -> impl Iterator<Item = (&String, &String)> {
    row.settings.iter().filter(|(key, _)| *key != "connections")
}

impl RunReport {
    fn has_load_of(&self, other: &Self) -> bool {
        let is_complete = self.stopped.or(other.stopped).is_none();
        let mut rows = self.workloads.iter().zip(&other.workloads);
        let is_alike = |(own, other): (&WorkloadReport, &WorkloadReport)| {
            // The rates show the phases, if both runs have had all of them.
            let has_rate = !is_complete || are_within(1.05, own.target_rate, other.target_rate);
            // The default number of connections follows the number of endpoints.
            let has_connections = are_within(2.0, connections(own), connections(other));
            has_rate && has_connections && other_settings(own).eq(other_settings(other))
        };
        self.scale == other.scale
            && self.workloads.len() == other.workloads.len()
            && rows.all(is_alike)
    }

    fn thresholds(&self) -> Vec<Thresholds> {
        self.workloads.iter().map(|row| row.thresholds).collect()
    }

    fn workload(&self, name: &str) -> Option<&WorkloadReport> {
        self.workloads.iter().find(|row| row.name == name)
    }

    /// All calls, or all events, as one row. It has a threshold only if all workloads share it.
    fn sum_of_rows(&self, name: &str, is_watch: bool) -> WorkloadReport {
        let mut rows = self.rows(is_watch).filter(|row| !row.is_held).cloned();
        let mut sum = rows.next().unwrap_or_default();
        for row in rows {
            sum.thresholds.p99_ms.take_if(|own| Some(*own) != row.thresholds.p99_ms);
            sum.add(row);
        }
        if sum.target_rate.is_none() {
            sum.due_series.clear();
        }
        WorkloadReport { name: name.to_owned(), ..sum }
    }

    /// For each sample, the highest figures of all members.
    fn highest_member(&self, name: &str) -> MemberReport {
        let longest = self.members.iter().map(|member| &member.series).max_by_key(|it| it.len());
        let mut series = longest.cloned().unwrap_or_default();
        for member in &self.members {
            for (highest, sample) in series.iter_mut().zip(&member.series) {
                let figures = [
                    (&mut highest.cpu_cores, sample.cpu_cores),
                    (&mut highest.memory_bytes, sample.memory_bytes),
                    (&mut highest.fsync_mean_ms, sample.fsync_mean_ms),
                    (&mut highest.size_bytes, sample.size_bytes),
                    (&mut highest.elections, sample.elections),
                ];
                for (highest, figure) in figures {
                    *highest = highest.iter().copied().chain(figure).reduce(f64::max);
                }
            }
        }
        MemberReport { endpoint: name.to_owned(), series, ..MemberReport::default() }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn run(scale: u64, p99_ms: f64, has_passed: bool) -> RunReport {
        let mut row = WorkloadReport { name: "puts".into(), ..WorkloadReport::default() };
        row.latency.count = 1;
        row.latency.p99_ms = p99_ms;
        row.result = if has_passed { RowResult::Ok } else { RowResult::Failed };
        let mut run = RunReport { scale, workloads: vec![row], ..RunReport::default() };
        run.verdict.passed = has_passed;
        run
    }

    fn page(sides: [&[RunReport]; 2]) -> SideBySide {
        let mut page = SideBySide::new(&["new".into(), "old".into()]);
        page.add_runs("mine", &sides.map(Vec::from_iter));
        page
    }

    #[test]
    fn median_of_an_even_number_is_the_mean_of_the_middle() {
        assert_eq!(median([9.0, 1.0, 5.0]), Some(5.0));
        assert_eq!(median([9.0, 1.0, 5.0, 7.0]), Some(6.0));
        assert_eq!(median([]), None);
    }

    #[test]
    fn one_failed_run_fails_only_its_server() {
        let page = page([
            &[run(1, 2.0, true)],
            &[run(1, 3.0, true), run(1, 90.0, false), run(1, 4.0, true)],
        ]);
        assert_eq!(Vec::from_iter(page.verdicts.iter().map(|it| it.passed)), [true, false]);
        assert!(page.verdicts[1].details[0].ends_with("(1 of 3 runs failed)"));
        assert_eq!(
            page.table().rows.last().unwrap(),
            &["p99 of puts (from only 1)", "2 ms", "4 ms; 1 of 3 runs failed", "0.50"]
        );
    }

    #[test]
    fn runs_of_different_loads_have_no_ratios_and_say_so() {
        let changes: [fn(&mut WorkloadReport); 3] = [
            |row| row.settings.extend([("keys".into(), "5".into())]),
            |row| row.settings.extend([("connections".into(), "60".into())]),
            |row| row.target_rate = Some(5.0),
        ];
        for change in changes {
            let mut other = run(1, 4.0, true);
            change(&mut other.workloads[0]);
            let page = page([&[run(1, 2.0, true)], &[other]]);
            assert_eq!(page.table().rows.last().unwrap()[3], "-");
            assert!(page.verdicts.iter().all(|it| it.details[1].contains("different loads")));
        }
    }

    #[test]
    fn runs_of_different_scales_have_no_ratio_of_latencies() {
        let rows = page([&[run(200, 2.0, true)], &[run(100, 4.0, true)]]).table().rows;
        assert_eq!(rows[1], ["scale", "200", "100", "2.00"]);
        assert_eq!(rows.last().unwrap()[3], "-");
    }
}
