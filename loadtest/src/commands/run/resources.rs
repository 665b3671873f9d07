//! The resources that a member reports, and how much of each a run may take.

use crate::client::Scrape;
use crate::load::driver::{Account, WriteBudget};

const MIB: f64 = (1 << 20) as f64;
/// The share of the quota, and of the memory for keys, that a run may fill. The rest is for other clients
/// and the clean-up.
const SHARE: f64 = 0.8;
const CONNECTIONS_SHARE: f64 = 0.9;
/// The descriptors that etcd keeps from its clients.
const RESERVED_DESCRIPTORS: f64 = 150.0;
/// Growth of a store for each byte written: pages may be half empty.
const STORE_FACTOR: f64 = 2.0;
/// This many single commands can start at once without filling the quota.
const SINGLE_COMMANDS_MAX: f64 = 16.0;
/// Growth of the used disk space for each byte written, including the WAL.
const DISK_FACTOR: f64 = 3.0;
const INODES_MIN: f64 = 100.0;
/// The memory of a new key of a run, with its lease and its deletion.
const KEY_BYTES: f64 = 500.0;
const KEY_BYTES_MIN: f64 = 100.0;

#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Resource {
    Quota,
    Disk,
    KeyMemory,
    Memory,
    Connections,
}

impl Resource {
    /// All resources but the quota, which the status reports.
    pub(super) const IN_METRICS: [Self; 4] =
        [Self::Disk, Self::KeyMemory, Self::Memory, Self::Connections];

    pub(super) fn name(self) -> &'static str {
        match self {
            Self::Quota => "quota",
            Self::Disk => "disk",
            Self::KeyMemory => "memory for keys",
            Self::Memory => "memory",
            Self::Connections => "connections",
        }
    }

    pub(super) fn account(self, budget: &WriteBudget) -> &Account {
        if self == Self::KeyMemory { &budget.changes } else { &budget.bytes }
    }

    /// The room that a job needs before its start, at the least. A room assumes the worst case for each
    /// write, and this function takes that margin back.
    pub(super) fn room_for_prefill(self, demand: &Demand, members: usize) -> f64 {
        let keys = demand.prefill_puts as f64;
        let bytes = keys * demand.put_bytes as f64;
        match self {
            Self::Quota => bytes / STORE_FACTOR + keys * demand.tombstone_bytes as f64,
            Self::Disk => bytes / DISK_FACTOR / members as f64,
            Self::KeyMemory => keys * KEY_BYTES_MIN / KEY_BYTES,
            Self::Memory | Self::Connections => 0.0,
        }
    }

    /// What may still be written, in the unit of its account. `None` if the metrics do not tell.
    pub(super) fn room(self, scrape: &Scrape, members: usize) -> Option<u64> {
        let all_if = |has_room: bool| if has_room { u64::MAX } else { 0 };
        match self {
            Self::Quota => None,
            // The members may share a disk.
            Self::Disk => {
                Some(disk_room(scrape, "store")?.min(disk_room(scrape, "log")?) / members as u64)
            }
            Self::KeyMemory => {
                let max = scrape.get("castd_key_memory_max_bytes")?;
                Some(((SHARE * max - scrape.get("castd_key_memory_bytes")?) / KEY_BYTES) as u64)
            }
            Self::Memory => Some(all_if(free_memory(scrape)? > 0)),
            Self::Connections => Some(all_if(free_connections(scrape)? > 0)),
        }
    }
}

/// The buffers of a watch stream. They fill when the stream lags, whatever the size of its events.
const WATCH_STREAM_BYTES: u64 = 112 << 10;
/// A stream is assumed to lag by at most this many seconds before the guard stops the run.
const LAG_S: f64 = 5.0;

/// What a job needs at all endpoints together.
#[derive(Debug, Clone, Copy)]
pub(super) struct Demand {
    pub(super) connections: u64,
    pub(super) clients: u64,
    pub(super) watch_streams: u64,
    /// The puts in a second. `None` if they have no limit, or if streams stop reading.
    pub(super) event_rate: Option<f64>,
    pub(super) value_bytes: u64,
    pub(super) watchers: u64,
    /// The puts before the start, and the mean size that each adds to the store.
    pub(super) prefill_puts: u64,
    pub(super) put_bytes: u64,
    /// The most keys that the clean-up deletes, and the room that each deletion takes.
    pub(super) keys: u64,
    pub(super) tombstone_bytes: u64,
}

impl Demand {
    pub(super) fn memory_bytes(&self) -> u64 {
        let call_bytes = 8000 + 4 * self.value_bytes.min(8000);
        let event_bytes = (self.value_bytes + 100) as f64 * self.watchers as f64
            / self.watch_streams.max(1) as f64;
        let lag_bytes =
            self.event_rate.map_or(u64::MAX, |rate| (rate * LAG_S * event_bytes) as u64);
        let stream_bytes = call_bytes.saturating_add(lag_bytes).min(WATCH_STREAM_BYTES);
        let parts = [
            (self.connections, 35_000),
            (self.clients, call_bytes),
            (self.watch_streams, stream_bytes),
            (self.watchers, 200),
        ];
        parts
            .into_iter()
            .fold(0, |sum, (count, bytes)| sum.saturating_add(count.saturating_mul(bytes)))
    }
}

/// The memory that a run may take.
pub(super) fn free_memory(scrape: &Scrape) -> Option<u64> {
    let reserve = (scrape.get("castd_memory_limit_bytes")? / 10.0).min(256.0 * MIB);
    Some((scrape.get("castd_memory_available_bytes")? - reserve) as u64)
}

/// Bytes that may still be written below a quota.
pub(super) fn quota_room(quota_bytes: u64, size_bytes: i64) -> u64 {
    ((quota_bytes as f64 * SHARE - size_bytes as f64) / STORE_FACTOR) as u64
}

/// The bytes that a single command may write before the member's size shows them. `room_bytes` is the
/// [`quota_room`]. Single commands do not know of each other, so each takes a small part of what is free.
pub(super) fn burst_bytes(quota_bytes: u64, room_bytes: u64) -> u64 {
    let free_bytes = STORE_FACTOR * room_bytes as f64 + (1.0 - SHARE) * quota_bytes as f64;
    (free_bytes / SINGLE_COMMANDS_MAX) as u64
}

/// The client connections of a server. etcd reports only its descriptors.
#[derive(Debug, Clone, Copy)]
pub(super) struct Connections {
    pub(super) open: f64,
    pub(super) max: f64,
}

impl Connections {
    pub(super) fn of(scrape: &Scrape) -> Option<Self> {
        if let Some(max) = scrape.get("castd_client_connections_max") {
            return Some(Self { open: scrape.get("castd_client_connections")?, max });
        }
        let max = scrape.get("process_max_fds")? - RESERVED_DESCRIPTORS;
        Some(Self { open: scrape.get("process_open_fds")?, max })
    }
}

/// The further connections that a run may open.
pub(super) fn free_connections(scrape: &Scrape) -> Option<u64> {
    Connections::of(scrape).map(|Connections { open, max }| (CONNECTIONS_SHARE * max - open) as u64)
}

fn disk_room(scrape: &Scrape, disk: &str) -> Option<u64> {
    let get =
        |name: &str| scrape.metrics.by_label(&format!("castd_disk_{name}"), "disk").remove(disk);
    if get("free_inodes").is_some_and(|inodes| inodes < INODES_MIN) {
        return Some(0);
    }
    let reserve = 64.0 * MIB + (get("size_bytes")? / 20.0).min(1024.0 * MIB);
    // The next checkpoint may write these values.
    let unsaved = scrape.get("castd_values_memory_bytes").unwrap_or(0.0).min(128.0 * MIB);
    Some(((get("free_bytes")? - reserve - unsaved) / DISK_FACTOR) as u64)
}
