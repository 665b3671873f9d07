//! Limits the concurrent requests to one member that runs etcd.
//!
//! etcd renews only one lease per request, and each concurrent request needs its own connection.
//! Only a few file descriptors are reserved for these connections. With those alone, too few leases
//! could be renewed per round trip. So further requests borrow unused descriptors from the pool for
//! client connections. Without those, 588 of 600 leases with a TTL of 6 s end at a round trip of 300 ms.

use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::sync::{Semaphore, SemaphorePermit};

use crate::framework::{Held, Pool, timer_now};
use crate::peer_transport::EtcdLimits;

/// Maximum number of concurrent requests to one peer, including the requests that use file
/// descriptors borrowed from the pool for client connections.
const REQUESTS_MAX: usize = 512;

/// File descriptors that were borrowed from the pool for client connections are given back once no
/// request has needed them for this long.
const RETURN_AFTER: Duration = Duration::from_secs(60);

/// Limits the concurrent requests to one peer. Each request takes a slot, and each slot stands for
/// one file descriptor. A descriptor is either reserved for this peer, or borrowed from the pool
/// for client connections.
pub(super) struct RequestSlots {
    free: Semaphore,
    reserved: usize,
    /// The pool of file descriptors for client connections, from which descriptors are borrowed.
    lender: Option<Pool>,
    borrowed: Mutex<Borrowed>,
}

struct Borrowed {
    descriptors: Vec<Held>,
    last_needed: Instant,
}

impl RequestSlots {
    pub(super) fn new(limits: &EtcdLimits) -> Self {
        let reserved = limits.requests_max;
        let lender = limits.client_descriptors.clone();
        let borrowed = Borrowed { descriptors: Vec::new(), last_needed: timer_now() };
        Self { free: Semaphore::new(reserved), reserved, lender, borrowed: Mutex::new(borrowed) }
    }

    /// Waits until another request may be sent.
    pub(super) async fn acquire(&self) -> SemaphorePermit<'_> {
        self.borrow_if_needed();
        self.free.acquire().await.expect("the semaphore is never closed")
    }

    /// If all slots are in use, adds a slot by borrowing a file descriptor from the pool for client
    /// connections. The pool must keep at least as many free descriptors as are borrowed from it;
    /// otherwise nothing is borrowed.
    fn borrow_if_needed(&self) {
        let mut borrowed = self.borrowed.lock();
        let free_slots = self.free.available_permits();
        let borrowed_count = borrowed.descriptors.len();
        let slot_count = self.reserved + borrowed_count;
        // True if there are at least as many requests in flight as reserved slots.
        let needs_borrowed_slots = free_slots <= borrowed_count;
        if needs_borrowed_slots {
            borrowed.last_needed = timer_now();
        }
        if free_slots == 0
            && slot_count < REQUESTS_MAX
            && let Some(lender) = &self.lender
            && lender.free() > borrowed_count as u64 + 1
            && let Some(descriptor) = lender.try_take(1)
        {
            borrowed.descriptors.push(descriptor);
            self.free.add_permits(1);
        }
    }

    /// Takes out the borrowed file descriptors that should go back to the pool for client
    /// connections. The caller must close one connection for each of these descriptors, and then
    /// drop the descriptors.
    ///
    /// If no borrowed descriptor was needed for [`RETURN_AFTER`], all of them are taken out.
    /// Otherwise, only as many are kept as the pool has free descriptors. A descriptor that a
    /// request is using is never taken out.
    pub(super) fn take_unneeded(&self, now: Instant) -> Vec<Held> {
        let mut borrowed = self.borrowed.lock();
        let is_needed = now < borrowed.last_needed + RETURN_AFTER;
        let keep_count = match &self.lender {
            Some(lender) if is_needed => lender.free() as usize,
            _ => 0,
        };
        let surplus = borrowed.descriptors.len().saturating_sub(keep_count);
        // Only free slots can be removed, so `count` may be less than `surplus`.
        let count = self.free.forget_permits(surplus);
        borrowed.descriptors.drain(..count).collect()
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    #[test]
    fn requests_borrow_half_of_the_free_descriptors_at_most_and_return_them() {
        for (free, expected) in [(0, 16), (100, 66), (10_000, REQUESTS_MAX)] {
            let clients = Pool::new(free);
            let client_descriptors = Some(clients.clone());
            let slots = RequestSlots::new(&EtcdLimits { client_descriptors, ..Default::default() });
            let acquire_all = || std::iter::from_fn(|| slots.acquire().now_or_never());
            assert_eq!(acquire_all().collect::<Vec<_>>().len(), expected);
            assert!(slots.take_unneeded(timer_now()).is_empty());
            let taken_by_clients = clients.try_take(clients.free() / 2);
            let lacking = (expected - 16).saturating_sub(clients.free() as usize);
            assert_eq!(slots.take_unneeded(timer_now()).len(), lacking);
            drop(taken_by_clients);
            drop(slots.take_unneeded(timer_now() + RETURN_AFTER));
            assert_eq!((clients.free(), slots.free.available_permits()), (free, 16));
        }
    }
}
