//! Every workload against a real etcd.

use serde_json::Value;

use crate::support::{etcd, loadtest, reference_etcd, report};

/// Checks that nothing failed and every event arrived once, in order and unsplit.
fn check_events(report: &Value) {
    assert_eq!(report["error_count"], 0, "{report}");
    assert!(report["calls"].as_u64().unwrap() > 0, "{report}");
    for violation in ["missing", "duplicated", "out_of_order", "split", "unexpected"] {
        assert_eq!(report["watch"][violation], 0, "{violation}: {report}");
    }
}

#[test]
#[ignore = "needs etcd"]
fn puts_are_measured() {
    let binary = reference_etcd();
    let server = etcd(&binary);
    let put = report(&server, &format!("put --duration 500ms --pid {}", server.pid()));
    assert_eq!(put["error_count"], 0, "{put}");
    assert!(put["server"]["written_bytes_per_call"].as_f64().unwrap() > 256.0, "{put}");
}

#[test]
#[ignore = "needs etcd"]
fn only_unoptimised_run_reports_its_build() {
    let server = etcd(&reference_etcd());
    let run = "run config-push --scale 1 --duration 1s --warmup 0 --max-p99 1m";
    let output = loadtest(&format!("{run} --endpoints {}", server.endpoint));
    let text = String::from_utf8(output.stdout).unwrap();
    assert_eq!(text.contains("unoptimised build"), cfg!(debug_assertions), "{text}");
}

#[test]
#[ignore = "needs etcd"]
fn watchers_receive_every_put_once_and_in_order() {
    let binary = reference_etcd();
    let server = etcd(&binary);
    for (scenario, events_per_put) in [("fan-out", 50), ("own-keys", 1)] {
        let options = format!(
            "watch --scenario {scenario} --watchers 50 --streams 5 --clients 4 --total 200 --pid {}",
            server.pid()
        );
        let report = report(&server, &options);
        check_events(&report);
        let watch = &report["watch"];
        assert_eq!(watch["latency"]["count"], 200 * events_per_put, "{report}");
        assert_eq!(watch["created"]["watchers"], 50, "{report}");
        assert!(watch["memory"]["rss_bytes"].as_u64().unwrap() > 0, "{report}");
    }
}

#[test]
#[ignore = "needs etcd"]
fn watchers_of_keys_prefixes_and_ranges_receive_their_events() {
    let binary = reference_etcd();
    let server = etcd(&binary);
    let options = "--watchers 100 --keys 200 --clients 8 --total 400 --txn-keys 10";
    check_events(&report(&server, &format!("watch --scenario mixed {options}")));

    // If the streams reconnect more often, a busy etcd has no time to send the missed events.
    let cuts = "--scenario resume --streams 10 --cut-every 1s --rate 100 --grace 2m";
    let resumed = report(&server, &format!("watch {cuts} {options}"));
    check_events(&resumed);
    assert!(resumed["watch"]["cuts"].as_u64().unwrap() > 10, "{resumed}");
}

#[test]
#[ignore = "needs etcd"]
fn watchers_from_the_past_catch_up() {
    let binary = reference_etcd();
    let server = etcd(&binary);
    let options = "watch --scenario past --watchers 3 --keys 50 --history 2k --rate 100 --total 50";
    let report = report(&server, options);
    check_events(&report);
    assert_eq!(report["watch"]["history"]["events"], 6000, "{report}");
    assert_eq!(report["watch"]["history"]["pending"], 0, "{report}");
    assert_eq!(report["watch"]["latency"]["count"], 150, "{report}");
}

#[test]
#[ignore = "needs etcd"]
fn stopped_watchers_receive_everything_once_they_read_again() {
    let binary = reference_etcd();
    let server = etcd(&binary);
    let options = format!(
        "watch --scenario slow --watchers 2 --streams 2 --stopped 10 --keys 5 --stop-for 2s \
         --duration 1s --rate 500 --clients 8 --value-size 4096 --pid {}",
        server.pid()
    );
    let report = report(&server, &options);
    check_events(&report);
    let slow = &report["watch"]["slow"];
    assert_eq!(slow["recovery"]["count"], 10, "{report}");
    assert!(slow["during"]["count"].as_u64().unwrap() > 0, "{report}");
    let rss = |name: &str| slow["rss"][name].as_u64().unwrap();
    assert!(rss("peak_bytes") >= rss("before_bytes"), "{report}");
}

#[test]
#[ignore = "needs etcd"]
fn comparison_runs_all_works_on_both_servers() {
    let binary = reference_etcd();
    let dir = tempfile::tempdir().unwrap();
    let json = dir.path().join("c.json");
    let markdown = dir.path().join("c.md");
    let binary = binary.display();
    let output = loadtest(&format!(
        "compare --etcd {binary} --etcd {binary} --rounds 1 --seconds 300ms \
         --work put-4,get-ser-4,get-lin-4,txn-4,mixed-4,pages,fill-2k,count,restart \
         --dir {} --json-file {} --markdown {}",
        dir.path().display(),
        json.display(),
        markdown.display()
    ));
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{errors}");

    let comparison: Value = serde_json::from_slice(&std::fs::read(json).unwrap()).unwrap();
    let ratios = comparison["ratios"].as_array().unwrap();
    let mut works: Vec<&str> = ratios.iter().map(|ratio| ratio["work"].as_str().unwrap()).collect();
    // These are also compared with empty calls.
    let calls = ["put-4", "get-ser-4", "get-lin-4", "txn-4", "mixed-4"];
    assert!(calls.iter().all(|call| works.iter().filter(|work| *work == call).count() == 2));
    works.dedup();
    let others = ["pages", "fill", "count", "restart-kill", "restart-clean"];
    assert_eq!(works, [calls, others].concat());
    let table = std::fs::read_to_string(markdown).unwrap();
    assert!(table.contains("| put-4 | empty call |"), "{table}");
    assert_eq!(table.contains("unoptimised build"), cfg!(debug_assertions), "{table}");

    let files = std::fs::read_dir(dir.path()).unwrap();
    assert_eq!(files.count(), 2, "data directories are removed");
}

#[test]
#[ignore = "needs etcd"]
fn cluster_loses_its_leader_and_a_follower_catches_up() {
    let binary = reference_etcd();
    let dir = tempfile::tempdir().unwrap();
    let json = dir.path().join("c.json");
    let output = loadtest(&format!(
        "compare --etcd {} --members 3 --rounds 1 --seconds 500ms --rate 50 \
         --work put-4,failover-stop,catch-up-2k --no-empty --dir {} --json-file {}",
        binary.display(),
        dir.path().display(),
        json.display()
    ));
    let errors = String::from_utf8_lossy(&output.stderr);
    assert!(output.status.success(), "{errors}");

    let comparison: Value = serde_json::from_slice(&std::fs::read(json).unwrap()).unwrap();
    let metric =
        |row: usize, name: &str| comparison["rounds"][0][row]["metrics"][name].as_f64().unwrap();
    assert!(metric(0, "rate") > 0.0, "{errors}");
    assert_eq!(metric(1, "lost"), 0.0, "{errors}");
    assert!(metric(1, "write gap") >= 20.0, "a write is due every 20 ms: {errors}");
    assert!(metric(2, "caught up") > 0.0, "{errors}");
}
