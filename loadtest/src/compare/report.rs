//! The results of a comparison as JSON and as an HTML page.

use std::collections::BTreeSet;

use serde::Serialize;
use serde_json::{Value, json};

use super::environment::Facts;
use super::metrics::{Metric, Row};
use crate::format::{Table, count, number};
use crate::html::Page;
use crate::results::load_charts;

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
    pub(super) fn failures(&self) -> u64 {
        self.medians.iter().map(|row| row.failures).sum()
    }

    /// `summary` and `rows` repeat the results with the ids of the metrics as keys.
    pub(super) fn to_json(&self) -> Value {
        let figures = |row: &Row| -> Value {
            row.metrics.iter().map(|(it, value)| (it.id, *value)).collect()
        };
        let medians = self.medians.iter().map(|row| {
            json!({
                "work": row.work, "server": row.server, "clients": row.clients,
                "rounds": self.rounds.len(), "figures": figures(row), "errors": row.failures,
            })
        });
        let ratios = self.ratios.iter().map(|row| {
            json!({
                "work": row.work, "of": self.first, "over": row.server, "figures": figures(row),
            })
        });
        let rows = self.rounds.iter().zip(1..).flat_map(|(rows, round)| {
            rows.iter().map(move |row| {
                json!({
                    "round": round, "work": row.work, "server": row.server, "clients": row.clients,
                    "figures": figures(row), "errors": row.failures, "failures": row.errors,
                })
            })
        });
        let mut json = json!(self);
        json["environment"] = json!(self.facts.lines());
        json["summary"]["medians"] = medians.collect();
        json["summary"]["ratios"] = ratios.collect();
        json["rows"] = rows.collect();
        json
    }

    /// `seconds` is the length of the measured windows.
    pub(super) fn page(&self, has_passed: bool, seconds: f64) -> Page {
        let mut page = Page::new("loadtest compare");
        let mut works: Vec<&str> = self.medians.iter().map(|row| row.work.as_str()).collect();
        works.dedup();
        let summary =
            format!("{} failed calls, wrong events or lost writes", count(self.failures()));
        page.verdict(has_passed, &summary, &self.facts.lines());
        for work in works {
            page.table(&format!("{work}: medians of all rounds"), &self.table(work));
            let rows = self.rounds.iter().take(1).flatten().filter(|row| row.work == work);
            let timelines: Vec<_> = rows.filter_map(|row| row.timeline.as_ref()).collect();
            page.charts(&format!("{work}: first round"), &load_charts(&timelines, seconds, &[]));
        }
        let mut errors = Table::new(3, &["work", "server", "error", "count"]);
        for row in self.rounds.iter().flatten() {
            for (text, times) in &row.errors {
                errors.push([row.work.clone(), row.server.clone(), text.clone(), count(*times)]);
            }
        }
        page.table("Errors", &errors);
        page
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
