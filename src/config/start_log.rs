//! Builds the startup log line, which lists the versions and the effective settings. Its field
//! names are the same as etcd's.
//!
//! The line never shows the discovery URL, token, user or password, because anyone who knows them
//! could join the new cluster.

use std::time::Duration;

use castd_common::ETCD_VERSION;
use castd_common::go::GoDuration;
use castd_common::logging::Notice;
use serde_json::json;

use super::help::{CASTD_VERSION, GIT_SHA};
use super::model::{AutoCompaction, Config};
use super::settings::Settings;

/// Builds the startup log line with the versions and the effective settings.
pub(super) fn notice(config: &Config, settings: &Settings, has_data: bool) -> Notice {
    let gates = config.features.iter().map(|gate| format!("{}={}", gate.name, gate.enabled));
    let quota = config.quota_backend_bytes.map_or(json!(-1), |bytes| json!(bytes));
    let retention = format_duration(match config.auto_compaction {
        AutoCompaction::Off => Duration::ZERO,
        AutoCompaction::Periodic(retention) => retention,
        // etcd logs a number of revisions as if it were a duration in nanoseconds.
        AutoCompaction::Revision(count) => Duration::from_nanos(count),
    });
    let duration = |name| settings.duration(name).to_string();
    // A member with data ignores the bootstrap flags. As in etcd, they are then logged as empty.
    let unless_has_data = |text: String| if has_data { String::new() } else { text };
    Notice::info("starting an etcd server")
        .with("etcd-version", ETCD_VERSION)
        .with("castd-version", CASTD_VERSION)
        .with("git-sha", GIT_SHA)
        .with("member-initialized", has_data)
        .with("name", config.name.as_str())
        .with("data-dir", config.data_dir.to_string_lossy())
        .with("wal-dir", settings.text("wal-dir"))
        .with("wal-dir-dedicated", settings.text("wal-dir"))
        .with("member-dir", config.member_dir().to_string_lossy())
        .with("force-new-cluster", config.force_new_cluster)
        .with("heartbeat-interval", format_duration(config.heartbeat()))
        .with("election-timeout", format_duration(config.election_timeout()))
        .with("initial-election-tick-advance", config.initial_election_tick_advance)
        .with("snapshot-count", config.snapshot_count)
        .with("max-wals", config.max_wals)
        .with("max-snapshots", settings.uint("max-snapshots"))
        .with("snapshot-catchup-entries", config.snapshot_catchup_entries)
        .with("initial-advertise-peer-urls", json!(config.advertise_peer_urls))
        .with("listen-peer-urls", json!(config.listen.peer_urls))
        .with("advertise-client-urls", json!(config.advertise_client_urls))
        .with("listen-client-urls", json!(config.listen.client_urls))
        .with("listen-metrics-urls", json!(config.listen.metrics_urls))
        .with("cors", json!(config.cors_origins))
        .with("host-whitelist", json!(config.host_whitelist))
        .with("initial-cluster", unless_has_data(config.initial_cluster.to_string()))
        .with("initial-cluster-state", config.initial_cluster_state.as_str())
        .with(
            "initial-cluster-token",
            unless_has_data(settings.text("initial-cluster-token").into()),
        )
        .with("quota-backend-bytes", quota)
        .with("max-request-bytes", config.max_request_bytes)
        .with("max-concurrent-streams", config.max_concurrent_streams)
        .with("pre-vote", config.pre_vote)
        .with("feature-gates", gates.collect::<Vec<_>>().join(","))
        .with("initial-corrupt-check", config.initial_corrupt_check)
        .with("corrupt-check-time-interval", duration("corrupt-check-time"))
        .with("compact-check-time-interval", duration("compact-hash-check-time"))
        .with("auto-compaction-mode", settings.text("auto-compaction-mode"))
        .with("auto-compaction-retention", retention.as_str())
        .with("auto-compaction-interval", retention)
        .with("discovery-endpoints", settings.list("discovery-endpoints").join(","))
        .with("downgrade-check-interval", duration("downgrade-check-time"))
        .with("max-learners", config.max_learners)
}

/// Formats a duration as Go does, for example `1m30s`.
fn format_duration(duration: Duration) -> String {
    GoDuration(duration.as_nanos().try_into().unwrap_or(i64::MAX)).to_string()
}
