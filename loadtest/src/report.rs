//! Results of runs, as JSON for programs and as a table for people.

use std::collections::BTreeMap;
use std::fmt::Write as _;
use std::path::Path;

use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::driver::{Measured, Meter};
use crate::error::LoadError;
use crate::format::printable;
use crate::latency::LatencySummary;
use crate::process::{Memory, us_per};
use crate::work::watch::WatchReport;

#[derive(Debug, Serialize)]
pub(crate) struct Report {
    pub(crate) endpoints: Vec<String>,
    /// Calls a second that were due; only in the open loop.
    pub(crate) target_rate: Option<f64>,
    pub(crate) clients: usize,
    pub(crate) connections: usize,
    pub(crate) threads: usize,
    /// Length of the measured window.
    pub(crate) seconds: f64,
    /// Calls that ended in the window.
    pub(crate) calls: u64,
    pub(crate) calls_per_second: f64,
    /// Keys that these calls read or wrote.
    pub(crate) keys_per_second: f64,
    pub(crate) latency: LatencySummary,
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub(crate) kinds: BTreeMap<&'static str, KindReport>,
    pub(crate) generator_cpu_seconds: f64,
    pub(crate) generator_cpu_us_per_call: f64,
    pub(crate) server: Option<ServerReport>,
    /// Calls that were due and not made, because all clients were waiting for responses.
    pub(crate) unsent: u64,
    pub(crate) error_count: u64,
    /// Failed calls by error text.
    pub(crate) errors: BTreeMap<String, u64>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) watch: Option<WatchReport>,
    /// Has recorded the calls or, with watchers, the events.
    #[serde(skip)]
    pub(crate) meter: Option<Meter>,
}

/// The calls of one kind.
#[derive(Debug, Serialize)]
pub(crate) struct KindReport {
    calls: u64,
    latency: LatencySummary,
}

#[derive(Debug, Serialize)]
pub(crate) struct ProcessReport {
    pub(crate) pid: u32,
    pub(crate) cpu_us_per_call: f64,
    /// CPU time for each call in microseconds, by thread name.
    #[serde(skip)]
    pub(crate) threads: BTreeMap<String, f64>,
}

/// Resources used by all processes of the server.
#[derive(Debug, Serialize)]
pub(crate) struct ServerReport {
    pub(crate) processes: Vec<ProcessReport>,
    cpu_seconds: f64,
    written_bytes: u64,
    pub(crate) cpu_us_per_call: f64,
    #[serde(flatten)]
    pub(crate) memory: Memory,
    pub(crate) written_bytes_per_call: f64,
}

impl Report {
    pub(crate) fn new<T>(measured: &Measured<T>) -> Self {
        let Measured { plan, recorder, seconds, usage, .. } = measured;
        let calls = recorder.calls;
        let kinds = recorder.kinds.iter().map(|kind| {
            (kind.name, KindReport { calls: kind.calls, latency: kind.latencies.summary() })
        });
        let processes = plan.pids.iter().zip(&usage.process_cpu).map(|(pid, cpu)| {
            let threads = usage.thread_cpu.iter().filter(|((process, _), _)| process == pid);
            let threads = threads.map(|((_, name), cpu)| (name.clone(), us_per(*cpu, calls)));
            ProcessReport {
                pid: *pid,
                cpu_us_per_call: us_per(*cpu, calls),
                threads: threads.collect(),
            }
        });
        Self {
            endpoints: plan.endpoints.iter().map(ToString::to_string).collect(),
            target_rate: plan.rate,
            clients: plan.clients,
            connections: plan.connections,
            threads: plan.threads,
            seconds: *seconds,
            calls,
            calls_per_second: calls as f64 / seconds.max(1e-9),
            keys_per_second: recorder.keys as f64 / seconds.max(1e-9),
            latency: recorder.latencies.summary(),
            kinds: kinds.collect(),
            generator_cpu_seconds: usage.generator_cpu.as_secs_f64(),
            generator_cpu_us_per_call: usage.generator_us_per(calls),
            server: usage.server.map(|server| ServerReport {
                processes: processes.collect(),
                cpu_seconds: server.cpu.as_secs_f64(),
                written_bytes: server.written_bytes,
                cpu_us_per_call: usage.server_us_per(calls).unwrap_or_default(),
                memory: server.memory,
                written_bytes_per_call: server.written_bytes as f64 / calls.max(1) as f64,
            }),
            unsent: recorder.unsent,
            error_count: recorder.errors.values().sum(),
            errors: recorder.errors.clone(),
            watch: None,
            meter: plan.meter.clone(),
        }
    }

    /// Failed calls, and missing or wrong events.
    pub(crate) fn failures(&self) -> u64 {
        self.error_count + self.watch.as_ref().map_or(0, WatchReport::failures)
    }
}

/// Serializes a report as one line of JSON.
pub(crate) fn json_line(report: &impl Serialize) -> String {
    serde_json::to_string(report).expect("reports consist of numbers and strings")
}

/// A report as JSON in which some fields have a second name, under which scripts read them. Each
/// alias is a pair of JSON pointers: the second name, and the field. The alias of a missing field
/// is null, unless its parent is missing too.
pub(crate) fn with_aliases(report: &impl Serialize, aliases: &[(&str, &str)]) -> Value {
    let mut json = serde_json::to_value(report).expect("reports consist of numbers and strings");
    for (alias, field) in aliases {
        let value = json.pointer(field).cloned().unwrap_or_default();
        if let Some((parent, name)) = alias.rsplit_once('/')
            && let Some(Value::Object(parent)) = json.pointer_mut(parent)
        {
            parent.insert(name.to_owned(), value);
        }
    }
    json
}

/// A table of a report, with a line for each field.
pub(crate) fn table(report: &impl Serialize) -> String {
    let value = serde_json::to_value(report).expect("reports consist of numbers and strings");
    let mut table = String::new();
    write_fields(&mut table, &value, "");
    table
}

/// Writes a line for each field; fields of nested objects follow their name in the same line.
fn write_fields(table: &mut String, value: &Value, indent: &str) {
    for (name, value) in fields(value) {
        let has_objects =
            value.as_object().is_some_and(|fields| fields.values().any(Value::is_object));
        if has_objects {
            // Writing to a string cannot fail.
            let _ = writeln!(table, "{indent}{name}");
            write_fields(table, value, &format!("{indent}  "));
        } else {
            let _ = writeln!(table, "{indent}{name:<28} {}", inline(value));
        }
    }
}

/// The fields of an object that are not null, by name, with `p99_ms` before `p999_ms`.
fn fields(value: &Value) -> Vec<(String, &Value)> {
    let present = value.as_object().into_iter().flatten().filter(|(_, value)| !value.is_null());
    let mut fields: Vec<_> = present.map(|(name, value)| (printable(name), value)).collect();
    fields.sort_by_key(|(name, _)| name.replace('_', " "));
    fields
}

fn inline(value: &Value) -> String {
    match value {
        Value::Object(_) => {
            let fields =
                fields(value).into_iter().map(|(name, value)| format!("{name} {}", inline(value)));
            fields.collect::<Vec<_>>().join(", ")
        }
        Value::Array(values) => values.iter().map(inline).collect::<Vec<_>>().join(", "),
        Value::String(text) => printable(text),
        Value::Number(number) if number.is_f64() => {
            format!("{:.3}", number.as_f64().unwrap_or_default())
        }
        other => other.to_string(),
    }
}

pub(crate) fn read_json<T: DeserializeOwned>(path: &Path) -> Result<T, LoadError> {
    let text = std::fs::read(path).map_err(|error| LoadError::file("cannot read", path, error))?;
    let json = text.strip_prefix("\u{feff}".as_bytes()).unwrap_or(&text);
    serde_json::from_slice(json).map_err(|source| LoadError::Report { path: path.into(), source })
}

/// Writes one line of JSON, if there is a path.
pub(crate) fn write_json(path: Option<&Path>, report: &impl Serialize) -> Result<(), LoadError> {
    path.map_or(Ok(()), |path| write_file(path, &(json_line(report) + "\n")))
}

pub(crate) fn write_file(path: &Path, text: &str) -> Result<(), LoadError> {
    std::fs::write(path, text).map_err(|error| LoadError::file("cannot write", path, error))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn table_has_a_line_for_each_field() {
        let value = serde_json::json!({
            "calls": 7,
            "latency": { "p50_ms": 0.12345, "p99_ms": 2.0 },
            "watch": { "created": { "seconds": 1.5 }, "missing": 0 },
        });
        let table = table(&value);
        let words = |line: &str| line.split_whitespace().collect::<Vec<_>>().join(" ");
        let lines: Vec<String> = table.lines().map(words).collect();
        let latency = "latency p50_ms 0.123, p99_ms 2.000";
        assert_eq!(lines, ["calls 7", latency, "watch", "created seconds 1.500", "missing 0"]);
    }
}
