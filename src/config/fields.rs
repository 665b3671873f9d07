//! The rules for the fields of a [`Config`]. They apply after the flags are read, and again at the
//! start of an embedded member, because its program may have changed any field.

use std::path::PathBuf;
use std::time::Duration;

use castd_common::go::GoDuration;
use castd_common::logging::Notice;

use super::model::{AutoCompaction, Config, Discovery, TokenKind};
use super::settings::Settings;
use super::value::Kind;
use super::{assemble, checks, tls};

const CORES_MAX: usize = 1024;
/// The queues and caches do not fit into less memory.
const MEMORY_BYTES_MIN: u64 = 64 << 20;
const DEFAULT_QUOTA_BYTES: u64 = 2 << 30;
const DEFAULT_BATCH_LIMIT: u64 = 1000;
const DEFAULT_SIMPLE_TTL: Duration = Duration::from_secs(300);
/// The minimum of `--watch-progress-notify-interval`, as in etcd.
const PROGRESS_INTERVAL_MIN: Duration = Duration::from_millis(100);
/// The minimum of `--raft-read-timeout` and `--raft-write-timeout`, as in etcd.
const RAFT_TIMEOUT_MIN: Duration = Duration::from_secs(5);
/// The longest duration that a flag can have. A longer one could overflow the clock.
const DURATION_MAX: Duration = Duration::from_nanos(i64::MAX.unsigned_abs());

impl Config {
    /// Fills in defaults, clamps values to their limits, and checks the result. If `has_data` is set,
    /// the member does not bootstrap, so its discovery settings are not checked.
    pub(crate) fn validate(&mut self, has_data: bool) -> Result<(), String> {
        self.fill_defaults();
        self.raise_to_minimums();
        self.lower_to_maximums();
        self.sort_urls();
        tls::prefer_given_certificates(&mut self.tls, &mut self.notices);
        tls::trust_generated_peers(&mut self.tls, &mut self.notices);
        self.check(has_data)
    }

    /// The audit log's size is divided among this many files, each of at least 1 MiB.
    pub(crate) const AUDIT_LOG_FILES: u64 = 5;

    /// As in etcd, a zero or an empty path stands for the default.
    fn fill_defaults(&mut self) {
        let defaults = Settings::defaults();
        let fill = |duration: &mut Duration, flag: &str| {
            if duration.is_zero() {
                *duration = defaults.duration(flag).to_std();
            }
        };
        fill(&mut self.warning_unary_request_duration, "warning-unary-request-duration");
        fill(&mut self.compaction_sleep_interval, "compaction-sleep-interval");
        fill(&mut self.watch_progress_notify_interval, "watch-progress-notify-interval");
        if let Discovery::V3(service) = &mut self.discovery {
            fill(&mut service.dial_timeout, "discovery-dial-timeout");
            fill(&mut service.request_timeout, "discovery-request-timeout");
            fill(&mut service.keepalive_time, "discovery-keepalive-time");
            fill(&mut service.keepalive_timeout, "discovery-keepalive-timeout");
        }
        if self.auth.simple_token_ttl.is_zero() {
            self.auth.simple_token_ttl = DEFAULT_SIMPLE_TTL;
        }
        if self.snapshot_count == 0 {
            self.snapshot_count = defaults.uint("snapshot-count");
        }
        if self.compaction_batch_limit == 0 {
            self.compaction_batch_limit = DEFAULT_BATCH_LIMIT;
        }
        if self.quota_backend_bytes == Some(0) {
            self.quota_backend_bytes = Some(DEFAULT_QUOTA_BYTES);
        }
        if let AutoCompaction::Periodic(Duration::ZERO) | AutoCompaction::Revision(0) =
            self.auto_compaction
        {
            self.auto_compaction = AutoCompaction::Off;
        }
        self.cores.take_if(|cores| *cores == 0);
        self.memory_budget.take_if(|bytes| *bytes == 0);
        self.auto_defrag_threshold_bytes.take_if(|bytes| *bytes == 0);
        self.dedicated_wal_dir.take_if(|dir| dir.as_os_str().is_empty());
        if self.data_dir.as_os_str().is_empty() {
            self.data_dir = default_data_dir(&self.name);
            let notice = Notice::warn("'data-dir' was empty; using default");
            self.notices.push(notice.with("data-dir", self.data_dir.to_string_lossy()));
        }
    }

    fn raise_to_minimums(&mut self) {
        for (timeout, flag) in [
            (&mut self.raft_read_timeout, "raft-read-timeout"),
            (&mut self.raft_write_timeout, "raft-write-timeout"),
        ] {
            if *timeout < RAFT_TIMEOUT_MIN {
                *timeout = RAFT_TIMEOUT_MIN;
                let text = format!("{flag} increased to minimum value: {RAFT_TIMEOUT_MIN:?}");
                self.notices.push(Notice::info(text));
            }
        }
        if self.watch_progress_notify_interval < PROGRESS_INTERVAL_MIN {
            self.watch_progress_notify_interval = PROGRESS_INTERVAL_MIN;
            let notice = Notice::warn("adjusting watch progress notify interval to minimum period");
            let minimum = format!("{PROGRESS_INTERVAL_MIN:?}");
            self.notices.push(notice.with("min-watch-progress-notify-interval", minimum));
        }
    }

    /// A program may mean "never" by `Duration::MAX`. The largest value of the flag has that effect.
    fn lower_to_maximums(&mut self) {
        let mut durations = vec![
            &mut self.keepalive.min_time,
            &mut self.keepalive.interval,
            &mut self.keepalive.timeout,
            &mut self.raft_read_timeout,
            &mut self.raft_write_timeout,
            &mut self.corrupt_check_time,
            &mut self.downgrade_check_time,
            &mut self.warning_apply_duration,
            &mut self.warning_unary_request_duration,
            &mut self.compaction_sleep_interval,
            &mut self.watch_progress_notify_interval,
            &mut self.auth.simple_token_ttl,
        ];
        durations.extend(&mut self.compact_hash_check_time);
        if let TokenKind::Jwt(options) = &mut self.auth.tokens {
            durations.push(&mut options.ttl);
        }
        if let Discovery::V3(service) = &mut self.discovery {
            durations.extend([&mut service.dial_timeout, &mut service.request_timeout]);
            durations.extend([&mut service.keepalive_time, &mut service.keepalive_timeout]);
        }
        for duration in durations {
            *duration = DURATION_MAX.min(*duration);
        }
        if let Some(bytes) = &mut self.quota_backend_bytes {
            *bytes = i64::MAX.unsigned_abs().min(*bytes);
        }
    }

    fn sort_urls(&mut self) {
        for urls in [
            &mut self.listen.peer_urls,
            &mut self.listen.client_urls,
            &mut self.listen.client_http_urls,
            &mut self.listen.metrics_urls,
            &mut self.advertise_peer_urls,
            &mut self.advertise_client_urls,
        ] {
            urls.sort();
            urls.dedup();
        }
    }

    fn check(&self, has_data: bool) -> Result<(), String> {
        if self.audit_log_max_mib < Self::AUDIT_LOG_FILES {
            return Err(format!(
                "--audit-log-max-megabytes must be at least {}",
                Self::AUDIT_LOG_FILES
            ));
        }
        checks::check_listen_urls(&self.listen)?;
        checks::check_advertised_urls(&self.advertise_peer_urls, &self.advertise_client_urls)?;
        checks::check_timing(self.heartbeat_ms, self.election_ms)?;
        if self.advertise_client_urls.is_empty() && !self.listen.client_urls.is_empty() {
            return Err(checks::ADVERTISE_UNSET.to_owned());
        }
        if self.compact_hash_check_time == Some(Duration::ZERO) {
            checks::check_hash_interval(GoDuration(0))?;
        }
        if let Some(cores) = self.cores.filter(|cores| *cores > CORES_MAX) {
            return Err(format!("--cores[{cores}] should be at most {CORES_MAX}"));
        }
        if self.memory_limit_bytes.is_some_and(|bytes| bytes < MEMORY_BYTES_MIN) {
            return Err(format!("memory_limit_bytes must be at least {MEMORY_BYTES_MIN}, or None"));
        }
        if let Some(traces) = &self.traces {
            assemble::samples_per_million(traces.samples_per_million.into())?;
        }
        for origin in &self.cors_origins {
            Kind::Origins.parse(origin).map_err(|error| format!("--cors: {error}"))?;
        }
        if let Discovery::V3(service) = &self.discovery
            && !has_data
        {
            checks::check_discovery_service(&service.token, &service.endpoints)?;
        }
        tls::check(&self.tls, &self.listen)
    }
}

pub(super) fn default_data_dir(name: &str) -> PathBuf {
    format!("{name}.etcd").into()
}
