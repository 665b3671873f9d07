//! Limits the concurrent requests to one member that runs etcd.
//!
//! etcd renews one lease for each request, and each request takes a connection. The few reserved
//! file descriptors would renew too few leases in a round trip, so further requests borrow
//! descriptors that clients do not use.

use std::sync::Arc;
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, SemaphorePermit};

use crate::framework::timer_now;
use crate::peer_transport::EtcdLimits;

/// Maximum number of concurrent requests, including requests on borrowed descriptors.
const REQUESTS_MAX: usize = 512;

/// Borrowed descriptors are returned when the reserved descriptors have sufficed for this long.
const RETURN_AFTER: Duration = Duration::from_secs(60);

pub(super) struct RequestSlots {
    free: Semaphore,
    reserved: usize,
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

    /// Borrows a descriptor if all slots are in use. Clients keep at least as many free descriptors
    /// as are borrowed.
    fn borrow_if_needed(&self) {
        let mut borrowed = self.borrowed.lock();
        let free = self.free.available_permits();
        let count = borrowed.descriptors.len();
        if free <= count {
            borrowed.last_needed = timer_now();
        }
        if free == 0
            && self.reserved + count < REQUESTS_MAX
            && let Some(lender) = &self.lender
            && lender.available_permits() > count + 1
            && let Ok(descriptor) = Arc::clone(lender).try_acquire_owned()
        {
            borrowed.descriptors.push(descriptor);
            self.free.add_permits(1);
        }
    }

    /// Takes idle borrowed descriptors, to return them. If none was needed for [`RETURN_AFTER`],
    /// takes all. Otherwise keeps as many as the clients have free. The caller must close one
    /// connection for each descriptor before it drops the descriptors.
    pub(super) fn take_unneeded(&self, now: Instant) -> Vec<OwnedSemaphorePermit> {
        let mut borrowed = self.borrowed.lock();
        let is_needed = now < borrowed.last_needed + RETURN_AFTER;
        let kept = match &self.lender {
            Some(lender) if is_needed => lender.available_permits(),
            _ => 0,
        };
        let count = self.free.forget_permits(borrowed.descriptors.len().saturating_sub(kept));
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
