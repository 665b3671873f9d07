//! A way back from mistakes, for any server with etcd's v3 API: a continuous backup, the history of keys,
//! and a rollback. `castctl` has the commands, and `docs/internals/STORAGE.md` describes the format.
//!
//! An archive consists of *chains*. A chain is one unbroken history of a cluster. It has *bases*, which are
//! full snapshots, and *segments*, which hold consecutive revisions. A *mark* is the cluster's revision
//! at a time.
//!
//! | module | job |
//! |---|---|
//! | `archiver` | follows a cluster, and writes the archive |
//! | `bucket`, `s3`, `format`, `name` | the place, the bytes and the names of objects |
//! | `chain` | computes from the names what can be restored or deleted |
//! | `archive`, `replay`, `verify` | read an archive |
//! | `cluster` | reads a cluster |
//! | `state`, `snapshot`, `snapshot_file` | the keys at one revision, and etcd's snapshot file |
//! | `history`, `rollback`, `undelete` | list changes, and undo them |
//! | [`kubernetes`] | undoes changes in a way that Kubernetes accepts |

#![forbid(unsafe_code)]

mod archive;
mod archiver;
mod bucket;
mod chain;
mod cluster;
mod error;
mod format;
mod history;
pub mod kubernetes;
mod name;
mod replay;
mod rollback;
mod runs;
mod s3;
mod snapshot;
mod snapshot_file;
mod state;
mod timestamp;
mod undelete;
mod verify;

pub use archive::{Archive, Restored, Target};
pub use archiver::{Metrics, Schedule, run};
pub use bucket::Bucket;
pub use chain::{Chain, Point, Span};
pub use cluster::Cluster;
pub use error::{Damage, Error};
pub use format::Key;
pub use history::{Change, Start};
pub use name::ChainId;
pub use rollback::{Action, Outcome, Plan, Scope, Step};
pub use runs::Run;
pub use snapshot_file::snapshot_hashes;
pub use snapshot_file::{Cause, Comparison};
pub use state::{Difference, KeyRange, State};
pub use timestamp::{ParseTimeError, Timestamp};
pub use undelete::Deletions;
pub use verify::Verification;

/// Receives what a long operation has to tell its user.
pub trait Observer {
    /// `done` of `total` units of work are finished.
    fn progress(&self, action: &'static str, done: u64, total: u64);
    /// Reports a fact that does not fail the operation.
    fn note(&self, text: &str);
}

/// Runs work that takes much CPU time, or waits for the disk, on another thread.
async fn run_blocking<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    let result = tokio::task::spawn_blocking(work).await;
    result.unwrap_or_else(|error| std::panic::resume_unwind(error.into_panic()))
}
