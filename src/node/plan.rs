//! The plan: how a member divides its memory, cores and file descriptors. No other code derives a
//! size from the memory limit.
//!
//! Memory goes first to the budgets that refuse a client when they are exceeded: keys, large
//! requests and forwarded proposals. The queues and caches share the rest by weight. A smaller
//! queue or cache only makes clients wait.

use std::fmt;
use std::num::NonZero;

use castd_actors::actor_system::{Budgets, WatchThreads};
use castd_actors::raft_node::RaftBudgets;

use super::descriptors::{self, TooFewDescriptors};
use super::memory;
use crate::auth::LoginLimits;
use crate::config::Config;
use crate::server::{ConnectionLimits, ServerOptions};
use crate::services::{KeyBudget, ServiceBudgets};

const MIB: u64 = 1 << 20;

/// The memory of an idle member, and of each network or watch thread.
const PROGRAM_BYTES: u64 = 10 * MIB;
const THREAD_BYTES: u64 = MIB / 4;

/// Each network or watch thread needs this much of the memory limit, and of the limit of open
/// files.
const MEMORY_PER_THREAD: u64 = 16 * MIB;
const FILES_PER_THREAD: u64 = 128;

/// With this many network threads, that is with 16 cores, a core is left for PeerTransport. Its own
/// thread takes a third of the work off a leader's consensus thread, but costs a wake-up for each
/// batch of raft messages.
const PEER_THREAD_NETWORK_THREADS_MIN: usize = 8;

/// Maximum size of each of the thread pools for TLS handshakes and for password checks. Both pools
/// work only when clients connect.
const CONNECTING_THREADS_MAX: usize = 8;
/// The number of waiting logins is limited to the memory limit divided by this size.
const MEMORY_PER_LOGIN: u64 = 32 << 10;

/// The weights of the queues and caches.
const CACHE_WEIGHT: u64 = 2;
const WATCH_WEIGHT: u64 = 3;
const LEARNERS_WEIGHT: u64 = 3;
const APPLYING_WEIGHT: u64 = 5;
const RESPONSES_WEIGHT: u64 = 8;
const UNSAVED_WEIGHT: u64 = 8;
const LOG_WEIGHT: u64 = 11;
const WEIGHTS: u64 = CACHE_WEIGHT
    + WATCH_WEIGHT
    + LEARNERS_WEIGHT
    + APPLYING_WEIGHT
    + RESPONSES_WEIGHT
    + UNSAVED_WEIGHT
    + LOG_WEIGHT;

/// The queues and caches get this much even if the settings leave less.
const SHARED_BYTES_MIN: u64 = 12 * MIB;

/// Decoded, a transaction of small puts takes this many times its size.
const DECODED_FACTOR: u64 = 20;

/// The resources and settings from which a plan is derived.
#[derive(Clone, Copy, Debug)]
pub(super) struct Resources {
    /// The memory limit; `None` if it is unknown.
    pub(super) memory_bytes: Option<u64>,
    pub(super) cores: usize,
    /// The limit of open files; `None` is unlimited.
    pub(super) open_files: Option<u64>,
    /// `--memory-budget`.
    pub(super) cache_bytes: Option<u64>,
    pub(super) max_request_bytes: u64,
    pub(super) quota_bytes: Option<u64>,
}

impl Resources {
    /// The resources of this process. Also raises its limit of open files.
    pub(super) fn of_process(config: &Config) -> Self {
        let own_cores = || std::thread::available_parallelism().map_or(1, NonZero::get);
        Self {
            memory_bytes: memory::limit_bytes(),
            cores: config.cores.unwrap_or_else(own_cores),
            open_files: castd_common::os::raise_open_files_limit(),
            cache_bytes: config.memory_budget,
            max_request_bytes: config.max_request_bytes,
            quota_bytes: config.quota_backend_bytes,
        }
    }
}

/// All budgets and numbers of threads.
#[derive(Clone, Copy, Debug)]
pub(super) struct Plan {
    pub(super) resources: Resources,
    /// With 0, the network shares the consensus thread.
    pub(super) network_threads: usize,
    pub(super) watch_threads: WatchThreads,
    /// Whether PeerTransport has a thread of its own.
    pub(super) has_peer_thread: bool,
    /// For the TLS handshakes of clients.
    pub(super) handshake_threads: usize,
    pub(super) logins: LoginLimits,
    pub(super) cache_bytes: u64,
    pub(super) actors: Budgets,
    pub(super) services: ServiceBudgets,
    /// The flow control window of a client's stream.
    pub(super) stream_window_bytes: u32,
    pub(super) block_files: usize,
    /// The number of network, watch and peer threads.
    own_threads: usize,
    program_bytes: u64,
}

impl Plan {
    pub(super) fn new(resources: Resources) -> Self {
        let memory = resources.memory_bytes.unwrap_or(1 << 50);
        let (network_threads, watch_threads) = threads(&resources, memory);
        let has_peer_thread = network_threads >= PEER_THREAD_NETWORK_THREADS_MIN;
        let own_threads = network_threads + watch_threads.own() + usize::from(has_peer_thread);
        let program_bytes = PROGRAM_BYTES + own_threads as u64 * THREAD_BYTES;
        let request_bytes =
            (memory / 8).min(256 * MIB).max(resources.max_request_bytes.saturating_mul(2));
        let forwarded_bytes = (memory / 8).clamp(16 * MIB, 64 * MIB);
        // Released builds allow keys a third of the memory beyond 64 MiB, or an eighth of all of
        // it. With five thirds of that share, the same keys still fit while they are deleted.
        let keys_bytes = (memory.saturating_sub(64 * MIB) / 3).max(memory / 8) / 3 * 5;
        let set_cache_bytes = resources.cache_bytes.unwrap_or(0);
        let first = [program_bytes, request_bytes, forwarded_bytes, keys_bytes, set_cache_bytes];
        let unit = left(memory, &first).max(SHARED_BYTES_MIN) / WEIGHTS;
        let share = |weight: u64, max_mib: u64| (unit * weight).min(max_mib * MIB);

        // A larger cache gains little: other values are in the page cache.
        let cache_bytes = resources.cache_bytes.unwrap_or(share(CACHE_WEIGHT, 16));
        let log_bytes = share(LOG_WEIGHT, 448);
        let raft = RaftBudgets {
            log_bytes,
            applied_log_bytes: log_bytes.min(64 * MIB),
            backlog_bytes: log_bytes / 4,
            applying_bytes: share(APPLYING_WEIGHT, 16 * DECODED_FACTOR) / DECODED_FACTOR,
            forwarded_bytes,
        };
        let actors = Budgets {
            raft,
            pending_bytes: (memory / 4).clamp(64 * MIB, Budgets::PENDING_BYTES_MAX),
            unsaved_bytes: share(UNSAVED_WEIGHT, 128),
            watch_log_bytes: share(WATCH_WEIGHT, 16 * watch_threads.shards() as u64),
            learner_queues_bytes: share(LEARNERS_WEIGHT, 64),
            mailbox_capacity_max: usize::MAX,
        };
        let response_bytes = share(RESPONSES_WEIGHT, 256);
        let any_role = [
            program_bytes,
            request_bytes,
            response_bytes,
            cache_bytes,
            actors.unsaved_bytes,
            actors.watch_log_bytes,
        ];
        let rest = left(memory, &any_role);
        let leading = [
            forwarded_bytes,
            log_bytes,
            actors.learner_queues_bytes,
            raft.applying_bytes * DECODED_FACTOR,
        ];
        let keys = KeyBudget {
            // A follower builds a snapshot beside its old store.
            used_bytes: (left(rest, &[raft.applied_log_bytes]) / 2).max(keys_bytes / 5 * 3),
            deleting_bytes: left(rest, &leading).max(keys_bytes),
        };
        let backups = (memory / (512 * MIB)).clamp(4, 32) as usize;
        let compacted_views = (memory / (512 * MIB)).clamp(3, 16) as usize;
        let window = u32::try_from(memory / 512).unwrap_or(u32::MAX);
        let connecting_threads = network_threads.clamp(1, CONNECTING_THREADS_MAX);
        let waiting_max = (memory / MEMORY_PER_LOGIN).clamp(1 << 10, 1 << 17) as usize;
        Self {
            resources,
            network_threads,
            handshake_threads: connecting_threads,
            logins: LoginLimits { threads: connecting_threads, waiting_max },
            watch_threads,
            has_peer_thread,
            cache_bytes,
            actors,
            services: ServiceBudgets {
                response_bytes,
                request_bytes,
                backups,
                compacted_views,
                keys,
            },
            stream_window_bytes: window.clamp(128 << 10, ServerOptions::STREAM_WINDOW_BYTES_MAX),
            block_files: descriptors::block_files_max(resources.open_files, resources.quota_bytes),
            own_threads,
            program_bytes,
        }
    }

    /// The memory budgets in the worst case: a leader that deletes all its keys while all queues
    /// are full.
    fn parts(&self) -> [(&'static str, u64); 11] {
        let raft = self.actors.raft;
        let services = self.services;
        [
            ("the program and its threads", self.program_bytes),
            ("keys and history, with room to delete all keys", services.keys.deleting_bytes),
            ("large requests", services.request_bytes),
            ("large responses", services.response_bytes),
            ("proposals of other members", raft.forwarded_bytes),
            ("the raft log", raft.log_bytes),
            ("entries on their way to learners", self.actors.learner_queues_bytes),
            ("entries that are being applied", raft.applying_bytes * DECODED_FACTOR),
            ("unsaved values", self.actors.unsaved_bytes),
            ("the value cache", self.cache_bytes),
            ("events for watchers", self.actors.watch_log_bytes),
        ]
    }

    /// False if the memory limit is below 64 MiB, or the settings ask for too much of it.
    pub(super) fn fits(&self) -> bool {
        let mut total: u64 = 0;
        for (_, bytes) in self.parts() {
            total = total.saturating_add(bytes);
        }
        self.resources.memory_bytes.is_none_or(|limit| total <= limit)
    }

    /// The connection limits of a member in a cluster of this size.
    ///
    /// # Errors
    /// When the limit of open files leaves no client connections.
    pub(super) fn connections(
        &self,
        members: usize,
    ) -> Result<ConnectionLimits, TooFewDescriptors> {
        let Resources { open_files, quota_bytes, .. } = self.resources;
        descriptors::max_connections(open_files, members, self.own_threads, quota_bytes)
    }

    pub(super) fn log(&self) {
        tracing::info!(plan = %self, "divided memory, cores and open files");
        if !self.fits() {
            tracing::warn!("{OVERDRAWN}");
        }
    }
}

/// The advice for a plan that exceeds the memory limit.
pub(super) const OVERDRAWN: &str = "the budgets exceed the memory limit: raise it to 64 MiB or more, or lower \
    --memory-budget or --max-request-bytes";

impl fmt::Display for Plan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let Resources { memory_bytes, cores, open_files, .. } = self.resources;
        let number = |it: Option<u64>| it.map_or("unlimited".to_owned(), |it| it.to_string());
        let threads = match self.network_threads {
            0 => "raft, network and watches share one thread".to_owned(),
            count => format!("{count} network and {} watch threads", self.watch_threads.own()),
        };
        write!(
            f,
            "for {} MiB of memory, {cores} cores and {} open files: {threads}; in MiB",
            number(memory_bytes.map(in_mib)),
            number(open_files),
        )?;
        for (name, bytes) in self.parts() {
            write!(f, ", {} for {name}", in_mib(bytes))?;
        }
        Ok(())
    }
}

fn in_mib(bytes: u64) -> u64 {
    bytes.saturating_add(MIB / 2) / MIB
}

fn left(bytes: u64, taken: &[u64]) -> u64 {
    taken.iter().fold(bytes, |rest, it| rest.saturating_sub(*it))
}

/// One network thread for every two cores, and one watch thread for every four, as far as memory
/// and open files allow. With one or two cores, switching between threads costs more than
/// parallelism gains.
fn threads(resources: &Resources, memory_bytes: u64) -> (usize, WatchThreads) {
    let by_files = resources.open_files.map_or(u64::MAX, |files| files / FILES_PER_THREAD);
    let by_memory = memory_bytes / MEMORY_PER_THREAD;
    let threads_max = usize::try_from(by_files.min(by_memory)).unwrap_or(usize::MAX);
    let cores_max = threads_max.saturating_mul(4) / 3;
    match resources.cores.min(cores_max) {
        0..=2 => (0, WatchThreads::Consensus),
        cores => {
            (cores / 2, WatchThreads::Own(NonZero::new(cores / 4).unwrap_or(NonZero::<usize>::MIN)))
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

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
                let ServiceBudgets { keys, request_bytes, response_bytes, .. } = plan.services;
                let installing = [
                    2 * keys.used_bytes + plan.program_bytes + request_bytes + response_bytes,
                    raft.applied_log_bytes + plan.cache_bytes,
                    plan.actors.unsaved_bytes + plan.actors.watch_log_bytes,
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
        let row = |name: &str, bytes: [u64; 3]| {
            let [small, medium, large] = bytes.map(in_mib);
            format!("| {name} | {small} | {medium} | {large} |")
        };
        let parts = plans[0].parts().into_iter().enumerate();
        let rows = parts.map(|(at, (name, _))| row(name, plans.map(|plan| plan.parts()[at].1)));
        let further = [
            row("keys and history alone", plans.map(|plan| plan.services.keys.used_bytes)),
            row("pending writes", plans.map(|plan| plan.actors.pending_bytes)),
        ];
        let manual = include_str!("../../docs/LIMITS.md");
        let missing: Vec<String> =
            rows.chain(further).filter(|row| !manual.contains(row)).collect();
        assert!(missing.is_empty(), "{}", missing.join("\n"));
    }
}
