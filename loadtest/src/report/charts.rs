//! The charts of workloads, of members, and of the search for the limit.

use super::{
    Axis, Chart, LimitStep, Line, MemberReport, MemberSample, RunReport, Span, StepWorkload,
    WorkloadReport,
};
use crate::format::{megabytes, milliseconds, number};
use crate::load::driver::Second;

/// Points of a percentile curve for each further 9 of the percentile.
const POINTS_PER_NINE: f64 = 20.0;

impl RunReport {
    /// The phases and the outages.
    pub(super) fn spans(&self) -> Vec<Span> {
        let outages = self.outages.iter().map(|outage| Span {
            name: outage.kind.name().to_owned(),
            start: outage.start,
            end: outage.end,
            is_outage: true,
        });
        self.phases.iter().cloned().chain(outages).collect()
    }

    pub(super) fn limit_charts(&self) -> [Chart; 2] {
        let mut steps: Vec<&LimitStep> = self.limit.iter().flat_map(|it| &it.steps).collect();
        steps.sort_by_key(|step| step.scale);
        let failed = self.limit.as_ref().and_then(|limit| limit.failed);
        let spans = Vec::from_iter(failed.map(|scale| Span {
            name: "failed".into(),
            start: scale as f64,
            end: f64::MAX,
            is_outage: false,
        }));
        let chart = |title, label, value: fn(&StepWorkload) -> f64| {
            let lines = self.workloads.iter().map(|row| {
                let points = steps.iter().filter_map(|step| {
                    let measured = step.workloads.iter().find(|it| it.name == row.name)?;
                    Some((step.scale as f64, value(measured)))
                });
                Line::new(&row.name, points.filter(|(_, value)| *value > 0.0))
            });
            Chart {
                title,
                x: Axis::Linear(number),
                y: Axis::Logarithmic(label),
                lines: lines.collect(),
                spans: spans.clone(),
            }
        };
        let mut latencies = chart("99th percentile, by scale", milliseconds, |it| it.p99_ms);
        for (line, row) in latencies.lines.iter_mut().zip(&self.workloads) {
            line.threshold = row.thresholds.p99_ms;
        }
        [chart("Calls or events a second, by scale", number, |it| it.rate), latencies]
    }
}

pub(super) fn member_charts(members: &[MemberReport], seconds: f64, spans: &[Span]) -> [Chart; 5] {
    let chart = |title, label, value: fn(&MemberSample) -> Option<f64>| {
        let lines = members.iter().map(|member| {
            let points = member.series.iter().filter_map(|it| Some((it.second, value(it)?)));
            Line::new(&member.endpoint, points)
        });
        let x = Axis::Seconds(seconds);
        let y = Axis::Linear(label);
        Chart { title, x, y, lines: lines.collect(), spans: spans.to_vec() }
    };
    [
        chart("CPU cores", number, |it| it.cpu_cores),
        chart("Resident memory", megabytes, |it| it.memory_bytes),
        chart("Mean fsync time of the WAL", milliseconds, |it| it.fsync_mean_ms),
        chart("Size of the store", megabytes, |it| it.size_bytes),
        chart("Elections", number, |it| it.elections),
    ]
}

/// Rate, latency and errors over a window of `seconds`, and the percentile curves.
pub(crate) fn load_charts(rows: &[&WorkloadReport], seconds: f64, spans: &[Span]) -> [Chart; 4] {
    let over_time = |title, y, length: usize, value: fn(&Second) -> Option<f64>| {
        let lines = rows.iter().map(|row| {
            let series = row.series.iter().take(length).enumerate();
            Line::new(&row.name, series.filter_map(|(at, it)| Some((at as f64 + 0.5, value(it)?))))
        });
        Chart { title, x: Axis::Seconds(seconds), y, lines: lines.collect(), spans: spans.to_vec() }
    };
    let counts = Axis::Linear(number);
    let times = Axis::Logarithmic(milliseconds);
    // An incomplete second would look like a drop of the rate.
    let mut rates =
        over_time("Rate per second", counts, seconds as usize, |it| Some(it.calls as f64));
    let mut latencies = over_time("Latency, 99th percentile", times, usize::MAX, |it| {
        (it.calls > 0).then_some(it.p99_ms)
    });
    for (number, row) in rows.iter().enumerate() {
        let due = row.due_series.iter().enumerate();
        rates.lines[number].due = due.map(|(at, calls)| (at as f64 + 0.5, *calls)).collect();
        rates.lines[number].threshold = row.thresholds.min_rate;
        latencies.lines[number].threshold = row.thresholds.p99_ms;
    }
    if rows.iter().any(|row| !row.due_series.is_empty()) {
        rates.title = "Rate per second (pale: due)";
    }
    let mut errors =
        over_time("Errors per second", counts, usize::MAX, |it| Some(it.errors as f64));
    if rows.iter().flat_map(|row| &row.series).all(|second| second.errors == 0) {
        errors.lines.clear();
    }
    let curves = rows.iter().map(|row| Line {
        threshold: row.thresholds.p99_ms,
        ..Line::new(&row.name, percentile_curve(row))
    });
    [
        rates,
        latencies,
        errors,
        Chart {
            title: "Latency by percentile",
            x: Axis::Logarithmic(percentile),
            y: times,
            lines: curves.collect(),
            spans: Vec::new(),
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
