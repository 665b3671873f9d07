//! `/debug/vars`: variables of the process, in the format of Go's expvar.

use axum::extract::State;
use axum::response::{IntoResponse, Response};
use http::header::CONTENT_TYPE;
use http::{HeaderValue, Method};
use serde_json::{Value, json};

use super::{HttpServices, reject_other_than_get};
use crate::config::redact_arguments;
use crate::memory::Memory;
use crate::metrics::descriptor_limit;

/// Serves `/debug/vars`: the command line, the file descriptor limit, memory usage and raft status.
pub(super) async fn vars(State(http): State<HttpServices>, method: Method) -> Response {
    if let Some(response) = reject_other_than_get(&method) {
        return response;
    }
    let actors = &http.services.actors;
    let raft = actors.raft_status();
    let variables = [
        ("cmdline", json!(redact_arguments(std::env::args()))),
        ("file_descriptor_limit", json!(descriptor_limit())),
        ("memstats", memory(Memory::now())),
        (
            "raft.status",
            json!({
                "id": actors.identity().member_id.to_string(),
                "term": raft.term.get(),
                "commit": raft.committed.get(),
                "lead": raft.leader.to_string(),
                "applied": raft.applied.get(),
            }),
        ),
    ];
    let json = HeaderValue::from_static("application/json; charset=utf-8");
    ([(CONTENT_TYPE, json)], format_vars(&variables)).into_response()
}

/// The process's memory usage as JSON. Uses the field names of Go's `runtime.MemStats`, for the few
/// fields that have an equivalent in castd.
fn memory(memory: Option<Memory>) -> Value {
    match memory {
        Some(Memory { resident, anonymous }) => {
            json!({ "Alloc": anonymous, "Sys": resident, "HeapAlloc": anonymous })
        }
        None => json!({}),
    }
}

/// Formats the variables as a JSON object with one variable per line.
fn format_vars(variables: &[(&str, Value)]) -> String {
    let lines: Vec<String> =
        variables.iter().map(|(name, value)| format!("\"{name}\": {value}")).collect();
    format!("{{\n{}\n}}\n", lines.join(",\n"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_variable_is_on_its_own_line() {
        let text = format_vars(&[("a", json!(1)), ("b", json!(["x"]))]);
        assert_eq!(text, "{\n\"a\": 1,\n\"b\": [\"x\"]\n}\n");
    }
}
