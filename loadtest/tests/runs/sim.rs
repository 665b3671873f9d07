//! `sim`: simulated clusters.

use std::process::Output;

use serde_json::Value;

use crate::support::loadtest;

fn run_json(options: &str) -> (Output, Value) {
    let output = loadtest(&format!("{options} --json"));
    let report = serde_json::from_slice(&output.stdout)
        .unwrap_or_else(|_| panic!("{}", String::from_utf8_lossy(&output.stderr)));
    (output, report)
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8(bytes.to_vec()).unwrap()
}

#[test]
fn results_of_all_seeds_are_summed_up() {
    let (output, report) = run_json("sim --seeds 4 --from 4 --span 2");
    assert_eq!(output.status.code(), Some(0), "{report}");
    assert_eq!((&report["seeds"], &report["from"]), (&4.into(), &4.into()), "{report}");
    for profile in ["quiet", "wild", "disk", "membership"] {
        assert_eq!(report["profiles"][profile], 1, "{report}");
    }
    assert!(report["calls"]["ok"].as_u64().unwrap() > 100, "{report}");
    assert!(report["checked"]["operations"].as_u64().unwrap() > 100, "{report}");
    assert!(report["states"]["leader elected"].as_u64().unwrap() >= 4, "{report}");
    assert!(report["virtual_hours"].as_f64().unwrap() > 8.0 / 3600.0, "{report}");
    assert_eq!(report["failures"], serde_json::json!([]), "{report}");
    assert!(text(&output.stderr).contains("all guarantees held"));
}

#[test]
fn digest_does_not_depend_on_the_number_of_threads() {
    let digest = |options: &str| run_json(options).1["digest"].as_str().unwrap().to_owned();
    let one = digest("sim --seeds 4 --span 2 --jobs 1");
    assert_eq!(one, digest("sim --seeds 4 --span 2 --jobs 4"));
    assert_ne!(one, digest("sim --seeds 4 --from 1 --span 2"));
}

#[test]
fn verbose_output_is_the_same_every_time() {
    let run = || loadtest("sim --seed 5 --span 3 --verbose");
    let one = run();
    let other = run();
    assert_eq!(one.status.code(), Some(0));
    assert_eq!(one.stdout, other.stdout);
    let trace = text(&one.stdout);
    for part in ["seed 5, wild, 3 s", "== plan", " leads in term ", "== history", "digest"] {
        assert!(trace.contains(part), "{part}: {trace}");
    }
    assert!(!trace.contains("real_seconds") && text(&one.stderr).contains("real_seconds"));
}

/// Number of faults in the trace of verbose output.
fn count_faults(output: &str) -> usize {
    let trace = output.split("== trace").nth(1).unwrap().split("== history").next().unwrap();
    trace.lines().filter(|line| line.contains(" == ")).count()
}

#[test]
fn faults_can_be_left_out() {
    let run = |seed: u64, options: &str| {
        let command = format!("sim --seed {seed} --profile wild --span 5 --verbose {options}");
        text(&loadtest(&command).stdout)
    };
    let mut outputs = (0..50).map(|seed| (seed, run(seed, "")));
    let (seed, with) = outputs.find(|(_, output)| count_faults(output) > 1).unwrap();
    assert!(!with.contains("(left out)"), "{with}");
    let without = run(seed, "--without 0-99");
    assert!(without.contains("(left out)"), "{without}");
    assert_eq!(count_faults(&without), 1, "only the end of all faults: {without}");
}

#[test]
fn time_limit_ends_the_run() {
    let (output, report) = run_json("sim --seeds 1m --span 2 --jobs 1 --time-limit 1ms");
    assert_eq!(output.status.code(), Some(0));
    assert!(report["seeds"].as_u64().unwrap() <= 1, "{report}");
    assert_eq!(report["seeds_requested"], 1_000_000, "{report}");
}

#[test]
fn invalid_options_are_refused() {
    let invalid = [
        "--seeds 0",
        "--seeds x",
        "--seed 1 --seeds 2",
        "--from 18446744073709551615 --seeds 2",
        "--profile stormy",
        "--seed 1 --span 0",
        "--seed 1 --span 25h",
        "--seed 1 --without x",
        "--without 1",
        "--verbose",
        "--seed 1 --verbose --json",
        "--jobs 0",
    ];
    for options in invalid {
        let output = loadtest(&format!("sim {options}"));
        assert_eq!(output.status.code(), Some(2), "{options}: {}", text(&output.stderr));
        assert!(output.stdout.is_empty() && !output.stderr.is_empty(), "{options}");
    }
}
