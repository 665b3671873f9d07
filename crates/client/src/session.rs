//! A lease that is renewed in the background.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use castd_proto::etcdserverpb::{LeaseGrantRequest, LeaseGrantResponse, LeaseRevokeRequest};
use tokio::runtime::Handle;
use tokio::sync::{oneshot, watch};
use tokio::time::{Instant, sleep, sleep_until};

use crate::claim::Slots;
use crate::lease::Term;
use crate::retry::{RETRY_PAUSE, after, by_deadline, repeat_until, whole_seconds};
use crate::{Client, Error, Put, Result};

/// How long the revocation of a dropped session is repeated during an outage.
const REVOKE_TIME_MAX: Duration = Duration::from_mins(10);

impl Client {
    /// Grants a lease, and renews it in the background. `ttl` is rounded up to whole seconds, and the server may
    /// raise it to its minimum. Choose 10 seconds or more if the session is to survive the failure of a member.
    ///
    /// # Errors
    /// That of the server or the connection.
    pub async fn session(&self, ttl: Duration) -> Result<Session> {
        let mut sent = Instant::now();
        let granted = self.grant(ttl).await?;
        // A slow grant has used up much of the time in which the lease is known to live.
        if Term::new(sent, granted.ttl).renew_at() < Instant::now() {
            sent = self.renew_new_lease(granted.id).await?;
        }
        let term = Term::new(sent, granted.ttl);
        let lease = Arc::new(Lease {
            client: self.clone(),
            id: granted.id,
            valid_until: watch::Sender::new(Some(safe_end(term))),
            is_revoked: AtomicBool::new(false),
            runtime: Handle::current(),
            slots: Slots::default(),
        });
        let (handle, all_dropped) = oneshot::channel();
        tokio::spawn(Arc::clone(&lease).maintain(term, all_dropped));
        Ok(Session { lease, _handle: Arc::new(handle) })
    }

    pub(crate) async fn grant(&self, ttl: Duration) -> Result<LeaseGrantResponse> {
        let ttl = i64::try_from(whole_seconds(ttl)).map_err(|_| Error::LeaseTtlTooLarge)?;
        // The lease of an attempt with an unknown outcome has no keys, and expires.
        self.send_repeatable(LeaseGrantRequest { ttl, id: 0 }).await
    }

    /// Returns when the successful renewal was sent.
    async fn renew_new_lease(&self, id: i64) -> Result<Instant> {
        let deadline = after(Instant::now(), self.timeout);
        let attempt = || async {
            let sent = Instant::now();
            let response = by_deadline(deadline, self.keep_alive_once(id)).await?;
            if response.ttl > 0 { Ok(sent) } else { Err(Error::SessionLost) }
        };
        repeat_until(deadline, attempt).await
    }
}

/// A lease that lives as long as the program does, for keys, locks and elections. Clones share the lease.
///
/// When its last clone and its last guard are dropped, the lease is revoked in the background. Call
/// [`close`](Self::close) before the program ends, or others have to wait until the lease expires.
///
/// ```no_run
/// # async fn example(client: castd_client::Client) -> castd_client::Result<()> {
/// let session = client.session(std::time::Duration::from_secs(10)).await?;
/// session.put("services/web-1", "10.0.0.7:80").await?;
/// session.lost().await;
/// println!("the service is no longer registered");
/// # Ok(()) }
/// ```
#[derive(Clone, Debug)]
#[must_use = "dropping it revokes the lease"]
pub struct Session {
    pub(crate) lease: Arc<Lease>,
    /// The renewals end when the last clone of this is dropped.
    _handle: Arc<oneshot::Sender<()>>,
}

impl Session {
    /// The id of the lease.
    pub fn id(&self) -> i64 {
        self.lease.id
    }

    /// Writes a key that is deleted when the session ends.
    pub fn put(&self, key: impl AsRef<[u8]>, value: impl AsRef<[u8]>) -> Put {
        self.lease.client.put(key, value).lease(self.lease.id)
    }

    /// Whether [`lost`](Self::lost) has resolved. A lost session stays lost.
    pub fn is_lost(&self) -> bool {
        is_over(*self.lease.valid_until.borrow())
    }

    /// Resolves when the session is closed, or a tenth of the TTL before its lease can expire on the server.
    /// If another client revokes the lease, the next renewal notices it.
    ///
    /// A program that was paused learns this late. Only a [fence](crate::LockGuard::fence) protects its writes.
    ///
    /// # Cancel safety
    /// Safe to cancel in `select!`.
    pub async fn lost(&self) {
        self.lease.lost().await;
    }

    /// Revokes the lease. That deletes its keys, and ends its locks and leaderships, also for all clones.
    ///
    /// # Errors
    /// That of the server or the connection. The revocation is then repeated as after a drop.
    pub async fn close(self) -> Result<()> {
        match self.lease.revoke().await {
            Err(error) if error.is_temporary() => Err(Error::UnknownOutcome(Box::new(error))),
            result => result,
        }
    }
}

/// What the handles of a session share with its background tasks.
#[derive(Debug)]
pub(crate) struct Lease {
    pub(crate) client: Client,
    pub(crate) id: i64,
    /// The lease cannot expire before this time. `None` once it is closed or known to be gone.
    valid_until: watch::Sender<Option<Instant>>,
    /// The server has confirmed the revocation.
    is_revoked: AtomicBool,
    /// For releases, because a guard may be dropped outside the runtime.
    pub(crate) runtime: Handle,
    pub(crate) slots: Slots,
}

impl Lease {
    pub(crate) async fn lost(&self) {
        wait_until_over(self.valid_until.subscribe()).await;
    }

    /// Repeats `attempt` after temporary errors, until the session is lost.
    pub(crate) async fn repeat<T, F: Future<Output = Result<T>>>(
        &self,
        mut attempt: impl FnMut() -> F,
    ) -> Result<T> {
        let attempts = async {
            loop {
                match attempt().await {
                    Err(error) if error.is_temporary() => sleep(RETRY_PAUSE).await,
                    Err(Error::LeaseNotFound) => {
                        self.end();
                        return Err(Error::SessionLost);
                    }
                    result => return result,
                }
            }
        };
        tokio::select! {
            biased;
            () = self.lost() => Err(Error::SessionLost),
            result = attempts => result,
        }
    }

    fn end(&self) {
        self.valid_until.send_replace(None);
    }

    async fn revoke(&self) -> Result<()> {
        self.end();
        match self.client.send_repeatable(LeaseRevokeRequest { id: self.id }).await {
            Ok(_) | Err(Error::LeaseNotFound) => self.is_revoked.store(true, Ordering::Relaxed),
            Err(error) => return Err(error),
        }
        Ok(())
    }

    async fn maintain(self: Arc<Self>, term: Term, mut all_dropped: oneshot::Receiver<()>) {
        tokio::select! {
            biased;
            // While the application has a guard, it may still be working, and the lease protects that work.
            () = self.lost() => all_dropped.await.unwrap_or_default(),
            _ = &mut all_dropped => {}
            () = self.renew(term) => return self.end(),
        }
        // Also a lost lease: a restart or an election gives it a new TTL, during which its keys block others.
        if !self.is_revoked.load(Ordering::Relaxed) {
            // After an error the lease expires.
            let _ = repeat_until(Instant::now() + REVOKE_TIME_MAX, || self.revoke()).await;
        }
    }

    /// Renews the lease until the server no longer has it.
    async fn renew(&self, mut term: Term) {
        let mut due = term.renew_at();
        loop {
            sleep_until(due).await;
            let sent = Instant::now();
            match self.client.renew_by(self.id, safe_end(term)).await {
                Ok(response) if response.ttl <= 0 => return,
                Ok(response) => {
                    term = Term::new(sent, response.ttl);
                    self.valid_until.send_modify(|valid_until| extend(valid_until, term));
                    due = term.renew_at();
                }
                Err(status) => {
                    tracing::debug!(lease = self.id, error = status.message(), "a renewal failed");
                    due = Instant::now() + RETRY_PAUSE;
                }
            }
        }
    }
}

/// A tenth of the TTL before the end of a term. That allows for clocks with different rates, and for a proxy
/// that answers with an earlier renewal.
fn safe_end(term: Term) -> Instant {
    after(term.start, term.ttl - term.ttl / 10)
}

fn is_over(valid_until: Option<Instant>) -> bool {
    valid_until.is_none_or(|end| end <= Instant::now())
}

/// A response that arrives after the end does not revive the session.
fn extend(valid_until: &mut Option<Instant>, term: Term) {
    if !is_over(*valid_until) {
        *valid_until = Some(safe_end(term));
    }
}

/// Has a timer of its own, so that it does not depend on the task that renews the lease.
async fn wait_until_over(mut valid_until: watch::Receiver<Option<Instant>>) {
    loop {
        let end = match *valid_until.borrow_and_update() {
            Some(end) if Instant::now() < end => end,
            _ => return,
        };
        tokio::select! {
            () = sleep_until(end) => {}
            Ok(()) = valid_until.changed() => {}
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn session_is_lost_before_ttl_after_sending_of_last_renewal() {
        let start = Instant::now();
        let valid_until = watch::Sender::new(Some(safe_end(Term::new(start, 10))));
        let lost = tokio::spawn(wait_until_over(valid_until.subscribe()));
        // The renewal is sent after 3 s, and its response takes 5 s.
        sleep(Duration::from_secs(8)).await;
        let renewed = Term::new(start + Duration::from_secs(3), 10);
        valid_until.send_modify(|valid_until| extend(valid_until, renewed));
        lost.await.unwrap();
        assert_eq!(start.elapsed(), Duration::from_secs(12));

        valid_until.send_modify(|valid_until| extend(valid_until, Term::new(Instant::now(), 10)));
        assert!(is_over(*valid_until.borrow()));
    }
}
