//! Limits the concurrent requests to one member that runs etcd.
//!
//! etcd renews only one lease per request, and each concurrent request needs its own connection.
//! Only a few file descriptors are reserved for these connections, which would allow too few
//! renewals per round trip. So further requests borrow unused descriptors from the pool for client
//! connections.

use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, SemaphorePermit};

use crate::framework::timer_now;
use crate::peer_transport::EtcdLimits;

/// Maximum number of concurrent requests, including requests on borrowed descriptors.
const REQUESTS_MAX: usize = 512;

/// Borrowed file descriptors are returned to the clients' pool once no request has needed them for
/// this long.
const RETURN_AFTER: Duration = Duration::from_secs(60);

/// Limits the concurrent requests to one member. There is one slot for each reserved or borrowed
/// file descriptor.
pub(super) struct RequestSlots {
    free: Semaphore,
    reserved: usize,
    /// The pool of file descriptors for client connections, from which descriptors are borrowed.
    lender: Option<Arc<Semaphore>>,
    borrowed: Mutex<Borrowed>,
}

struct Borrowed {
    descriptors: Vec<OwnedSemaphorePermit>,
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

    /// If all slots are in use, adds a slot by borrowing a file descriptor from the clients' pool.
    /// Borrows only if the pool then still has at least as many free descriptors as are borrowed.
    fn borrow_if_needed(&self) {
        let mut borrowed = self.borrowed.lock();
        let free_slots = self.free.available_permits();
        let borrowed_count = borrowed.descriptors.len();
        let are_reserved_slots_used_up = free_slots <= borrowed_count;
        if are_reserved_slots_used_up {
            borrowed.last_needed = timer_now();
        }
        if free_slots == 0
            && self.reserved + borrowed_count < REQUESTS_MAX
            && let Some(lender) = &self.lender
            && lender.available_permits() > borrowed_count + 1
            && let Ok(descriptor) = Arc::clone(lender).try_acquire_owned()
        {
            borrowed.descriptors.push(descriptor);
            self.free.add_permits(1);
        }
    }

    /// Removes the borrowed file descriptors that should go back to the clients' pool, and returns
    /// them. Descriptors that a request is using are never removed.
    ///
    /// If no borrowed descriptor was needed for [`RETURN_AFTER`], all of them go back. Otherwise
    /// the borrowed descriptors are reduced to the number of free descriptors in the clients' pool.
    /// The caller must close one connection for each returned descriptor before it drops the
    /// descriptors.
    pub(super) fn take_unneeded(&self, now: Instant) -> Vec<OwnedSemaphorePermit> {
        let mut borrowed = self.borrowed.lock();
        let is_needed = now < borrowed.last_needed + RETURN_AFTER;
        let kept = match &self.lender {
            Some(lender) if is_needed => lender.available_permits(),
            _ => 0,
        };
        let surplus = borrowed.descriptors.len().saturating_sub(kept);
        // Only free slots can be removed, so `count` may be less than `surplus`.
        let count = self.free.forget_permits(surplus);
        borrowed.descriptors.drain(..count).collect()
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt;

    use super::*;

    #[test]
    fn requests_borrow_half_of_the_free_descriptors_at_most_and_return_them() {
        for (free, expected) in [(0, 16), (100, 66), (10_000, REQUESTS_MAX)] {
            let clients = Arc::new(Semaphore::new(free));
            let client_descriptors = Some(Arc::clone(&clients));
            let slots = RequestSlots::new(&EtcdLimits { client_descriptors, ..Default::default() });
            let acquire_all = || std::iter::from_fn(|| slots.acquire().now_or_never());
            assert_eq!(acquire_all().collect::<Vec<_>>().len(), expected);
            assert!(slots.take_unneeded(timer_now()).is_empty());
            let taken_by_clients = clients.try_acquire_many(clients.available_permits() as u32 / 2);
            let lacking = (expected - 16).saturating_sub(clients.available_permits());
            assert_eq!(slots.take_unneeded(timer_now()).len(), lacking);
            drop(taken_by_clients);
            drop(slots.take_unneeded(timer_now() + RETURN_AFTER));
            assert_eq!((clients.available_permits(), slots.free.available_permits()), (free, 16));
        }
    }
}
