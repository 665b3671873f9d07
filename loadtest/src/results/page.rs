//! The HTML page of a run.

use super::{MemberSample, RunReport, WorkloadReport};
use crate::driver::Second;
use crate::format::{count, megabytes, milliseconds, number, percent};
use crate::html::{Axis, Chart, Line, Page, Span};

/// Points of a percentile curve for each further 9 of the percentile.
const POINTS_PER_NINE: f64 = 20.0;

impl RunReport {
    pub(crate) fn page(&self) -> Page {
        let mut page = Page::new(&format!("loadtest run: {}", self.description()));
        let details = [self.verdict.details(), self.notes.clone()].concat();
        page.verdict(self.verdict.passed, &self.verdict.summary, &details);
        let latency = self.latency();
        page.figures(&[
            ("calls a second", number(self.rate())),
            ("events a second", number(self.rows(true).map(|row| row.rate).sum())),
            ("median latency", milliseconds(latency.p50_ms)),
            ("99th percentile", milliseconds(latency.p99_ms)),
            ("errors", count(self.workloads.iter().map(|row| row.error_count).sum())),
            ("generator's CPU", percent(self.generator_cpu_share)),
        ]);
        for (title, is_watch) in [("Calls", false), ("Watch events, timed from their put", true)] {
            let rows: Vec<_> = self.rows(is_watch).collect();
            page.charts(title, &load_charts(&rows, self.seconds, &self.phases));
        }
        page.table("Workloads", &self.workload_table());
        page.table("Errors", &self.error_table());
        page.table("Search for the limit", &self.limit_table());
        page.charts(
            "Members over time",
            &[
                self.member_chart("CPU cores", number, |it| it.cpu_cores),
                self.member_chart("Resident memory", megabytes, |it| it.memory_bytes),
                self.member_chart("Mean fsync time of the WAL", milliseconds, |it| {
                    it.fsync_mean_ms
                }),
                self.member_chart("Size of the store", megabytes, |it| it.size_bytes),
                self.member_chart("Elections", number, |it| it.elections),
            ],
        );
        page.table("Members", &self.member_table());
        page
    }

    fn member_chart(
        &self,
        title: &'static str,
        label: fn(f64) -> String,
        value: fn(&MemberSample) -> Option<f64>,
    ) -> Chart<'_> {
        let lines = self.members.iter().map(|member| Line {
            name: &member.endpoint,
            points: member.series.iter().filter_map(|it| Some((it.second, value(it)?))).collect(),
        });
        Chart {
            title,
            x: Axis::Seconds(self.seconds),
            y: Axis::Linear(label),
            lines: lines.collect(),
            spans: &self.phases,
        }
    }
}

/// Rate, latency and errors over a window of `seconds`, and the percentile curves.
pub(crate) fn load_charts<'a>(
    rows: &[&'a WorkloadReport],
    seconds: f64,
    spans: &'a [Span],
) -> [Chart<'a>; 4] {
    let lines = |points: &dyn Fn(&WorkloadReport) -> Vec<(f64, f64)>| {
        rows.iter().map(|row| Line { name: &row.name, points: points(row) }).collect()
    };
    let over_time = |title, y, length: usize, value: fn(&Second) -> Option<f64>| {
        let lines = lines(&|row| {
            let series = row.series.iter().take(length).enumerate();
            series.filter_map(|(at, second)| Some((at as f64 + 0.5, value(second)?))).collect()
        });
        Chart { title, x: Axis::Seconds(seconds), y, lines, spans }
    };
    let (counts, times) = (Axis::Linear(number), Axis::Logarithmic(milliseconds));
    [
        // An incomplete second would look like a drop of the rate.
        over_time("Rate per second", counts, seconds as usize, |it| Some(it.calls as f64)),
        over_time("Latency, 99th percentile", times, usize::MAX, |it| {
            (it.calls > 0).then_some(it.p99_ms)
        }),
        over_time("Errors per second", counts, usize::MAX, |it| Some(it.errors as f64)),
        Chart {
            title: "Latency by percentile",
            x: Axis::Logarithmic(percentile),
            y: times,
            lines: lines(&percentile_curve),
            spans: &[],
        },
    ]
}

/// The latency that one in x calls exceeds.
fn percentile_curve(row: &WorkloadReport) -> Vec<(f64, f64)> {
    let one_in = (0..).map(|point| 10_f64.powf(f64::from(point) / POINTS_PER_NINE));
    let measured = one_in.take_while(|one_in| *one_in < 1.2 * row.latency.count as f64);
    measured.map(|one_in| (one_in, row.histogram.quantile_ms(1.0 - one_in.recip()))).collect()
}

fn percentile(one_in: f64) -> String {
    let decimals = (one_in.log10().round() as usize).saturating_sub(2);
    format!("{:.decimals$}%", 100.0 - 100.0 / one_in)
}
