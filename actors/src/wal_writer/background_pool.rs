//! Opens the WAL on the real file system, with a background thread that prepares segment files.

use std::path::PathBuf;
use std::sync::Arc;
use std::thread::{self, JoinHandle};

use castd_storage::LogIndex;
use castd_storage::disk::RealDisk;
use castd_storage::pacer::Pacer;
use castd_storage::wal::{
    Identity, Recovered, SegmentAllocator, SegmentPool, SnapshotMarker, SpareSegment, Wal,
    WalError, WalOptions, create_on, open_at_snapshot_on, open_on,
};
use crossbeam_channel::{Receiver, Sender, bounded};

/// Creates a WAL on the real file system; see [`create_on`].
///
/// # Errors
/// The same as for [`create_on`].
pub fn create(disk: &RealDisk, options: WalOptions, identity: Identity) -> Result<Wal, WalError> {
    create_on(for_log(disk, &options), options, identity, BackgroundPool::start)
}

/// Opens a WAL on the real file system; see [`open_on`].
///
/// # Errors
/// The same as for [`open_on`].
pub fn open(
    disk: &RealDisk,
    options: WalOptions,
    after_index: LogIndex,
) -> Result<(Wal, Recovered), WalError> {
    open_on(for_log(disk, &options), options, after_index, BackgroundPool::start)
}

/// Opens a WAL on the real file system, so that it continues after a snapshot; see
/// [`open_at_snapshot_on`].
///
/// # Errors
/// The same as for [`open_at_snapshot_on`].
pub fn open_at_snapshot(
    disk: &RealDisk,
    options: WalOptions,
    marker: &SnapshotMarker,
) -> Result<(Wal, Recovered), WalError> {
    open_at_snapshot_on(for_log(disk, &options), options, marker, BackgroundPool::start)
}

fn for_log(disk: &RealDisk, options: &WalOptions) -> Arc<RealDisk> {
    Arc::new(disk.clone().with_unsafe_no_fsync(options.unsafe_no_fsync))
}

/// A request to the background thread.
enum Request {
    Prepare,
    Allocate { bytes: u64, reply: Sender<Result<SpareSegment, WalError>> },
    Recycle(PathBuf),
    Notify(Box<dyn FnOnce() + Send>),
}

/// Capacity of the background thread's request channel. While the channel is full, the WAL's thread
/// blocks.
const REQUESTS_MAX: usize = 64;

/// A [`SegmentPool`] on a thread of its own, so that the log does not wait while a segment is
/// prepared.
struct BackgroundPool {
    requests: Option<Sender<Request>>,
    /// Holds the first error of a [`Request::Recycle`], which has no reply of its own. The next
    /// request returns this error.
    failures: Receiver<WalError>,
    thread: Option<JoinHandle<()>>,
    pacer: Pacer,
}

impl BackgroundPool {
    /// Moves `pool` to a new thread, and returns an allocator that forwards its calls to that
    /// thread.
    fn start(mut pool: SegmentPool) -> Result<Box<dyn SegmentAllocator>, WalError> {
        let (requests, inbox) = bounded(REQUESTS_MAX);
        let (failure_sender, failures) = bounded(1);
        let dir = pool.dir().to_path_buf();
        let pacer = pool.pacer();
        let thread = thread::Builder::new()
            .name("wal-segments".into())
            .spawn(move || {
                for request in inbox {
                    serve(&mut pool, request, &failure_sender);
                }
            })
            .map_err(|e| WalError::io("starting the thread that prepares", &dir, e))?;
        Ok(Box::new(Self { requests: Some(requests), failures, thread: Some(thread), pacer }))
    }

    /// Sends a request to the background thread. If an earlier request has failed in the
    /// background, returns that error instead.
    fn send(&self, request: Request) -> Result<(), WalError> {
        if let Ok(error) = self.failures.try_recv() {
            return Err(error);
        }
        let requests = self.requests.as_ref().ok_or(WalError::PoolStopped)?;
        requests.send(request).map_err(|_| WalError::PoolStopped)
    }
}

/// Handles one request on the background thread.
fn serve(pool: &mut SegmentPool, request: Request, failure_sender: &Sender<WalError>) {
    match request {
        Request::Prepare => {
            // A failure is not fatal, because an old segment may become free for reuse before the
            // WAL needs a new one. Otherwise `allocate` tries again, and returns its error to the
            // WAL.
            if let Err(error) = pool.prepare() {
                tracing::warn!(%error, "could not prepare a WAL segment");
            }
        }
        Request::Allocate { bytes, reply } => {
            // The receiver is gone only when the log is being dropped; ignore the error.
            let _ = reply.send(pool.allocate(bytes));
        }
        Request::Notify(notify) => notify(),
        Request::Recycle(path) => {
            if let Err(error) = pool.recycle(path) {
                // The channel is full when an earlier error was not read yet. Keep the earlier
                // error.
                let _ = failure_sender.try_send(error);
            }
        }
    }
}

impl SegmentAllocator for BackgroundPool {
    fn prepare(&mut self) -> Result<(), WalError> {
        self.send(Request::Prepare)
    }

    fn allocate(&mut self, bytes: u64) -> Result<SpareSegment, WalError> {
        let _hurry = self.pacer.hurry();
        let (reply, answer) = bounded(1);
        self.send(Request::Allocate { bytes, reply })?;
        answer.recv().map_err(|_| WalError::PoolStopped)?
    }

    fn recycle(&mut self, path: PathBuf) -> Result<(), WalError> {
        self.send(Request::Recycle(path))
    }

    fn notify_when_idle(&mut self, notify: Box<dyn FnOnce() + Send>) -> Result<(), WalError> {
        let hurry = self.pacer.hurry();
        self.send(Request::Notify(Box::new(move || {
            drop(hurry);
            notify();
        })))
    }
}

impl Drop for BackgroundPool {
    fn drop(&mut self) {
        // Closing the channel ends the background thread.
        self.requests = None;
        if let Some(thread) = self.thread.take() {
            // `join` fails only if the thread panicked, and the panic hook has printed that
            // already.
            let _ = thread.join();
        }
    }
}
