//! The generator against the server of empty calls: pacing, counting, exit status.

use std::process::{Command, Stdio};

use serde_json::Value;

use crate::support::{LOADTEST, empty_server, loadtest, report};

#[test]
fn closed_loop_makes_exactly_the_requested_calls() {
    let server = empty_server();
    let report = report(&server, "empty --total 1000 --clients 16 --connections 4 --threads 2");
    assert_eq!(report["calls"], 1000);
    assert_eq!(report["latency"]["count"], 1000);
    assert_eq!(report["error_count"], 0);
    assert_eq!(report["threads"], 2);
    assert!(report["latency"]["p50_ms"].as_f64().unwrap() > 0.0);
    assert!(report["generator_cpu_us_per_call"].as_f64().unwrap() > 0.0);
}

#[test]
fn open_loop_keeps_its_rate() {
    let server = empty_server();
    let report = report(&server, "empty --rate 500 --duration 1s --clients 64");
    assert_eq!(report["target_rate"], 500.0);
    let made = report["latency"]["count"].as_u64();
    let unsent = report["unsent"].as_u64();
    assert_eq!(made.unwrap() + unsent.unwrap(), 500, "{report}");
}

#[test]
fn server_resources_are_read_from_its_process() {
    let server = empty_server();
    let report = report(&server, &format!("empty --total 20k --pid {}", server.pid()));
    assert!(report["server"]["cpu_us_per_call"].as_f64().unwrap() > 0.1, "{report}");
    assert!(report["server"]["rss_peak_bytes"].as_u64().unwrap() > 100_000, "{report}");
}

#[test]
fn table_is_printed_without_json() {
    let server = empty_server();
    let output = loadtest(&format!("empty --total 10 --endpoints {}", server.endpoint));
    let table = String::from_utf8(output.stdout).unwrap();
    assert!(table.contains("\nclients ") && table.contains("p99_ms"), "{table}");
    assert!(output.stderr.is_empty());
}

#[test]
fn only_unoptimised_generator_reports_its_build() {
    let server = empty_server();
    for format in ["", " --json"] {
        let command = format!("empty --total 10 --endpoints {}{format}", server.endpoint);
        let text = String::from_utf8(loadtest(&command).stdout).unwrap();
        assert_eq!(text.contains("unoptimised build"), cfg!(debug_assertions), "{text}");
    }
}

#[test]
fn refused_calls_are_counted_and_fail_the_run() {
    let server = empty_server();
    let output = loadtest(&format!("get --total 50 --json --endpoints {}", server.endpoint));
    assert_eq!(output.status.code(), Some(1));
    let report: Value = serde_json::from_slice(&output.stdout).unwrap();
    assert_eq!(report["calls"], 0);
    assert_eq!(report["errors"]["Unimplemented: no method /etcdserverpb.KV/Range"], 50);
}

#[test]
fn nothing_is_written_to_a_store_of_unknown_size() {
    let server = empty_server();
    let output = loadtest(&format!("put --total 50 --json --endpoints {}", server.endpoint));
    assert_eq!(output.status.code(), Some(2));
    let text = String::from_utf8(output.stderr).unwrap();
    assert!(text.contains("cannot get the size of the store"), "{text}");
}

#[test]
fn server_that_dies_during_the_run_causes_errors() {
    let mut server = empty_server();
    let options = format!("empty --duration 3s --clients 4 --endpoints {} --json", server.endpoint);
    let running = Command::new(LOADTEST)
        .args(options.split_whitespace())
        .stdout(Stdio::piped())
        .stderr(Stdio::null())
        .spawn()
        .unwrap();
    // When this call is answered, the run has begun or is about to begin.
    report(&server, "empty --total 1");
    server.kill();
    let output = running.wait_with_output().unwrap();
    // Status 2: the server was killed before the run had its connections.
    match output.status.code() {
        Some(1) => {
            let report: Value = serde_json::from_slice(&output.stdout).unwrap();
            assert!(report["error_count"].as_u64().unwrap() >= 4, "{report}");
        }
        status => assert_eq!(status, Some(2)),
    }
}

#[test]
fn run_without_a_server_has_its_own_exit_status() {
    let output = loadtest("empty --endpoints 127.0.0.1:1 --total 1");
    assert_eq!(output.status.code(), Some(2));
    let text = String::from_utf8(output.stderr).unwrap();
    assert!(text.contains("cannot connect"), "{text}");
}
