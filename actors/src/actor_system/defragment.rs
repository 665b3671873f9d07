//! The defragmentation that a client asks for.

use std::sync::Arc;

use castd_storage::Error;
use castd_storage::pinned::DirFault;

use super::ActorSystem;
use crate::framework::run_blocking;
use crate::messages::mvcc::MvccMessage;
use crate::messages::reply::QueryReply;
use crate::messages::wal_writer::WalMessage;

/// Number of records in one step of a defragmentation. A step blocks writes for about a
/// millisecond.
const DEFRAGMENT_RECORDS: usize = 2000;

impl ActorSystem {
    /// Inspects the member's directories. No file is rewritten while they have a fault.
    pub async fn dir_fault(&self) -> Option<DirFault> {
        let files = self.shared.block_files.clone()?;
        run_blocking(move |_| files.disk().inspect()).await.ok().flatten()
    }

    /// Frees the disk space of compacted revisions, by rewriting the store's blocks that still
    /// contain such revisions. Reads and writes continue meanwhile. Returns when the old files are
    /// gone, or their rewrite was abandoned. If the future is dropped, Compactor finishes the work.
    ///
    /// # Errors
    /// [`Error::NoRoomToDefragment`], [`Error::DirectoryLost`],
    /// [`Error::TooManyRequests`], [`Error::Stopped`].
    pub async fn defragment(&self) -> Result<(), Error> {
        if self.raft_status().is_directory_lost {
            return Err(Error::DirectoryLost);
        }
        self.shared.mvcc.ask(|begun| MvccMessage::Defragment { begun }).await?;
        // Each `Scrub` message makes Mvcc do one short step of the rewrite.
        let next_step = |progress| MvccMessage::Scrub { records: DEFRAGMENT_RECORDS, progress };
        let mut step = self.shared.mvcc.ask(next_step).await?;
        while !step.done {
            step = self.shared.mvcc.ask(next_step).await?;
        }
        let index = self
            .settle(|settled| self.shared.mvcc.try_send(MvccMessage::Settle { settled }))
            .await?;
        self.settle(|settled| {
            Ok(self.shared.to.wal_writer.try_send(WalMessage::Settle { index, settled })?)
        })
        .await?;
        if step.has_lacked_room { Err(Error::NoRoomToDefragment) } else { Ok(()) }
    }

    /// Sends a `Settle` message with `send`, and waits for its answer.
    async fn settle<T>(
        &self,
        send: impl FnOnce(QueryReply<T>) -> Result<(), Error>,
    ) -> Result<T, Error> {
        let permit = Arc::clone(&self.shared.settle_permit).acquire_owned().await;
        let (settled, answer) = QueryReply::new(Some(permit.map_err(|_| Error::Stopped)?));
        send(settled)?;
        answer.await.map_err(|_| Error::Stopped)
    }
}
