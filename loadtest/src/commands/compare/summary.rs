//! Medians over the rounds, ratios between servers, and both as Markdown tables.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt::Write as _;

use super::metrics::{
    Metric, Metrics, P50, P99, P99_BEFORE, PUTS_RATIO, RATE, RESUMED, Row, SERVER_CPU, WATCHER_RSS,
    WRITE_GAP,
};
use crate::report::{markdown_text, median};

/// The "server" of rows of empty calls.
pub(super) const EMPTY_CALL: &str = "empty call";
/// Metrics of a workload that make sense as a ratio to those of empty calls.
const EMPTY_CALL_METRICS: [Metric; 4] = [RATE, P50, P99, SERVER_CPU];
/// Rows with one of these have a table of their own, so that no table is mostly empty.
const TABLE_METRICS: [Metric; 5] = [WRITE_GAP, P99_BEFORE, WATCHER_RSS, PUTS_RATIO, RESUMED];

/// One row for each workload and server. The servers of a workload are adjacent.
pub(super) fn medians(rounds: &[Vec<Row>]) -> Vec<Row> {
    let rows: Vec<&Row> = rounds.iter().flatten().collect();
    let mut medians: Vec<Row> = Vec::new();
    for row in &rows {
        let is_same = |other: &Row| other.work == row.work && other.server == row.server;
        if medians.iter().any(is_same) {
            continue;
        }
        let mut values: BTreeMap<Metric, Vec<f64>> = BTreeMap::new();
        let mut failures = 0;
        for row in rows.iter().filter(|other| is_same(other)) {
            failures += row.failures;
            for (metric, value) in &row.metrics {
                values.entry(*metric).or_default().push(*value);
            }
        }
        let metrics =
            values.into_iter().filter_map(|(metric, values)| Some((metric, median(values)?)));
        let clients = row.clients;
        let median = Row::new(&row.work, &row.server, metrics.collect());
        medians.push(Row { clients, failures, ..median });
    }
    let order: Vec<String> = medians.iter().map(|row| row.work.clone()).collect();
    medians.sort_by_key(|row| order.iter().position(|work| *work == row.work));
    medians
}

/// The medians of server `first` divided by those of the others. `server` of a row is the other
/// server.
pub(super) fn ratios(medians: &[Row], first: &str) -> Vec<Row> {
    let mut ratios = Vec::new();
    for own in medians.iter().filter(|row| row.server == first) {
        for other in medians {
            let is_empty_call = other.server == EMPTY_CALL;
            let is_comparable = if is_empty_call {
                own.clients.is_some() && other.clients == own.clients
            } else {
                other.work == own.work && other.server != first
            };
            if !is_comparable {
                continue;
            }
            let quotient = |(metric, value): (&Metric, &f64)| {
                let divisor = other.metrics.get(metric).filter(|divisor| **divisor > 0.0)?;
                let is_useful = !is_empty_call || EMPTY_CALL_METRICS.contains(metric);
                is_useful.then_some((*metric, value / divisor))
            };
            let metrics: Metrics = own.metrics.iter().filter_map(quotient).collect();
            ratios.push(Row::new(&own.work, &other.server, metrics));
        }
    }
    ratios
}

/// Tables of medians and ratios.
pub(super) fn markdown(medians: &[Row], ratios: &[Row]) -> String {
    let mut text = "Medians:\n".to_owned();
    write_tables(&mut text, medians, "server", Metric::heading, Metric::format);
    for Row { work, server, failures, .. } in medians.iter().filter(|row| row.failures > 0) {
        let work = markdown_text(work);
        // Writing to a string cannot fail.
        let _ = writeln!(text, "\n**{failures} failures in {work} on {server}.**");
    }
    if ratios.iter().any(|row| !row.metrics.is_empty()) {
        text.push_str("\nRatios, the first server to the others:\n");
        let format_ratio = |_, ratio: f64| match ratio {
            r if r >= 10.0 => format!("{r:.1}"),
            r if r >= 0.1 => format!("{r:.2}"),
            r => format!("{r:.4}"),
        };
        write_tables(&mut text, ratios, "against", |metric| metric.name.to_owned(), format_ratio);
    }
    text
}

fn write_tables(
    text: &mut String,
    rows: &[Row],
    server_heading: &str,
    heading: impl Fn(Metric) -> String,
    format: impl Fn(Metric, f64) -> String,
) {
    // All rows of a workload share a table.
    let table_of = |row: &Row| {
        let has = |metric: &Metric, other: &Row| {
            other.work == row.work && other.metrics.contains_key(metric)
        };
        TABLE_METRICS.iter().position(|metric| rows.iter().any(|other| has(metric, other)))
    };
    let tables: BTreeSet<Option<usize>> = rows.iter().map(table_of).collect();
    for table in tables {
        let rows: Vec<&Row> = rows.iter().filter(|row| table_of(row) == table).collect();
        let columns: BTreeSet<Metric> =
            rows.iter().flat_map(|row| row.metrics.keys().copied()).collect();
        if columns.is_empty() {
            continue;
        }
        let headings: Vec<String> = columns.iter().map(|metric| heading(*metric)).collect();
        let rule = "---|".repeat(columns.len());
        // Writing to a string cannot fail.
        let _ = writeln!(text, "\n| work | {server_heading} | {} |", headings.join(" | "));
        let _ = writeln!(text, "|---|---|{rule}");
        for row in rows {
            let cell = |metric: &Metric| {
                row.metrics.get(metric).map_or_else(String::new, |value| format(*metric, *value))
            };
            let cells: Vec<String> = columns.iter().map(cell).collect();
            let work = markdown_text(&row.work);
            let _ = writeln!(text, "| {work} | {} | {} |", row.server, cells.join(" | "));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::super::metrics::GENERATOR_CPU;
    use super::*;

    fn row(work: &str, server: &str, clients: Option<usize>, rate: f64) -> Row {
        let metrics = Metrics::from([(RATE, rate), (GENERATOR_CPU, 0.0)]);
        Row { clients, failures: 1, ..Row::new(work, server, metrics) }
    }

    #[test]
    fn first_server_is_compared_with_the_others_and_with_empty_calls() {
        let round = |factor: f64| {
            vec![
                row("put-64", "castd", Some(64), 30.0 * factor),
                row("count", "castd", None, 1.0),
                row("put-64", "etcd", Some(64), 10.0 * factor),
                row("empty-64", EMPTY_CALL, Some(64), 40.0 * factor),
                row("empty-9", EMPTY_CALL, Some(9), 50.0),
            ]
        };
        let medians = medians(&[round(1.0), round(3.0), round(2.0)]);
        let order: Vec<_> = medians.iter().map(|row| (&row.work[..], &row.server[..])).collect();
        assert_eq!(order[..3], [("put-64", "castd"), ("put-64", "etcd"), ("count", "castd")]);
        assert_eq!((medians[0].metrics[&RATE], medians[0].failures), (60.0, 3));

        let ratios = ratios(&medians, "castd");
        let found: Vec<_> =
            ratios.iter().map(|row| (&row.work[..], &row.server[..], row.metrics[&RATE])).collect();
        assert_eq!(found, [("put-64", "etcd", 3.0), ("put-64", EMPTY_CALL, 0.75)]);
        assert!(!ratios[0].metrics.contains_key(&GENERATOR_CPU), "division by zero");
    }

    #[test]
    fn rows_without_figures_have_no_table() {
        let rows = [Row { failures: 1, ..Row::new("stopped.toml", "etcd", Metrics::new()) }];
        let text = markdown(&rows, &rows);
        assert!(text.contains("1 failures in stopped.toml") && !text.contains('|'), "{text}");
        assert!(!text.contains("Ratios"), "{text}");
    }

    #[test]
    fn tables_have_only_columns_with_values() {
        let row = |work: &str, metrics: [(Metric, f64); 2]| {
            Row::new(work, "etcd", Metrics::from(metrics))
        };
        let ratios = [
            row("put-64", [(RATE, 2.345), (SERVER_CPU, 0.31)]),
            row("failover-stop", [(WRITE_GAP, 0.5), (P50, 1.0)]),
            row("count", [(RATE, 123.4), (P50, 0.00123)]),
        ];
        let text = markdown(&[], &ratios);
        let expected = "\n\
            | work | against | rate | p50 | server CPU |\n\
            |---|---|---|---|---|\n\
            | put-64 | etcd | 2.35 |  | 0.31 |\n\
            | count | etcd | 123.4 | 0.0012 |  |\n\
            \n\
            | work | against | p50 | write gap |\n";
        assert!(text.contains(expected), "{text}");
    }
}
