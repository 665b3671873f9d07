//! What a command has found. Each command makes one [`Report`], and its text, its page and its other
//! files are made from that.
//!
//! | module | content |
//! |---|---|
//! | [`run`], [`single`] | the results of a profile, and of a single workload |
//! | [`run_tables`], [`charts`] | their tables and charts |
//! | [`sum`] | the sum of rows |
//! | [`side_by_side`] | the verdicts, the table and the charts of several servers |
//! | [`json`], [`html`], [`chart`] | JSON; the page; its SVG |
//! | [`junit`], [`markdown`] | the files for pipelines |
//! | [`output`], [`progress`] | where a report goes; the last second, while a command runs |

mod chart;
mod charts;
mod html;
mod json;
mod junit;
mod markdown;
mod output;
mod progress;
mod run;
mod run_tables;
mod side_by_side;
mod single;
mod sum;

pub(crate) use chart::{Axis, Chart, Line, Span};
pub(crate) use charts::load_charts;
pub(crate) use json::{field_list, json_line, read_json, write_file};
pub(crate) use markdown::markdown_text;
pub(crate) use output::{Output, check_path, print};
pub(crate) use progress::Progress;
pub(crate) use run::{
    Bottleneck, Evidence, Limit, LimitStep, MemberReport, MemberSample, Outage, OutageKind,
    QuotaUse, RowResult, RunReport, StepWorkload, Stop, Thresholds, Verdict, WorkloadReport,
};
pub(crate) use side_by_side::{ServerVerdict, SideBySide, median};
pub(crate) use single::SingleReport;

use std::collections::BTreeMap;
use std::fmt;

use serde::Serialize;

use crate::format::{Table, printable};

/// A warning for reports of speed, if loadtest was built without optimisation.
pub(crate) fn build_note() -> Option<String> {
    let note = "this loadtest is an unoptimised build: measure with a build made with --release";
    castd_build::IS_UNOPTIMISED.then(|| note.to_owned())
}

/// All texts are plain: each output escapes them.
#[derive(Debug, Default)]
pub(crate) struct Report {
    pub(crate) title: String,
    pub(crate) has_passed: bool,
    /// The verdict in one line, and the lines below it.
    pub(crate) summary: String,
    pub(crate) details: Vec<String>,
    /// In a comparison, these verdicts replace the summary on the page.
    pub(crate) servers: Vec<ServerVerdict>,
    /// Headline figures with their names, for the page.
    pub(crate) figures: Vec<(&'static str, String)>,
    /// With their headings.
    pub(crate) sections: Vec<(String, Section)>,
    /// Replaces the text of the tables and the verdict, for commands whose text has a layout that scripts read.
    pub(crate) listing: Option<String>,
    pub(crate) tests: junit::TestSuite,
    /// One line.
    pub(crate) json: String,
}

#[derive(Debug)]
pub(crate) enum Section {
    Table(Table),
    /// Only the page has it.
    PageTable(Table),
    /// Their lines have the same names. Only the page has them.
    Charts(Vec<Chart>),
}

impl Report {
    pub(crate) fn new(has_passed: bool, json: &impl Serialize) -> Self {
        Self { has_passed, json: json_line(json), ..Self::default() }
    }

    /// An empty table is left out.
    pub(crate) fn add_table(&mut self, heading: &str, table: Table) {
        if !table.is_empty() {
            self.sections.push((heading.to_owned(), Section::Table(table)));
        }
    }

    pub(crate) fn add_page_table(&mut self, heading: &str, table: Table) {
        if !table.is_empty() {
            self.sections.push((heading.to_owned(), Section::PageTable(table)));
        }
    }

    /// Empty charts are left out.
    pub(crate) fn add_charts(&mut self, heading: &str, charts: impl IntoIterator<Item = Chart>) {
        let charts: Vec<Chart> = charts.into_iter().filter(|chart| !chart.is_empty()).collect();
        if !charts.is_empty() {
            self.sections.push((heading.to_owned(), Section::Charts(charts)));
        }
    }
}

pub(crate) fn add_counts(sum: &mut BTreeMap<String, u64>, other: BTreeMap<String, u64>) {
    for (text, count) in other {
        *sum.entry(text).or_default() += count;
    }
}

pub(crate) fn verdict_word(has_passed: bool) -> &'static str {
    if has_passed { "PASS" } else { "FAIL" }
}

impl fmt::Display for Report {
    fn fmt(&self, out: &mut fmt::Formatter<'_>) -> fmt::Result {
        if let Some(listing) = &self.listing {
            return out.write_str(listing);
        }
        if !self.title.is_empty() {
            writeln!(out, "{}\n", printable(&self.title))?;
        }
        for (_, section) in &self.sections {
            if let Section::Table(table) = section {
                writeln!(out, "{table}")?;
            }
        }
        writeln!(out, "{}: {}", verdict_word(self.has_passed), printable(&self.summary))?;
        let mut lines = self.details.iter().flat_map(|text| text.lines());
        lines.try_for_each(|line| writeln!(out, "  {}", printable(line)))
    }
}
