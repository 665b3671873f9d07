//! What a member has left of its certificates, disk, memory, connections and quota, and the findings about it.

use std::collections::BTreeMap;

use castd_common::expiry::{expiry_notice, unix_now};
use castd_common::metrics::Metrics;
use serde::Serialize;

use super::tables::{bytes, percent};

/// A disk is almost full with less than this share free, but the bytes are kept within these limits, and
/// below half of the disk.
const DISK_SHARE_MIN: f64 = 0.1;
const DISK_BYTES_MIN: (f64, f64) = ((128 << 20) as f64, (2_u64 << 30) as f64);
const INODES_MIN: f64 = 1000.0;
/// Memory runs out below this share of the limit, if that is less than this many bytes.
const MEMORY_SHARE_MIN: f64 = 0.15;
const MEMORY_BYTES_ENOUGH: f64 = (1 << 30) as f64;
const KEY_MEMORY_SHARE_MAX: f64 = 0.8;
/// History is named if it fills the quota within this time.
const HISTORY_SECONDS_MIN: f64 = 7.0 * 24.0 * 3600.0;

/// Fields of a member in `-w json`. etcd reports none of them.
#[derive(Default, Serialize)]
pub(super) struct Reserves {
    /// By file, in seconds since 1970.
    certificate_expiries: BTreeMap<String, f64>,
    /// Of the disks of the `store` and of the `log`, as are the next two fields.
    disk_free_bytes: BTreeMap<String, f64>,
    disk_size_bytes: BTreeMap<String, f64>,
    disk_free_inodes: BTreeMap<String, f64>,
    memory_limit_bytes: Option<f64>,
    memory_available_bytes: Option<f64>,
    key_memory_bytes: Option<f64>,
    key_memory_max_bytes: Option<f64>,
    client_connections: Option<f64>,
    client_connections_max: Option<f64>,
    /// Empty unless over 80 % of the connections are in use.
    connections_of_top_host: BTreeMap<String, f64>,
    /// `None` unless that is within a week.
    pub(super) history_fills_quota_seconds: Option<f64>,
}

impl Reserves {
    pub(super) fn new(metrics: &Metrics) -> Self {
        let to_quota = metrics.get("castd_history_fills_quota_seconds");
        let mut connections_of_top_host =
            metrics.by_label("castd_client_connections_of_top_host", "host");
        connections_of_top_host.remove("");
        Self {
            client_connections: metrics.get("castd_client_connections"),
            client_connections_max: metrics.get("castd_client_connections_max"),
            connections_of_top_host,
            certificate_expiries: metrics
                .by_label("castd_tls_certificate_expiry_timestamp_seconds", "file"),
            disk_free_bytes: metrics.by_label("castd_disk_free_bytes", "disk"),
            disk_size_bytes: metrics.by_label("castd_disk_size_bytes", "disk"),
            disk_free_inodes: metrics.by_label("castd_disk_free_inodes", "disk"),
            memory_limit_bytes: metrics.get("castd_memory_limit_bytes"),
            memory_available_bytes: metrics.get("castd_memory_available_bytes"),
            key_memory_bytes: metrics.get("castd_key_memory_bytes"),
            key_memory_max_bytes: metrics.get("castd_key_memory_max_bytes"),
            history_fills_quota_seconds: to_quota.filter(|seconds| *seconds < HISTORY_SECONDS_MIN),
        }
    }

    /// All findings but the one about history, which the members share.
    pub(super) fn findings(&self) -> impl Iterator<Item = String> {
        let certificates = self.certificate_expiries.iter();
        certificates.filter_map(|(file, end)| expiry_notice(file, *end as i64, unix_now())).chain(
            [
                self.full_disk(),
                self.few_inodes(),
                self.low_memory(),
                self.many_keys(),
                self.many_connections(),
            ]
            .into_iter()
            .flatten(),
        )
    }

    fn full_disk(&self) -> Option<String> {
        let disks = self.disk_free_bytes.iter().filter_map(|(name, free)| {
            let size = *self.disk_size_bytes.get(name)?;
            let least = (DISK_SHARE_MIN * size).clamp(DISK_BYTES_MIN.0, DISK_BYTES_MIN.1);
            (*free < least.min(size / 2.0)).then_some((*free as u64, size as u64, name.as_str()))
        });
        let disks: Vec<(u64, u64, &str)> = disks.collect();
        let (free, size, _) = disks.iter().min()?;
        let names: Vec<&str> = disks.iter().map(|(.., name)| *name).collect();
        let names = names.join(" and the ");
        let free = bytes(*free);
        let size = bytes(*size);
        Some(format!("the disk of the {names} is almost full: {free} of {size} are left"))
    }

    fn few_inodes(&self) -> Option<String> {
        let (name, left) = self.disk_free_inodes.iter().find(|(_, left)| **left < INODES_MIN)?;
        Some(format!("the disk of the {name} is almost full: {left} inodes are left"))
    }

    fn low_memory(&self) -> Option<String> {
        let (left, limit) = self.memory_available_bytes.zip(self.memory_limit_bytes)?;
        (left < (MEMORY_SHARE_MIN * limit).min(MEMORY_BYTES_ENOUGH)).then(|| {
            format!("memory runs out: {} of {} are left", bytes(left as u64), bytes(limit as u64))
        })
    }

    fn many_keys(&self) -> Option<String> {
        let (used, max) = self.key_memory_bytes.zip(self.key_memory_max_bytes)?;
        (used > KEY_MEMORY_SHARE_MAX * max).then(|| {
            if used > max {
                return "keys and their history fill the memory for keys: puts are refused".to_owned();
            }
            let share = percent(used / max);
            let left = bytes((max - used) as u64);
            format!(
                "keys and their history take {share} of the memory for keys: {left} are left until puts are refused"
            )
        })
    }

    fn many_connections(&self) -> Option<String> {
        let (open, max) = self.client_connections.zip(self.client_connections_max)?;
        let (host, held) = self.connections_of_top_host.first_key_value()?;
        Some(format!("{open} of at most {max} client connections are open; {host} holds {held}"))
    }

    pub(super) fn growing_history(&self) -> Option<String> {
        let seconds = self.history_fills_quota_seconds?;
        let time = match seconds.ceil() as u64 {
            0 => "now".to_owned(),
            seconds @ 1..120 => format!("in {seconds} s"),
            seconds @ 120..7200 => format!("in {} minutes", seconds / 60),
            seconds @ 7200..172_800 => format!("in {} hours", seconds / 3600),
            seconds => format!("in {} days", seconds / 86_400),
        };
        Some(format!(
            "history grows and nothing compacts it in time: the quota is reached {time}; \
             set or lower --auto-compaction-retention"
        ))
    }
}
