//! Reports as JSON, and their files.

use std::fmt::Write as _;
use std::path::Path;

use serde::Serialize;
use serde::de::DeserializeOwned;
use serde_json::Value;

use crate::error::LoadError;
use crate::format::printable;

/// Serializes a report as one line of JSON.
pub(crate) fn json_line(report: &impl Serialize) -> String {
    serde_json::to_string(report).expect("reports consist of numbers and strings")
}

/// A report with a line for each field.
pub(crate) fn field_list(report: &impl Serialize) -> String {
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
        let table = field_list(&value);
        let words = |line: &str| line.split_whitespace().collect::<Vec<_>>().join(" ");
        let lines: Vec<String> = table.lines().map(words).collect();
        let latency = "latency p50_ms 0.123, p99_ms 2.000";
        assert_eq!(lines, ["calls 7", latency, "watch", "created seconds 1.500", "missing 0"]);
    }
}
