//! Keeps the events of all topics within one pool, by dropping the oldest.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

use castd_actors::framework::Held;
use parking_lot::Mutex;

use super::topic::Topic;
use crate::memory::{ProxyPools, Usage};

/// Beyond [`KEPT_BYTES`], a frozen watcher keeps events for this long at most.
const AGE_MAX: Duration = Duration::from_mins(1);
const KEPT_BYTES: u64 = 64 << 20;

/// The pause before memory that was refused is asked for again.
pub(super) const RETRY_PAUSE: Duration = Duration::from_millis(100);

pub(crate) struct Log {
    pub(crate) pools: Arc<ProxyPools>,
    order: Mutex<Order>,
}

#[derive(Default)]
struct Order {
    oldest_first: BTreeMap<u64, Location>,
    next_number: u64,
}

struct Location {
    stored_at: Instant,
    topic: Weak<Topic>,
    end_revision: i64,
}

/// A segment's place in the order of the log.
pub(super) struct Entry {
    log: Arc<Log>,
    number: u64,
}

impl Drop for Entry {
    fn drop(&mut self) {
        self.log.order.lock().oldest_first.remove(&self.number);
    }
}

impl Log {
    pub(crate) fn new(pools: Arc<ProxyPools>) -> Arc<Self> {
        Arc::new(Self { pools, order: Mutex::default() })
    }

    pub(crate) fn resize(&self, usage: Usage) {
        self.pools.resize(usage);
        self.trim();
    }

    /// Lists the segment of `topic` that ends before `end_revision` as the newest.
    pub(super) fn enter(self: &Arc<Self>, topic: &Arc<Topic>, end_revision: i64) -> Entry {
        let location =
            Location { stored_at: Instant::now(), topic: Arc::downgrade(topic), end_revision };
        let mut order = self.order.lock();
        let number = order.next_number;
        order.next_number += 1;
        order.oldest_first.insert(number, location);
        Entry { log: Arc::clone(self), number }
    }

    pub(super) fn used_bytes(&self) -> u64 {
        self.pools.log.used() + self.pools.arriving.used()
    }

    /// Drops the oldest segments until the rest fits. No topic may be locked.
    pub(super) fn trim(&self) {
        while let Some(Location { topic, end_revision, .. }) = self.take_oldest_if_due() {
            if let Some(topic) = topic.upgrade() {
                topic.history().evict(end_revision);
            }
        }
    }

    fn take_oldest_if_due(&self) -> Option<Location> {
        let mut order = self.order.lock();
        let oldest = order.oldest_first.first_entry()?;
        let is_full = self.used_bytes() > self.pools.log.size();
        let is_old = self.used_bytes() > KEPT_BYTES && oldest.get().stored_at.elapsed() > AGE_MAX;
        (is_full || is_old).then(|| oldest.remove())
    }

    /// Makes room for a revision of `size_bytes`. Its stream already holds `own_bytes` of that size.
    ///
    /// Arriving responses take the free part of the log, and push out unread events only up to half of
    /// the log. A stream may exceed that with up to `promised_bytes`, or if no other is receiving.
    pub(super) fn try_make_room(
        &self,
        size_bytes: usize,
        own_bytes: usize,
        promised_bytes: usize,
    ) -> Option<Held> {
        let ProxyPools { log, arriving, .. } = &*self.pools;
        let memory = arriving.hold((size_bytes - own_bytes) as u64);
        let total_bytes = arriving.used();
        let is_fair = total_bytes + log.used().min(log.size() / 2) <= log.size()
            || size_bytes <= promised_bytes
            || total_bytes <= size_bytes as u64;
        if !is_fair || total_bytes > log.size() {
            return None;
        }
        self.trim();
        Some(memory)
    }

    pub(crate) async fn wait_for_room(&self, size_bytes: usize) -> Held {
        loop {
            if let Some(memory) = self.try_make_room(size_bytes, 0, size_bytes) {
                return memory;
            }
            tokio::time::sleep(RETRY_PAUSE).await;
        }
    }
}
