//! Follows a cluster, and writes its archive. These loops run side by side:
//!
//! | loop | job |
//! |---|---|
//! | `follower` | watches all keys, and passes whole segments to a bounded queue |
//! | `upload_segments` | uploads the queue in order |
//! | `bases` | takes and uploads bases, and deletes expired objects |
//! | `expire_ended_chains` | deletes the history of chains that ended before the retention, if asked to |
//!
//! While the queue is full, the follower has no watch, and the cluster's history is the buffer. If a
//! compaction removes that history, a new chain begins.

mod bases;
mod follower;
mod metrics;
mod recorder;
mod retention;

use std::cell::Cell;
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep};
use tonic::Code;

pub use metrics::Metrics;

use crate::bucket::Content;
use crate::name::Name;
use crate::{Bucket, ChainId, Cluster, Error, Timestamp};
use follower::Follower;

/// The number of segments that wait for the bucket.
const QUEUE_SEGMENTS: usize = 8;
const RETRY_PAUSE: Duration = Duration::from_secs(1);
/// How long a stopping archiver waits for its last uploads.
const STOP_TIMEOUT: Duration = Duration::from_secs(10);

/// When the archiver writes and deletes.
#[derive(Clone, Copy, Debug)]
pub struct Schedule {
    /// The time between two segments. Not zero.
    pub flush_interval: Duration,
    /// The longest time between two bases.
    pub base_interval: Duration,
    /// How far back a restore stays possible.
    pub retention: Duration,
    /// Whether a chain that ended before the retention keeps only its last state.
    pub expires_ended_chains: bool,
}

/// What the loops share.
struct Archiver {
    cluster: Cluster,
    bucket: Bucket,
    schedule: Schedule,
    metrics: Metrics,
    /// The start of the archiver, by the monotonic clock and by the wall clock.
    started: Instant,
    started_at: Timestamp,
    /// See [`Name::writer`].
    writer: u32,
    /// The chain that the follower continues.
    followed: Cell<ChainId>,
    /// The last chain that this process has begun, and when.
    begun: Cell<Option<(ChainId, Instant)>>,
    /// The chain whose new segments have a base.
    restorable: Cell<Option<ChainId>>,
    /// The size of the segments since the last base.
    segment_bytes: Cell<u64>,
}

/// Archives a cluster until `stop` completes. Outlasts failures of the cluster and of the bucket.
///
/// # Errors
/// When the archive cannot be read at the start or belongs to another cluster, when the cluster refuses the
/// user, or when the last uploads fail.
pub async fn run(
    cluster: Cluster,
    bucket: Bucket,
    schedule: Schedule,
    metrics: Metrics,
    stop: impl Future<Output = ()>,
) -> Result<(), Error> {
    tracing::info!(encrypted = bucket.key.is_some(), "starting the archiver");
    let archiver = Archiver {
        cluster,
        bucket,
        schedule,
        metrics,
        started: Instant::now(),
        started_at: Timestamp::now(),
        writer: rand::random(),
        followed: Cell::default(),
        begun: Cell::new(None),
        restorable: Cell::new(None),
        segment_bytes: Cell::new(0),
    };
    let mut stop = std::pin::pin!(stop);
    let (segments, queue) = mpsc::channel(QUEUE_SEGMENTS);
    let (confirmations, confirmed) = watch::channel(ChainId::default());
    let mut follower = tokio::select! {
        follower = Follower::new(&archiver, segments, confirmations) => follower?,
        () = &mut stop => return Ok(()),
    };
    let mut uploads = std::pin::pin!(archiver.upload_segments(queue));
    let result = tokio::select! {
        error = follower.run() => Err(error),
        error = bases::run(&archiver, confirmed) => Err(error),
        never = archiver.expire_ended_chains(), if schedule.expires_ended_chains => never,
        () = &mut uploads => unreachable!("the follower keeps the queue open"),
        () = stop => Ok(()),
    };
    let finishing = async { tokio::join!(follower.finish(), uploads).0 };
    result.and(tokio::time::timeout(STOP_TIMEOUT, finishing).await.map_err(|_| Error::Unsaved))
}

impl Archiver {
    async fn upload_segments(&self, mut queue: mpsc::Receiver<(Name, Bytes)>) {
        while let Some((name, bytes)) = queue.recv().await {
            self.upload(&name, &bytes).await;
            self.segment_bytes.update(|sum| sum + bytes.len() as u64);
            if self.restorable.get() == Some(name.chain) {
                self.metrics.set_restorable(name.to);
            }
        }
    }

    /// Tries until it succeeds. After a lost reply, the same bytes go to the same name.
    async fn upload(&self, name: &Name, content: &impl Content) {
        while let Err(error) = self.bucket.put(name, content).await {
            self.report("upload", &error);
            sleep(RETRY_PAUSE).await;
        }
    }

    fn report(&self, operation: &str, error: &Error) {
        self.metrics.count_failure(operation);
        tracing::warn!(operation, %error, "failed; will try again");
    }
}

/// Whether only the user can remove the cause.
fn is_permanent(error: &Error) -> bool {
    match error {
        Error::Cluster(status) => {
            status.code() == Code::PermissionDenied
                || ["permission denied", "authentication failed", "user name is empty"]
                    .iter()
                    .any(|text| status.message().contains(text))
        }
        Error::OtherCluster { .. } => true,
        _ => false,
    }
}
