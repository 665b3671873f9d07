//! The [`Report`] of a profile, and its tables.

use std::collections::BTreeSet;

use jiff::Timestamp;

use super::charts::member_charts;
use super::junit::{TestCase, TestResult, TestSuite};
use super::{
    MemberSample, Report, RowResult, RunReport, Thresholds, WorkloadReport, load_charts,
    verdict_word,
};
use crate::format::{Table, count, megabytes, milliseconds, number, percent};
use crate::load::latency::LatencySummary;

impl RunReport {
    pub(crate) fn report(&self) -> Report {
        let verdict = &self.verdict;
        let latency = self.latency();
        let details = verdict.reasons.iter().chain(&verdict.findings).chain(&self.notes);
        let mut report = Report {
            title: self.description(),
            summary: verdict.summary.clone(),
            details: details.filter(|line| **line != verdict.summary).cloned().collect(),
            figures: vec![
                ("calls a second", number(self.rate())),
                ("due a second", cell(self.rows(false).map(|row| row.target_rate).sum(), number)),
                ("events a second", number(self.rows(true).map(|row| row.rate).sum())),
                ("median latency", milliseconds(latency.p50_ms)),
                ("99th percentile", milliseconds(latency.p99_ms)),
                ("errors", count(self.workloads.iter().map(|row| row.error_count).sum())),
                ("generator's CPU", percent(self.generator_cpu_share)),
            ],
            ..Report::new(verdict.passed, self)
        };
        report.tests = self.tests(&report);
        report.add_table("Runs of the search", self.limit_table());
        report.add_table("Workloads", self.workload_table());
        report.add_table("Errors", self.error_table());
        report.add_table("Phases", self.phase_table());
        report.add_charts("Search for the limit", self.limit_charts());
        for (title, is_watch) in [("Calls", false), ("Watch events, timed from their put", true)] {
            let rows: Vec<_> = self.rows(is_watch).collect();
            report.add_charts(title, load_charts(&rows, self.seconds, &self.spans()));
        }
        report.add_table("Traffic", self.traffic_table());
        report.add_table("Members", self.member_table());
        report.add_charts(
            "Members over time",
            member_charts(&self.members, self.seconds, &self.spans()),
        );
        report.add_page_table("Settings of the profile", self.settings_table());
        report
    }

    /// A test for the verdict, and a test for each row.
    fn tests(&self, report: &Report) -> TestSuite {
        let verdict = TestCase {
            name: "verdict".into(),
            result: if report.has_passed { TestResult::Passed } else { TestResult::Failed },
            lines: std::iter::once(&report.summary).chain(&report.details).cloned().collect(),
        };
        let cases = std::iter::once(verdict).chain(self.workloads.iter().map(test_case)).collect();
        TestSuite { name: self.profile.clone(), seconds: self.seconds, cases }
    }

    /// The programs that the members run, such as `etcd 3.7.5`. Empty without metrics.
    pub(crate) fn programs(&self) -> String {
        let programs =
            self.members.iter().filter_map(|member| match member.program.as_deref()? {
                "etcd" => Some(format!("etcd {}", member.version).trim_end().to_owned()),
                program => Some(program.to_owned()),
            });
        Vec::from_iter(BTreeSet::from_iter(programs)).join(" and ")
    }

    /// What ran, and when.
    pub(crate) fn description(&self) -> String {
        let mut text = format!("{}, {} s", self.profile, number(self.seconds));
        if self.prefixes.len() > 1 {
            text += &format!(", {} generators", self.prefixes.len());
        }
        if let Ok(at) = Timestamp::from_millisecond(self.started_unix_ms as i64) {
            text += &format!(", {}", at.strftime("%F %R UTC"));
        }
        let programs = self.programs();
        if !programs.is_empty() {
            text += &format!(", on {programs}");
        }
        text
    }

    fn workload_table(&self) -> Table {
        // These columns are rare, and the table is wide.
        let has_p90 = self.workloads.iter().any(|it| it.thresholds.p90_ms.is_some());
        let has_p95 = self.workloads.iter().any(|it| it.thresholds.p95_ms.is_some());
        let mut headings = vec!["workload", "result", "due/s", "rate/s", "p50"];
        headings.extend(has_p90.then_some("p90"));
        headings.extend(has_p95.then_some("p95"));
        headings.extend(["p99", "p99.9", "max", "unsent", "errors", "calls", "conflicts"]);
        let mut table = Table::new(2, &headings);
        for workload in &self.workloads {
            let latency = &workload.latency;
            let time = |ms: f64| cell((latency.count > 0).then_some(ms), milliseconds);
            let mut cells = vec![workload.name.clone(), result_cell(workload)];
            cells.extend([cell(workload.target_rate, number), number(workload.rate)]);
            cells.push(time(latency.p50_ms));
            cells.extend(has_p90.then(|| time(latency.p90_ms)));
            cells.extend(has_p95.then(|| time(workload.p95_ms())));
            cells.extend([latency.p99_ms, latency.p999_ms, latency.max_ms].map(time));
            cells.extend([workload.unsent, workload.error_count, workload.calls].map(count));
            cells.push(workload.conflicts.map_or("-".into(), count));
            table.push(cells);
            add_thresholds(&mut table, workload.thresholds);
            workload.missed_columns.iter().for_each(|heading| table.mark_last(heading));
        }
        table
    }

    fn phase_table(&self) -> Table {
        let headings =
            ["phase", "workload", "rate/s", "p50", "p99", "p99.9", "max", "errors", "calls"];
        let mut table = Table::new(2, &headings);
        for (index, phase) in
            self.phases.iter().enumerate().filter(|(_, it)| it.start < self.seconds)
        {
            let name =
                if phase.name.is_empty() { (index + 1).to_string() } else { phase.name.clone() };
            for workload in &self.workloads {
                let Some(calls) = workload.phases.get(index) else { continue };
                let latency = calls.histogram.summary();
                let rate = latency.count as f64 / (phase.end.min(self.seconds) - phase.start);
                let cells = [name.clone(), workload.name.clone(), number(rate)].into_iter();
                table.push(
                    cells
                        .chain(latency_cells(&latency))
                        .chain([calls.errors, latency.count].map(count)),
                );
            }
        }
        table
    }

    pub(super) fn settings_table(&self) -> Table {
        let mut table = Table::new(3, &["workload", "settings", "thresholds"]);
        for workload in &self.workloads {
            let settings = workload.settings.iter().map(|(key, value)| format!("{key} = {value}"));
            let Thresholds {
                min_rate,
                p50_ms,
                p90_ms,
                p95_ms,
                p99_ms,
                p999_ms,
                max_ms,
                error_share,
            } = workload.thresholds;
            let thresholds = [
                ("min_rate", min_rate.map(number)),
                ("p50", p50_ms.map(milliseconds)),
                ("p90", p90_ms.map(milliseconds)),
                ("p95", p95_ms.map(milliseconds)),
                ("p99", p99_ms.map(milliseconds)),
                ("p999", p999_ms.map(milliseconds)),
                ("max", max_ms.map(milliseconds)),
                ("errors", Some(percent(error_share))),
            ];
            let thresholds = thresholds
                .into_iter()
                .filter_map(|(key, value)| Some(format!("{key} = {}", value?)));
            table.push([
                workload.name.clone(),
                Vec::from_iter(settings).join(", "),
                Vec::from_iter(thresholds).join(", "),
            ]);
        }
        table
    }

    fn error_table(&self) -> Table {
        let mut table = Table::new(2, &["workload", "error", "count"]);
        for workload in &self.workloads {
            for (text, times) in workload.errors.iter().chain(&workload.violations) {
                table.push([workload.name.clone(), text.clone(), count(*times)]);
            }
        }
        table
    }

    fn traffic_table(&self) -> Table {
        let mut table = Table::new(1, &["traffic", "bytes", "rate"]);
        for (name, bytes) in [("sent", self.sent_bytes), ("received", self.received_bytes)] {
            if bytes > 0 {
                table.push([name.to_owned(), megabytes(bytes as f64), self.bit_rate(bytes)]);
            }
        }
        table
    }

    fn member_table(&self) -> Table {
        let headings = [
            "member",
            "version",
            "CPU cores",
            "peak memory",
            "fsync",
            "size",
            "elections",
            "program",
            "id",
            "peak connections",
        ];
        let mut table = Table::new(2, &headings);
        for member in &self.members {
            let values = |of: fn(&MemberSample) -> Option<f64>| member.series.iter().filter_map(of);
            let sum = |of| values(of).reduce(|sum, value| sum + value);
            let connections =
                values(|it| it.connections).reduce(f64::max).zip(member.connections_max);
            table.push([
                member.endpoint.clone(),
                member.version.clone(),
                cell(member.mean(|it| it.cpu_cores), number),
                cell(values(|it| it.memory_bytes).reduce(f64::max), megabytes),
                cell(member.mean(|it| it.fsync_mean_ms), milliseconds),
                cell(values(|it| it.size_bytes).next_back(), megabytes),
                cell(sum(|it| it.elections), number),
                member.program.clone().unwrap_or("unknown".into()),
                member.id.clone().unwrap_or("-".into()),
                connections.map_or("-".into(), |(open, max)| {
                    format!("{} of {}", number(open), number(max))
                }),
            ]);
        }
        table
    }

    fn limit_table(&self) -> Table {
        let mut table = Table::new(
            3,
            &[
                "load",
                "result",
                "first reason",
                "calls/s",
                "p99 of all calls",
                "events/s",
                "worst p99 of events",
            ],
        );
        for step in self.limit.iter().flat_map(|limit| &limit.steps) {
            let verdict = &step.verdict;
            let reason = verdict.reasons.first().or((!verdict.passed).then_some(&verdict.summary));
            let events = || step.workloads.iter().filter(|it| it.is_watch);
            table.push([
                self.load(step.scale),
                verdict_word(verdict.passed).to_owned(),
                reason.cloned().unwrap_or_default(),
                number(step.rate),
                cell((step.p99_ms > 0.0).then_some(step.p99_ms), milliseconds),
                cell(events().map(|it| it.rate).reduce(|sum, rate| sum + rate), number),
                cell(events().map(|it| it.p99_ms).reduce(f64::max), milliseconds),
            ]);
            if !verdict.passed {
                table.mark_last("result");
            }
        }
        table
    }
}

fn test_case(row: &WorkloadReport) -> TestCase {
    let figures =
        format!("{} a second, p99 {}", number(row.rate), milliseconds(row.latency.p99_ms));
    let (result, lines) = match row.result {
        RowResult::Ok => (TestResult::Passed, vec![figures]),
        RowResult::Failed => (TestResult::Failed, vec![row.reasons.join("; "), figures]),
        RowResult::Held | RowResult::Idle => (TestResult::Skipped, vec![result_cell(row)]),
    };
    TestCase { name: format!("workload {}", row.name), result, lines }
}

fn result_cell(workload: &WorkloadReport) -> String {
    match workload.result {
        RowResult::Ok => "ok".into(),
        RowResult::Failed => "FAIL".into(),
        RowResult::Held => "held".into(),
        RowResult::Idle if workload.is_watch => "no events".into(),
        RowResult::Idle => "no calls".into(),
    }
}

/// Writes each threshold beside its value in the last row.
fn add_thresholds(table: &mut Table, thresholds: Thresholds) {
    let limits = [
        ("rate/s", '≥', thresholds.min_rate.map(number)),
        ("p50", '≤', thresholds.p50_ms.map(milliseconds)),
        ("p90", '≤', thresholds.p90_ms.map(milliseconds)),
        ("p95", '≤', thresholds.p95_ms.map(milliseconds)),
        ("p99", '≤', thresholds.p99_ms.map(milliseconds)),
        ("p99.9", '≤', thresholds.p999_ms.map(milliseconds)),
        ("max", '≤', thresholds.max_ms.map(milliseconds)),
        ("errors", '≤', Some(percent(thresholds.error_share))),
    ];
    for (heading, relation, limit) in limits {
        if let Some(limit) = limit {
            table.append_to_last(heading, &format!(" ({relation} {limit})"));
        }
    }
}

fn latency_cells(latency: &LatencySummary) -> [String; 4] {
    [latency.p50_ms, latency.p99_ms, latency.p999_ms, latency.max_ms]
        .map(|value| cell((latency.count > 0).then_some(value), milliseconds))
}

fn cell(value: Option<f64>, format: fn(f64) -> String) -> String {
    value.map_or("-".into(), format)
}
