//! The pools of a proxy. Together they get what the program and the connections leave.

use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::Duration;

use castd_actors::framework::{Pool, UnsentBytes};

use super::clients::ClientBudget;
use super::monitor::Usage;
use super::pools::Pools;

const MIB: u64 = 1 << 20;

/// The pools get this much even beside the most connections.
const ROOM_BYTES_MIN: u64 = 8 * MIB;

/// The sizes of a proxy's pools, in bytes.
#[derive(Clone, Copy, Debug)]
struct Sizes {
    log: u64,
    /// A request is in memory twice, while it is sent on.
    requests: u64,
    unsent: u64,
    windows: u64,
    cache: u64,
}

impl Sizes {
    /// `other_bytes` is the memory of the program and the connections.
    fn new(usage: Usage, other_bytes: u64, request_bytes_max: u64) -> Self {
        let room_bytes = usage.admitting_bytes().saturating_sub(other_bytes).max(ROOM_BYTES_MIN);
        let part = room_bytes / 64;
        Self {
            log: 36 * part,
            requests: (7 * part).min(256 * MIB).max(2 * request_bytes_max),
            unsent: (6 * part).min(256 * MIB),
            windows: (6 * part).min(1024 * MIB),
            cache: (2 * part).min(32 * MIB),
        }
    }

    /// The largest revision leaves room in the log for the events of other watchers.
    fn message_bytes_max(self, usage: Usage) -> u64 {
        (self.log / 8 * 7).min(usage.limit_bytes / 3)
    }
}

/// The pools that a proxy has beside those of its connections.
#[derive(Debug)]
pub(crate) struct ProxyPools {
    /// Bytes of the events that watchers still need. The oldest events go when others arrive.
    pub(crate) log: Pool,
    /// Bytes of large responses that are not in the log yet. They take their room from the log.
    pub(crate) arriving: Pool,
    /// The part of `arriving` that is promised to watchers that catch up.
    pub(crate) catch_ups: Pool,
    /// The part of `arriving` that is promised to large responses in a namespace. A stalled response ends.
    pub(crate) rewritten: Pool,
    /// Bytes of cached reads. While it is full, no read is added.
    pub(crate) cache: Pool,
    pub(crate) requests: Pool,
    pub(crate) unsent: UnsentBytes,
    clients: Pool,
    windows_bytes: AtomicU64,
    message_bytes_max: AtomicU64,
    budget: ClientBudget,
    request_bytes_max: u64,
}

impl ProxyPools {
    pub(crate) fn new(pools: &Pools, budget: ClientBudget, request_bytes_max: usize) -> Arc<Self> {
        Arc::new(Self {
            log: Pool::new(u64::MAX),
            arriving: Pool::new(u64::MAX),
            catch_ups: Pool::new(u64::MAX),
            rewritten: Pool::with_patience(Duration::from_secs(5)),
            cache: Pool::new(u64::MAX),
            requests: pools.requests.clone(),
            unsent: pools.unsent.clone(),
            clients: pools.clients.clone(),
            windows_bytes: AtomicU64::default(),
            message_bytes_max: AtomicU64::default(),
            budget,
            request_bytes_max: request_bytes_max as u64,
        })
    }

    /// The memory for the flow control windows of piped calls.
    pub(crate) fn windows_bytes(&self) -> usize {
        self.windows_bytes.load(Relaxed) as usize
    }

    /// The most bytes that the events of one revision may have. With `--namespace`, it limits responses too.
    pub(crate) fn message_bytes_max(&self) -> usize {
        self.message_bytes_max.load(Relaxed) as usize
    }

    /// Follows a measurement. So the log shrinks before stalled connections would be closed.
    pub(crate) fn resize(&self, usage: Usage) {
        let planned_bytes = self.budget.bytes(self.clients.used());
        let planned = Sizes::new(usage, planned_bytes, self.request_bytes_max);
        // A refusal is final, so its limit does not follow a passing peak.
        self.message_bytes_max.store(planned.message_bytes_max(usage), Relaxed);

        let pools = [&self.log, &self.arriving, &self.cache, &self.requests];
        let pooled_bytes = pools.into_iter().map(Pool::used).sum();
        let other_bytes = usage.used_bytes.saturating_sub(pooled_bytes).max(planned_bytes);
        let sizes = Sizes::new(usage, other_bytes, self.request_bytes_max);
        self.log.resize(sizes.log);
        self.catch_ups.resize(sizes.log / 4);
        self.rewritten.resize(sizes.log / 4);
        self.cache.resize(sizes.cache);
        self.requests.resize(sizes.requests);
        self.unsent.0.resize(sizes.unsent);
        self.windows_bytes.store(sizes.windows, Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const REQUEST_BYTES_MAX: u64 = 2 * MIB;

    impl ProxyPools {
        pub(crate) fn within(limit_bytes: u64) -> Arc<Self> {
            let budget = ClientBudget::of_proxy(usize::MAX, false).with_program(8 * MIB);
            let pools = Self::new(&Pools::default(), budget, REQUEST_BYTES_MAX as usize);
            pools.resize(Usage::idle(limit_bytes));
            pools
        }
    }

    #[test]
    fn pools_program_and_connections_fit_each_limit() {
        for limit_mib in (64..1024).chain((10..20).map(|power| 1 << power)) {
            let usage = Usage::idle(limit_mib * MIB);
            for is_tls in [false, true] {
                let budget = ClientBudget::of_proxy(usize::MAX, is_tls).with_program(8 * MIB);
                let connections_max = budget.limit(0, usage).connections;
                for tenths in 0..=10 {
                    let other_bytes = budget.bytes(connections_max * tenths / 10);
                    let sizes = Sizes::new(usage, other_bytes, REQUEST_BYTES_MAX);
                    let Sizes { log, requests, unsent, windows, cache } = sizes;
                    let total_bytes = other_bytes + log + 2 * requests + unsent + windows + cache;
                    assert!(
                        total_bytes <= usage.limit_bytes,
                        "{limit_mib} MiB, {tenths}: {sizes:?}"
                    );
                    assert!(
                        sizes.message_bytes_max(usage) > 3 * MIB,
                        "a value and its previous value fit"
                    );
                }
            }
            let alone = ProxyPools::within(usage.limit_bytes);
            assert_eq!(alone.message_bytes_max() as u64, usage.limit_bytes / 3, "{limit_mib} MiB");
        }
    }
}
