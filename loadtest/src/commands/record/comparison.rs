//! The table that ends a recording: what was observed, and what the profile will do.

use std::collections::BTreeSet;

use super::forecast::Forecast;
use super::sample::Sizes;
use super::traffic::{RECORD_OVERHEAD_BYTES, Traffic};
use crate::format::{Table, number};

/// A row that differs by more than this share of the observed figure is a warning.
const DIFFERENCE_MAX: f64 = 0.25;

struct Row {
    name: String,
    observed: f64,
    planned: f64,
}

impl Row {
    fn warning(&self) -> &'static str {
        if self.observed == 0.0 && self.planned < 0.1 {
            ""
        } else if self.planned == 0.0 {
            "warning: left out"
        } else if self.planned < (1.0 - DIFFERENCE_MAX) * self.observed {
            "warning: too little"
        } else if self.planned > (1.0 + DIFFERENCE_MAX) * self.observed {
            "warning: too much"
        } else {
            ""
        }
    }
}

pub(super) fn table(traffic: &Traffic, sizes: Option<Sizes>, forecast: &Forecast) -> Table {
    let mut table = Table::new(1, &["load", "observed", "profile", ""]);
    for row in rows(traffic, sizes, forecast) {
        let warning = row.warning().to_owned();
        table.push([row.name, number(row.observed), number(row.planned), warning]);
    }
    table
}

fn rows(traffic: &Traffic, sizes: Option<Sizes>, forecast: &Forecast) -> Vec<Row> {
    let row =
        |name: &str, observed: f64, planned: f64| Row { name: name.to_owned(), observed, planned };
    let mut methods: BTreeSet<&str> = traffic.calls.keys().map(String::as_str).collect();
    methods.extend(forecast.calls.keys());
    let mut rows = Vec::new();
    for method in methods {
        let planned = forecast.calls.get(method).copied().unwrap_or(0.0);
        let observed = traffic.rate_of(method);
        if observed > 0.0 || planned > 0.0 {
            rows.push(row(&format!("{method}/s"), observed, planned));
        }
    }
    rows.push(row("keys put/s", traffic.put_keys, forecast.put_keys));
    rows.push(row("deletions/s", traffic.deletions, forecast.deletions));
    rows.push(row("events/s", traffic.events, forecast.events));
    if let Some(sizes) = sizes {
        rows.push(row("bytes stored", sizes.stored_bytes(traffic), forecast.stored_bytes));
    }
    // A sample can miss rare large values, so the size of the store checks it.
    if !sizes.is_some_and(|sizes| sizes.is_complete) {
        let planned = forecast.stored_bytes + traffic.keys * RECORD_OVERHEAD_BYTES;
        rows.push(row("bytes stored, with history", traffic.used_bytes, planned));
    }
    rows.push(row("bytes written/s", traffic.put_bytes, forecast.written_bytes));
    rows.push(row("bytes sent/s", traffic.sent_bytes, forecast.sent_bytes));
    rows
}
