//! The cache of values that are saved in block files.

use std::fmt;
use std::hash::{BuildHasherDefault, DefaultHasher};
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use bytes::Bytes;
use prometheus::{Histogram, HistogramOpts, IntCounter, Registry, exponential_buckets};
use quick_cache::sync::{Cache, DefaultLifecycle};
use quick_cache::{OptionsBuilder, Weighter};

use super::prefetch_credit::PrefetchCredit;

/// Memory that a cache entry uses in addition to its content.
const ENTRY_OVERHEAD_BYTES: u64 = 128;

/// Minimum size of a cache shard. One entry may hold all values of a block, and a smaller shard
/// would reject such a large entry.
const SHARD_BYTES_MIN: u64 = 8 << 20;

const SHARDS_MAX: u64 = 16;

/// Assumed average size of an entry, from which the number of entries is estimated.
const TYPICAL_ENTRY_BYTES: u64 = 4096;

/// The default limit for the total size of values that no checkpoint has saved yet. Offline tools
/// use this default.
const UNSAVED_BYTES_MAX: u64 = 128 << 20;

/// A cache key: a position in a block file. The cached entry is either the single value at that
/// position, or all values of the block that starts there.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) struct PartId {
    pub(super) file: u64,
    pub(super) offset: u64,
    pub(super) is_whole_block: bool,
}

/// Tells the cache how many bytes of memory an entry uses.
#[derive(Clone, Debug)]
struct EntryWeighter;

impl Weighter<PartId, Bytes> for EntryWeighter {
    fn weight(&self, _: &PartId, part: &Bytes) -> u64 {
        part.len() as u64 + ENTRY_OVERHEAD_BYTES
    }
}

/// Caches recently written or read values. It is scan-resistant: values that are read only once do
/// not evict frequently read values.
pub struct ValueCache {
    parts: Cache<PartId, Bytes, EntryWeighter, BuildHasherDefault<DefaultHasher>>,
    pub(super) unsaved_bytes_max: AtomicU64,
    pub(crate) files_max: usize,
    pub(super) page_cache_bytes: u64,
    pub(super) prefetch_credit: PrefetchCredit,
    pub(super) metrics: CacheMetrics,
}

impl fmt::Debug for ValueCache {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ValueCache").field("bytes", &self.bytes()).finish_non_exhaustive()
    }
}

impl ValueCache {
    /// A cache of at most `budget_bytes`.
    ///
    /// # Panics
    /// Never: the options are always valid.
    pub fn new(budget_bytes: u64, metrics: CacheMetrics) -> Self {
        let shards = (budget_bytes / SHARD_BYTES_MIN).clamp(1, SHARDS_MAX);
        let entry_count = usize::try_from(budget_bytes / TYPICAL_ENTRY_BYTES).unwrap_or(usize::MAX);
        let options = OptionsBuilder::new()
            .weight_capacity(budget_bytes)
            .estimated_items_capacity(entry_count)
            .shards(shards as usize)
            .build()
            .expect("capacities are given");
        // Use a hasher without a random seed, so that simulator runs are reproducible.
        let hasher = BuildHasherDefault::default();
        let parts =
            Cache::with_options(options, EntryWeighter, hasher, DefaultLifecycle::default());
        Self {
            parts,
            unsaved_bytes_max: UNSAVED_BYTES_MAX.into(),
            files_max: usize::MAX,
            page_cache_bytes: 0,
            prefetch_credit: PrefetchCredit::default(),
            metrics,
        }
    }

    /// Sets the size of the cache, and the limit for the values that must stay in memory because no
    /// checkpoint has saved them yet.
    pub fn resize(&self, budget_bytes: u64, unsaved_bytes_max: u64) {
        self.parts.set_capacity(budget_bytes);
        self.unsaved_bytes_max.store(unsaved_bytes_max, Relaxed);
    }

    /// Sets the number of file descriptors that block files may use.
    #[must_use]
    pub fn with_files_max(self, files_max: usize) -> Self {
        Self { files_max, ..self }
    }

    /// Sets how much of the block files the kernel's page cache can be expected to hold.
    #[must_use]
    pub fn with_page_cache_bytes(self, page_cache_bytes: u64) -> Self {
        Self { page_cache_bytes, ..self }
    }

    /// Creates a cache for tests and tools, which exports no metrics.
    pub fn without_metrics(budget_bytes: u64) -> Self {
        Self::new(budget_bytes, CacheMetrics::default())
    }

    /// The memory that the cache uses now.
    pub fn bytes(&self) -> u64 {
        self.parts.weight()
    }

    pub(super) fn get(&self, id: PartId) -> Option<Bytes> {
        self.parts.get(&id)
    }

    pub(super) fn contains(&self, id: PartId) -> bool {
        self.parts.contains_key(&id)
    }

    pub(super) fn insert(&self, id: PartId, part: Bytes) {
        self.parts.insert(id, part);
    }
}

/// Metrics for reading values that are stored in block files.
#[derive(Clone, Debug)]
pub struct CacheMetrics {
    pub(super) hits: IntCounter,
    pub(super) misses: IntCounter,
    pub(super) read_seconds: Histogram,
}

impl Default for CacheMetrics {
    fn default() -> Self {
        Self::register(&Registry::new()).expect("a new registry has no other metrics")
    }
}

impl CacheMetrics {
    /// Creates and registers the metrics.
    ///
    /// # Errors
    /// When a metric of the same name is registered already.
    pub fn register(registry: &Registry) -> prometheus::Result<Self> {
        let metrics = Self {
            hits: IntCounter::new(
                "castd_values_cache_hits_total",
                "Reads of checkpointed values that the value cache answered.",
            )?,
            misses: IntCounter::new(
                "castd_values_cache_misses_total",
                "Reads of values that missed the value cache and went to the page cache or disk.",
            )?,
            read_seconds: Histogram::with_opts(
                HistogramOpts::new(
                    "castd_values_read_seconds",
                    "Seconds to read values from the page cache or the disk.",
                )
                .buckets(exponential_buckets(0.000_002, 4.0, 10)?),
            )?,
        };
        registry.register(Box::new(metrics.hits.clone()))?;
        registry.register(Box::new(metrics.misses.clone()))?;
        registry.register(Box::new(metrics.read_seconds.clone()))?;
        Ok(metrics)
    }
}
