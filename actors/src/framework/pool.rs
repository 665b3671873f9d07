//! A limited amount of bytes or places, and the one rule for holders that make no progress.
//!
//! **While others wait for a pool, the holder that has gone longest without progress gives its share
//! back, once the pool's patience has passed.** The pool only asks. The holder decides whether it
//! then ends or starts again, and its share counts until it drops its [`Held`].
//!
//! A holder is registered only while it waits for its client, so taking a free share needs no lock.

use std::fmt::Debug;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};

use parking_lot::Mutex;
use slab::Slab;
use tokio::sync::{Notify, SetOnce};

use super::timer_now;

/// A waiter looks for stalled holders this many times within the pool's patience.
const CHECKS_PER_PATIENCE: u32 = 10;

/// Bytes or places that holders share, first come, first served. Clones are the same pool.
#[derive(Clone, Debug)]
pub struct Pool(Arc<Shared>);

#[derive(Debug)]
struct Shared {
    patience: Duration,
    size: AtomicU64,
    used: AtomicU64,
    /// Each waiter has a clone.
    waiters: Arc<()>,
    /// The waiters queue for this lock, so only the first waiter listens to `freed`.
    first_waiter: tokio::sync::Mutex<()>,
    freed: Notify,
    holders: Mutex<Slab<Arc<dyn Holder>>>,
}

/// A holder that a pool can ask to give its share back.
pub trait Holder: Debug + Send + Sync {
    /// `None` while the holder does not wait for its client.
    fn stall(&self, now: Instant) -> Option<Stall>;

    /// Asks the holder to give its share back, unless it has made progress after `cutoff`.
    fn reclaim(&self, cutoff: Instant);
}

/// A holder's wait for its client.
#[derive(Clone, Copy, Debug)]
pub struct Stall {
    /// The time of the last progress.
    pub since: Instant,
    /// The holder's share.
    pub amount: u64,
}

impl Pool {
    /// A pool of this size, which never reclaims a share.
    pub fn new(size: u64) -> Self {
        let pool = Self::with_patience(Duration::MAX);
        pool.resize(size);
        pool
    }

    /// A pool that is unlimited until it is [resized](Self::resize).
    pub fn with_patience(patience: Duration) -> Self {
        Self(Arc::new(Shared {
            patience,
            size: AtomicU64::new(u64::MAX),
            used: AtomicU64::new(0),
            waiters: Arc::default(),
            first_waiter: tokio::sync::Mutex::default(),
            freed: Notify::new(),
            holders: Mutex::default(),
        }))
    }

    /// Sets the size. Holders keep their shares, even beyond it.
    pub fn resize(&self, size: u64) {
        if size > self.0.size.swap(size, Relaxed) {
            self.0.freed.notify_one();
        }
    }

    /// The amount that the holders may have together.
    pub fn size(&self) -> u64 {
        self.0.size.load(Relaxed)
    }

    /// The sum of all shares.
    pub fn used(&self) -> u64 {
        self.0.used.load(Relaxed)
    }

    /// The amount that can be taken at once. Nothing is free while others wait.
    pub fn free(&self) -> u64 {
        if self.is_wanted() { 0 } else { self.size().saturating_sub(self.used()) }
    }

    /// Whether a call of [`Self::take`] waits.
    pub fn is_wanted(&self) -> bool {
        Arc::strong_count(&self.0.waiters) > 1
    }

    /// Counts an amount that is in use already, even beyond the size.
    pub fn hold(&self, amount: u64) -> Held {
        self.0.used.fetch_add(amount, Relaxed);
        Held { pool: self.clone(), amount }
    }

    /// Takes `amount` if it is [free](Self::free).
    pub fn try_take(&self, amount: u64) -> Option<Held> {
        (!self.is_wanted() && self.try_add(amount)).then(|| Held { pool: self.clone(), amount })
    }

    /// Waits for `amount`, or for the whole pool if that is less, and meanwhile applies the rule.
    pub async fn take(&self, amount: u64) -> Held {
        if let Some(held) = self.try_take(amount) {
            return held;
        }
        let _waiter = Arc::clone(&self.0.waiters);
        let _first = self.0.first_waiter.lock().await;
        loop {
            let amount = amount.min(self.size());
            if self.try_add(amount) {
                return Held { pool: self.clone(), amount };
            }
            self.reclaim((self.used() + amount).saturating_sub(self.size()), timer_now());
            let pause = self.0.patience / CHECKS_PER_PATIENCE;
            let _ = tokio::time::timeout(pause, self.0.freed.notified()).await;
        }
    }

    fn try_add(&self, amount: u64) -> bool {
        let add = |used: u64| used.checked_add(amount).filter(|sum| *sum <= self.size());
        self.0.used.try_update(Relaxed, Relaxed, add).is_ok()
    }

    /// Asks stalled holders for `amount`, beginning with the holder that has stalled longest.
    pub fn reclaim(&self, amount: u64, now: Instant) {
        self.reclaim_sparing(0, amount, now);
    }

    /// As [`Self::reclaim`], but the stalled holders together may keep the amount `spared`.
    pub fn reclaim_sparing(&self, spared: u64, amount: u64, now: Instant) {
        if amount == 0 {
            return;
        }
        let Some(cutoff) = now.checked_sub(self.0.patience) else { return };
        // The holders are copied, because a holder may need a system call to answer.
        let holders: Vec<_> = self.0.holders.lock().iter().map(|(_, it)| Arc::clone(it)).collect();
        let mut stalled = Vec::new();
        for holder in holders {
            if let Some(stall) = holder.stall(now).filter(|stall| stall.since <= cutoff) {
                stalled.push((stall, holder));
            }
        }
        stalled.sort_by_key(|(stall, _)| stall.since);
        let stalled_amount: u64 = stalled.iter().map(|(stall, _)| stall.amount).sum();
        let mut lacking = amount.min(stalled_amount.saturating_sub(spared));
        for (stall, holder) in stalled {
            if lacking == 0 {
                break;
            }
            holder.reclaim(cutoff);
            lacking = lacking.saturating_sub(stall.amount);
        }
    }

    /// Puts `holder` under the rule, until the result is dropped.
    pub fn register(&self, holder: Arc<dyn Holder>) -> Registration {
        Registration { pool: self.clone(), key: self.0.holders.lock().insert(holder) }
    }
}

/// Keeps a [`Holder`] registered with its pool.
#[derive(Debug)]
pub struct Registration {
    pool: Pool,
    key: usize,
}

impl Drop for Registration {
    fn drop(&mut self) {
        self.pool.0.holders.lock().remove(self.key);
    }
}

/// A share of a [`Pool`]. Dropping it gives the share back.
#[derive(Debug)]
pub struct Held {
    pool: Pool,
    amount: u64,
}

impl Held {
    /// Adds `amount` to the share, if the pool has room.
    pub fn try_grow(&mut self, amount: u64) -> bool {
        let has_room = self.pool.try_add(amount);
        if has_room {
            self.amount += amount;
        }
        has_room
    }

    /// Gives back all of the share beyond `amount`.
    pub fn shrink_to(&mut self, amount: u64) {
        let excess = self.amount.saturating_sub(amount);
        self.amount -= excess;
        self.pool.0.used.fetch_sub(excess, Relaxed);
        self.pool.0.freed.notify_one();
    }

    /// Reports that the holder has made no progress from `since` on, until the result is dropped.
    pub fn stall(&self, since: Instant) -> Stalled {
        let stall = Stall { since, amount: self.amount };
        let flag = Arc::new(Flag { stall, is_reclaimed: SetOnce::new() });
        Stalled { _registration: self.pool.register(Arc::<Flag>::clone(&flag)), flag }
    }

    /// Waits for the holder's client. Returns `None` if the pool reclaims the share first.
    pub async fn wait_for<T>(&self, client: impl Future<Output = T>) -> Option<T> {
        tokio::select! {
            biased;
            output = client => Some(output),
            () = self.stall(timer_now()).reclaimed() => None,
        }
    }
}

impl Drop for Held {
    fn drop(&mut self) {
        self.shrink_to(0);
    }
}

/// Keeps a holder [stalled](Held::stall).
#[derive(Debug)]
pub struct Stalled {
    flag: Arc<Flag>,
    _registration: Registration,
}

impl Stalled {
    /// Whether the pool has asked for the share.
    pub fn is_reclaimed(&self) -> bool {
        self.flag.is_reclaimed.initialized()
    }

    /// Resolves when the pool asks for the share.
    pub async fn reclaimed(self) {
        self.flag.is_reclaimed.wait().await;
    }
}

#[derive(Debug)]
struct Flag {
    stall: Stall,
    is_reclaimed: SetOnce<()>,
}

impl Holder for Flag {
    fn stall(&self, _: Instant) -> Option<Stall> {
        Some(self.stall)
    }

    fn reclaim(&self, _: Instant) {
        let _ = self.is_reclaimed.set(());
    }
}

#[cfg(test)]
mod tests {
    use futures_util::poll;

    use super::*;

    const PATIENCE: Duration = Duration::from_secs(5);

    fn pool(size: u64) -> Pool {
        let pool = Pool::with_patience(PATIENCE);
        pool.resize(size);
        pool
    }

    #[test]
    fn longest_stalls_are_reclaimed_after_the_patience_and_only_as_needed() {
        let start = Instant::now();
        let at = |seconds| start + Duration::from_secs(seconds);
        for (spared, amount, seconds, expected) in [
            (0, 100, 4, [false, false, false]),
            (0, 100, 5, [false, true, false]),
            (0, 10, 9, [false, true, false]),
            (0, 11, 9, [true, true, false]),
            (20, 100, 9, [false, true, false]),
            (30, 100, 9, [false, false, false]),
        ] {
            let pool = pool(40);
            let _busy = pool.hold(10);
            let shares = [1, 0, 2].map(|since| (pool.hold(10), at(since)));
            let stalls = shares.each_ref().map(|(held, since)| held.stall(*since));
            pool.reclaim_sparing(spared, amount, at(seconds));
            assert_eq!(stalls.each_ref().map(Stalled::is_reclaimed), expected);
            assert_eq!(pool.used(), 40, "a share counts until it is dropped");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn holder_ends_only_if_it_stalls_while_another_waits() {
        let pool = pool(1);
        let held = pool.take(1).await;
        let client = |pause| held.wait_for(tokio::time::sleep(pause));
        assert!(client(10 * PATIENCE).await.is_some());
        let waiter = tokio::spawn(async move { pool.take(1).await });
        for _ in 0..10 {
            assert!(client(PATIENCE / 10 * 9).await.is_some());
        }
        assert!(client(2 * PATIENCE).await.is_none());
        assert!(!waiter.is_finished());
        drop(held);
        waiter.await.unwrap();
    }

    #[tokio::test]
    async fn waiters_are_served_in_order_as_room_appears() {
        let pool = pool(4);
        let mut held = pool.take(100).await;
        let mut first = Box::pin(pool.take(3));
        let mut second = Box::pin(pool.take(1));
        held.shrink_to(2);
        assert!(poll!(&mut first).is_pending() && poll!(&mut second).is_pending());
        assert!(pool.try_take(1).is_none());
        pool.resize(6);
        let _taken = (first.await, second.await);
        assert!(!pool.is_wanted() && !held.try_grow(1));
        pool.resize(1);
        assert_eq!((pool.used(), pool.free()), (6, 0));
    }
}
