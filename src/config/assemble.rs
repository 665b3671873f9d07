//! Builds the typed configuration from settings.
//!
//! Receives: settings that passed etcd's validation rules. Sends: a [`Config`]. Never: reads
//! anything from the system except the default host address and the names of WAL files.

use castd_common::go::GoDuration;
use castd_common::logging::{Level, LogConfig, Notice};

use super::System;
use super::auth::auth;
use super::initial_cluster::InitialCluster;
use super::model::{
    ClusterState, Config, Discovery, DiscoveryService, KeepAlive, Listen, MetricsDetail,
    TraceOptions,
};
use super::settings::Settings;
use super::table::{self, Support};
use super::tls;
use super::value::Value;
use super::{checks, fields, gates};
use castd_client::Credentials;
use castd_tls::TlsOptions;
use std::path::{Path, PathBuf};

/// A `--max-request-bytes` above this size causes a warning, as in etcd.
const RECOMMENDED_REQUEST_BYTES: u64 = 10 << 20;

/// Builds the [`Config`] from validated settings, and appends warnings to `notices`. `has_data`
/// tells whether the member already has a WAL. [`Config::validate`] has to follow.
pub(crate) fn assemble(
    settings: &mut Settings,
    has_data: bool,
    log: LogConfig,
    system: &System<'_>,
    notices: &mut Vec<Notice>,
) -> Result<Config, String> {
    fill_derived_defaults(settings, system, notices)?;
    replace_negative_values(settings, notices);
    let (discovery, initial_cluster) = match bootstrap(settings) {
        // A member with data does not bootstrap, so invalid bootstrap flags are ignored.
        Err(_) if has_data => (Discovery::Static, InitialCluster::default()),
        result => result?,
    };
    let gates = gates::parse(settings.text("feature-gates"))?;
    let is_enabled = |name| gates.get(name).is_some_and(|value| *value);
    let duration = |name| settings.duration(name).to_std();
    let config = Config {
        name: settings.text("name").to_owned(),
        data_dir: settings.text("data-dir").into(),
        dedicated_wal_dir: dedicated_wal_dir(settings),
        snapshot_count: settings.uint("snapshot-count"),
        snapshot_catchup_entries: settings.uint("snapshot-catchup-entries"),
        heartbeat_ms: settings.uint("heartbeat-interval"),
        election_ms: settings.uint("election-timeout"),
        initial_election_tick_advance: settings.bool("initial-election-tick-advance"),
        listen: listen(settings),
        max_wals: settings.uint("max-wals"),
        // A negative value disables the quota.
        quota_backend_bytes: u64::try_from(settings.int("quota-backend-bytes")).ok(),
        auto_defrag_threshold_bytes: Some(
            settings.uint("auto-defrag-threshold-megabytes").saturating_mul(1 << 20),
        ),
        memory_budget: Some(settings.uint("memory-budget")),
        memory_limit_bytes: None,
        cores: Some(usize::try_from(settings.uint("cores")).unwrap_or(usize::MAX)),
        max_txn_ops: settings.uint("max-txn-ops"),
        max_request_bytes: max_request_bytes(settings, notices),
        max_concurrent_streams: max_concurrent_streams(settings),
        keepalive: keepalive(settings),
        raft_read_timeout: settings.duration("raft-read-timeout").to_std(),
        raft_write_timeout: settings.duration("raft-write-timeout").to_std(),
        set_member_local_addr: is_enabled(gates::SET_MEMBER_LOCAL_ADDR),
        enable_grpc_gateway: settings.bool("enable-grpc-gateway"),
        enable_v2: settings.bool("enable-v2"),
        cors_origins: settings.list("cors").to_vec(),
        host_whitelist: settings.list("host-whitelist").to_vec(),
        unsafe_no_fsync: settings.bool("unsafe-no-fsync"),
        advertise_peer_urls: settings.urls("initial-advertise-peer-urls").to_vec(),
        advertise_client_urls: settings.urls("advertise-client-urls").to_vec(),
        initial_cluster,
        initial_cluster_state: cluster_state(settings),
        initial_cluster_token: cluster_token(settings, &discovery),
        discovery,
        strict_reconfig_check: settings.bool("strict-reconfig-check"),
        max_learners: max_learners(settings)?,
        serve_as_learner: settings.bool("serve-as-learner"),
        join: None,
        force_new_cluster: settings.bool("force-new-cluster"),
        pre_vote: settings.bool("pre-vote"),
        auto_compaction: checks::auto_compaction(settings, notices)?,
        tls: tls::tls(settings, notices)?,
        auth: auth(settings, notices)?,
        enable_pprof: settings.bool("enable-pprof") || log.level == Level::Debug,
        traces: traces(settings)?,
        log,
        metrics: metrics(settings, notices),
        initial_corrupt_check: is_enabled(gates::INITIAL_CORRUPT_CHECK),
        corrupt_check_time: settings.duration("corrupt-check-time").to_std(),
        compact_hash_check_time: is_enabled(gates::COMPACT_HASH_CHECK)
            .then(|| settings.duration("compact-hash-check-time").to_std()),
        downgrade_check_time: settings.duration("downgrade-check-time").to_std(),
        lease_checkpoint: is_enabled(gates::LEASE_CHECKPOINT),
        features: gates::features(settings.text("feature-gates"))?,
        warning_apply_duration: settings.duration("warning-apply-duration").to_std(),
        warning_unary_request_duration: duration("warning-unary-request-duration"),
        compaction_batch_limit: settings.int("compaction-batch-limit").unsigned_abs(),
        compaction_sleep_interval: duration("compaction-sleep-interval"),
        watch_progress_notify_interval: duration("watch-progress-notify-interval"),
        watch_progress_for_all: settings.bool("watch-progress-for-all"),
        audit_log: tls::path(settings, "audit-log"),
        audit_log_max_mib: settings.uint("audit-log-max-megabytes"),
        notices: Vec::new(),
    };
    Ok(config)
}

/// Returns the options for exporting traces, or `None` if distributed tracing is disabled.
fn traces(settings: &Settings) -> Result<Option<TraceOptions>, String> {
    if !settings.bool("enable-distributed-tracing") {
        return Ok(None);
    }
    Ok(Some(TraceOptions {
        address: settings.text("distributed-tracing-address").to_owned(),
        service_name: settings.text("distributed-tracing-service-name").to_owned(),
        instance_id: settings.text("distributed-tracing-instance-id").to_owned(),
        samples_per_million: samples_per_million(
            settings.int("distributed-tracing-sampling-rate"),
        )?,
    }))
}

pub(super) fn samples_per_million(rate: i64) -> Result<u32, String> {
    match u32::try_from(rate) {
        Ok(samples @ 0..=1_000_000) => Ok(samples),
        _ => {
            Err(format!("--distributed-tracing-sampling-rate[{rate}] should be from 0 to 1000000"))
        }
    }
}

pub(super) fn listen(settings: &Settings) -> Listen {
    let urls = |name| settings.urls(name).to_vec();
    Listen {
        peer_urls: urls("listen-peer-urls"),
        client_urls: urls("listen-client-urls"),
        client_http_urls: urls("listen-client-http-urls"),
        metrics_urls: urls("listen-metrics-urls"),
        reuse_port: settings.bool("socket-reuse-port"),
        reuse_address: settings.bool("socket-reuse-address"),
    }
}

fn keepalive(settings: &Settings) -> KeepAlive {
    KeepAlive {
        min_time: settings.duration("grpc-keepalive-min-time").to_std(),
        interval: settings.duration("grpc-keepalive-interval").to_std(),
        timeout: settings.duration("grpc-keepalive-timeout").to_std(),
    }
}

fn max_concurrent_streams(settings: &Settings) -> u32 {
    u32::try_from(settings.uint("max-concurrent-streams")).unwrap_or(u32::MAX)
}

fn dedicated_wal_dir(settings: &Settings) -> Option<PathBuf> {
    match settings.text("wal-dir") {
        "" => None,
        dir => Some(dir.into()),
    }
}

fn cluster_state(settings: &Settings) -> ClusterState {
    match settings.text("initial-cluster-state") {
        "existing" => ClusterState::Existing,
        _ => ClusterState::New,
    }
}

/// Returns the token from which the member IDs and the cluster ID are derived. This is the
/// discovery URL with v2 discovery, the discovery token with v3 discovery, and
/// `--initial-cluster-token` otherwise.
fn cluster_token(settings: &Settings, discovery: &Discovery) -> String {
    match discovery {
        Discovery::V2 { url } => url.clone(),
        Discovery::V3(service) => service.token.clone(),
        _ => settings.text("initial-cluster-token").to_owned(),
    }
}

/// Selects the discovery method from the flags that are set.
fn discovery(settings: &Settings) -> Result<Discovery, String> {
    let endpoints = settings.list("discovery-endpoints");
    let domain = settings.text("discovery-srv");
    let url = settings.text("discovery");
    if !endpoints.is_empty() {
        return Ok(Discovery::V3(Box::new(DiscoveryService {
            token: settings.text("discovery-token").to_owned(),
            endpoints: endpoints.iter().map(|endpoint| endpoint.trim().to_owned()).collect(),
            dial_timeout: settings.duration("discovery-dial-timeout").to_std(),
            request_timeout: settings.duration("discovery-request-timeout").to_std(),
            keepalive_time: settings.duration("discovery-keepalive-time").to_std(),
            keepalive_timeout: settings.duration("discovery-keepalive-timeout").to_std(),
            credentials: credentials(settings)?,
            tls: discovery_tls(settings)?,
        })));
    }
    if !url.is_empty() {
        return Ok(Discovery::V2 { url: url.to_owned() });
    }
    if domain.is_empty() {
        return Ok(Discovery::Static);
    }
    let suffix = match settings.text("discovery-srv-name") {
        "" => String::new(),
        name => format!("-{name}"),
    };
    Ok(Discovery::Srv { domain: domain.to_owned(), suffix })
}

/// Reads the credentials for the discovery service. They are given either as
/// `--discovery-user=user:password`, or as `--discovery-user` and `--discovery-password`.
fn credentials(settings: &Settings) -> Result<Option<Credentials>, String> {
    let user_flag = settings.text("discovery-user");
    let password_flag = settings.text("discovery-password");
    let (user, password) = match user_flag.split_once(':') {
        Some((user, password)) if password_flag.is_empty() => (user, password),
        _ => (user_flag, password_flag),
    };
    match (user, password) {
        ("", _) => Ok(None),
        (_, "") => Err("--discovery-user without a password: give user:password, or \
                        --discovery-password"
            .to_owned()),
        (user, password) => Ok(Some(Credentials::new(user, password))),
    }
}

/// Returns the TLS options for connections to the discovery service, or `None` if TLS is not used.
fn discovery_tls(settings: &Settings) -> Result<Option<TlsOptions>, String> {
    let options = TlsOptions {
        client: tls::key_pair(settings, "discovery-cert", "discovery-key")?,
        trusted_ca: tls::path(settings, "discovery-cacert"),
        skip_server_verification: settings.bool("discovery-insecure-skip-tls-verify"),
        ..TlsOptions::default()
    };
    let mut endpoints = settings.list("discovery-endpoints").iter();
    // As in etcd, TLS is enabled by any TLS flag, by turning off the insecure transport, or by an
    // `https` endpoint.
    let is_used = options != TlsOptions::default()
        || !settings.bool("discovery-insecure-transport")
        || endpoints.any(|endpoint| endpoint.trim().starts_with("https://"));
    Ok(is_used.then_some(options))
}

/// Returns the discovery method, and the initial members that are known before discovery runs.
fn bootstrap(settings: &Settings) -> Result<(Discovery, InitialCluster), String> {
    let discovery = discovery(settings)?;
    let members = match discovery {
        Discovery::V2 { .. } | Discovery::V3(_) => {
            let urls = settings.urls("initial-advertise-peer-urls");
            InitialCluster::single(settings.text("name"), urls)
        }
        Discovery::Srv { .. } => InitialCluster::default(),
        Discovery::Static => InitialCluster::parse(settings.text("initial-cluster"))?,
    };
    Ok((discovery, members))
}

fn max_learners(settings: &Settings) -> Result<u32, String> {
    const NAME: &str = "max-learners";
    let given = settings.int(NAME);
    if given < 0 {
        return Err(format!("--{NAME} must not be negative (set to {given})"));
    }
    Ok(u32::try_from(given).unwrap_or(u32::MAX))
}

/// Derives the values of settings that still have their defaults:
/// - If the member listens on `0.0.0.0`, it advertises the host's default address.
/// - The initial cluster is built from `--name` and the advertised peer URLs.
fn fill_derived_defaults(
    settings: &mut Settings,
    system: &System<'_>,
    notices: &mut Vec<Notice>,
) -> Result<(), String> {
    let url_flags = [
        ("listen-peer-urls", "initial-advertise-peer-urls"),
        ("listen-client-urls", "advertise-client-urls"),
    ];
    for (listen, advertise) in url_flags {
        if !wants_default_host(settings, listen, advertise) {
            continue;
        }
        match (system.default_host)() {
            Ok(host) => {
                let url = settings.urls(listen)[0].with_host(&host.to_string())?;
                settings.replace(advertise, Value::Urls(vec![url]));
                let notice = Notice::info("detected default host for advertise");
                notices.push(notice.with("host", host.to_string()));
            }
            Err(e) => {
                let notice = Notice::info("failed to detect default host");
                notices.push(notice.with("error", e.to_string()));
            }
        }
    }
    // The default of `--initial-cluster` fits only a member that is named `default`.
    let default_cluster = table::find("initial-cluster").map_or("", |flag| flag.default);
    let name = settings.text("name");
    if name != "default" && settings.text("initial-cluster") == default_cluster {
        let name = if name.is_empty() { "default" } else { name };
        let peer_urls = settings.urls("initial-advertise-peer-urls");
        let entries: Vec<String> = peer_urls.iter().map(|url| format!("{name}={url}")).collect();
        settings.replace("initial-cluster", Value::Text(entries.join(",")));
    }
    Ok(())
}

/// Whether the member listens on `0.0.0.0` and still advertises the default URL. `listen` and
/// `advertise` are the names of the two URL flags.
fn wants_default_host(settings: &Settings, listen: &str, advertise: &str) -> bool {
    let listens_everywhere =
        settings.urls(listen).first().is_some_and(|url| url.host() == "0.0.0.0");
    let default = table::find(advertise).map_or("", |flag| flag.default);
    let advertised = settings.urls(advertise);
    listens_everywhere && advertised.len() == 1 && advertised[0].as_str() == default
}

fn data_dir(settings: &Settings) -> PathBuf {
    match settings.text("data-dir") {
        "" => fields::default_data_dir(settings.text("name")),
        dir => dir.into(),
    }
}

pub(super) fn wal_dir(settings: &Settings) -> PathBuf {
    dedicated_wal_dir(settings).unwrap_or_else(|| data_dir(settings).join("member/wal"))
}

/// Whether the directory contains a WAL file, written by castd or by etcd. An unreadable
/// directory counts as empty here. A later step of the startup reports that error.
pub(crate) fn has_wal(dir: &Path) -> bool {
    let Ok(entries) = dir.read_dir() else { return false };
    let mut files = entries.flatten();
    files.any(|file| file.path().extension().is_some_and(|extension| extension == "wal"))
}

fn max_request_bytes(settings: &Settings, notices: &mut Vec<Notice>) -> u64 {
    let bytes = settings.uint("max-request-bytes");
    if bytes > RECOMMENDED_REQUEST_BYTES {
        let notice = Notice::warn("exceeded recommended request limit");
        notices.push(
            notice
                .with("max-request-bytes", bytes)
                .with("recommended-request-bytes", RECOMMENDED_REQUEST_BYTES),
        );
    }
    bytes
}

fn metrics(settings: &Settings, notices: &mut Vec<Notice>) -> MetricsDetail {
    match settings.text("metrics") {
        "extensive" => MetricsDetail::Extensive,
        "basic" => MetricsDetail::Basic,
        other => {
            let notice = Notice::warn("unknown level of --metrics; basic is used");
            notices.push(notice.with("metrics", other));
            MetricsDetail::Basic
        }
    }
}

/// Replaces negative durations and a negative `--compaction-batch-limit` by 0, with a warning.
/// These values make no sense, but they are not rejected, because etcd accepts them.
fn replace_negative_values(settings: &mut Settings, notices: &mut Vec<Notice>) {
    for flag in table::all().filter(|flag| flag.support == Support::Works) {
        let zero = match settings.get(flag.name).value {
            Value::Duration(GoDuration(nanos)) if nanos < 0 => Value::Duration(GoDuration(0)),
            Value::Int(number) if number < 0 && flag.name == "compaction-batch-limit" => {
                Value::Int(0)
            }
            _ => continue,
        };
        settings.replace(flag.name, zero);
        notices.push(Notice::warn("negative value is read as 0").with("flag-name", flag.name));
    }
}
