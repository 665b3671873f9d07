//! Queries to the Mvcc actor, for data that cannot be read from a published view.

use std::sync::Arc;

use castd_storage::Error;
use castd_storage::mvcc::LeaseKeys;
use castd_storage::snapshot::Export;
use tokio::sync::Semaphore;

use super::{MvccMessage, QueryReply};
use crate::framework::ThreadMailbox;

/// Sends queries to Mvcc. Cheap to clone.
#[derive(Clone, Debug)]
pub struct MvccHandle {
    mailbox: ThreadMailbox<MvccMessage>,
    /// Limits the number of pending queries, so that the mailbox always has room for the batches of
    /// committed entries.
    queries: Arc<Semaphore>,
}

impl MvccHandle {
    /// Creates a handle. Each query holds a permit of `queries` until Mvcc has handled it.
    pub fn new(mailbox: ThreadMailbox<MvccMessage>, queries: Arc<Semaphore>) -> Self {
        Self { mailbox, queries }
    }

    /// Returns the newest applied state, from which a snapshot can be sent. This is cheap for Mvcc,
    /// because the key-value data is shared and not copied.
    ///
    /// # Errors
    /// [`Error::TooManyRequests`] if Mvcc's mailbox is full. [`Error::Stopped`] if the member is
    /// stopping.
    pub async fn export(&self) -> Result<Export, Error> {
        self.ask(|reply| MvccMessage::Export { reply }).await
    }

    pub(crate) async fn lease_keys(&self, id: i64) -> Result<Option<LeaseKeys>, Error> {
        self.ask(|reply| MvccMessage::LeaseKeys { id, reply }).await
    }

    /// Sends a query to Mvcc, and waits for the answer. `make_message` builds the query around its
    /// reply channel. If too many queries are pending, first waits until one is answered.
    pub(crate) async fn ask<T>(
        &self,
        make_message: impl FnOnce(QueryReply<T>) -> MvccMessage,
    ) -> Result<T, Error> {
        let permit = Arc::clone(&self.queries).acquire_owned().await.map_err(|_| Error::Stopped)?;
        let (reply, answer) = QueryReply::new(Some(permit));
        self.mailbox.try_send(make_message(reply))?;
        answer.await.map_err(|_| Error::Stopped)
    }

    /// Sends a message that does not count as a query.
    pub(crate) fn try_send(&self, message: MvccMessage) -> Result<(), Error> {
        Ok(self.mailbox.try_send(message)?)
    }

    /// Sends a message that stops Mvcc.
    pub(crate) fn stop(&self, message: MvccMessage) {
        self.mailbox.send_blocking(message);
    }
}
