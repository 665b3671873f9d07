//! Limits on the number of connections.
//!
//! Clients, metrics scrapers and peers have separate limits, so that no group can use up the file
//! descriptors that the other groups and the WAL need.
//!
//! Peers may exceed their limit by borrowing places that clients do not use. This is needed
//! because a follower that runs etcd opens a separate connection for each lease keep-alive that it
//! forwards.

use std::time::Instant;

use castd_actors::framework::{Held, Pool};

use super::listeners::Role;
use super::options::ConnectionLimits;
use crate::memory::Pools;

/// The places for the connections of all listeners.
#[derive(Debug)]
pub(super) struct ConnectionLimiter {
    clients: Pool,
    metrics: Pool,
    peers: Pool,
    /// Counts the places that peers have borrowed from `clients`.
    loans: Pool,
}

/// The place of one open connection. Dropping the permit releases it.
#[derive(Debug)]
pub(super) struct ConnectionPermit {
    place: Held,
    _loan: Option<Box<Held>>,
}

impl ConnectionLimiter {
    /// The memory monitor sizes the pool of clients.
    pub(super) fn new(pools: &Pools, max: ConnectionLimits) -> Self {
        pools.metrics.resize(max.metrics as u64);
        pools.peers.resize(max.peers as u64);
        Self {
            clients: pools.clients.clone(),
            metrics: pools.metrics.clone(),
            peers: pools.peers.clone(),
            loans: Pool::new(ConnectionLimits::MAX.peers.saturating_sub(max.peers) as u64),
        }
    }

    fn pool(&self, role: Role) -> &Pool {
        match role {
            Role::Peer => &self.peers,
            Role::Metrics => &self.metrics,
            Role::Client | Role::GrpcOnly | Role::HttpOnly => &self.clients,
        }
    }

    /// Takes a free place. A peer may also borrow one, while clients keep as many as they have lent.
    pub(super) fn try_acquire(&self, role: Role) -> Option<ConnectionPermit> {
        if let Some(place) = self.pool(role).try_take(1) {
            return Some(ConnectionPermit { place, _loan: None });
        }
        if role != Role::Peer || self.clients.free() <= self.loans.used() + 1 {
            return None;
        }
        let loan = Box::new(self.loans.try_take(1)?);
        Some(ConnectionPermit { place: self.clients.try_take(1)?, _loan: Some(loan) })
    }

    pub(super) async fn acquire(&self, role: Role) -> ConnectionPermit {
        ConnectionPermit { place: self.pool(role).take(1).await, _loan: None }
    }
}

impl ConnectionPermit {
    /// Offers the place to waiting connections, and resolves when one needs it.
    pub(super) fn offer(&self) -> impl Future<Output = ()> + use<> {
        self.place.stall(Instant::now()).reclaimed()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn peers_borrow_half_of_the_free_places_of_clients() {
        let pools = Pools::default();
        pools.clients.resize(10);
        let limiter =
            ConnectionLimiter::new(&pools, ConnectionLimits { clients: 10, metrics: 1, peers: 2 });
        let roles = [Role::Metrics, Role::Peer, Role::HttpOnly, Role::Client];
        let taken =
            roles.map(|role| Vec::from_iter(std::iter::from_fn(|| limiter.try_acquire(role))));
        assert_eq!(taken.each_ref().map(Vec::len), [1, 2 + 5, 5, 0]);
        drop(taken);
        assert_eq!(pools.clients.free(), 10);
    }
}
