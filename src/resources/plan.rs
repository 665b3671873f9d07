//! Decides how a member divides its memory, cores and file descriptors. The result is a `Plan`.
//!
//! Memory is first reserved for keys, large requests and forwarded proposals, because exceeding one
//! of these budgets makes a client's request fail. The remaining memory is divided among the queues
//! and caches by weight. They have lower priority because a small queue or cache only slows clients
//! down.

use std::fmt;
use std::num::NonZero;

use castd_actors::actor_system::WatchThreads;
use castd_actors::messages::budgets::{Budgets, RaftBudgets};
use castd_storage::mvcc::KeyBudget;
use rustix::process::{Resource, getrlimit};

use super::descriptors::{self, TooFewDescriptors};
use crate::auth::LoginLimits;
use crate::config::Config;
use crate::memory::{MemoryMonitor, PoolSizes};
use crate::server::{ConnectionLimits, ServerOptions};

const MIB: u64 = 1 << 20;

/// The memory that an idle member uses.
const PROGRAM_BYTES: u64 = 10 * MIB;
/// The memory that each network, watch or peer thread adds.
const THREAD_BYTES: u64 = MIB / 4;

/// At most one network or watch thread is started for each `MEMORY_PER_THREAD` bytes of the memory
/// limit.
const MEMORY_PER_THREAD: u64 = 16 * MIB;
/// At most one network or watch thread is started for each `FILES_PER_THREAD` files that the
/// process may open.
const FILES_PER_THREAD: u64 = 128;

/// The `PeerTransport` actor gets its own thread if there are at least this many network threads. A
/// machine with that many network threads has at least 16 cores, so a core is free for the extra
/// thread. The thread relieves a leader's consensus thread of a third of its work, but has to be
/// woken for each batch of raft messages.
const PEER_THREAD_NETWORK_THREADS_MIN: usize = 8;

/// Maximum size of each of two thread pools: one for TLS handshakes, and one for password checks.
/// Both pools are busy only while clients connect.
const CONNECTING_THREADS_MAX: usize = 8;
/// One login may wait for its password check for each `MEMORY_PER_LOGIN` bytes of the memory limit.
const MEMORY_PER_LOGIN: u64 = 32 << 10;

/// The weight of the value cache. The memory that is not reserved is divided among the queues and
/// caches in proportion to the `*_WEIGHT` constants.
const CACHE_WEIGHT: u64 = 2;
const WATCH_WEIGHT: u64 = 3;
const LEARNERS_WEIGHT: u64 = 3;
const APPLYING_WEIGHT: u64 = 5;
const RESPONSES_WEIGHT: u64 = 8;
const UNSAVED_WEIGHT: u64 = 8;
const LOG_WEIGHT: u64 = 11;
const TOTAL_WEIGHT: u64 = CACHE_WEIGHT
    + WATCH_WEIGHT
    + LEARNERS_WEIGHT
    + APPLYING_WEIGHT
    + RESPONSES_WEIGHT
    + UNSAVED_WEIGHT
    + LOG_WEIGHT;

/// The queues and caches together get at least this much memory, even if the other budgets leave
/// less.
const SHARED_BYTES_MIN: u64 = 12 * MIB;

/// When a transaction of small puts is decoded, it takes this many times as much memory as its
/// encoded form.
const DECODED_FACTOR: u64 = 20;

/// Stands in for an unknown memory limit. It is so large that it restricts nothing.
const UNLIMITED_MEMORY_BYTES: u64 = 1 << 50;

/// The resources and settings from which a plan is derived.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Resources {
    /// The memory limit; `None` if it is unknown.
    pub(crate) memory_bytes: Option<u64>,
    pub(super) cores: usize,
    /// The limit on open files; `None` if there is no limit.
    pub(crate) open_files: Option<u64>,
    /// The size of the value cache, if it is set with `--memory-budget`.
    pub(super) cache_bytes: Option<u64>,
    pub(super) max_request_bytes: u64,
    pub(super) quota_bytes: Option<u64>,
}

impl Resources {
    /// Determines the resources of this process, as far as `config` lets the member use them.
    pub(crate) fn of_process(config: &Config, memory: &MemoryMonitor) -> Self {
        let own_cores = || std::thread::available_parallelism().map_or(1, NonZero::get);
        Self {
            memory_bytes: memory.limit_bytes().into_iter().chain(config.memory_limit_bytes).min(),
            cores: config.cores.unwrap_or_else(own_cores),
            open_files: getrlimit(Resource::Nofile).current,
            cache_bytes: config.memory_budget,
            max_request_bytes: config.max_request_bytes,
            quota_bytes: config.quota_backend_bytes,
        }
    }
}

/// A member's memory budgets and thread counts, derived from its [`Resources`].
#[derive(Clone, Copy, Debug)]
pub(crate) struct Plan {
    pub(crate) resources: Resources,
    /// Number of threads that serve connections. If it is 0, the consensus thread serves them.
    pub(crate) network_threads: usize,
    pub(crate) watch_threads: WatchThreads,
    /// Whether the `PeerTransport` actor, which talks to other members, has its own thread.
    pub(crate) has_peer_thread: bool,
    /// Number of threads for TLS handshakes with clients.
    pub(crate) handshake_threads: usize,
    pub(crate) logins: LoginLimits,
    pub(super) cache_bytes: u64,
    /// The memory that is usually left for the kernel's page cache, since few budgets are full.
    pub(super) page_cache_bytes: u64,
    pub(crate) actors: Budgets,
    /// Number of backups that may run at the same time.
    pub(crate) backups: usize,
    pub(super) pools: PoolSizes,
    /// The HTTP/2 flow control window of each client stream.
    pub(crate) stream_window_bytes: u32,
    /// Maximum number of block files that may be open at the same time. Block files hold the
    /// store's keys and values on disk.
    pub(super) block_files: usize,
    /// The number of network, watch and peer threads.
    own_threads: usize,
    program_bytes: u64,
}

impl Plan {
    /// Divides `resources` into thread counts and memory budgets.
    pub(crate) fn new(resources: Resources) -> Self {
        let (network_threads, watch_threads) =
            threads(&resources, resources.memory_bytes.unwrap_or(UNLIMITED_MEMORY_BYTES));
        Self::with_threads(resources, network_threads, watch_threads)
    }

    /// The plan of a running member whose memory limit has changed. Its threads stay.
    pub(super) fn with_memory(&self, memory_bytes: u64) -> Self {
        let resources = Resources { memory_bytes: Some(memory_bytes), ..self.resources };
        Self::with_threads(resources, self.network_threads, self.watch_threads)
    }

    fn with_threads(
        resources: Resources,
        network_threads: usize,
        watch_threads: WatchThreads,
    ) -> Self {
        let memory = resources.memory_bytes.unwrap_or(UNLIMITED_MEMORY_BYTES);
        let has_peer_thread = network_threads >= PEER_THREAD_NETWORK_THREADS_MIN;
        let own_threads = network_threads + watch_threads.own() + usize::from(has_peer_thread);
        let program_bytes = PROGRAM_BYTES + own_threads as u64 * THREAD_BYTES;

        // First, reserve the budgets that make requests fail when they are exceeded.
        let two_requests_bytes = resources.max_request_bytes.saturating_mul(2);
        let request_bytes = (memory / 8).min(256 * MIB).max(two_requests_bytes);
        let forwarded_bytes = (memory / 8).clamp(16 * MIB, 64 * MIB);
        // Earlier releases let keys use `old_keys_bytes`, and data that fitted then must still fit.
        // Deleting keys needs extra memory, so 5/3 of that amount is reserved.
        let old_keys_bytes = (memory.saturating_sub(64 * MIB) / 3).max(memory / 8);
        let keys_bytes = old_keys_bytes / 3 * 5;
        let configured_cache_bytes = resources.cache_bytes.unwrap_or(0);
        let reserved =
            [program_bytes, request_bytes, forwarded_bytes, keys_bytes, configured_cache_bytes];

        // Then divide the rest among the queues and caches by weight.
        let bytes_per_weight =
            remaining_bytes(memory, &reserved).max(SHARED_BYTES_MIN) / TOTAL_WEIGHT;
        // The bytes that `weight` is worth, capped at `max_mib` MiB.
        let share = |weight: u64, max_mib: u64| (bytes_per_weight * weight).min(max_mib * MIB);

        // A value cache above 16 MiB gains little, because values that miss it are found in the
        // kernel's page cache.
        let cache_bytes = resources.cache_bytes.unwrap_or(share(CACHE_WEIGHT, 16));
        let log_bytes = share(LOG_WEIGHT, 448);
        let decoded_entries_bytes = share(APPLYING_WEIGHT, 16 * DECODED_FACTOR);
        let raft = RaftBudgets {
            log_bytes,
            applied_log_bytes: log_bytes.min(64 * MIB),
            backlog_bytes: log_bytes / 4,
            // Memory holds the decoded entries, but this budget counts their encoded size.
            applying_bytes: decoded_entries_bytes / DECODED_FACTOR,
            forwarded_bytes,
        };
        let response_bytes = share(RESPONSES_WEIGHT, 256);
        let unsaved_bytes = share(UNSAVED_WEIGHT, 128);
        let shards = watch_threads.shards() as u64;
        let watch_log_bytes = share(WATCH_WEIGHT, 16 * shards);
        let learner_queues_bytes = share(LEARNERS_WEIGHT, 64);
        let budgets_of_any_member = [
            program_bytes,
            request_bytes,
            response_bytes,
            cache_bytes,
            unsaved_bytes,
            watch_log_bytes,
        ];
        let rest_bytes = remaining_bytes(memory, &budgets_of_any_member);
        let budgets_of_leader = [
            forwarded_bytes,
            log_bytes,
            learner_queues_bytes,
            raft.applying_bytes * DECODED_FACTOR,
        ];
        // A follower that receives a snapshot holds two stores in memory: the old store, and the
        // new store that it builds from the snapshot.
        let two_stores_bytes = remaining_bytes(rest_bytes, &[raft.applied_log_bytes]);
        // The reservation for keys, without the extra memory for deleting them.
        let used_bytes_min = keys_bytes / 5 * 3;
        // Keys get all memory that the other budgets leave, but at least their reservation.
        let keys = KeyBudget {
            used_bytes: (two_stores_bytes / 2).max(used_bytes_min),
            deleting_bytes: remaining_bytes(rest_bytes, &budgets_of_leader).max(keys_bytes),
        };

        // The remaining limits grow with the memory or the threads, within fixed bounds.
        let backups = (memory / (512 * MIB)).clamp(4, 32) as usize;
        let window_bytes = u32::try_from(memory / 512).unwrap_or(u32::MAX);
        let login_threads = resources.cores.clamp(1, CONNECTING_THREADS_MAX);
        let waiting_max = (memory / MEMORY_PER_LOGIN).clamp(1 << 10, 1 << 17) as usize;
        Self {
            resources,
            network_threads,
            handshake_threads: network_threads.clamp(1, CONNECTING_THREADS_MAX),
            logins: LoginLimits { threads: login_threads, waiting_max },
            watch_threads,
            has_peer_thread,
            cache_bytes,
            page_cache_bytes: memory / 2,
            actors: Budgets {
                keys,
                raft,
                unsaved_bytes,
                watch_log_bytes: watch_log_bytes / shards,
                learner_queues_bytes,
                mailbox_capacity_max: usize::MAX,
            },
            backups,
            pools: PoolSizes {
                pending_bytes: (memory / 4).clamp(64 * MIB, Budgets::PENDING_BYTES_MAX),
                request_bytes,
                response_bytes,
                // The plan has room for a second store.
                view_bytes: keys.used_bytes,
                audit_bytes: (memory / 32).clamp(MIB, 32 * MIB),
            },
            stream_window_bytes: window_bytes
                .clamp(128 << 10, ServerOptions::STREAM_WINDOW_BYTES_MAX),
            block_files: descriptors::block_files_max(resources.open_files, resources.quota_bytes),
            own_threads,
            program_bytes,
        }
    }

    /// Lists each memory budget with its description. The sizes are for the worst case: a leader
    /// that deletes all its keys while all queues are full.
    fn parts(&self) -> [(&'static str, u64); 11] {
        let raft = self.actors.raft;
        let shards = self.watch_threads.shards() as u64;
        [
            ("the program and its threads", self.program_bytes),
            ("keys and history, with room to delete all keys", self.actors.keys.deleting_bytes),
            ("large requests", self.pools.request_bytes),
            ("large responses", self.pools.response_bytes),
            ("proposals of other members", raft.forwarded_bytes),
            ("the raft log", raft.log_bytes),
            ("entries on their way to learners", self.actors.learner_queues_bytes),
            ("entries that are being applied", raft.applying_bytes * DECODED_FACTOR),
            ("unsaved values", self.actors.unsaved_bytes),
            ("the value cache", self.cache_bytes),
            ("events for watchers", self.actors.watch_log_bytes * shards),
        ]
    }

    /// Whether all budgets together fit within the memory limit. They do not fit if the limit is
    /// below 64 MiB, or if `--memory-budget` or `--max-request-bytes` is too large.
    pub(crate) fn fits(&self) -> bool {
        let mut total: u64 = 0;
        for (_, bytes) in self.parts() {
            total = total.saturating_add(bytes);
        }
        self.resources.memory_bytes.is_none_or(|limit| total <= limit)
    }

    /// The connection limits of this member, if its cluster has `members` members.
    ///
    /// # Errors
    /// When the limit of open files is so low that no descriptors are left for client connections.
    pub(crate) fn connections(
        &self,
        members: usize,
    ) -> Result<ConnectionLimits, TooFewDescriptors> {
        let Resources { open_files, quota_bytes, .. } = self.resources;
        descriptors::max_connections(open_files, members, self.own_threads, quota_bytes)
    }

    /// Logs the plan, and warns if its budgets exceed the memory limit.
    pub(super) fn log(&self) {
        tracing::info!(plan = %self, "divided memory, cores and open files");
        if !self.fits() {
            tracing::warn!("{OVERDRAWN}");
        }
    }
}

/// The warning that is shown when the budgets exceed the memory limit.
pub(crate) const OVERDRAWN: &str = "the budgets exceed the memory limit: raise it to 64 MiB or more, or lower \
    --memory-budget or --max-request-bytes";

impl fmt::Display for Plan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Resources { memory_bytes, cores, open_files, .. } = self.resources;
        let format_limit =
            |limit: Option<u64>| limit.map_or("unlimited".to_owned(), |it| it.to_string());
        let threads = match self.network_threads {
            0 => "raft, network and watches share one thread".to_owned(),
            count => format!("{count} network and {} watch threads", self.watch_threads.own()),
        };
        write!(
            f,
            "for {} MiB of memory, {cores} cores and {} open files: {threads}; in MiB",
            format_limit(memory_bytes.map(in_mib)),
            format_limit(open_files),
        )?;
        // The text above ends with "in MiB", which is the unit of the list that follows.
        for (name, bytes) in self.parts() {
            write!(f, ", {} for {name}", in_mib(bytes))?;
        }
        Ok(())
    }
}

/// Converts bytes to MiB, rounded to the nearest whole number.
fn in_mib(bytes: u64) -> u64 {
    bytes.saturating_add(MIB / 2) / MIB
}

/// Subtracts all `budgets` from `total_bytes`, stopping at 0.
fn remaining_bytes(total_bytes: u64, budgets: &[u64]) -> u64 {
    budgets.iter().fold(total_bytes, |rest, budget| rest.saturating_sub(*budget))
}

/// Decides how many network threads and watch threads to start. There is one network thread for
/// every two cores, and one watch thread for every four cores, as far as memory and open files
/// allow. With one or two cores, the consensus thread does all this work, because switching between
/// threads would cost more than parallelism gains.
fn threads(resources: &Resources, memory_bytes: u64) -> (usize, WatchThreads) {
    let threads_by_files = resources.open_files.map_or(u64::MAX, |files| files / FILES_PER_THREAD);
    let threads_by_memory = memory_bytes / MEMORY_PER_THREAD;
    let threads_max =
        usize::try_from(threads_by_files.min(threads_by_memory)).unwrap_or(usize::MAX);
    // Every four cores get three threads: two network threads and one watch thread.
    let cores_max = threads_max.saturating_mul(4) / 3;
    match resources.cores.min(cores_max) {
        0..=2 => (0, WatchThreads::Consensus),
        cores => {
            // At least one watch thread is started.
            let watch_threads = NonZero::new(cores / 4).unwrap_or(NonZero::<usize>::MIN);
            (cores / 2, WatchThreads::Own(watch_threads))
        }
    }
}

#[cfg(test)]
mod tests {
    use castd_actors::framework::Pool;

    use super::*;
    use crate::memory::Pools;

    fn resources(memory_mib: u64, cores: usize, open_files: u64) -> Resources {
        Resources {
            memory_bytes: Some(memory_mib * MIB),
            cores,
            open_files: Some(open_files),
            cache_bytes: None,
            max_request_bytes: 1536 << 10,
            quota_bytes: Some(2 << 30),
        }
    }

    #[test]
    fn budgets_fit_together_on_machines_of_every_size() {
        let sizes = std::iter::successors(Some(64), |mib| Some(mib + mib / 8));
        for mib in sizes.take_while(|mib| *mib < 1 << 20).chain([1 << 20]) {
            for (cores, files) in
                (1..=256).flat_map(|it| [1024, 4096, 65_536, 1 << 20].map(|n| (it, n)))
            {
                let plan = Plan::new(resources(mib, cores, files));
                let memory = mib * MIB;
                assert!(plan.fits(), "{plan}");
                let raft = plan.actors.raft;
                let PoolSizes { request_bytes, response_bytes, .. } = plan.pools;
                let keys = plan.actors.keys;
                let installing = [
                    2 * keys.used_bytes + plan.program_bytes + request_bytes + response_bytes,
                    raft.applied_log_bytes + plan.cache_bytes,
                    plan.actors.unsaved_bytes + plan.parts()[10].1,
                ];
                assert!(installing.iter().sum::<u64>() <= memory, "{plan}");
                assert!(keys.used_bytes + 3 >= ((memory - 64 * MIB) / 3).max(memory / 8), "{plan}");

                let ConnectionLimits { clients, metrics, peers } = plan.connections(3).unwrap();
                let threads = plan.own_threads;
                let others = plan.block_files + 24;
                assert!(
                    clients + metrics + peers + 4 * threads + others <= files as usize,
                    "{plan}"
                );
                assert!(clients >= 800 && threads <= cores, "{plan}");
            }
        }
    }

    #[test]
    fn peer_transport_has_a_thread_from_16_cores_if_limits_allow() {
        let has_thread = |mib, cores| Plan::new(resources(mib, cores, 65_536)).has_peer_thread;
        assert!(has_thread(8192, 16));
        assert!(!has_thread(8192, 15));
        assert!(!has_thread(128, 16));
    }

    #[test]
    fn settings_take_from_the_queues_until_the_plan_does_not_fit() {
        let with_cache =
            |mib| Plan::new(Resources { cache_bytes: Some(mib * MIB), ..resources(256, 2, 1024) });
        assert!(with_cache(60).fits() && !with_cache(100).fits());
        let huge = Resources {
            max_request_bytes: u64::MAX,
            cache_bytes: Some(u64::MAX),
            ..resources(1, 1, 1)
        };
        assert!(!Plan::new(huge).fits());
        assert!(Plan::new(Resources { memory_bytes: None, ..resources(1, 64, 1024) }).fits());
    }

    #[test]
    fn memory_table_in_manual_matches_plan() {
        let plans = [256, 1024, 8192].map(|mib| Plan::new(resources(mib, 4, 65_536)));
        let pools = plans.map(|plan| {
            let pools = Pools::default();
            pools.resize(plan.pools);
            pools
        });
        let row = |name: &str, size: fn(&Pools) -> &Pool| {
            let [small, medium, large] = pools.each_ref().map(|pools| in_mib(size(pools).size()));
            format!("| {name}, MiB | {small} | {medium} | {large} |")
        };
        let rows = [
            row("keys and history, at most", |pools| &pools.backup_views.pool),
            row("pending writes", |pools| &pools.pending_writes),
            row("requests above 64 KiB", |pools| &pools.requests),
            row("turns of such JSON requests", |pools| &pools.json_turns),
            row("pieces of large responses", |pools| &pools.pieces),
            row("unsent responses", |pools| &pools.unsent.0),
            row("old views of watchers and responses", |pools| &pools.compacted_views.pool),
        ];
        let manual = include_str!("../../docs/internals/CONCURRENCY.md");
        let missing: Vec<String> = rows.into_iter().filter(|row| !manual.contains(row)).collect();
        assert!(missing.is_empty(), "{}", missing.join("\n"));
    }
}
