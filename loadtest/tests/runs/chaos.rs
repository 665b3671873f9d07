//! `chaos` with a real etcd, mostly on the loopback interface: network namespaces need root.

use std::io::{BufRead, BufReader};
use std::os::unix::fs::PermissionsExt;
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};
use std::sync::mpsc;
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process_group};
use serde_json::Value;

use crate::support::{LOADTEST, loadtest, reference_etcd};

/// Runs a round. Returns the exit status and the round's report.
fn run_round(etcd: &Path, options: &str, dir: &Path) -> (Option<i32>, Value) {
    let etcd = etcd.display();
    let dir = dir.display();
    let command = format!("chaos --server {etcd} --dir {dir} --network plain --json {options}");
    let output = loadtest(&command);
    let report: Value = serde_json::from_slice(&output.stdout)
        .unwrap_or_else(|_| panic!("{}", String::from_utf8_lossy(&output.stderr)));
    (output.status.code(), report["rounds"][0].clone())
}

#[test]
#[ignore = "needs etcd"]
fn etcd_survives_a_killed_leader() {
    let etcd = reference_etcd();
    let dir = tempfile::tempdir().unwrap();
    let options = "--duration 9s --seed 1 --faults kill-leader,pause-short";
    let (status, round) = run_round(&etcd, options, dir.path());
    assert!(!round["faults"].as_array().unwrap().is_empty(), "{round}");
    assert!(round["tally"]["ok"].as_u64().unwrap() > 100, "{round}");
    assert!(round["check_report"]["operations"].as_u64().unwrap() > 100, "{round}");
    // etcd before 3.5.8 may send progress notifications before the events.
    let mut problems = round["problems"].as_array().unwrap().iter();
    assert!(problems.all(|problem| problem["promise"] == "watch"), "{round}");
    if status == Some(0) {
        assert_eq!(std::fs::read_dir(dir.path()).unwrap().count(), 0, "the data is removed");
    }
}

#[test]
#[ignore = "needs etcd"]
fn lost_data_is_found() {
    let etcd = reference_etcd();
    let dir = tempfile::tempdir().unwrap();
    let options = "--duration 9s --seed 2 --faults sabotage";
    let (status, round) = run_round(&etcd, options, dir.path());
    assert_eq!(status, Some(1), "{round}");
    let is_violated = |promise| {
        round["problems"].as_array().unwrap().iter().any(|problem| problem["promise"] == promise)
    };
    // Not "linearizable": after a slow restart, the clients may have moved on to other keys.
    for promise in ["an acknowledged write is stored", "revisions follow real time", "watch"] {
        assert!(is_violated(promise), "{promise}: {round}");
    }
    let kept = Path::new(round["kept"].as_str().unwrap());
    assert!(
        kept.join("m1.log").try_exists().unwrap()
            && kept.join("history.jsonl").try_exists().unwrap(),
        "{round}"
    );
}

/// Another program for a member: a shell script that reports the version of `etcd`.
fn script(dir: &Path, etcd: &Path, body: &str) -> PathBuf {
    let path = dir.join("program");
    let etcd = etcd.display();
    let text = format!("#!/bin/sh\n[ $1 = --version ] && exec {etcd} --version\n{body}\n");
    std::fs::write(&path, text).unwrap();
    std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o755)).unwrap();
    path
}

#[test]
#[ignore = "needs etcd"]
fn tour_fails_and_keeps_the_log_when_a_member_exits() {
    let etcd = reference_etcd();
    let dir = tempfile::tempdir().unwrap();
    // Only the first start fails, so that the round need not wait for the member in vain.
    let body = format!(r#"mkdir $0.ran && echo last words && exit; exec {} "$@""#, etcd.display());
    let program = script(dir.path(), &etcd, &body);
    let options = format!("--members 1 --tls --auth --rate 50 --tour {}", program.display());
    let (status, round) = run_round(&etcd, &options, dir.path());
    assert_eq!(status, Some(1), "{round}");
    let mut problems = round["problems"].as_array().unwrap().iter();
    assert!(problems.any(|problem| problem["promise"] == "members stay up"), "{round}");
    let log = Path::new(round["kept"].as_str().unwrap()).join("m1.log");
    assert!(std::fs::read_to_string(log).unwrap().contains("last words"));
}

#[test]
#[ignore = "needs etcd"]
fn round_is_repeated_only_after_the_known_race_of_etcd() {
    let etcd = reference_etcd();
    for (function, expected) in [("isOpPermitted", 0), ("Recover", 1)] {
        let dir = tempfile::tempdir().unwrap();
        // The first process crashes once the round has written a key.
        let body = format!(
            r#"mkdir $0.ran || exec {etcd} "$@"
            {etcd} "$@" &
            until grep -rqs chaos/0 {dir}/castd-chaos-*/m1; do sleep 0.1; done
            kill -9 $!; wait
            printf '\npanic: runtime error: invalid memory address\nauth.(*authStore).{function}()\n'; exit 2"#,
            etcd = etcd.display(),
            dir = dir.path().display(),
        );
        let options = "--members 1 --duration 3s --rate 50 --faults none --repeat-etcd-race";
        let (status, round) = run_round(&script(dir.path(), &etcd, &body), options, dir.path());
        assert_eq!(status, Some(expected), "{function}: {round}");
    }
}

#[test]
fn servers_that_do_not_fit_the_options_are_refused() {
    for (options, cause) in [
        ("--server true --members 3", "--server is given 2 times"),
        ("--faults swap-program", "needs different --server paths"),
    ] {
        let output = loadtest(&format!("chaos --server true {options}"));
        assert_eq!(output.status.code(), Some(2), "{options}");
        assert!(String::from_utf8_lossy(&output.stderr).contains(cause), "{output:?}");
    }
}

#[test]
#[ignore = "needs etcd, root, loop devices and mkfs.ext4"]
fn ctrl_c_during_a_disk_stall_ends_the_run() {
    let dir = tempfile::tempdir().unwrap();
    let mut command = Command::new(LOADTEST);
    command.args("chaos --members 1 --faults disk-stall --seed 1 --duration 10s".split(' '));
    command.arg("--server").arg(reference_etcd()).arg("--dir").arg(dir.path());
    let mut run = command.process_group(0).stderr(Stdio::piped()).spawn().unwrap();
    let mut lines = BufReader::new(run.stderr.take().unwrap()).lines().map(Result::unwrap);
    assert!(lines.any(|line| line.contains("disk-stall: m1")));

    // The signal must arrive in the middle of the stall, which lasts 3 s.
    std::thread::sleep(Duration::from_secs(1));
    kill_process_group(Pid::from_child(&run), Signal::INT).unwrap();
    let (sender, ended) = mpsc::sync_channel(1);
    std::thread::spawn(move || sender.send((lines.last(), run.wait().unwrap())));
    let (last_line, status) = ended.recv_timeout(Duration::from_secs(60)).expect("the run ends");
    assert!(!status.success());
    assert!(last_line.unwrap().contains("interrupted"));
}
