//! Tests that unsupported settings cause a warning or an error, and that deprecated flag names
//! still work.

use castd_common::logging::Level;

use super::{config_from, expect_config, expect_error, field, load, messages, notice};
use crate::config::Discovery;
use crate::config::table::{Support, all as all_flags};
use crate::config::value::Kind;
use castd_client::Credentials;
use std::time::Duration;

/// Returns a valid value of type `kind` that differs from `default`.
fn other_value(kind: Kind, default: &str) -> String {
    match kind {
        Kind::Bool => (default == "false").to_string(),
        Kind::Uint | Kind::Uint32 | Kind::Int => "77".to_owned(),
        Kind::Duration => "77s".to_owned(),
        Kind::OneOf(words) => words[1].to_owned(),
        Kind::SomeOf(words) => words[0].to_owned(),
        Kind::Urls | Kind::Origins => "http://127.0.0.1:77".to_owned(),
        Kind::Gates => "AllAlpha=true".to_owned(),
        Kind::Text | Kind::List | Kind::UniqueList | Kind::Hosts | Kind::Ignored => "x".to_owned(),
    }
}

#[test]
fn changed_settings_without_effect_are_logged_with_their_reason() {
    for flag in all_flags() {
        let Support::NoEffect(reason) = flag.support else { continue };
        let value = match flag.name {
            "logger" => "capnslog".to_owned(),
            _ => other_value(flag.kind, flag.default),
        };
        let notices = config_from(&[&format!("--{}={value}", flag.name)]).notices;
        let lines = notices.iter().filter(|line| line.fields.contains(&("reason", reason.into())));
        assert_eq!(lines.map(|line| field(line, "flag-name")).collect::<Vec<_>>(), [flag.name]);
    }
}

#[test]
fn setting_without_effect_is_accepted_with_one_warning() {
    let args = ["--backend-batch-limit=9", "--backend-batch-interval=1s", "--enable-pprof=false"];
    let config = config_from(&args);
    let warnings = config.notices.iter().filter(|n| n.message == "flag has no effect in castd");
    let names: Vec<String> = warnings.map(|line| field(line, "flag-name")).collect();
    assert_eq!(names, ["backend-batch-interval", "backend-batch-limit"]);
}

#[test]
fn every_stage_of_v2_deprecation_is_accepted() {
    for stage in ["not-yet", "write-only", "write-only-skip-check", "write-only-drop-data", "gone"]
    {
        config_from(&["--v2-deprecation", stage]);
    }
}

#[test]
fn all_unsupported_settings_are_reported_together() {
    let dependent = ["--discovery-proxy=http://p:1", "--experimental-enable-v2v3=/v2"];
    config_from(&dependent);
    let args = [&dependent[..], &["--proxy=on", "--discovery=http://d:1", "--enable-v2"]].concat();
    assert_eq!(
        expect_error(load(&args, &[], "")),
        "--discovery-proxy is not supported by castd: \
         requests to the discovery service would bypass the proxy; \
         --experimental-enable-v2v3 is not supported by castd: the v2 API has keys of its own; \
         --proxy is not supported by castd: use 'castd gateway start', which also forwards the v2 API"
    );
}

#[test]
fn feature_gates_are_rejected_only_when_contradictory() {
    config_from(&[
        "--feature-gates=LeaseCheckpoint=false,TxnModeWriteWithSharedBuffer=true,AllAlpha=0",
    ]);
    config_from(&["--feature-gates=,"]);
    config_from(&["--experimental-initial-corrupt-check=false"]);
    let features = config_from(&["--feature-gates=AllBeta=true"]).features;
    let on = features.iter().filter(|feature| feature.enabled);
    let on: Vec<(&str, &str)> = on.map(|feature| (feature.name, feature.stage)).collect();
    let beta = ["AllBeta", "FastLeaseKeepAlive", "TxnModeWriteWithSharedBuffer"];
    assert_eq!((on, features.len()), (beta.map(|name| (name, "BETA")).to_vec(), 11));
    let cases: &[(&[&str], &str)] = &[
        (
            &["--feature-gates=LeaseCheckpointPersist=true"],
            "enabling feature gate LeaseCheckpointPersist requires enabling feature gate \
             LeaseCheckpoint",
        ),
        (
            &["--experimental-initial-corrupt-check", "--feature-gates=InitialCorruptCheck=true"],
            "cannot specify both flags: --experimental-initial-corrupt-check=true and \
             --feature-gates=InitialCorruptCheck at the same time, please just use \
             --feature-gates=InitialCorruptCheck",
        ),
    ];
    for (args, error) in cases {
        assert_eq!(expect_error(load(args, &[], "")), *error);
    }
}

#[test]
fn compact_hash_check_requires_its_feature_gate() {
    let minute = Duration::from_secs(60);
    assert_eq!(config_from(&["--compact-hash-check-time=5s"]).compact_hash_check_time, None);
    let config = config_from(&["--feature-gates=CompactHashCheck=true", "--corrupt-check-time=1m"]);
    assert_eq!((config.compact_hash_check_time, config.corrupt_check_time), (Some(minute), minute));
}

#[test]
fn initial_corrupt_check_has_a_gate_and_a_deprecated_flag() {
    let gate = "--feature-gates=InitialCorruptCheck=true";
    assert!(config_from(&[gate]).initial_corrupt_check);
    assert!(config_from(&["--experimental-initial-corrupt-check"]).initial_corrupt_check);
    assert!(!config_from(&[]).initial_corrupt_check);
}

#[test]
fn repeated_gates_and_their_deprecated_flags_add_up() {
    let config = config_from(&[
        "--feature-gates=SetMemberLocalAddr=true",
        "--feature-gates=InitialCorruptCheck=true",
        "--experimental-enable-lease-checkpoint",
    ]);
    assert!(
        config.set_member_local_addr && config.initial_corrupt_check && config.lease_checkpoint
    );
}

#[test]
fn current_names_take_precedence_over_deprecated_variables() {
    let env = [
        ("ETCD_EXPERIMENTAL_COMPACTION_BATCH_LIMIT", "1"),
        ("ETCD_EXPERIMENTAL_ENABLE_LEASE_CHECKPOINT", "true"),
    ];
    let args = ["--compaction-batch-limit=2", "--feature-gates=LeaseCheckpoint=false"];
    let config = expect_config(load(&args, &env, ""));
    assert_eq!((config.compaction_batch_limit, config.lease_checkpoint), (2, false));
}

#[test]
fn initial_cluster_may_have_several_members() {
    let config =
        config_from(&["--initial-cluster=b=http://b:1,a=http://a:2,a=http://a:1", "--name=a"]);
    assert_eq!(config.initial_cluster.to_string(), "a=http://a:1,a=http://a:2,b=http://b:1");
    let config =
        config_from(&["--max-learners=3", "--force-new-cluster", "--strict-reconfig-check=false"]);
    assert_eq!(config.max_learners, 3);
    assert!(config.force_new_cluster && !config.strict_reconfig_check);
    assert_eq!(config_from(&["--max-learners=0"]).max_learners, 0);
    let error = expect_error(load(&["--max-learners=-1"], &[], ""));
    assert!(error.starts_with("--max-learners must not be negative"), "{error}");
}

#[test]
fn discovery_flags_select_srv_or_v3_discovery() {
    let config =
        config_from(&["--discovery-srv=example.org", "--discovery-srv-name=x", "--name=a"]);
    let srv = Discovery::Srv { domain: "example.org".to_owned(), suffix: "-x".to_owned() };
    assert_eq!(config.discovery, srv);
    assert_eq!(config.initial_cluster.to_string(), "");
    let config = config_from(&[
        "--name=a",
        "--discovery-token=t",
        "--discovery-endpoints=http://d:1,d:2",
        "--discovery-user=u:p",
        "--initial-cluster-token=other",
    ]);
    let Discovery::V3(service) = &config.discovery else { panic!("{:?}", config.discovery) };
    assert_eq!((service.token.as_str(), config.initial_cluster_token.as_str()), ("t", "t"));
    assert_eq!(service.endpoints, ["d:2", "http://d:1"]);
    assert_eq!(service.credentials, Some(Credentials::new("u", "p")));
    assert_eq!(config.initial_cluster.to_string(), "a=http://localhost:2380");
    let both = ["--discovery-token=t", "--discovery-endpoints=d:1", "--discovery-user=u"];
    assert_eq!(
        expect_error(load(&both, &[], "")),
        "--discovery-user without a password: give user:password, or --discovery-password"
    );
}

#[test]
fn snapshot_and_wal_limits_are_accepted() {
    for value in ["0", "1", "100"] {
        config_from(&["--max-snapshots", value]);
    }
    assert_eq!(config_from(&["--max-wals=3"]).max_wals, 3);
}

#[test]
fn deprecated_names_set_their_replacement() {
    let config = config_from(&[
        "--experimental-watch-progress-notify-interval=1m",
        "--experimental-compaction-batch-limit=7",
        "--experimental-snapshot-catchup-entries=8",
    ]);
    assert_eq!(config.watch_progress_notify_interval, Duration::from_secs(60));
    assert_eq!((config.compaction_batch_limit, config.snapshot_catchup_entries), (7, 8));
    let name = "experimental-compaction-batch-limit";
    notice(
        &config.notices,
        &format!("--{name} is deprecated, use --compaction-batch-limit instead"),
    );
    let both = ["--experimental-memory-mlock", "--memory-mlock=false"];
    assert_eq!(
        expect_error(load(&both, &[], "")),
        "both --experimental-memory-mlock and --memory-mlock flags are set. \
         Use only --memory-mlock"
    );
}

#[test]
fn deprecated_names_have_type_and_default_of_their_replacement() {
    for flag in all_flags() {
        if let Support::AliasOf(current) = flag.support {
            let current = crate::config::table::find(current).unwrap();
            assert_eq!((flag.kind, flag.default), (current.kind, current.default), "{}", flag.name);
        }
    }
}

#[test]
fn flags_ignored_by_etcd_are_logged_as_warning() {
    let config = config_from(&[
        "-v",
        "--vv=3",
        "--snapshot",
        "--config",
        "--max-result-buffer=8",
        "--name=x",
    ]);
    let warned = messages(&config.notices, Level::Warn);
    let count = warned.iter().filter(|m| **m == "flag is no longer supported - ignoring").count();
    assert_eq!(count, 5);
    let config = config_from(&["--max-snapshots=3", "--v2-deprecation=write-only"]);
    let warned = messages(&config.notices, Level::Warn).join(" ");
    assert!(warned.contains("--max-snapshots is deprecated in 3.6"), "{warned}");
    assert!(warned.contains("--v2-deprecation is deprecated"), "{warned}");
}
