//! Locks.

use bytes::Bytes;
use tokio::time::Instant;

use crate::claim::{Claim, prefix_of};
use crate::retry::{after, by_deadline};
use crate::{Compare, Result, Session};

impl Session {
    /// Waits for a lock. It excludes all other guards with this name: those of this session, those of other
    /// sessions, Go's `concurrency.Mutex`, and `etcdctl lock`. It is not reentrant.
    ///
    /// Each key below `name/` counts as a holder or a waiter, so keep other keys and other locks out of there.
    ///
    /// The wait has no timeout, and goes on at another member after a failure.
    ///
    /// # Cancel safety
    /// Dropping the future gives up its place in the queue.
    ///
    /// # Errors
    /// [`SessionLost`](crate::Error::SessionLost), [`KeyDeleted`](crate::Error::KeyDeleted), or a refusal by
    /// the server.
    pub async fn lock(&self, name: impl AsRef<[u8]>) -> Result<LockGuard> {
        Claim::win(self, prefix_of(name), Bytes::new()).await.map(LockGuard)
    }

    /// As [`lock`](Self::lock), but returns `None` if another guard or waiter has this name. So does a guard
    /// of this session whose release is not confirmed yet.
    ///
    /// # Errors
    /// As [`lock`](Self::lock), or [`ClientTimeout`](crate::Error::ClientTimeout).
    pub async fn try_lock(&self, name: impl AsRef<[u8]>) -> Result<Option<LockGuard>> {
        let deadline = after(Instant::now(), self.lease.client.timeout);
        Ok(by_deadline(deadline, Claim::try_win(self, prefix_of(name))).await?.map(LockGuard))
    }
}

/// A lock that is held. Dropping the guard releases the lock in the background.
///
/// The lock ends with its session, and the holder may notice that late. So make each write depend on the
/// guard's [`fence`](Self::fence).
///
/// ```no_run
/// # use castd_client::{Client, Op, Session};
/// # async fn example(client: Client, session: Session) -> castd_client::Result<()> {
/// let guard = session.lock("job").await?;
/// let result = client.txn().when([guard.fence()]).then([Op::put("result", "42")]).commit().await?;
/// if !result.succeeded() {
///     eprintln!("the lock was lost, and nothing was written");
/// }
/// guard.unlock().await?;
/// # Ok(()) }
/// ```
#[derive(Debug)]
#[must_use = "dropping it releases the lock"]
pub struct LockGuard(Claim);

impl LockGuard {
    /// A condition for transactions that holds only while this guard has the lock.
    pub fn fence(&self) -> Compare {
        self.0.fence()
    }

    /// The revision at which the lock was acquired. Each later holder has a higher one, so other systems can
    /// use it as a fencing token.
    pub fn revision(&self) -> i64 {
        self.0.won_at
    }

    /// The key that stands for this holder.
    pub fn key(&self) -> &[u8] {
        &self.0.key
    }

    /// Resolves when the [session is lost](Session::lost), or another client deletes the key.
    ///
    /// # Cancel safety
    /// Safe to cancel in `select!`. Each call reads and watches the key anew, so keep the future in a busy loop.
    pub async fn lost(&self) {
        self.0.lost().await;
    }

    /// Releases the lock, and waits until the store has confirmed that.
    ///
    /// # Errors
    /// [`SessionLost`](crate::Error::SessionLost), or [`ClientTimeout`](crate::Error::ClientTimeout) while
    /// the release goes on in the background.
    pub async fn unlock(self) -> Result<()> {
        self.0.release().await
    }
}
