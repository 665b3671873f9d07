//! The results of a comparison as JSON, as Markdown, and as tables and charts.

use std::collections::BTreeSet;

use serde::Serialize;

use super::environment::Facts;
use super::metrics::{Metric, Row};
use super::summary;
use crate::format::{Table, count, number};
use crate::report::{Report, load_charts};

#[derive(Debug, Serialize)]
pub(super) struct Comparison {
    pub(super) facts: Facts,
    pub(super) medians: Vec<Row>,
    pub(super) ratios: Vec<Row>,
    pub(super) rounds: Vec<Vec<Row>>,
    /// The server whose results are divided by those of the others.
    #[serde(skip)]
    pub(super) first: String,
}

impl Comparison {
    fn failures(&self) -> u64 {
        self.medians.iter().map(|row| row.failures).sum()
    }

    pub(super) fn markdown(&self) -> String {
        let facts: String = self.facts.lines().iter().map(|fact| format!("- {fact}\n")).collect();
        format!("{facts}\n{}", summary::markdown(&self.medians, &self.ratios))
    }

    /// `seconds` is the length of the measured windows.
    pub(super) fn report(&self, failures_max: u64, seconds: f64) -> Report {
        let is_sound = self.rounds.iter().flatten().all(|row| row.broken_guarantees == 0);
        let mut report = Report {
            title: "loadtest compare".into(),
            summary: format!(
                "{} failed calls, wrong events, lost writes or failed profiles",
                count(self.failures())
            ),
            details: self.facts.lines(),
            listing: Some(self.markdown() + "\n"),
            ..Report::new(is_sound && self.failures() <= failures_max, self)
        };
        let mut works: Vec<&str> = self.medians.iter().map(|row| row.work.as_str()).collect();
        works.dedup();
        for work in works {
            report.add_table(&format!("{work}: medians of all rounds"), self.table(work));
            let rows = self.rounds.iter().take(1).flatten().filter(|row| row.work == work);
            let timelines: Vec<_> = rows.filter_map(|row| row.timeline.as_ref()).collect();
            report
                .add_charts(&format!("{work}: first round"), load_charts(&timelines, seconds, &[]));
        }
        let mut errors = Table::new(3, &["work", "server", "error", "count"]);
        for row in self.rounds.iter().flatten() {
            for (text, times) in &row.errors {
                errors.push([row.work.clone(), row.server.clone(), text.clone(), count(*times)]);
            }
        }
        report.add_table("Errors", errors);
        report
    }

    /// A row for each metric, and a column for each server and ratio.
    fn table(&self, work: &str) -> Table {
        let [medians, ratios]: [Vec<&Row>; 2] = [&self.medians, &self.ratios]
            .map(|rows| rows.iter().filter(|row| row.work == work).collect());
        let mut table = Table::new(1, &["metric"]);
        table.rows[0].extend(medians.iter().map(|row| row.server.clone()));
        table.rows[0].extend(ratios.iter().map(|row| format!("{} / {}", self.first, row.server)));
        let metrics: BTreeSet<&Metric> =
            medians.iter().flat_map(|row| row.metrics.keys()).collect();
        for metric in metrics {
            let values = medians.iter().map(|row| Some(metric.format(*row.metrics.get(metric)?)));
            let quotients = ratios.iter().map(|row| row.metrics.get(metric).copied().map(number));
            let cells = values.chain(quotients).map(Option::unwrap_or_default);
            table.push(std::iter::once(metric.heading()).chain(cells));
        }
        table
    }
}
