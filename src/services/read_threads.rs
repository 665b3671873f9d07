//! Threads for long reads.
//!
//! On machines with few cores, the network and raft share a thread, which must not be blocked. So
//! the following work runs on dedicated threads: reads that a client can make arbitrarily
//! expensive, reads that wait for the disk, and the encoding of their responses.

use std::borrow::Borrow;
use std::sync::Arc;

use castd_proto::etcdserverpb::RangeRequest;
use castd_storage::block_file::MayWait;
use castd_storage::mvcc::View;
use prometheus::IntGauge;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};

use super::ServiceError;
use super::validate::has_revision_filter;
use crate::threads::{Threads, acquire};

/// A read that examines at most this many keys has the cost [`Cost::Lookup`].
const LOOKUP_KEYS: i64 = 32;

/// A read that examines more keys than this has the cost [`Cost::Scan`].
const SHORT_READ_KEYS: i64 = 4096;

/// The maximum number of concurrent reads for which a network thread had no time. They do not queue
/// behind reads that wait for the disk.
const SHORT_READS_MAX: usize = 2;

/// The maximum number of concurrent reads of cost [`Cost::Page`].
const PAGES_MAX: usize = 8;

/// The maximum number of concurrent reads of cost [`Cost::Scan`]. It is low, because each scan may
/// sort all keys.
const SCANS_MAX: usize = 2;

/// The maximum number of concurrent reads of cost [`Cost::Report`].
const REPORTS_MAX: usize = 1;

/// How expensive a read is. The cost decides on which thread the read runs, and which concurrency
/// limit applies.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Cost {
    /// A read that costs less than handing it to another thread. It runs on the network thread.
    Lookup,
    /// A read that takes a few milliseconds at most. It runs on the network thread, while that
    /// thread [has time](super::read_time).
    Short,
    /// A read of few keys that may still be slow, for example because it searches each key's
    /// history for a past revision.
    Page,
    /// A read of many keys.
    Scan,
    /// A diagnostic report that reads all keys. One report runs at a time, and it does not queue
    /// behind the scans of clients.
    Report,
}

impl Cost {
    /// Estimates the cost of running all `requests` on `view`.
    pub(super) fn of<R: Borrow<RangeRequest>>(
        view: &View,
        requests: impl IntoIterator<Item = R>,
    ) -> Self {
        let mut keys = 0_i64;
        let mut reads_past_revision = false;
        for request in requests {
            let request = request.borrow();
            let is_past = request.revision > 0 && request.revision < view.revision();
            // An old revision of a single key is cheap: the store skips most of the key's history.
            reads_past_revision |= is_past && !request.range_end.is_empty();
            keys = keys.saturating_add(keys_to_read(view, request));
        }
        if keys > SHORT_READ_KEYS {
            Self::Scan
        } else if reads_past_revision {
            Self::Page
        } else if keys > LOOKUP_KEYS {
            Self::Short
        } else {
            Self::Lookup
        }
    }
}

/// The number of keys that `request` examines. For a past revision this is an estimate: it counts
/// the keys at the newest revision, because that is cheap.
fn keys_to_read(view: &View, request: &RangeRequest) -> i64 {
    let is_newest = request.revision <= 0 || request.revision >= view.revision();
    let is_single_key = request.range_end.is_empty();
    // Counting the keys at the newest revision is about as cheap as reading a single key.
    if is_single_key || (request.count_only && is_newest) {
        return 1;
    }
    let has_small_limit = (1..=SHORT_READ_KEYS).contains(&request.limit);
    if has_small_limit && !examines_all_keys(request) {
        return request.limit;
    }
    view.count(&request.key, &request.range_end)
}

/// Whether `request` has to examine all keys of its range despite its limit, because it sorts or
/// filters them.
fn examines_all_keys(request: &RangeRequest) -> bool {
    let has_sort_option = request.sort_order != 0 || request.sort_target != 0;
    has_sort_option || has_revision_filter(request)
}

/// A guard that decrements the gauge of running reads when it is dropped.
struct Running(IntGauge);

impl Drop for Running {
    fn drop(&mut self) {
        self.0.dec();
    }
}

/// The read threads, with a limit of concurrent reads for each [`Cost`].
pub(super) struct ReadThreads {
    threads: Threads,
    /// A busy pool starts all the threads that it may, and each keeps freed memory. So reads must not
    /// share the larger limit of backups.
    backup_threads: Threads,
    short_reads: Arc<Semaphore>,
    pages: Arc<Semaphore>,
    scans: Arc<Semaphore>,
    reports: Arc<Semaphore>,
    running: IntGauge,
}

impl ReadThreads {
    pub(super) fn new(running: IntGauge, backups_max: usize) -> Self {
        Self {
            running,
            // The pool has one thread for each permit of the semaphores below.
            threads: Threads::new("read", SHORT_READS_MAX + PAGES_MAX + SCANS_MAX + REPORTS_MAX),
            backup_threads: Threads::new("backup", backups_max),
            short_reads: Arc::new(Semaphore::new(SHORT_READS_MAX)),
            pages: Arc::new(Semaphore::new(PAGES_MAX)),
            scans: Arc::new(Semaphore::new(SCANS_MAX)),
            reports: Arc::new(Semaphore::new(REPORTS_MAX)),
        }
    }

    /// Waits until a read of this `cost` may start, and runs `work` on a read thread. Once started,
    /// `work` completes even if the future is dropped.
    ///
    /// # Errors
    /// `Internal` when `work` panics or the member stops.
    pub(super) async fn run<T: Send + 'static>(
        &self,
        cost: Cost,
        work: impl FnOnce(MayWait) -> T + Send + 'static,
    ) -> Result<T, ServiceError> {
        self.run_with(self.permit(cost).await, work).await
    }

    /// Waits until a read of this cost may run.
    pub(super) async fn permit(&self, cost: Cost) -> OwnedSemaphorePermit {
        acquire(match cost {
            Cost::Lookup | Cost::Short => &self.short_reads,
            Cost::Page => &self.pages,
            Cost::Scan => &self.scans,
            Cost::Report => &self.reports,
        })
        .await
    }

    /// As [`Self::run`], for a caller that has a `permit` from [`Self::permit`].
    pub(super) async fn run_with<T: Send + 'static>(
        &self,
        permit: OwnedSemaphorePermit,
        work: impl FnOnce(MayWait) -> T + Send + 'static,
    ) -> Result<T, ServiceError> {
        self.run_on(&self.threads, permit, work).await
    }

    /// As [`Self::run`], for a caller that has a `place` in the pool of backups.
    pub(super) async fn run_backup<T: Send + 'static>(
        &self,
        place: impl Send + 'static,
        work: impl FnOnce(MayWait) -> T + Send + 'static,
    ) -> Result<T, ServiceError> {
        self.run_on(&self.backup_threads, place, work).await
    }

    /// `permit` is dropped when the work ends.
    #[expect(clippy::disallowed_methods, reason = "the threads run no async tasks")]
    async fn run_on<T: Send + 'static>(
        &self,
        threads: &Threads,
        permit: impl Send + 'static,
        work: impl FnOnce(MayWait) -> T + Send + 'static,
    ) -> Result<T, ServiceError> {
        self.running.inc();
        let running = Running(self.running.clone());
        let work = || {
            // Move the guard into the closure, so that the gauge is decremented when `work` ends.
            let _running = running;
            work(MayWait::on_this_thread())
        };
        threads.run(permit, work).await
    }
}
