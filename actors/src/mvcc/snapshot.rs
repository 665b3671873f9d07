//! Snapshots that members send to each other.
//!
//! An [`Exporter`] gets the current view from Mvcc, and an [`Export`] encodes it in pieces. A
//! [`SnapshotReceiver`] decodes them. Never decides which member gets a snapshot or when one is
//! installed.

use std::sync::Arc;

pub use castd_storage::snapshot::{Export, ReceivedSnapshot, SnapshotError, SnapshotReceiver};
use tokio::sync::Semaphore;

use crate::mvcc::{MvccMessage, QueryReply};
use crate::shared::{Error, SendError, ThreadMailbox};

/// Gets the current state from Mvcc. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Exporter {
    mvcc: ThreadMailbox<MvccMessage>,
    /// Limits the queries to Mvcc, together with those of other senders.
    queries: Arc<Semaphore>,
}

impl Exporter {
    /// An exporter of the state of Mvcc. `queries` limits all queries in its mailbox.
    pub fn new(mvcc: ThreadMailbox<MvccMessage>, queries: Arc<Semaphore>) -> Self {
        Self { mvcc, queries }
    }

    /// The newest applied state. This is as cheap for Mvcc as any other query.
    ///
    /// # Errors
    /// [`Error::TooManyRequests`] when Mvcc's mailbox is full, [`Error::Stopped`].
    pub async fn export(&self) -> Result<Export, Error> {
        let queries = Arc::clone(&self.queries);
        let permit = queries.acquire_owned().await.map_err(|_| Error::Stopped)?;
        let (reply, answer) = QueryReply::new(Some(permit));
        match self.mvcc.try_send(MvccMessage::Export { reply }) {
            Ok(()) => answer.await.map_err(|_| Error::Stopped),
            Err(SendError::Full(_)) => Err(Error::TooManyRequests),
            Err(SendError::Closed(_)) => Err(Error::Stopped),
        }
    }
}
