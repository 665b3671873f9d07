//! Queries to Mvcc, for state that a view does not have.

use std::sync::Arc;

use tokio::sync::Semaphore;

use super::{LeaseKeys, MvccMessage, QueryReply};
use crate::framework::{Error, ThreadMailbox};
use crate::snapshot::Export;

/// Sends queries to Mvcc. Cheap to clone.
#[derive(Clone, Debug)]
pub struct MvccHandle {
    mailbox: ThreadMailbox<MvccMessage>,
    /// Limits the queries, because the mailbox must always have room for RaftNode's window.
    queries: Arc<Semaphore>,
}

impl MvccHandle {
    /// A handle whose queries each take a permit of `queries`.
    pub fn new(mailbox: ThreadMailbox<MvccMessage>, queries: Arc<Semaphore>) -> Self {
        Self { mailbox, queries }
    }

    /// Returns the newest applied state, for a snapshot. This costs Mvcc no more than any other
    /// query.
    ///
    /// # Errors
    /// [`Error::TooManyRequests`] when Mvcc's mailbox is full, [`Error::Stopped`].
    pub async fn export(&self) -> Result<Export, Error> {
        self.ask(|reply| MvccMessage::Export { reply }).await
    }

    pub(crate) async fn lease_keys(&self, id: i64) -> Result<Option<LeaseKeys>, Error> {
        self.ask(|reply| MvccMessage::LeaseKeys { id, reply }).await
    }

    pub(crate) async fn ask<T>(
        &self,
        message: impl FnOnce(QueryReply<T>) -> MvccMessage,
    ) -> Result<T, Error> {
        let permit = Arc::clone(&self.queries).acquire_owned().await.map_err(|_| Error::Stopped)?;
        let (reply, answer) = QueryReply::new(Some(permit));
        self.mailbox.try_send(message(reply))?;
        answer.await.map_err(|_| Error::Stopped)
    }

    pub(crate) fn stop(&self) {
        self.mailbox.send_blocking(MvccMessage::Stop);
    }
}
