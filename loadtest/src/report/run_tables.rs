//! The [`Report`] of a profile, and its tables.

use time::OffsetDateTime;

use super::{MemberSample, Report, RowResult, RunReport, load_charts, verdict_word};
use crate::format::{Table, count, megabytes, milliseconds, number, percent};

impl RunReport {
    pub(crate) fn report(&self) -> Report {
        let (verdict, latency) = (&self.verdict, self.latency());
        let details = verdict.reasons.iter().chain(&verdict.findings).chain(&self.notes);
        let mut report = Report {
            title: self.description(),
            summary: verdict.summary.clone(),
            details: details.filter(|line| **line != verdict.summary).cloned().collect(),
            figures: vec![
                ("calls a second", number(self.rate())),
                ("events a second", number(self.rows(true).map(|row| row.rate).sum())),
                ("median latency", milliseconds(latency.p50_ms)),
                ("99th percentile", milliseconds(latency.p99_ms)),
                ("errors", count(self.workloads.iter().map(|row| row.error_count).sum())),
                ("generator's CPU", percent(self.generator_cpu_share)),
            ],
            ..Report::new(verdict.passed, self)
        };
        report.add_charts("Search for the limit", self.limit_charts());
        report.add_table("Runs of the search", self.limit_table());
        for (title, is_watch) in [("Calls", false), ("Watch events, timed from their put", true)] {
            let rows: Vec<_> = self.rows(is_watch).collect();
            report.add_charts(title, load_charts(&rows, self.seconds, &self.spans()));
        }
        report.add_table("Workloads", self.workload_table());
        report.add_table("Errors", self.error_table());
        report.add_charts("Members over time", self.member_charts());
        report.add_table("Members", self.member_table());
        report
    }

    /// What ran, and when.
    fn description(&self) -> String {
        let mut text = format!("{}, {} s", self.profile, number(self.seconds));
        if self.prefixes.len() > 1 {
            text += &format!(", {} generators", self.prefixes.len());
        }
        if let Ok(at) = OffsetDateTime::from_unix_timestamp((self.started_unix_ms / 1000) as i64) {
            text += &format!(", {} {:02}:{:02} UTC", at.date(), at.hour(), at.minute());
        }
        text
    }

    fn workload_table(&self) -> Table {
        let headings = [
            "workload", "result", "due/s", "rate/s", "p50", "p99", "p99.9", "max", "unsent",
            "errors",
        ];
        let mut table = Table::new(2, &headings);
        for workload in &self.workloads {
            let latency = &workload.latency;
            let [p50, p99, p999, max] =
                [latency.p50_ms, latency.p99_ms, latency.p999_ms, latency.max_ms]
                    .map(|value| cell((latency.count > 0).then_some(value), milliseconds));
            let result = match workload.result {
                RowResult::Ok => "ok",
                RowResult::Failed => "FAIL",
                RowResult::Idle if workload.is_watch => "no events",
                RowResult::Idle => "no calls",
            };
            let (due, rate) = (cell(workload.target_rate, number), number(workload.rate));
            let (unsent, errors) = (count(workload.unsent), count(workload.error_count));
            table.push([
                workload.name.clone(),
                result.to_owned(),
                due,
                rate,
                p50,
                p99,
                p999,
                max,
                unsent,
                errors,
            ]);
            table.mark_last(workload.result == RowResult::Failed);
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

    fn member_table(&self) -> Table {
        let headings =
            ["member", "version", "CPU cores", "peak memory", "fsync", "size", "elections"];
        let mut table = Table::new(2, &headings);
        for member in &self.members {
            let values = |of: fn(&MemberSample) -> Option<f64>| member.series.iter().filter_map(of);
            let sum = |of| values(of).reduce(|sum, value| sum + value);
            let mean = |of| Some(sum(of)? / values(of).count() as f64);
            table.push([
                member.endpoint.clone(),
                member.version.clone(),
                cell(mean(|it| it.cpu_cores), number),
                cell(values(|it| it.memory_bytes).reduce(f64::max), megabytes),
                cell(mean(|it| it.fsync_mean_ms), milliseconds),
                cell(values(|it| it.size_bytes).next_back(), megabytes),
                cell(sum(|it| it.elections), number),
            ]);
        }
        table
    }

    fn limit_table(&self) -> Table {
        let mut table = Table::new(3, &["load", "result", "first reason", "calls/s", "p99"]);
        for step in self.limit.iter().flat_map(|limit| &limit.steps) {
            let verdict = &step.verdict;
            let reason = verdict.reasons.first().or((!verdict.passed).then_some(&verdict.summary));
            table.push([
                self.load(step.scale),
                verdict_word(verdict.passed).to_owned(),
                reason.cloned().unwrap_or_default(),
                number(step.rate),
                milliseconds(step.p99_ms),
            ]);
            table.mark_last(!verdict.passed);
        }
        table
    }
}

fn cell(value: Option<f64>, format: fn(f64) -> String) -> String {
    value.map_or("-".into(), format)
}
