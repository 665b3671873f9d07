//! Limits on the number of connections.
//!
//! Clients, metrics scrapers and other members have separate limits, so that none can use up the
//! file descriptors that the others and the WAL need.

use std::sync::Arc;

use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};

use super::listeners::Role;
use super::options::ConnectionLimits;

/// The limits of all listeners. Clones share them.
#[derive(Clone, Debug)]
pub(super) struct ConnectionLimiters {
    clients: ConnectionLimiter,
    metrics: ConnectionLimiter,
    peers: ConnectionLimiter,
}

impl ConnectionLimiters {
    /// Adds the permits of clients to `client_permits`, which must be empty.
    pub(super) fn new(max: ConnectionLimits, client_permits: Arc<Semaphore>) -> Self {
        let empty = || Arc::new(Semaphore::new(0));
        Self {
            clients: ConnectionLimiter::new(client_permits, max.clients),
            metrics: ConnectionLimiter::new(empty(), max.metrics),
            peers: ConnectionLimiter::new(empty(), max.peers),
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

#[derive(Clone, Debug)]
pub(super) struct ConnectionLimiter {
    permits: Arc<Semaphore>,
    /// Number of connections that wait for a permit.
    waiting: Arc<watch::Sender<usize>>,
}

impl ConnectionLimiter {
    fn new(permits: Arc<Semaphore>, max: usize) -> Self {
        permits.add_permits(max.min(Semaphore::MAX_PERMITS));
        Self { permits, waiting: Arc::new(watch::Sender::new(0)) }
    }

    pub(super) fn try_acquire(&self) -> Option<ConnectionPermit> {
        let permit = Arc::clone(&self.permits).try_acquire_owned().ok()?;
        Some(ConnectionPermit { _permit: permit, waiting: Arc::clone(&self.waiting) })
    }

    /// Waits for a permit.
    pub(super) async fn acquire(&self) -> ConnectionPermit {
        let _waiting = Waiting::new(&self.waiting);
        let permit = Arc::clone(&self.permits).acquire_owned().await;
        let permit = permit.expect("the semaphore is never closed");
        ConnectionPermit { _permit: permit, waiting: Arc::clone(&self.waiting) }
    }
}

/// Counts a waiting connection until it is dropped.
struct Waiting<'a>(&'a watch::Sender<usize>);

impl<'a> Waiting<'a> {
    fn new(waiting: &'a watch::Sender<usize>) -> Self {
        waiting.send_modify(|waiting| *waiting += 1);
        Self(waiting)
    }
}

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        self.0.send_modify(|waiting| *waiting -= 1);
    }
}

/// The permit of one connection, released when dropped.
#[derive(Debug)]
pub(super) struct ConnectionPermit {
    _permit: OwnedSemaphorePermit,
    waiting: Arc<watch::Sender<usize>>,
}

impl ConnectionPermit {
    /// Resolves when another connection waits for a permit of the same limiter.
    pub(super) fn wanted(&self) -> impl Future<Output = ()> + Send + use<> {
        let mut waiting = self.waiting.subscribe();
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
    use futures::FutureExt;

    use super::*;

    const MAX: ConnectionLimits = ConnectionLimits { clients: 2, metrics: 1, peers: 1 };

    #[test]
    fn clients_share_a_limit_that_others_do_not_use() {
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
}
