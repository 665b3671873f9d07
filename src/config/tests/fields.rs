//! A changed field of `Config` is treated like its flag.

use std::time::Duration;

use super::{config_from, expect_error, load};
use crate::config::{AutoCompaction, Config, Discovery, Outcome, Url};

type Change = fn(&mut Config);

const DISCOVERY: &str = "--discovery-endpoints=a:1 --discovery-token=t";

fn urls(list: &str) -> Vec<Url> {
    list.split(',').map(|url| Url::parse(url).unwrap()).collect()
}

fn without_notices(config: Config) -> String {
    format!("{:#?}", Config { notices: Vec::new(), ..config })
}

/// Returns whether both the flag and the change are accepted.
#[track_caller]
fn assert_same(base: &str, flag: &str, change: Change) -> bool {
    let mut args: Vec<&str> = base.split_whitespace().collect();
    let mut changed = config_from(&args);
    change(&mut changed);
    let by_field = changed.validate(false).map(|()| without_notices(changed));
    args.extend(flag.split(' '));
    let by_flag = match load(&args, &[], "") {
        Outcome::Run(config) => Ok(without_notices(*config)),
        refused => Err(expect_error(refused)),
    };
    assert_eq!(by_field, by_flag, "{flag}");
    by_flag.is_ok()
}

#[test]
fn field_gets_the_error_of_its_flag() {
    let changes: &[(&str, &str, Change)] = &[
        ("", "--heartbeat-interval=0", |it| it.heartbeat_ms = 0),
        ("", "--heartbeat-interval=201", |it| it.heartbeat_ms = 201),
        ("", "--election-timeout=0", |it| it.election_ms = 0),
        ("", "--election-timeout=499", |it| it.election_ms = 499),
        ("", "--election-timeout=50001", |it| it.election_ms = 50_001),
        ("", "--cores=1025", |it| it.cores = Some(1025)),
        ("", "--compact-hash-check-time=0", |it| it.compact_hash_check_time = Some(Duration::ZERO)),
        ("", "--listen-peer-urls=http://a:1", |it| it.listen.peer_urls = urls("http://a:1")),
        ("", "--listen-client-urls=http://[::]:1", |it| it.advertise_client_urls.clear()),
        ("", "--advertise-client-urls=http://:1", |it| {
            it.advertise_client_urls = urls("http://:1")
        }),
        ("", "--listen-peer-urls=https://[::]:1", |it| {
            it.listen.peer_urls = urls("https://[::]:1")
        }),
        ("", "--listen-metrics-urls=unixs://m:1", |it| {
            it.listen.metrics_urls = urls("unixs://m:1")
        }),
        ("--auto-tls", "--self-signed-cert-validity=0", |it| it.tls.self_signed_years = 0),
        ("--enable-distributed-tracing", "--distributed-tracing-sampling-rate=1000001", |it| {
            it.traces.as_mut().unwrap().samples_per_million = 1_000_001;
        }),
        (DISCOVERY, "--discovery-token=", |it| {
            let Discovery::V3(service) = &mut it.discovery else { panic!() };
            service.token.clear();
        }),
    ];
    for (base, flag, change) in changes {
        assert!(!assert_same(base, flag, *change), "{flag}");
    }
}

#[test]
fn field_gets_the_replacement_of_its_flag() {
    let changes: &[(&str, &str, Change)] = &[
        ("", "--heartbeat-interval=200", |it| it.heartbeat_ms = 200),
        ("", "--cores=1024", |it| it.cores = Some(1024)),
        ("", "--cores=0", |it| it.cores = Some(0)),
        ("", "--data-dir=", |it| it.data_dir.clear()),
        ("", "--wal-dir=", |it| it.dedicated_wal_dir = Some("".into())),
        ("", "--snapshot-count=0", |it| it.snapshot_count = 0),
        ("", "--quota-backend-bytes=0", |it| it.quota_backend_bytes = Some(0)),
        ("", "--memory-budget=0", |it| it.memory_budget = Some(0)),
        ("", "--compaction-batch-limit=0", |it| it.compaction_batch_limit = 0),
        ("", "--auth-token-ttl=0", |it| it.auth.simple_token_ttl = Duration::ZERO),
        ("", "--auto-compaction-retention=0", |it| {
            it.auto_compaction = AutoCompaction::Revision(0)
        }),
        ("", "--raft-read-timeout=0", |it| it.raft_read_timeout = Duration::ZERO),
        ("", "--corrupt-check-time=9223372036854775807ns", |it| {
            it.corrupt_check_time = Duration::MAX
        }),
        ("", "--watch-progress-notify-interval=0", |it| {
            it.watch_progress_notify_interval = Duration::ZERO
        }),
        ("", "--watch-progress-notify-interval=1ms", |it| {
            it.watch_progress_notify_interval = Duration::from_millis(1)
        }),
        ("", "--advertise-client-urls=http://a:1,http://b:1", |it| {
            it.advertise_client_urls = urls("http://b:1,http://a:1,http://b:1")
        }),
        ("--cert-file=c --key-file=k", "--auto-tls", |it| it.tls.client_auto = true),
    ];
    for (base, flag, change) in changes {
        assert!(assert_same(base, flag, *change), "{flag}");
    }
}
