//! How many calls go where, when, and for how long.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use super::{Meter, Shape, StartGate, WriteBudget};
use crate::grpc::Endpoint;
use crate::interrupt;

/// The longest run that is limited by its number of calls only.
pub(crate) const COUNTED_DURATION_MAX: Duration = Duration::from_secs(3600);
/// The longest drain after Ctrl-C.
const INTERRUPTED_DRAIN: Duration = Duration::from_secs(2);

#[derive(Debug, Clone, Default)]
pub(crate) struct Plan {
    /// Connections are distributed over the servers in turn.
    pub(crate) endpoints: Vec<Endpoint>,
    /// Connections of all threads.
    pub(crate) connections: usize,
    /// Clients on all connections. In the open loop, the most calls in flight.
    pub(crate) clients: usize,
    /// Each thread has its own runtime and connections.
    pub(crate) threads: usize,
    /// Open loop: calls a second of all clients, due whatever the server does. A latency counts
    /// from the moment the call was due. Without it the loop is closed: each client makes its
    /// next call when it has the response to the last one.
    pub(crate) rate: Option<f64>,
    /// Changes of the rate, from the start of the warmup.
    pub(crate) shape: Shape,
    /// Delay of all calls of the open loop.
    pub(crate) offset: Duration,
    /// Load before the measured window.
    pub(crate) warmup: Duration,
    /// Length of the measured window.
    pub(crate) duration: Duration,
    /// The most calls after the warmup.
    pub(crate) total: Option<u64>,
    /// How long calls in flight at the end are waited for.
    pub(crate) drain: Duration,
    /// The server's processes, whose CPU time, memory and disk writes are measured.
    pub(crate) pids: Vec<u32>,
    /// Ends the run early once it is set.
    pub(crate) stop: Option<Arc<AtomicBool>>,
    /// Ends the run early once it is exhausted.
    pub(crate) budget: Option<Arc<WriteBudget>>,
    /// Delays the first call until other workloads are ready.
    pub(crate) gate: Option<Arc<StartGate>>,
    /// Receives the calls as they end.
    pub(crate) meter: Option<Meter>,
}

impl Plan {
    /// The same clients make `total` calls, as fast as the server answers.
    pub(crate) fn counted(&self, total: u64) -> Self {
        Self {
            rate: None,
            warmup: Duration::ZERO,
            duration: COUNTED_DURATION_MAX,
            total: Some(total),
            ..self.clone()
        }
    }

    /// The plan of calls that prepare this run, and are not measured.
    pub(crate) fn preparation(&self, clients: usize) -> Self {
        Self { clients, pids: Vec::new(), gate: None, meter: None, ..self.clone() }
    }

    pub(crate) fn is_stopped(&self) -> bool {
        interrupt::is_requested()
            || self.stop.as_ref().is_some_and(|stop| stop.load(Ordering::Relaxed))
            || self.budget.as_ref().is_some_and(|budget| budget.is_exhausted())
    }

    /// How long to wait from now on for what is in flight.
    pub(crate) fn drain_time(&self) -> Duration {
        if interrupt::is_requested() { self.drain.min(INTERRUPTED_DRAIN) } else { self.drain }
    }

    /// The same plan without connections that have no client, and threads that have no
    /// connection.
    pub(super) fn trimmed(mut self) -> Self {
        self.clients = self.clients.max(1);
        self.connections = self.connections.clamp(1, self.clients);
        self.threads = self.threads.clamp(1, self.connections);
        self
    }

    /// Numbers of a thread's connections.
    pub(super) fn connections_of(&self, thread: usize) -> impl Iterator<Item = usize> + use<> {
        (thread..self.connections).step_by(self.threads)
    }

    pub(crate) fn endpoint_of(&self, connection: usize) -> &Endpoint {
        &self.endpoints[connection % self.endpoints.len()]
    }

    /// Numbers of a connection's clients.
    pub(super) fn clients_of(&self, connection: usize) -> impl Iterator<Item = usize> + use<> {
        (connection..self.clients).step_by(self.connections)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn plan(clients: usize, connections: usize, threads: usize) -> Plan {
        Plan {
            endpoints: vec!["127.0.0.1:1".parse().unwrap(), "127.0.0.1:2".parse().unwrap()],
            connections,
            clients,
            threads,
            ..Plan::default()
        }
    }

    #[test]
    fn every_client_is_on_one_connection_of_one_thread() {
        for (clients, connections, threads) in [(1, 8, 2), (10, 8, 2), (64, 8, 3), (7, 3, 8)] {
            let plan = plan(clients, connections, threads).trimmed();
            let mut seen: Vec<usize> = (0..plan.threads)
                .flat_map(|thread| plan.connections_of(thread))
                .flat_map(|connection| plan.clients_of(connection))
                .collect();
            seen.sort_unstable();
            assert_eq!(seen, (0..clients).collect::<Vec<_>>());
        }
    }

    #[test]
    fn connections_alternate_between_endpoints() {
        let plan = plan(8, 4, 1);
        let ports: Vec<_> = (0..4).map(|c| plan.endpoint_of(c).authority().port_u16()).collect();
        assert_eq!(ports, [Some(1), Some(2), Some(1), Some(2)]);
    }
}
