//! The tables of a report, which the terminal and the page share.

use std::fmt;

use time::OffsetDateTime;

use super::{MemberSample, RunReport};
use crate::format::{Table, count, megabytes, milliseconds, number, printable};

impl RunReport {
    /// What ran, and when.
    pub(super) fn description(&self) -> String {
        let mut text = format!("{}, {} s", self.profile, number(self.seconds));
        if self.prefixes.len() > 1 {
            text += &format!(", {} generators", self.prefixes.len());
        }
        if let Ok(at) = OffsetDateTime::from_unix_timestamp((self.started_unix_ms / 1000) as i64) {
            text += &format!(", {} {:02}:{:02} UTC", at.date(), at.hour(), at.minute());
        }
        text
    }

    pub(super) fn workload_table(&self) -> Table {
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
            let result = if workload.has_passed() { "ok" } else { "FAIL" }.to_owned();
            let (due, rate) = (cell(workload.target_rate, number), number(workload.rate));
            let (unsent, errors) = (count(workload.unsent), count(workload.error_count));
            table.push([
                workload.name.clone(),
                result,
                due,
                rate,
                p50,
                p99,
                p999,
                max,
                unsent,
                errors,
            ]);
        }
        table
    }

    pub(super) fn error_table(&self) -> Table {
        let mut table = Table::new(2, &["workload", "error", "count"]);
        for workload in &self.workloads {
            for (text, times) in workload.errors.iter().chain(&workload.violations) {
                table.push([workload.name.clone(), text.clone(), count(*times)]);
            }
        }
        table
    }

    pub(super) fn member_table(&self) -> Table {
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

    pub(super) fn limit_table(&self) -> Table {
        let mut table = Table::new(3, &["load", "result", "first reason", "calls/s", "p99"]);
        for step in self.limit.iter().flat_map(|limit| &limit.steps) {
            let verdict = &step.verdict;
            let reason = verdict.reasons.first().or((!verdict.passed).then_some(&verdict.summary));
            table.push([
                self.load(step.scale),
                verdict.word().to_owned(),
                reason.cloned().unwrap_or_default(),
                number(step.rate),
                milliseconds(step.p99_ms),
            ]);
        }
        table
    }
}

fn cell(value: Option<f64>, format: fn(f64) -> String) -> String {
    value.map_or("-".into(), format)
}

impl fmt::Display for RunReport {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(out, "{}\n", printable(&self.description()))?;
        let tables =
            [self.limit_table(), self.workload_table(), self.error_table(), self.member_table()];
        tables.iter().filter(|it| !it.is_empty()).try_for_each(|table| writeln!(out, "{table}"))?;
        writeln!(out, "{}: {}", self.verdict.word(), printable(&self.verdict.summary))?;
        let details = self.verdict.details();
        let mut lines = details.iter().chain(&self.notes).flat_map(|text| text.lines());
        lines.try_for_each(|line| writeln!(out, "  {}", printable(line)))
    }
}
