//! etcd's rules for validating a configuration. They run in the same order as in etcd, and their
//! error messages match etcd's.
//!
//! Receives: settings. Sends: the first error. Never: changes a value.

use castd_common::go::{GoDuration, parse_duration, parse_int, quote};
use castd_common::logging::{Format, Level, LogConfig, LogRotation, Notice, Output};

use super::model::{AutoCompaction, Listen};
use super::settings::Settings;
use super::url::{self, Url};
use super::{assemble, gates};
use std::path::PathBuf;
use std::time::Duration;

const MAX_ELECTION_MS: u64 = 50_000;

/// The error message when `--listen-client-urls` is set without `--advertise-client-urls`.
pub(crate) const ADVERTISE_UNSET: &str =
    "--advertise-client-urls is required when --listen-client-urls is set explicitly";

/// Runs all of etcd's validation rules that need neither disk nor network access. `has_data` tells
/// whether the member already has a WAL.
pub(crate) fn check(
    settings: &Settings,
    has_data: bool,
    notices: &mut Vec<Notice>,
) -> Result<(), String> {
    check_urls(settings, notices)?;
    if !has_data {
        check_bootstrap_flags(settings)?;
    }
    check_timing(settings.uint("heartbeat-interval"), settings.uint("election-timeout"))?;
    if settings.urls("advertise-client-urls").is_empty() {
        return Err(ADVERTISE_UNSET.to_owned());
    }
    match settings.text("auto-compaction-mode") {
        "periodic" | "revision" | "" => {}
        other => return Err(format!("unknown auto-compaction-mode {}", quote(other))),
    }
    check_gates(settings)?;
    check_hash_interval(settings.duration("compact-hash-check-time"))?;
    let name = settings.text("name");
    if name == "default" {
        let text = "it isn't recommended to use default name, please set a value for --name. \
                    Note that etcd might run into issue when multiple members have the same \
                    default name";
        notices.push(Notice::warn(text).with("name", name));
    }
    check_tls_versions(settings)
}

/// Rejects the feature gate `LeaseCheckpointPersist` unless `LeaseCheckpoint` is also enabled.
fn check_gates(settings: &Settings) -> Result<(), String> {
    let values = gates::parse(settings.text("feature-gates"))?;
    let gate = gates::LEASE_CHECKPOINT_PERSIST;
    let needed = gates::LEASE_CHECKPOINT;
    if values[gate] && !values[needed] {
        return Err(format!(
            "enabling feature gate {gate} requires enabling feature gate {needed}"
        ));
    }
    Ok(())
}

pub(super) fn check_hash_interval(interval: GoDuration) -> Result<(), String> {
    if interval <= GoDuration(0) {
        return Err(format!("--compact-hash-check-time must be >0 (set to {interval})"));
    }
    Ok(())
}

fn check_urls(settings: &Settings, notices: &mut Vec<Notice>) -> Result<(), String> {
    check_listen_urls(&assemble::listen(settings))?;
    if settings.urls("listen-client-http-urls").is_empty() {
        let text = "Running http and grpc server on single port. This is not recommended for \
                    production.";
        notices.push(Notice::warn(text));
    }
    let peers = settings.urls("initial-advertise-peer-urls");
    check_advertised_urls(peers, settings.urls("advertise-client-urls"))
}

/// Checks that the URLs can be bound.
pub(super) fn check_listen_urls(listen: &Listen) -> Result<(), String> {
    url::check_bind(&listen.peer_urls)?;
    url::check_bind(&listen.client_urls)?;
    url::check_bind(&listen.client_http_urls)?;
    url::check_bind(&listen.metrics_urls)
}

/// Checks that the URLs have a host.
pub(super) fn check_advertised_urls(peers: &[Url], clients: &[Url]) -> Result<(), String> {
    url::check_host(peers).map_err(|e| {
        let shown = quote(&url::join(peers));
        format!("--initial-advertise-peer-urls {shown} must be \"host:port\" ({e})")
    })?;
    url::check_host(clients).map_err(|e| {
        let shown = quote(&url::join(clients));
        format!(
            "--advertise-client-urls {shown} must be in the format \"host:port\", \
             \"unix:/path/to/socket\" or \"unixs:/path/to/socket\" ({e})"
        )
    })
}

/// Checks that at most one way of finding the initial members is configured, and that the flags of
/// v3 discovery are complete.
fn check_bootstrap_flags(settings: &Settings) -> Result<(), String> {
    let endpoints = settings.list("discovery-endpoints");
    let sources = [
        !settings.text("initial-cluster").is_empty(),
        !settings.text("discovery-srv").is_empty(),
        !settings.text("discovery").is_empty(),
        !endpoints.is_empty(),
    ];
    let sources_in_use = sources.iter().filter(|is_set| **is_set).count();
    if sources_in_use > 1 {
        let text = "multiple discovery or bootstrap flags are set. Choose one of \
                    \"initial-cluster\", \"discovery-endpoints\" or \"discovery-srv\"";
        return Err(text.to_owned());
    }
    check_discovery_service(settings.text("discovery-token"), endpoints)
}

pub(super) fn check_discovery_service(token: &str, endpoints: &[String]) -> Result<(), String> {
    let has_token = !token.is_empty();
    let has_endpoints = !endpoints.is_empty();
    if has_token != has_endpoints {
        return Err("both --discovery-token and --discovery-endpoints must be set".to_owned());
    }
    if endpoints.iter().any(|endpoint| endpoint.trim().is_empty()) {
        return Err("--discovery-endpoints must not contain empty endpoints".to_owned());
    }
    Ok(())
}

pub(super) fn check_timing(heartbeat_ms: u64, election_ms: u64) -> Result<(), String> {
    if heartbeat_ms == 0 {
        return Err(format!("--heartbeat-interval must be >0 (set to {heartbeat_ms}ms)"));
    }
    if election_ms == 0 {
        return Err(format!("--election-timeout must be >0 (set to {election_ms}ms)"));
    }
    if heartbeat_ms.saturating_mul(5) > election_ms {
        return Err(format!(
            "--election-timeout[{election_ms}ms] should be at least as 5 times as \
             --heartbeat-interval[{heartbeat_ms}ms]"
        ));
    }
    if election_ms > MAX_ELECTION_MS {
        return Err(format!(
            "--election-timeout[{election_ms}ms] is too long, and should be set less than \
             {MAX_ELECTION_MS}ms"
        ));
    }
    Ok(())
}

fn check_tls_versions(settings: &Settings) -> Result<(), String> {
    // Maps a version to a number that can be compared. A version that is not set ranks lowest.
    const UNSET: u8 = 0;
    const TLS_1_2: u8 = 12;
    const TLS_1_3: u8 = 13;
    let rank = |name: &str| match settings.text(name) {
        "" => Ok(UNSET),
        "TLS1.2" => Ok(TLS_1_2),
        "TLS1.3" => Ok(TLS_1_3),
        other => {
            let shown = quote(other);
            Err(format!("unexpected TLS version {shown} (must be one of: TLS1.2, TLS1.3)"))
        }
    };
    let min = rank("tls-min-version")?;
    let max = rank("tls-max-version")?;
    if max != UNSET && min > max {
        return Err(format!(
            "min version ({}) is greater than max version ({})",
            settings.text("tls-min-version"),
            settings.text("tls-max-version")
        ));
    }
    if min == TLS_1_3 && !settings.list("cipher-suites").is_empty() {
        let text = "cipher suites cannot be configured when only TLS1.3 is enabled";
        return Err(text.to_owned());
    }
    Ok(())
}

/// Builds and validates the logger's configuration.
pub(crate) fn logging(settings: &Settings) -> Result<LogConfig, String> {
    match settings.text("logger") {
        "zap" | "capnslog" => {}
        other => return Err(format!("unknown logger option {}", quote(other))),
    }
    let names = match settings.list("log-outputs") {
        // An empty list means the single output `default`.
        [] => &["default".to_owned()][..],
        names => names,
    };
    if names.len() > 1 && names.iter().any(|name| name == "default") {
        return Err(format!("multi logoutput for {} is not supported yet", quote("default")));
    }
    let rotation = log_rotation(settings, names)?;
    let mut outputs = Vec::new();
    for name in names {
        outputs.push(output(name)?);
    }
    outputs.sort();
    outputs.dedup();
    // `/dev/null` among the outputs turns off the whole log.
    if names.iter().any(|name| name == "/dev/null") {
        outputs.clear();
    }
    let format = match settings.text("log-format") {
        "json" | "" => Format::Json,
        "console" => Format::Console,
        other => {
            return Err(format!("unknown log format: {other}, supported values json, console"));
        }
    };
    let level = Level::parse(settings.text("log-level"))?;
    Ok(LogConfig { level, format, outputs, rotation })
}

/// Returns the settings for log rotation, or `None` if rotation is disabled.
///
/// # Errors
/// When the JSON settings are invalid, when `outputs` has several files, or when the only output is
/// not a file.
fn log_rotation(settings: &Settings, outputs: &[String]) -> Result<Option<LogRotation>, String> {
    if !settings.bool("enable-log-rotation") {
        return Ok(None);
    }
    let is_file = |name: &&String| !matches!(name.as_str(), "default" | "stderr" | "stdout");
    let file_count = outputs.iter().filter(is_file).count();
    let is_only_output_a_stream = file_count == 0 && outputs.len() == 1;
    if file_count > 1 || is_only_output_a_stream {
        let text = "--log-outputs requires a single file path when --log-rotate-config-json is \
                    defined";
        return Err(text.to_owned());
    }
    LogRotation::parse(settings.text("log-rotation-config-json")).map(Some)
}

/// Parses one entry of `--log-outputs`.
fn output(name: &str) -> Result<Output, String> {
    match name {
        "default" | "stderr" => Ok(Output::Stderr),
        "stdout" => Ok(Output::Stdout),
        "systemd/journal" => Ok(Output::Journal),
        _ => match name.split_once("://") {
            None => Ok(Output::File(PathBuf::from(name))),
            Some(("file", path)) => Ok(Output::File(PathBuf::from(path))),
            Some((scheme, _)) => Err(format!(
                "couldn't open sink {}: no sink found for scheme {}",
                quote(name),
                quote(scheme)
            )),
        },
    }
}

/// Parses `--auto-compaction-mode` and `--auto-compaction-retention`.
///
/// A plain number means hours in periodic mode, and revisions in revision mode. Any other retention
/// is parsed as a Go duration.
pub(crate) fn auto_compaction(
    settings: &Settings,
    notices: &mut Vec<Notice>,
) -> Result<AutoCompaction, String> {
    let text = match settings.text("auto-compaction-retention") {
        "" => "0",
        text => text,
    };
    let mut warn = |message| notices.push(Notice::warn(message).with("retention", text));
    let mode = settings.text("auto-compaction-mode");
    if mode.is_empty() {
        warn("auto compaction is off, because its mode is empty");
        return Ok(AutoCompaction::Off);
    }
    let is_periodic = mode == "periodic";
    let is_plain_number = text.trim_start_matches('+').bytes().all(|b| b.is_ascii_digit());
    let count = if is_plain_number { parse_decimal(text) } else { None };
    if let Some(count) = count {
        return Ok(match count {
            0 => AutoCompaction::Off,
            hours if is_periodic => {
                AutoCompaction::Periodic(Duration::from_secs(hours.saturating_mul(3600)))
            }
            revisions => AutoCompaction::Revision(revisions),
        });
    }
    let retention =
        parse_duration(text).map_err(|e| format!("error parsing CompactionRetention: {e}"))?;
    let GoDuration(retention_ns) = retention;
    match u64::try_from(retention_ns) {
        Err(_) => {
            warn("auto compaction is off, because its retention is negative");
            Ok(AutoCompaction::Off)
        }
        Ok(0) => Ok(AutoCompaction::Off),
        Ok(nanos) if is_periodic => Ok(AutoCompaction::Periodic(Duration::from_nanos(nanos))),
        Ok(nanos) => {
            // In revision mode, etcd reads a duration's nanoseconds as a number of revisions.
            warn("auto compaction keeps one revision for each nanosecond of its retention");
            Ok(AutoCompaction::Revision(nanos))
        }
    }
}

/// Parses a decimal number like Go's `Atoi`, which accepts leading zeros.
fn parse_decimal(text: &str) -> Option<u64> {
    // Remove leading zeros, because `parse_int` would read them as the prefix of an octal number.
    let digits = text.strip_prefix('+').unwrap_or(text).trim_start_matches('0');
    if digits.is_empty() {
        // Nothing is left. If the text consisted of zeros, the number is 0. If it had no digits, it
        // is invalid.
        return text.ends_with('0').then_some(0);
    }
    parse_int(digits).ok().and_then(|number| u64::try_from(number).ok())
}
