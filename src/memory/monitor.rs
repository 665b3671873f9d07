//! Measures the memory, and keeps its total below the limit.

use std::io;
use std::sync::{Arc, OnceLock};
use std::thread;
use std::time::{Duration, Instant};

use castd_actors::framework::Throttle;
use parking_lot::Mutex;

use super::clients::{ClientBudget, ClientLimit, SOCKET_BYTES};
use super::pools::{ADMISSION_PATIENCE, Pools};
use super::system;
use crate::control_groups::ControlGroup;

const PAUSE_MIN: Duration = Duration::from_millis(5);
const IDLE_PAUSE_MIN: Duration = Duration::from_millis(500);
const PAUSE_MAX: Duration = Duration::from_secs(1);
/// The fastest growth of the use. A pause lasts until the memory could be full.
const GROWTH_BYTES_PER_MS: u64 = 4 << 20;
const LIMIT_INTERVAL: Duration = Duration::from_secs(1);

/// Stalled connections go on growing, so the monitor reclaims this many times the excess.
const RECLAIM_FACTOR: u64 = 3;
/// Stalled connections may keep the limit divided by this number. So the distant operator of a
/// member that is full of keys still gets a list or a backup.
const SPARED_DIVISOR: u64 = 32;
/// Writes always get the free memory divided by this number in each round, and at least
/// `WRITE_ROOM_BYTES_MIN`. So clients that read are served until the stalled clients are closed.
const WRITE_ROOM_DIVISOR: u64 = 64;
const WRITE_ROOM_BYTES_MIN: u64 = 16 << 10;

/// The memory at one moment.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Usage {
    /// `u64::MAX` if the limit is unknown.
    pub(crate) limit_bytes: u64,
    pub(super) used_bytes: u64,
    /// The part of `used_bytes` that is in the buffers of sockets.
    buffer_bytes: u64,
}

impl Usage {
    pub(super) fn idle(limit_bytes: u64) -> Self {
        Self { limit_bytes, used_bytes: 0, buffer_bytes: 0 }
    }

    /// New connections wait from this use on: 86 % of the limit.
    pub(super) fn admitting_bytes(self) -> u64 {
        self.limit_bytes - self.limit_bytes / 7
    }

    /// Stalled connections are closed from this use on: 91 % of the limit.
    fn reclaiming_bytes(self) -> u64 {
        self.limit_bytes - self.limit_bytes / 11
    }

    fn free_bytes(self) -> u64 {
        self.limit_bytes.saturating_sub(self.used_bytes)
    }

    /// The bytes that may be written to clients until the next measurement.
    fn write_room_bytes(self) -> u64 {
        // A write takes up to twice its size: in the socket, and in a buffer before it.
        let until_reclaiming = self.reclaiming_bytes().saturating_sub(self.used_bytes) / 2;
        // While the sockets are nearly empty, the clients read. They then get half of the last 9 % too.
        let kept_bytes = self.limit_bytes / 22 + self.buffer_bytes;
        let for_readers = self.free_bytes().saturating_sub(kept_bytes) / 2;
        let least = (self.free_bytes() / WRITE_ROOM_DIVISOR).max(WRITE_ROOM_BYTES_MIN);
        until_reclaiming.max(for_readers).max(least)
    }
}

/// The owner of a server's memory. Clones are the same monitor.
#[derive(Clone, Debug)]
pub struct MemoryMonitor(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    pools: Pools,
    usage: Mutex<Usage>,
    clients: OnceLock<ClientBudget>,
}

/// The monitor's thread ends soon after this is dropped.
#[derive(Debug)]
pub(crate) struct Monitoring {
    _running: Arc<()>,
}

impl Default for MemoryMonitor {
    /// Reads the limit. The pools are unlimited until their owner sizes them.
    fn default() -> Self {
        let usage = Usage::idle(system::limit_bytes().unwrap_or(u64::MAX));
        Self(Arc::new(Shared {
            pools: Pools::default(),
            usage: usage.into(),
            clients: OnceLock::new(),
        }))
    }
}

impl MemoryMonitor {
    /// The pools from which clients take memory.
    pub fn pools(&self) -> &Pools {
        &self.0.pools
    }

    pub(crate) fn usage(&self) -> Usage {
        *self.0.usage.lock()
    }

    /// The lowest of the machine's memory and the limits of the control groups, if any is known.
    pub(crate) fn limit_bytes(&self) -> Option<u64> {
        Some(self.usage().limit_bytes).filter(|bytes| *bytes < u64::MAX)
    }

    /// The limit minus this server's own use.
    pub(crate) fn free_bytes(&self) -> u64 {
        self.usage().free_bytes()
    }

    /// What this server and other processes leave. It is only reported, and decides nothing.
    pub(crate) fn available_bytes(&self) -> Option<u64> {
        system::available_bytes()
    }

    /// Makes the pool of client connections follow the memory. Returns its first size.
    pub(crate) fn limit_clients(&self, budget: ClientBudget) -> ClientLimit {
        let limit = self.0.clients.get_or_init(|| budget).limit(0, self.usage());
        self.pools().clients.resize(limit.connections);
        limit
    }

    pub(crate) fn client_limit(&self) -> Option<ClientLimit> {
        Some(self.0.clients.get()?.limit(self.pools().clients.used(), self.usage()))
    }

    /// Starts the loop: give freed memory back, then stop admitting, then reclaim. It has its own
    /// thread, because a purge takes 0.2 s for each gigabyte, and the server may be busy or starting.
    ///
    /// An embedded member does not own the allocator, and leaves out the purge. `resize_pools` gets
    /// each measurement.
    pub(crate) fn start(
        &self,
        owns_allocator: bool,
        mut resize_pools: impl FnMut(Usage) + Send + 'static,
    ) -> io::Result<Monitoring> {
        let running = Arc::new(());
        let is_running = Arc::downgrade(&running);
        let monitor = self.clone();
        let mut usage = self.usage();
        let mut limit_checks = Throttle::new(LIMIT_INTERVAL);
        let mut group = None;
        thread::Builder::new().name("memory".to_owned()).spawn(move || {
            monitor.pools().sockets.monitor.get_or_init(thread::current);
            monitor.pools().events.monitor.get_or_init(thread::current);
            while is_running.strong_count() > 0 {
                if owns_allocator {
                    mimalloc::collect(true);
                }
                if limit_checks.pass(Instant::now()) {
                    group = system::own_group();
                    if let Some(bytes) = system::limit_bytes().filter(|it| *it != usage.limit_bytes)
                    {
                        tracing::info!({ "limit-bytes" = bytes }, "the memory limit has changed");
                        usage.limit_bytes = bytes;
                    }
                }
                let kernel_bytes = monitor.pools().clients.used() * SOCKET_BYTES;
                usage.buffer_bytes =
                    group.as_ref().and_then(ControlGroup::sockets_bytes).unwrap_or(0);
                usage.used_bytes = system::anonymous_bytes() + usage.buffer_bytes + kernel_bytes;
                resize_pools(usage);
                monitor.respond_to(usage, Instant::now());
                let paused_at = Instant::now();
                thread::park_timeout(monitor.pause());
                // A pool can unpark this thread at once. Still leave `PAUSE_MIN` between two measurements.
                thread::sleep(PAUSE_MIN.saturating_sub(paused_at.elapsed()));
            }
        })?;
        Ok(Monitoring { _running: running })
    }

    fn pause(&self) -> Duration {
        let usage = self.usage();
        // An idle server wakes rarely.
        let pause_min =
            if usage.used_bytes < usage.limit_bytes / 4 { IDLE_PAUSE_MIN } else { PAUSE_MIN };
        Duration::from_millis(usage.free_bytes() / GROWTH_BYTES_PER_MS).clamp(pause_min, PAUSE_MAX)
    }

    fn respond_to(&self, usage: Usage, now: Instant) {
        *self.0.usage.lock() = usage;
        let pools = self.pools();
        let Pools { compacted_views, backup_views, clients, backlogs, .. } = pools;

        let room_bytes = usage.write_room_bytes();
        // Waiting writes go before new events, because a write frees the copy of its event.
        let mut waiting_bytes = pools.sockets.refill(room_bytes);
        waiting_bytes += pools.events.refill(room_bytes.saturating_sub(waiting_bytes));

        // A view may share most of its bytes with the store, so the count alone proves no shortage.
        if usage.used_bytes > usage.limit_bytes / 4 * 3 {
            let views = &compacted_views.pool;
            views.reclaim(
                (views.used() + backup_views.pool.used()).saturating_sub(views.size()),
                now,
            );
        }

        let Some(limit) = self.client_limit() else { return };
        clients.resize(limit.connections);

        if limit.is_by_memory && clients.is_wanted() {
            let lacking_bytes = usage.used_bytes.saturating_sub(usage.admitting_bytes());
            backlogs.reclaim(lacking_bytes.max(1), now - ADMISSION_PATIENCE);
        }
        let excess_bytes = usage.used_bytes.saturating_sub(usage.reclaiming_bytes());
        if excess_bytes > 0 {
            // Full sockets slow down the waiting writes, so they also give back what those need.
            let lacking_bytes =
                RECLAIM_FACTOR * excess_bytes + waiting_bytes.min(usage.buffer_bytes);
            backlogs.reclaim_sparing(usage.limit_bytes / SPARED_DIVISOR, lacking_bytes, now);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u64 = 1 << 20;

    fn monitor(by_files: usize) -> MemoryMonitor {
        let monitor = MemoryMonitor::default();
        monitor.limit_clients(ClientBudget::new(by_files, false));
        monitor
    }

    fn measure(monitor: &MemoryMonitor, used_mib: u64, limit_mib: u64) {
        monitor.respond_to(usage(used_mib, 0, limit_mib), Instant::now());
    }

    fn usage(used_mib: u64, buffer_mib: u64, limit_mib: u64) -> Usage {
        Usage {
            limit_bytes: limit_mib * MIB,
            used_bytes: used_mib * MIB,
            buffer_bytes: buffer_mib * MIB,
        }
    }

    #[test]
    fn writes_to_a_full_server_are_slow_only_with_full_sockets_or_at_the_limit() {
        let room_kib =
            |used_mib, buffer_mib| usage(used_mib, buffer_mib, 256).write_room_bytes() >> 10;
        let rooms = [room_kib(236, 0), room_kib(236, 40), room_kib(248, 0), room_kib(256, 40)];
        assert_eq!(rooms, [4282, 320, 128, 16]);
        assert!(room_kib(160, 100) > 32 << 10);
    }

    #[test]
    fn new_client_gets_in_unless_a_crowd_fills_the_memory_or_the_files() {
        for (by_files, open, used_mib, limit_mib, refusal) in [
            (874, 874, 40, 64, Some("open files")),
            (9000, 2000, 30, 64, Some("memory")),
            (9000, 6000, 215, 256, None),
            (9000, 4000, 230, 256, Some("memory")),
            (9000, 100, 250, 256, None),
            (1 << 20, 200_000, 6000, 8192, None),
        ] {
            let monitor = monitor(by_files);
            let _open = monitor.pools().clients.hold(open);
            measure(&monitor, used_mib, limit_mib);
            let is_full = monitor.pools().clients.free() == 0;
            let cause = is_full.then(|| monitor.client_limit().unwrap().cause());
            assert_eq!(cause, refusal, "{open}");
        }
    }

    #[tokio::test]
    async fn backlog_is_reclaimed_only_from_full_memory_or_for_a_waiting_client() {
        for (backlog_mib, stalled_s, used_mib, has_waiter, expected) in [
            (20, 60, 230, false, false),
            (20, 1, 240, false, true),
            (2, 60, 250, false, false),
            (2, 1, 230, true, false),
            (2, 60, 230, true, true),
        ] {
            let monitor = monitor(9000);
            let Pools { clients, backlogs, .. } = monitor.pools();
            let _open = clients.hold(4000);
            measure(&monitor, used_mib, 256);
            let mut waiter = Box::pin(clients.take(1));
            assert!(!has_waiter || futures_util::poll!(&mut waiter).is_pending());
            let since = Instant::now() - Duration::from_secs(stalled_s);
            let stalled = backlogs.hold(backlog_mib * MIB).stall(since);
            measure(&monitor, used_mib, 256);
            assert_eq!(stalled.is_reclaimed(), expected, "{backlog_mib} {stalled_s} {used_mib}");
        }
    }

    #[test]
    fn old_view_goes_only_beyond_its_pool_and_when_the_memory_is_short() {
        for (backup_mib, used_mib, expected) in [(0, 250, false), (50, 150, false), (50, 200, true)]
        {
            let monitor = monitor(9000);
            let Pools { compacted_views, backup_views, .. } = monitor.pools();
            compacted_views.pool.resize(77 * MIB);
            let _backup = backup_views.pool.hold(backup_mib * MIB);
            let view = compacted_views.pool.hold(50 * MIB);
            let stalled = view.stall(Instant::now());
            measure(&monitor, used_mib, 256);
            assert_eq!(stalled.is_reclaimed(), expected, "{backup_mib} {used_mib}");
        }
    }

    #[test]
    fn unsent_responses_borrow_only_the_first_half_of_the_memory() {
        let monitor = monitor(9000);
        monitor.pools().pieces.resize(8 * MIB);
        let sizes = [20, 100, 200].map(|used_mib| {
            measure(&monitor, used_mib, 256);
            monitor.pools().lend_to_unsent(monitor.usage());
            (monitor.pools().unsent.0.size() / MIB, monitor.pause().as_millis())
        });
        assert_eq!(sizes, [(64, 500), (28, 39), (8, 14)]);
    }
}
