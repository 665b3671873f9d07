//! The proxy's memory for responses.
//!
//! A response takes its memory from a [`Pool`] before the proxy reads it, and waits if the pool is
//! used up. A response whose client has stopped reading gives its memory up when another response
//! waits, and is fetched again later. A client that reads slowly but steadily keeps the memory.
//!
//! What was passed to a connection cannot be taken back. It counts as [`UnsentBytes`], and while
//! these have no room, connections get only small copies. The last response can exceed that budget
//! by far, and the largest responses then wait until it is sent.

use std::sync::Arc;
use std::time::Duration;

use castd_actors::framework::{Held, Pool as MemoryPool};
use castd_actors::unsent::UnsentBytes;
use castd_client::relay::{SharedWindow, UNGATED_BYTES_MAX, WINDOW_BYTES_MAX};
use futures_util::future::OptionFuture;
use tokio::sync::{Semaphore, watch};

use crate::memory::PROXY_CONNECTION_BYTES;

const MIB: u64 = 1 << 20;

/// Large responses up to each of these sizes have a reserve, one for calls and one for watches. So a
/// response waits only behind responses of its own source, and of a similar size.
const RESERVE_CLASSES_BYTES: [usize; 2] = [256 << 10, 4 << 20];

/// A client counts as slow when a response has waited this long for it.
pub(super) const SLOW_AFTER: Duration = Duration::from_millis(100);

/// The polling interval of a very large response that waits until unsent bytes are sent.
const EXCESS_CHECK_PAUSE: Duration = Duration::from_millis(20);

/// The sizes that follow from the proxy's memory limit.
#[derive(Debug)]
pub(super) struct Budget {
    /// Small responses have their own pool, so that they never wait behind large responses.
    small: Pool,
    large: Pool,
    pub(super) unsent: UnsentBytes,
    pub(super) windows_bytes: usize,
    pub(super) cache_bytes: u64,
    /// For the requests that the proxy has decompressed.
    pub(super) upload_bytes: u64,
    /// Has a permit for each further write that may wait with a large window.
    pub(super) write_windows: Arc<Semaphore>,
    /// The same for watches.
    pub(super) watch_windows: Semaphore,
    pub(super) room: Arc<Room>,
}

/// The memory that the client connections leave.
#[derive(Debug)]
pub(super) struct Room {
    memory_bytes: u64,
    /// Has a place for each client connection.
    pub(super) connections: MemoryPool,
}

impl Room {
    pub(super) fn bytes(&self) -> u64 {
        let used_bytes = self.connections.used() * PROXY_CONNECTION_BYTES;
        self.memory_bytes.saturating_sub(used_bytes).max(self.memory_bytes / 8)
    }

    /// The memory that is left for dedicated watches: the memory limit, minus the connections, and
    /// minus a third that is reserved for the program itself and for responses.
    pub(super) fn spare_bytes(&self) -> u64 {
        self.bytes().saturating_sub(self.memory_bytes / 3)
    }

    /// The size of the largest response, which is in memory twice while it is encoded again.
    pub(super) fn response_bytes_max(&self) -> u64 {
        self.bytes() / 3
    }

    /// By how many bytes `unsent` exceeds its budget, at most [`Self::response_bytes_max`].
    pub(super) fn excess_unsent_bytes(&self, unsent: &UnsentBytes) -> u64 {
        let share =
            unsent.0.used().saturating_sub(unsent.0.size()) as f64 / self.memory_bytes as f64;
        ((share * self.bytes() as f64) as u64).min(self.response_bytes_max())
    }

    /// What a response counts in a budget. So a share of the memory limit acts as a share of the room.
    pub(super) fn weigh(&self, bytes: usize) -> usize {
        (bytes as f64 * (self.memory_bytes as f64 / self.bytes() as f64)) as usize
    }
}

impl Budget {
    /// `memory_bytes` is `None` if the limit is unknown.
    pub(super) fn new(memory_bytes: Option<u64>, connections: MemoryPool) -> Arc<Self> {
        let memory_bytes = memory_bytes.unwrap_or(u64::MAX);
        let share = |divisor: u64, max_mib: u64| (memory_bytes / divisor).min(max_mib * MIB);
        let room = Arc::new(Room { memory_bytes, connections });
        let unsent = UnsentBytes::new(share(8, 256));
        let mut large = Pool::new(share(6, 1024), &room, &unsent);
        for source in [Source::Call, Source::Watch] {
            for response_bytes_max in RESERVE_CLASSES_BYTES {
                let memory = MemoryPool::new(share(128, 32));
                large.reserves.push(Reserve { source, response_bytes_max, memory });
            }
        }
        let windows_bytes = share(8, 1024) as usize;
        Arc::new(Self {
            small: Pool::new(share(16, 256), &room, &unsent),
            large,
            unsent,
            windows_bytes,
            cache_bytes: share(16, 64),
            upload_bytes: share(8, 128),
            write_windows: Arc::new(Semaphore::new(windows_bytes / 2 / WINDOW_BYTES_MAX)),
            watch_windows: Semaphore::new(SharedWindow::new(windows_bytes).waiting_max()),
            room,
        })
    }

    pub(super) fn pool(&self, size: Size) -> &Pool {
        match size {
            Size::Small => &self.small,
            Size::Large => &self.large,
        }
    }
}

/// Selects the pool of a response.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Size {
    Small,
    Large,
}

impl Size {
    pub(super) fn of(size_bytes: usize) -> Self {
        if size_bytes <= UNGATED_BYTES_MAX { Self::Small } else { Self::Large }
    }
}

/// What a response answers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Source {
    Call,
    Watch,
}

/// Memory whose holders learn when others wait for it.
#[derive(Debug)]
pub(super) struct Pool {
    memory: MemoryPool,
    reserves: Vec<Reserve>,
    room: Arc<Room>,
    unsent: UnsentBytes,
    /// The bytes that reservations wait for.
    waiting: watch::Sender<u64>,
}

/// Memory for some responses, while the rest of their pool is used up.
#[derive(Debug)]
struct Reserve {
    source: Source,
    response_bytes_max: usize,
    memory: MemoryPool,
}

impl Pool {
    fn new(bytes: u64, room: &Arc<Room>, unsent: &UnsentBytes) -> Self {
        Self {
            memory: MemoryPool::new(bytes),
            reserves: Vec::new(),
            room: Arc::clone(room),
            unsent: unsent.clone(),
            waiting: watch::Sender::new(0),
        }
    }

    /// A response counts in whole KiB, which covers its bookkeeping.
    fn weigh(&self, bytes: usize) -> u64 {
        self.room.weigh(bytes).max(1).next_multiple_of(1 << 10) as u64
    }

    fn reserve_for(&self, source: Source, bytes: usize) -> Option<&MemoryPool> {
        let fits =
            |reserve: &&Reserve| reserve.source == source && bytes <= reserve.response_bytes_max;
        self.reserves.iter().find(fits).map(|reserve| &reserve.memory)
    }

    pub(super) fn try_take(&self, source: Source, bytes: usize) -> Option<Held> {
        let weight = self.weigh(bytes);
        let from_reserve = || self.reserve_for(source, bytes)?.try_take(weight);
        self.memory.try_take(weight).or_else(from_reserve)
    }

    pub(super) async fn take(&self, source: Source, bytes: usize) -> Held {
        match self.try_take(source, bytes) {
            Some(reservation) => reservation,
            None => Box::pin(self.wait_for(source, bytes)).await,
        }
    }

    /// While a response waits for unsent bytes, it reserves no memory. So it blocks no smaller response.
    async fn wait_for(&self, source: Source, bytes: usize) -> Held {
        loop {
            while !self.fits_beside_unsent(bytes) {
                tokio::time::sleep(EXCESS_CHECK_PAUSE).await;
            }
            let reservation = self.wait_for_pool(source, bytes).await;
            if self.fits_beside_unsent(bytes) {
                return reservation;
            }
        }
    }

    fn fits_beside_unsent(&self, bytes: usize) -> bool {
        // The excess is in memory once, and the response twice.
        let taken_bytes = self.room.excess_unsent_bytes(&self.unsent) / 2;
        taken_bytes == 0 || bytes as u64 + taken_bytes <= self.room.response_bytes_max()
    }

    async fn wait_for_pool(&self, source: Source, bytes: usize) -> Held {
        let weight = self.weigh(bytes);
        self.waiting.send_modify(|waiting| *waiting += weight);
        let _waiting = Waiting(self, weight);
        let from_reserve = self.reserve_for(source, bytes).map(|memory| memory.take(weight));
        tokio::select! {
            biased;
            reservation = self.memory.take(weight) => reservation,
            Some(reservation) = OptionFuture::from(from_reserve) => reservation,
        }
    }

    /// Resolves when a reservation waits.
    pub(super) async fn wanted(&self) {
        // The pool owns the sender, so there is no error.
        let _ = self.waiting.subscribe().wait_for(|waiting| *waiting > 0).await;
    }

    /// Whether half of the pool is free once the waiting responses have their memory.
    pub(super) fn is_half_free(&self) -> bool {
        self.memory.used() + *self.waiting.borrow() <= self.memory.size() / 2
    }
}

struct Waiting<'a>(&'a Pool, u64);

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        self.0.waiting.send_modify(|waiting| *waiting -= self.1);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    impl Budget {
        pub(in crate::proxy::grpc) fn alone(memory_bytes: Option<u64>) -> Arc<Self> {
            Self::new(memory_bytes, MemoryPool::new(u64::MAX))
        }
    }

    #[test]
    fn connections_shrink_the_pools_until_they_end() {
        let budget = Budget::alone(Some(256 * MIB));
        let fits = || budget.pool(Size::Large).try_take(Source::Call, 20 << 20).is_some();
        let fleet = budget.room.connections.hold(5000);
        assert!(!fits());
        drop(fleet);
        assert!(fits());
    }

    #[test]
    fn crowd_of_large_events_leaves_room_for_calls_and_for_smaller_events() {
        let budget = Budget::alone(Some(256 * MIB));
        let take = |source, bytes| budget.pool(Size::Large).try_take(source, bytes);
        let _crowd = Vec::from_iter(std::iter::from_fn(|| take(Source::Watch, 257 << 10)));
        assert!(take(Source::Watch, 256 << 10).is_some());
        assert!(take(Source::Call, 1 << 20).is_some());
    }
}
