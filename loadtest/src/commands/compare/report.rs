//! The results of a comparison as JSON, as Markdown, and as a page.

use std::collections::BTreeSet;

use jiff::Timestamp;
use serde::Serialize;

use super::environment::Facts;
use super::metrics::{PAGE_METRICS, Row};
use super::summary;
use crate::format::{Table, count};
use crate::report::{
    Report, RunReport, ServerVerdict, SideBySide, load_charts, markdown_text, verdict_word,
};

#[derive(Debug, Serialize)]
pub(super) struct Comparison {
    pub(super) facts: Facts,
    pub(super) medians: Vec<Row>,
    pub(super) ratios: Vec<Row>,
    pub(super) rounds: Vec<Vec<Row>>,
    /// The results of the first server are divided by those of the others.
    #[serde(skip)]
    pub(super) servers: Vec<String>,
    /// The members and the security of each cluster, in words.
    #[serde(skip)]
    pub(super) setup: String,
}

#[derive(Serialize)]
struct Json<'a> {
    verdicts: &'a [ServerVerdict],
    #[serde(flatten)]
    comparison: &'a Comparison,
}

impl Comparison {
    /// `seconds` is the length of the measured windows. The report's listing is Markdown.
    pub(super) fn report(&self, failures_max: u64, seconds: f64) -> Report {
        let page = self.side_by_side(failures_max, seconds);
        let others = self.rounds.iter().flatten().filter(|row| row.run.is_none());
        let has_passed = page.verdicts.iter().all(|verdict| verdict.passed)
            && others.map(|row| row.failures).sum::<u64>() <= failures_max;
        let json = Json { verdicts: &page.verdicts, comparison: self };
        let mut report = Report {
            title: format!(
                "{}, each with {}, one after the other on one machine, {}",
                self.servers.join(" and "),
                self.setup,
                Timestamp::now().strftime("%F %R UTC")
            ),
            listing: Some(self.markdown(&page.verdicts)),
            ..Report::new(has_passed, &json)
        };
        let heading = match self.rounds.len() {
            1 => "Figures of one round".to_owned(),
            rounds => format!("Medians of {rounds} rounds"),
        };
        page.write_to(&mut report, &heading);
        let mut method = Table::new(1, &["machine, servers and command"]);
        self.facts.lines().into_iter().for_each(|fact| method.push([fact.replace('`', "")]));
        report.add_page_table("How it was measured", method);
        report
    }

    fn markdown(&self, verdicts: &[ServerVerdict]) -> String {
        let mut text: String =
            self.facts.lines().iter().map(|fact| format!("- {fact}\n")).collect();
        text += &format!("\n{}", summary::markdown(&self.medians, &self.ratios));
        for verdict in verdicts {
            text += &format!("\n{}: {}\n", verdict_word(verdict.passed), verdict.server);
            text.extend(verdict.details.iter().map(|line| format!("- {}\n", markdown_text(line))));
        }
        text
    }

    /// The rows of all rounds for one work and server.
    fn rows<'a>(&'a self, work: &str, server: &str) -> impl Iterator<Item = &'a Row> {
        self.rounds.iter().flatten().filter(move |row| row.work == work && row.server == server)
    }

    fn side_by_side(&self, failures_max: u64, seconds: f64) -> SideBySide {
        let mut page = SideBySide::new(&self.servers);
        let is_shown = |row: &&Row| self.servers.contains(&row.server) && !row.is_part_of_profile;
        let mut works: Vec<&str> = Vec::new();
        for row in self.rounds.iter().flatten().filter(is_shown) {
            if !works.contains(&&row.work[..]) {
                works.push(&row.work);
            }
        }
        let file_name = |work: &str| work.rsplit('/').next().unwrap_or(work).to_owned();
        let are_file_names_unique =
            BTreeSet::from_iter(works.iter().copied().map(file_name)).len() == works.len();
        for work in works {
            let runs = |server: &String| -> Vec<&RunReport> {
                self.rows(work, server).filter_map(|row| row.run.as_deref()).collect()
            };
            let sides = Vec::from_iter(self.servers.iter().map(runs));
            if sides[0].is_empty() {
                self.add_work(&mut page, work, seconds);
            } else if are_file_names_unique {
                page.add_runs(&file_name(work), &sides);
            } else {
                page.add_runs(work, &sides);
            }
        }
        for verdict in &mut page.verdicts {
            self.judge_other_works(verdict, failures_max);
        }
        page
    }

    /// Adds the results of one of the built-in benchmarks of `--work`, as opposed to a profile.
    fn add_work(&self, page: &mut SideBySide, work: &str, seconds: f64) {
        for metric in PAGE_METRICS {
            let value = |server: &String| {
                let row = self.medians.iter().find(|it| it.work == work && it.server == *server)?;
                row.metrics.get(&metric).copied()
            };
            let values = self.servers.iter().map(value);
            page.add_figure(work, &metric.heading(), values, |value| metric.format(value));
        }
        for server in &self.servers {
            self.rows(work, server).for_each(|row| page.add_errors(work, server, &row.errors));
        }
        let first_rows = self.servers.iter().filter_map(|server| self.rows(work, server).next());
        let timelines = Vec::from_iter(first_rows.filter_map(|row| row.timeline.as_ref()));
        page.add_charts(format!("{work}: first round"), load_charts(&timelines, seconds, &[]));
    }

    /// Adds the failures of the works that are no profiles.
    fn judge_other_works(&self, verdict: &mut ServerVerdict, failures_max: u64) {
        let mut failures = 0;
        for work in self.medians.iter().filter(|row| row.server == verdict.server) {
            let rows = || self.rows(&work.work, &work.server).filter(|row| row.run.is_none());
            let broken: u64 = rows().map(|row| row.broken_guarantees).sum();
            let failed = rows().map(|row| row.failures).sum::<u64>().saturating_sub(broken);
            let counts =
                [(broken, "lost writes, or missing or wrong events"), (failed, "failed calls")];
            for (times, kind) in counts.into_iter().filter(|(times, _)| *times > 0) {
                verdict.details.push(format!("{}: {} {kind}", work.work, count(times)));
            }
            verdict.passed &= broken == 0;
            failures += failed;
        }
        verdict.passed &= failures <= failures_max;
        if verdict.details.is_empty() {
            verdict.details.push("no failures".into());
        }
    }
}
