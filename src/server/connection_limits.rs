//! Limits on the number of connections.
//!
//! Clients, metrics scrapers and peers have separate limits, so that no group can use up the file
//! descriptors that the other groups and the WAL need.
//!
//! Peers may exceed their limit by borrowing permits that clients do not use. This is needed
//! because a follower that runs etcd opens a separate connection for each lease keep-alive that it
//! forwards.

use std::sync::Arc;

use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};

use super::listeners::Role;
use super::options::ConnectionLimits;

/// The connection limiters for all listeners. Clones share the same permits.
#[derive(Clone, Debug)]
pub(super) struct ConnectionLimiters {
    clients: ConnectionLimiter,
    metrics: ConnectionLimiter,
    peers: ConnectionLimiter,
}

impl ConnectionLimiters {
    /// Creates the limiters. `client_permits` becomes the semaphore of the limiter for clients. It
    /// must have no permits yet, because this function adds them.
    pub(super) fn new(max: ConnectionLimits, client_permits: Arc<Semaphore>) -> Self {
        let empty_semaphore = || Arc::new(Semaphore::new(0));
        let clients = ConnectionLimiter::new(client_permits, max.clients);
        // Peers may borrow permits until they reach the highest possible peer limit.
        let loans_max = ConnectionLimits::MAX.peers.saturating_sub(max.peers);
        let loans = Arc::new(Semaphore::new(loans_max));
        let lender = Some(Box::new(Lender { limiter: clients.clone(), loans, loans_max }));
        Self {
            clients,
            metrics: ConnectionLimiter::new(empty_semaphore(), max.metrics),
            peers: ConnectionLimiter {
                lender,
                ..ConnectionLimiter::new(empty_semaphore(), max.peers)
            },
        }
    }

    /// The limiter for connections to listeners of this role.
    pub(super) fn of(&self, role: Role) -> &ConnectionLimiter {
        match role {
            Role::Peer => &self.peers,
            Role::Metrics => &self.metrics,
            Role::Client | Role::GrpcOnly | Role::HttpOnly => &self.clients,
        }
    }
}

/// Limits the number of open connections of one kind: clients, metrics scrapers or peers. Each
/// connection holds one permit.
#[derive(Clone, Debug)]
pub(super) struct ConnectionLimiter {
    permits: Arc<Semaphore>,
    /// Number of connections that wait for a permit.
    waiting: Arc<watch::Sender<usize>>,
    /// Where to borrow a permit when `permits` has none left. Only the limiter for peers has a
    /// lender.
    lender: Option<Box<Lender>>,
}

/// Lends unused permits of the clients' limiter to the peers' limiter.
#[derive(Clone, Debug)]
struct Lender {
    limiter: ConnectionLimiter,
    /// Limits the number of permits that are lent at the same time. A connection that borrows a
    /// permit from `limiter` also has to hold a permit of this semaphore.
    loans: Arc<Semaphore>,
    loans_max: usize,
}

impl Lender {
    /// Lends a permit of `limiter`. Refuses if `limiter` would then have fewer free permits than
    /// lent permits. Returns the lent permit, and the permit of `loans` that counts this loan.
    fn try_lend(&self) -> Option<(ConnectionPermit, OwnedSemaphorePermit)> {
        let lent = self.loans_max - self.loans.available_permits();
        let free = self.limiter.permits.available_permits();
        // After this loan, `free - 1` permits would be free, and `lent + 1` would be lent.
        if free <= lent + 1 {
            return None;
        }
        let permit = self.limiter.try_acquire()?;
        let loan = Arc::clone(&self.loans).try_acquire_owned().ok()?;
        Some((permit, loan))
    }
}

impl ConnectionLimiter {
    fn new(permits: Arc<Semaphore>, max: usize) -> Self {
        permits.add_permits(max.min(Semaphore::MAX_PERMITS));
        Self { permits, waiting: Arc::new(watch::Sender::new(0)), lender: None }
    }

    /// Takes a free permit, or else tries to borrow a permit. Does not wait.
    pub(super) fn try_acquire(&self) -> Option<ConnectionPermit> {
        let (permit, borrowed) = match Arc::clone(&self.permits).try_acquire_owned() {
            Ok(permit) => (permit, None),
            Err(_) => {
                let (borrowed, loan) = self.lender.as_ref()?.try_lend()?;
                (loan, Some(Box::new(borrowed)))
            }
        };
        Some(ConnectionPermit { _permit: permit, waiting: Arc::clone(&self.waiting), borrowed })
    }

    /// Changes the number of permits that are out of use from `withheld` toward `wanted`. Returns
    /// the new number, which is lower than `wanted` if open connections hold the other permits.
    pub(super) fn withhold(&self, withheld: usize, wanted: usize) -> usize {
        if wanted < withheld {
            self.permits.add_permits(withheld - wanted);
            return wanted;
        }
        withheld + self.permits.forget_permits(wanted - withheld)
    }

    /// Waits for a permit.
    pub(super) async fn acquire(&self) -> ConnectionPermit {
        let _waiting = Waiting::new(&self.waiting);
        let permit = Arc::clone(&self.permits).acquire_owned().await;
        let permit = permit.expect("the semaphore is never closed");
        ConnectionPermit { _permit: permit, waiting: Arc::clone(&self.waiting), borrowed: None }
    }
}

/// A guard that counts one connection as waiting for a permit, until the guard is dropped.
struct Waiting<'a> {
    count: &'a watch::Sender<usize>,
}

impl<'a> Waiting<'a> {
    fn new(waiting: &'a watch::Sender<usize>) -> Self {
        waiting.send_modify(|waiting| *waiting += 1);
        Self { count: waiting }
    }
}

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        self.count.send_modify(|waiting| *waiting -= 1);
    }
}

/// Allows one connection to be open under the connection limit. Dropping the permit releases it.
#[derive(Debug)]
pub(super) struct ConnectionPermit {
    /// Normally a permit of the connection's own limiter. If `borrowed` is set, it is a permit of
    /// `Lender::loans` instead.
    _permit: OwnedSemaphorePermit,
    waiting: Arc<watch::Sender<usize>>,
    /// The permit that a peer connection has borrowed from the clients' limiter, if any.
    borrowed: Option<Box<Self>>,
}

impl ConnectionPermit {
    /// Resolves when another connection is waiting for a permit, and would get this permit if it
    /// were released. A borrowed permit goes back to the clients' limiter, so it is wanted only
    /// when a client connection is waiting.
    pub(super) fn wanted(&self) -> impl Future<Output = ()> + Send + use<> {
        let permit = self.borrowed.as_deref().unwrap_or(self);
        let mut waiting = permit.waiting.subscribe();
        async move {
            if waiting.wait_for(|waiting| *waiting > 0).await.is_err() {
                // The limiter is gone, so nothing can wait for it.
                std::future::pending().await
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    const MAX: ConnectionLimits = ConnectionLimits { clients: 2, metrics: 1, peers: 1 };

    #[test]
    fn client_listeners_share_limit_separate_from_peers_and_metrics() {
        let limiters = ConnectionLimiters::new(MAX, Arc::new(Semaphore::new(0)));
        let first = limiters.of(Role::Client).try_acquire().unwrap();
        let _second = limiters.of(Role::HttpOnly).try_acquire().unwrap();
        assert!(limiters.of(Role::GrpcOnly).try_acquire().is_none());
        let _peer = limiters.of(Role::Peer).try_acquire().unwrap();
        assert!(limiters.of(Role::Peer).try_acquire().is_none());
        assert!(limiters.of(Role::Metrics).try_acquire().is_some());
        drop(first);
        assert!(limiters.of(Role::GrpcOnly).try_acquire().is_some());
    }

    #[test]
    fn permit_is_wanted_while_a_connection_waits() {
        let limiters = ConnectionLimiters::new(MAX, Arc::new(Semaphore::new(0)));
        let permit = limiters.of(Role::Peer).try_acquire().unwrap();
        let mut waiting = Box::pin(limiters.of(Role::Peer).acquire());
        assert!(permit.wanted().now_or_never().is_none(), "not polled yet");
        assert!(waiting.as_mut().now_or_never().is_none());
        assert!(permit.wanted().now_or_never().is_some());
        drop(permit);
        let permit = waiting.now_or_never().unwrap();
        assert!(permit.wanted().now_or_never().is_none(), "nothing waits any more");
    }

    #[tokio::test]
    async fn peers_borrow_half_of_the_free_permits_of_clients_until_a_client_waits() {
        let max = ConnectionLimits { clients: 10, metrics: 1, peers: 2 };
        let limiters = ConnectionLimiters::new(max, Arc::new(Semaphore::new(0)));
        let all = |role| Vec::from_iter(std::iter::from_fn(|| limiters.of(role).try_acquire()));
        let peers = all(Role::Peer);
        let clients = all(Role::Client);
        assert_eq!((peers.len(), clients.len()), (2 + 5, 5));
        let mut client = Box::pin(limiters.of(Role::Client).acquire());
        assert!(futures_util::poll!(&mut client).is_pending());
        let is_wanted = |permit: &&ConnectionPermit| permit.wanted().now_or_never().is_some();
        assert_eq!(peers.iter().filter(is_wanted).count(), 5);
        drop(peers);
        client.await;
    }
}
