//! Charts of results over the number of watchers.

use super::metrics::{Metric, P99, RATE, Row, SERVER_CPU};
use crate::format::{milliseconds, number};
use crate::parse::size;
use crate::report::{Axis, Chart, Line, picture};

/// The title, the name of the workloads without their number of watchers, and what is shown of them.
const CHARTS: [(&str, &str, Metric, Axis); 3] = [
    (
        "Events a second by watchers, writers at full speed",
        "watch-flat-",
        RATE,
        Axis::Linear(short),
    ),
    (
        "Server CPU for an event in µs, writers at full speed",
        "watch-flat-",
        SERVER_CPU,
        Axis::Linear(number),
    ),
    (
        "From put to event, p99, at 50,000 events a second",
        "watch-paced-",
        P99,
        Axis::Logarithmic(milliseconds),
    ),
];

/// The charts as SVG, side by side.
pub(super) fn draw(medians: &[Row]) -> String {
    let mut servers: Vec<&str> = Vec::new();
    for row in medians.iter().filter(|row| CHARTS.iter().any(|it| row.work.starts_with(it.1))) {
        if !servers.contains(&row.server.as_str()) {
            servers.push(&row.server);
        }
    }
    let charts = CHARTS.map(|(title, family, metric, y)| {
        let point = |row: &Row| {
            Some((size(row.work.strip_prefix(family)?).ok()? as f64, *row.metrics.get(&metric)?))
        };
        let lines = servers.iter().map(|server| {
            let mut line = Line::new(
                server,
                medians.iter().filter(|row| row.server == *server).filter_map(point),
            );
            line.points.sort_by(|one, other| one.0.total_cmp(&other.0));
            line
        });
        Chart { title, x: Axis::Logarithmic(number), y, lines: lines.collect(), spans: Vec::new() }
    });
    picture(&Vec::from_iter(charts.into_iter().filter(|chart| !chart.is_empty())))
}

fn short(value: f64) -> String {
    if value >= 1e6 { format!("{}M", number(value / 1e6)) } else { number(value) }
}

#[cfg(test)]
mod tests {
    use super::super::metrics::Metrics;
    use super::*;

    #[test]
    fn picture_has_a_line_for_each_server_and_chart() {
        let row = |work: &str, server: &str| {
            let metrics = Metrics::from([(RATE, 5.0), (SERVER_CPU, 2.0), (P99, 3.0)]);
            Row::new(work, server, metrics)
        };
        let mut medians = Vec::new();
        for server in ["castd", "a <b>"] {
            for work in ["watch-flat-100", "watch-flat-1k", "watch-paced-100", "put-64"] {
                medians.push(row(work, server));
            }
        }
        let svg = draw(&medians);
        assert!(svg.starts_with("<svg ") && svg.ends_with("</svg>\n"));
        assert!(!svg.contains("NaN") && !svg.contains("inf"), "{svg}");
        assert_eq!(svg.matches("<circle").count(), 10);
        assert!(svg.contains("a &lt;b&gt;"));
    }
}
