//! Tests of etcd's validation rules for a configuration.

use castd_common::logging::{Format, Level, LogConfig, LogRotation, Output};

use super::{HOST, config_from, expect_config, expect_error, load, messages, notice};
use crate::config::table::all as all_flags;
use crate::config::{AutoCompaction, ClusterState, Config, MetricsDetail};
use std::path::Path;
use std::time::Duration;

#[test]
fn invalid_combinations_fail_with_texts_of_etcd() {
    let cases: &[(&[&str], &str)] = &[
        (
            &["--heartbeat-interval=500"],
            "--election-timeout[1000ms] should be at least as 5 times as --heartbeat-interval[500ms]",
        ),
        (
            &["--election-timeout=60000"],
            "--election-timeout[60000ms] is too long, and should be set less than 50000ms",
        ),
        (&["--election-timeout=0"], "--election-timeout must be >0 (set to 0ms)"),
        (&["--heartbeat-interval=0"], "--heartbeat-interval must be >0 (set to 0ms)"),
        (
            &["--heartbeat-interval=18446744073709551615", "--election-timeout=50000"],
            "--election-timeout[50000ms] should be at least as 5 times as \
             --heartbeat-interval[18446744073709551615ms]",
        ),
        (&["--logger=foo"], "unknown logger option \"foo\""),
        (&["--log-level=foo"], "unrecognized level: \"foo\""),
        (&["--log-format=x"], "unknown log format: x, supported values json, console"),
        (&["--log-outputs=stderr,default"], "multi logoutput for \"default\" is not supported yet"),
        (
            &["--log-outputs=http://x"],
            "couldn't open sink \"http://x\": no sink found for scheme \"http\"",
        ),
        (&["--auto-compaction-mode=foo"], "unknown auto-compaction-mode \"foo\""),
        (
            &["--auto-compaction-retention=foo"],
            "error parsing CompactionRetention: time: invalid duration \"foo\"",
        ),
        (
            &["--auto-compaction-retention=-5"],
            "error parsing CompactionRetention: time: missing unit in duration \"-5\"",
        ),
        (
            &["--listen-client-urls=http://localhost:2379"],
            "--advertise-client-urls is required when --listen-client-urls is set explicitly",
        ),
        (
            &["--listen-client-urls="],
            "--advertise-client-urls is required when --listen-client-urls is set explicitly",
        ),
        (
            &["--listen-peer-urls=http://foo.com:2380"],
            "expected IP in URL for binding (http://foo.com:2380)",
        ),
        (&["--listen-metrics-urls=http://:1"], "expected IP in URL for binding (http://:1)"),
        (
            &["--listen-client-http-urls=http://foo:1"],
            "expected IP in URL for binding (http://foo:1)",
        ),
        (
            &["--initial-advertise-peer-urls=http://:1"],
            "--initial-advertise-peer-urls \"http://:1\" must be \"host:port\" \
             (unexpected empty host (http://:1))",
        ),
        (
            &["--advertise-client-urls=http://:1"],
            "--advertise-client-urls \"http://:1\" must be in the format \"host:port\", \
             \"unix:/path/to/socket\" or \"unixs:/path/to/socket\" \
             (unexpected empty host (http://:1))",
        ),
        (
            &["--discovery-srv=x", "--initial-cluster=default=http://localhost:2380"],
            "multiple discovery or bootstrap flags are set. Choose one of \"initial-cluster\", \
             \"discovery-endpoints\" or \"discovery-srv\"",
        ),
        (&["--discovery-token=x"], "both --discovery-token and --discovery-endpoints must be set"),
        (
            &["--discovery-token=x", "--discovery-endpoints=a, "],
            "--discovery-endpoints must not contain empty endpoints",
        ),
        (
            &["--initial-cluster=default"],
            "error setting up initial cluster: URL scheme must be http, https, unix, or unixs: ",
        ),
        (&["--compact-hash-check-time=0"], "--compact-hash-check-time must be >0 (set to 0s)"),
        (
            &["--tls-min-version=TLS1.1"],
            "unexpected TLS version \"TLS1.1\" (must be one of: TLS1.2, TLS1.3)",
        ),
        (
            &["--tls-min-version=TLS1.3", "--tls-max-version=TLS1.2"],
            "min version (TLS1.3) is greater than max version (TLS1.2)",
        ),
        (
            &["--tls-min-version=TLS1.3", "--cipher-suites=a"],
            "cipher suites cannot be configured when only TLS1.3 is enabled",
        ),
    ];
    for (args, error) in cases {
        assert_eq!(expect_error(load(args, &[], "")), *error, "{args:?}");
    }
}

#[test]
fn extreme_valid_timings_are_accepted() {
    config_from(&["--heartbeat-interval=10000", "--election-timeout=50000"]);
    config_from(&["--heartbeat-interval=1", "--election-timeout=5"]);
}

#[test]
fn missing_advertise_client_urls_are_logged() {
    let exit = super::expect_exit(load(&["--listen-client-urls=http://127.0.0.1:1"], &[], ""));
    notice(&exit.notices, "advertise client URLs are not set");
}

#[test]
fn short_progress_interval_is_raised_with_a_warning() {
    for (value, expected_ms, is_raised) in
        [("1ns", 100, true), ("99ms", 100, true), ("100ms", 100, false), ("101ms", 101, false)]
    {
        let config = config_from(&["--watch-progress-notify-interval", value]);
        assert_eq!(config.watch_progress_notify_interval, Duration::from_millis(expected_ms));
        let warnings = messages(&config.notices, Level::Warn);
        assert_eq!(warnings.iter().any(|it| it.contains("minimum period")), is_raised, "{value}");
    }
}

#[test]
fn compaction_retention_is_hours_duration_or_revisions() {
    let cases = [
        ("periodic", "0", AutoCompaction::Off),
        ("periodic", "", AutoCompaction::Off),
        ("periodic", "0s", AutoCompaction::Off),
        ("revision", "0", AutoCompaction::Off),
        ("periodic", "5", AutoCompaction::Periodic(Duration::from_secs(5 * 3600))),
        ("periodic", "+05", AutoCompaction::Periodic(Duration::from_secs(5 * 3600))),
        ("periodic", "5m", AutoCompaction::Periodic(Duration::from_secs(300))),
        ("periodic", "1.5h", AutoCompaction::Periodic(Duration::from_secs(5400))),
        ("periodic", "-5m", AutoCompaction::Off),
        ("", "5", AutoCompaction::Off),
        ("revision", "1s", AutoCompaction::Revision(1_000_000_000)),
        ("revision", "1000", AutoCompaction::Revision(1000)),
    ];
    for (mode, retention, expected) in cases {
        let args = ["--auto-compaction-mode", mode, "--auto-compaction-retention", retention];
        assert_eq!(config_from(&args).auto_compaction, expected, "{mode} {retention}");
    }
    let huge = "99999999999999999999";
    let error = expect_error(load(&["--auto-compaction-retention", huge], &[], ""));
    assert!(error.contains("missing unit in duration"), "{error}");
}

#[test]
fn defaults_match_etcd() {
    let config = config_from(&[]);
    assert_eq!((config.name.as_str(), config.data_dir.to_str()), ("default", Some("default.etcd")));
    assert_eq!(config.wal_dir(), Path::new("default.etcd/member/wal"));
    assert_eq!(config.snap_dir(), Path::new("default.etcd/member/snap"));
    assert_eq!(config.quota_backend_bytes, Some(2 << 30));
    assert_eq!(config.request_timeout(), Duration::from_secs(7));
    assert_eq!(config.heartbeat(), Duration::from_millis(100));
    assert_eq!(config.initial_cluster.to_string(), "default=http://localhost:2380");
    assert_eq!(config.initial_cluster_state, ClusterState::New);
    assert_eq!(config.metrics, MetricsDetail::Basic);
    assert_eq!(config.log, LogConfig::early());
    assert!(config.pre_vote && config.strict_reconfig_check && config.enable_grpc_gateway);
    assert_eq!(
        messages(&config.notices, Level::Warn),
        [
            "Running http and grpc server on single port. This is not recommended for production.",
            "it isn't recommended to use default name, please set a value for --name. Note that \
             etcd might run into issue when multiple members have the same default name",
            "'data-dir' was empty; using default",
        ]
    );
}

#[test]
fn setting_a_flag_to_its_default_changes_nothing() {
    let implicit = config_from(&[]);
    let args: Vec<String> = all_flags()
        .filter(|flag| flag.is_on_command_line() && !matches!(flag.name, "version" | "config-file"))
        .filter(|flag| !matches!(flag.support, crate::config::table::Support::AliasOf(_)))
        .filter(|flag| flag.name != "v2-deprecation")
        .map(|flag| format!("--{}={}", flag.name, flag.default))
        .collect();
    let args: Vec<&str> = args.iter().map(String::as_str).collect();
    let explicit = config_from(&args);
    let without_notices = |mut config: Config| {
        config.notices.clear();
        format!("{config:?}")
    };
    assert_eq!(without_notices(implicit), without_notices(explicit));
}

#[test]
fn zero_selects_default_of_some_settings() {
    let config = config_from(&[
        "--snapshot-count=0",
        "--watch-progress-notify-interval=0",
        "--compaction-sleep-interval=0s",
        "--compaction-batch-limit=0",
        "--warning-unary-request-duration=0s",
        "--grpc-keepalive-interval=0s",
        "--grpc-keepalive-timeout=-1s",
    ]);
    assert_eq!((config.snapshot_count, config.compaction_batch_limit), (10_000, 1000));
    assert_eq!(config.watch_progress_notify_interval, Duration::from_secs(600));
    assert_eq!(config.compaction_sleep_interval, Duration::from_millis(10));
    assert_eq!(config.warning_unary_request_duration, Duration::from_millis(300));
    assert_eq!(config.keepalive.interval, Duration::ZERO);
    assert_eq!(config.keepalive.timeout, Duration::ZERO);
    notice(&config.notices, "negative value is read as 0");
}

#[test]
fn quota_zero_is_default_and_negative_is_unlimited() {
    for (given, expected) in [("0", Some(2 << 30)), ("-1", None), ("5", Some(5))] {
        let config = config_from(&["--quota-backend-bytes", given]);
        assert_eq!(config.quota_backend_bytes, expected, "{given}");
    }
    let config = config_from(&["--max-request-bytes=99999999"]);
    notice(&config.notices, "exceeded recommended request limit");
}

#[test]
fn initial_cluster_is_derived_from_name() {
    let config =
        config_from(&["--name=foo", "--initial-advertise-peer-urls=http://b:1,http://a:1"]);
    assert_eq!(config.initial_cluster.to_string(), "foo=http://a:1,foo=http://b:1");
    assert_eq!(config.data_dir, Path::new("foo.etcd"));
    let config = config_from(&["--initial-advertise-peer-urls=http://a:1"]);
    assert_eq!(config.initial_cluster.to_string(), "default=http://localhost:2380");
}

#[test]
fn listening_on_all_addresses_advertises_default_host() {
    let config = config_from(&["--name=foo", "--listen-peer-urls=http://0.0.0.0:3"]);
    let url = format!("http://{HOST}:3");
    assert_eq!(config.advertise_peer_urls[0].as_str(), url);
    assert_eq!(config.initial_cluster.to_string(), format!("foo={url}"));
    notice(&config.notices, "detected default host for advertise");
    let set = "--initial-advertise-peer-urls=http://127.0.0.1:3";
    let config = config_from(&["--listen-peer-urls=http://0.0.0.0:3", set]);
    assert_eq!(config.advertise_peer_urls[0].as_str(), "http://127.0.0.1:3");
}

#[test]
fn log_outputs_are_parsed_and_deduplicated() {
    let outputs = |text: &str| config_from(&["--log-outputs", text]).log.outputs;
    let file = |path: &str| Output::File(path.into());
    assert_eq!(outputs("stdout,stderr"), [Output::Stderr, Output::Stdout]);
    assert_eq!(outputs("b.log,file:///a.log,b.log"), [file("/a.log"), file("b.log")]);
    assert_eq!(outputs("stderr,/dev/null"), []);
    let log = config_from(&["--log-level=WARN", "--log-format=console"]).log;
    assert_eq!((log.level, log.format), (Level::Warn, Format::Console));
    assert_eq!(config_from(&["--debug"]).log.level, Level::Debug);
    assert_eq!(config_from(&["--debug", "--log-level=error"]).log.level, Level::Error);
    assert_eq!(config_from(&["--log-output=stdout"]).log.outputs, [Output::Stdout]);
}

#[test]
fn log_rotation_requires_exactly_one_file() {
    let load_with = |outputs: &str, json: &str| {
        let outputs = format!("--log-outputs={outputs}");
        let args = ["--enable-log-rotation", &outputs, "--log-rotation-config-json", json];
        load(&args, &[], "")
    };
    let json = r#"{"MaxSize": 1, "maxage": 2, "maxbackups": 3, "localtime": true}"#;
    let expected = LogRotation {
        max_size_mib: 1,
        max_age_days: 2,
        max_backups: 3,
        local_time: true,
        compress: false,
    };
    assert_eq!(expect_config(load_with("stderr,a.log", json)).log.rotation, Some(expected));
    let by_default = config_from(&["--log-outputs=a.log", "--enable-log-rotation"]).log.rotation;
    assert_eq!(by_default.map(|rotation| rotation.max_size_mib), Some(100));
    assert_eq!(config_from(&["--log-outputs=a.log"]).log.rotation, None);

    let text = "--log-outputs requires a single file path when --log-rotate-config-json is defined";
    for outputs in ["default", "stderr", "a.log,b.log"] {
        assert_eq!(expect_error(load_with(outputs, json)), text, "{outputs}");
    }
    assert_eq!(
        expect_error(load_with("a.log", r#"{"maxsize": true"#)),
        "improperly formatted log rotation config: unexpected end of JSON input"
    );
    let error = expect_error(load_with("a.log", r#"{"maxsize": true}"#));
    assert!(error.starts_with("invalid log rotation config: "), "{error}");
}

#[test]
fn errors_use_the_configured_logger() {
    let exit =
        super::expect_exit(load(&["--log-outputs=a.log", "--heartbeat-interval=0"], &[], ""));
    assert_eq!(exit.log.outputs, [Output::File("a.log".into())]);
}

#[test]
fn raft_timeouts_are_raised_to_minimum() {
    let config = config_from(&["--raft-read-timeout=1s"]);
    notice(&config.notices, "raft-read-timeout increased to minimum value: 5s");
}

#[test]
fn unknown_metrics_level_falls_back_to_basic() {
    assert_eq!(config_from(&["--metrics=extensive"]).metrics, MetricsDetail::Extensive);
    let config = config_from(&["--metrics=foo"]);
    assert_eq!(config.metrics, MetricsDetail::Basic);
    notice(&config.notices, "unknown level of --metrics; basic is used");
}
