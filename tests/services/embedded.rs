//! `Member`, as another program uses it.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::path::Path;
use std::process::{Command, Output};
use std::time::{Duration, Instant};

use castd::config::AutoCompaction;
use castd::node::DataDirError;
use castd::{Config, ConfigError, Member, RunError};
use castd_client::proto::etcdserverpb::{
    CompactionRequest, MemberListRequest, MemberRemoveRequest,
};
use castd_launcher::{MemberConfig, initial_cluster};
use futures_util::future::join_all;
use tracing_subscriber::layer::SubscriberExt;

/// The settings of a single member on free ports.
pub fn single(dir: &Path, flags: &[&str]) -> Config {
    let data_dir = format!("--data-dir={}", dir.display());
    let common = [
        &data_dir,
        "--listen-client-urls=http://127.0.0.1:0",
        "--advertise-client-urls=http://127.0.0.1:0",
        "--listen-peer-urls=http://127.0.0.1:0",
    ];
    Config::from_args(common.iter().chain(flags)).unwrap()
}

async fn put(member: &Member, value: &str) {
    member.client().await.unwrap().put("k", value).await.unwrap();
}

async fn get(member: &Member) -> String {
    let pair = member.client().await.unwrap().get("k").await.unwrap().unwrap();
    pair.value_str().unwrap().to_owned()
}

/// Repeats the calling test alone in a new process, after the shell command `setup`. In that process,
/// it returns `None`.
fn run_alone(setup: &str) -> Option<Output> {
    if std::env::var_os("CASTD_TEST_ALONE").is_some() {
        return None;
    }
    let dir = tempfile::tempdir().unwrap();
    let output = Command::new("sh")
        .args(["-ec", &format!("{setup}; exec \"$0\" --exact \"$1\"")])
        .arg(std::env::current_exe().unwrap())
        .arg(std::thread::current().name().unwrap())
        .env("CASTD_TEST_ALONE", "1")
        .env("TMPDIR", dir.path())
        .output();
    Some(output.unwrap())
}

fn assert_passed(output: &Output) {
    assert!(String::from_utf8_lossy(&output.stdout).contains("ok. 1 passed"), "{output:?}");
}

fn process_status(field: &str) -> String {
    let status = fs::read_to_string("/proc/self/status").unwrap();
    status.lines().find_map(|line| line.strip_prefix(field)).unwrap().trim().to_owned()
}

fn count_entries(dir: impl AsRef<Path>) -> usize {
    fs::read_dir(dir).unwrap().count()
}

/// Leaves out sled's pool, which all members of the process share.
fn thread_names() -> Vec<String> {
    let tasks = fs::read_dir("/proc/self/task").unwrap().flatten();
    let names = tasks.filter_map(|task| fs::read_to_string(task.path().join("comm")).ok());
    names.filter(|name| !name.starts_with("sled-io")).collect()
}

fn assert_private(path: &Path) {
    assert_eq!(path.metadata().unwrap().permissions().mode() & 0o077, 0, "{path:?}");
    for entry in fs::read_dir(path).into_iter().flatten() {
        assert_private(&entry.unwrap().path());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn temporary_members_have_their_own_data() {
    let tasks = (0..8).map(|number| {
        tokio::spawn(async move {
            let member = Member::temporary().await.unwrap();
            put(&member, &number.to_string()).await;
            member
        })
    });
    for (number, member) in join_all(tasks).await.into_iter().enumerate() {
        let member = member.unwrap();
        assert_eq!(get(&member).await, number.to_string());
        member.stop().await.unwrap();
    }
}

#[tokio::test]
async fn one_task_starts_restarts_and_removes_members_of_a_cluster() {
    let dir = tempfile::tempdir().unwrap();
    let addresses = ["m1", "m2", "m3"].map(MemberConfig::new);
    let start = async |index: usize| {
        let mut command = Command::new("castd");
        let data_dir = dir.path().join(index.to_string());
        addresses[index].add_flags(&mut command, &data_dir, &initial_cluster(&addresses));
        command.arg("--strict-reconfig-check=false");
        Member::start(Config::from_args(command.get_args()).unwrap()).await.unwrap()
    };
    start(0).await.stop().await.unwrap();
    let first = start(0).await;
    let second = start(1).await;
    let third = start(2).await;
    put(&third, "before").await;
    third.stop().await.unwrap();
    put(&first, "meanwhile").await;
    let third = start(2).await;
    assert_eq!(get(&third).await, "meanwhile");

    let client = second.client().await.unwrap();
    let list = client.call(MemberListRequest { linearizable: true }).await.unwrap();
    let id = list.members.iter().find(|member| member.name == "m3").unwrap().id;
    client.call(MemberRemoveRequest { id }).await.unwrap();
    assert!(matches!(third.stopped().await, RunError::Removed));
    assert!(matches!(third.ready().await, Err(RunError::Stopped)));
    third.stop().await.unwrap();
    assert!(matches!(start(2).await.ready().await, Err(RunError::Removed)));
}

#[test]
fn refused_arguments_are_returned() {
    let refuse = |arg| Config::from_args([arg]).unwrap_err();
    assert!(
        matches!(refuse("--datadir=x"), ConfigError::Syntax(text) if text.contains("--data-dir"))
    );
    assert!(
        matches!(refuse("--election-timeout=1"), ConfigError::Invalid(text) if text.contains("5 times"))
    );
    for command in ["join", "--help", "--version"] {
        assert!(matches!(refuse(command), ConfigError::Command));
    }
}

#[tokio::test]
async fn used_port_used_directory_and_damage_are_returned() {
    let dir = tempfile::tempdir().unwrap();
    let start = async |flags: &[&str]| Member::start(single(dir.path(), flags)).await;
    let member = start(&[]).await.unwrap();
    let same_port = format!("--listen-client-urls={}", member.endpoints()[0]);
    assert!(matches!(start(&[&same_port]).await, Err(RunError::Listen(_))));
    assert!(matches!(start(&[]).await, Err(RunError::DataDir(DataDirError::InUse(_)))));
    put(&member, "kept").await;
    drop(member);

    let manifest = dir.path().join("member/snap/manifest");
    let content = fs::read(&manifest).unwrap();
    fs::write(&manifest, "damaged").unwrap();
    assert!(matches!(start(&[]).await, Err(RunError::Open(_))));
    fs::write(&manifest, content).unwrap();
    assert_eq!(get(&start(&[]).await.unwrap()).await, "kept");
}

#[tokio::test]
async fn refused_fields_are_returned() {
    let dir = tempfile::tempdir().unwrap();
    let changes: [fn(&mut Config); 3] = [
        |config| config.memory_limit_bytes = Some(512),
        |config| config.heartbeat_ms = 0,
        |config| config.election_ms = 50,
    ];
    for change in changes {
        let mut config = single(dir.path(), &[]);
        change(&mut config);
        let result = Member::start(config).await;
        assert!(matches!(result, Err(RunError::Config(ConfigError::Invalid(_)))), "{result:?}");
    }
    assert_eq!(count_entries(dir.path()), 0);
}

#[tokio::test]
async fn member_with_the_smallest_or_the_largest_values_serves() {
    for (number, time) in [(0, Duration::ZERO), (u64::MAX, Duration::MAX)] {
        let dir = tempfile::tempdir().unwrap();
        let mut config = single(dir.path(), &[]);
        config.snapshot_count = number;
        config.snapshot_catchup_entries = number;
        config.max_wals = number;
        config.quota_backend_bytes = Some(number);
        config.auto_defrag_threshold_bytes = Some(number);
        config.memory_budget = Some(number);
        config.memory_limit_bytes = Some(number.max(64 << 20));
        config.max_txn_ops = number;
        config.max_concurrent_streams = number as u32;
        config.max_request_bytes = number.max(1000);
        config.compaction_batch_limit = number;
        config.cores = Some(0);
        config.keepalive.min_time = time;
        config.keepalive.interval = time;
        config.keepalive.timeout = time;
        config.auto_compaction = AutoCompaction::Periodic(time);
        config.raft_read_timeout = time;
        config.raft_write_timeout = time;
        config.corrupt_check_time = time;
        config.downgrade_check_time = time;
        config.warning_apply_duration = time;
        config.warning_unary_request_duration = time;
        config.compaction_sleep_interval = time;
        config.watch_progress_notify_interval = time;
        config.auth.simple_token_ttl = time;
        let member = Member::start(config).await.unwrap();
        put(&member, "extreme").await;
        let client = member.client().await.unwrap();
        assert_eq!(client.cache("k").await.unwrap().snapshot().len(), 1);
        client.call(CompactionRequest { revision: 2, physical: true }).await.unwrap();
        member.stop().await.unwrap();
    }
}

#[tokio::test]
async fn temporary_member_obeys_further_flags() {
    let flags = ["--name=default", "--max-request-bytes=4096"];
    let member = Member::temporary_with(flags).await.unwrap();
    let error = member.client().await.unwrap().put("k", vec![0; 5000]).await.unwrap_err();
    assert!(error.to_string().contains("too large"), "{error}");

    let flags = ["listen", "advertise"].map(|it| format!("--{it}-client-urls=https://127.0.0.1:0"));
    let member = Member::temporary_with([&flags[0], &flags[1], "--auto-tls"]).await.unwrap();
    assert!(member.endpoints()[0].starts_with("https://"));

    let result = Member::temporary_with(["--initial-cluster=other=http://127.0.0.1:1"]).await;
    assert!(matches!(result, Err(RunError::Bootstrap(_))), "{result:?}");

    for flag in ["--data-dir=mine", "--wal-dir=mine", "--listen-client-urls=http://[::]:0", "-x"] {
        let result = Member::temporary_with([flag]).await;
        assert!(matches!(result, Err(RunError::Config(_))), "{flag}");
    }
}

#[tokio::test]
async fn lack_of_descriptors_at_the_start_is_returned() {
    if let Some(output) = run_alone("ulimit -Sn 1024") {
        return assert_passed(&output);
    }
    let config = single(&std::env::temp_dir(), &["--cores=16", "--unsafe-no-fsync"]);
    let mut files: Vec<_> = std::iter::from_fn(|| fs::File::open("/dev/null").ok()).collect();
    for _ in 0..30 {
        let error = Member::start(config.clone()).await.unwrap_err();
        assert!(error.to_string().contains("Too many open files"), "{error}");
        files.pop();
    }
    files.clear();
    put(&Member::start(config).await.unwrap(), "at last").await;
}

#[tokio::test]
async fn lost_and_replaced_directories_affect_only_their_member() {
    let dir = tempfile::tempdir().unwrap();
    let path = |name| dir.path().join(name);
    let victim = Member::start(single(&path("victim"), &[])).await.unwrap();
    let bystander = Member::temporary().await.unwrap();
    let client = victim.client().await.unwrap();
    fs::rename(path("victim"), path("moved")).unwrap();
    while client.put("k", "").await.is_ok() {}
    put(&bystander, "beside a lost directory").await;
    for name in ["other/member/wal", "other/member/snap"] {
        fs::create_dir_all(path(name)).unwrap();
    }
    fs::rename(path("other"), path("victim")).unwrap();
    assert!(matches!(victim.stopped().await, RunError::DirReplaced(_)));
    put(&bystander, "beside a replaced directory").await;
    bystander.stop().await.unwrap();
}

#[tokio::test]
async fn member_leaves_the_process_alone_and_keeps_its_files_private() {
    if let Some(output) = run_alone("umask 0; ulimit -Sn 900; export ETCD_ELECTION_TIMEOUT=x") {
        return assert_passed(&output);
    }
    let settings = || {
        let limits = fs::read_to_string("/proc/self/limits").unwrap();
        // The C library uses the higher signals for its threads.
        let handlers = process_status("SigCgt:").split_off(8);
        (process_status("Umask:"), handlers, limits)
    };
    let before = settings();
    let dir = std::env::temp_dir().join("data");
    let member = Member::start(single(&dir, &[])).await.unwrap();
    put(&member, "secret").await;
    assert_eq!(settings(), before);
    member.stop().await.unwrap();
    assert_private(&dir);
}

/// Stands for a subscriber of the host that buffers its lines, or that blocks.
struct Log {
    blocks: bool,
}

impl<S: tracing::Subscriber> tracing_subscriber::Layer<S> for Log {
    fn on_event(&self, event: &tracing::Event<'_>, _: tracing_subscriber::layer::Context<'_, S>) {
        while self.blocks && event.metadata().target() == castd_common::logging::FATAL {
            std::thread::park();
        }
    }
}

async fn fail_a_write(log: Log, before: impl FnOnce()) {
    tracing::subscriber::set_global_default(tracing_subscriber::registry().with(log)).unwrap();
    let member = Member::temporary().await.unwrap();
    let client = member.client().await.unwrap();
    before();
    let limit = rustix::process::Rlimit { current: Some(0), maximum: Some(0) };
    rustix::process::setrlimit(rustix::process::Resource::Fsize, limit).unwrap();
    let _ = client.put("k", "unwritten").await;
    std::process::exit(2);
}

fn assert_ended_with_cause(output: &Output) {
    assert_eq!(output.status.code(), Some(1), "{output:?}");
    assert!(String::from_utf8_lossy(&output.stderr).contains("File too large"), "{output:?}");
}

#[tokio::test]
async fn failed_write_ends_the_process_with_its_cause() {
    match run_alone("trap '' XFSZ") {
        Some(output) => assert_ended_with_cause(&output),
        None => fail_a_write(Log { blocks: false }, || ()).await,
    }
}

#[tokio::test]
async fn failed_write_ends_the_process_whose_log_blocks() {
    match run_alone("trap '' XFSZ") {
        Some(output) => assert_ended_with_cause(&output),
        None => fail_a_write(Log { blocks: true }, || ()).await,
    }
}

#[tokio::test]
async fn failed_write_ends_the_process_whose_stderr_blocks() {
    match run_alone("trap '' XFSZ") {
        Some(output) => assert_eq!(output.status.code(), Some(1), "{output:?}"),
        None => {
            fail_a_write(Log { blocks: false }, || std::mem::forget(std::io::stderr().lock())).await
        }
    }
}

#[tokio::test]
async fn stopped_members_leave_no_threads_descriptors_or_files() {
    if let Some(output) = run_alone("true") {
        return assert_passed(&output);
    }
    let threads = thread_names().len();
    let descriptors = count_entries("/proc/self/fd");
    let member = Member::temporary().await.unwrap();
    put(&member, "dropped").await;
    drop(member);
    assert_eq!(count_entries(std::env::temp_dir()), 0);

    let flags = ["--cores=16", "--auto-tls", "--listen-metrics-urls=https://127.0.0.1:0"];
    let member = Member::start(single(&std::env::temp_dir(), &flags)).await.unwrap();
    let client = member.client().await.unwrap();
    let cache = client.cache("k").await.unwrap();
    put(&member, "watched").await;
    member.stop().await.unwrap();
    drop((cache, client));

    let deadline = Instant::now() + Duration::from_secs(60);
    while thread_names().len() > threads || count_entries("/proc/self/fd") > descriptors {
        assert!(Instant::now() < deadline, "{:?}", thread_names());
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
}
