//! How many calls go where, when, and for how long.

use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};
use std::time::Duration;

use super::{Connecting, Meter, Shape, StartGate, WriteBudget};
use crate::client::{Connection, Endpoint, FlowControl};
use crate::error::LoadError;
use crate::interrupt;

/// The longest run that is limited by its number of calls only.
pub(crate) const COUNTED_DURATION_MAX: Duration = Duration::from_secs(3600);
/// The longest drain after Ctrl-C.
const INTERRUPTED_DRAIN: Duration = Duration::from_secs(2);

#[derive(Debug, Clone, Default)]
pub(crate) struct Plan {
    /// Each client calls them in turn.
    pub(crate) endpoints: Vec<Endpoint>,
    /// Whether calls and watchers move to other members while one is down.
    pub(crate) fails_over: bool,
    /// Connections of all threads. Each endpoint gets the same number.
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
    /// A revision at which all keys that were put in advance exist. 0 if there are none.
    pub(crate) prefilled_revision: Arc<AtomicI64>,
    /// Receives the calls as they end.
    pub(crate) meter: Meter,
    pub(crate) connecting: Arc<Connecting>,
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
        Self { clients, pids: Vec::new(), gate: None, meter: Meter::default(), ..self.clone() }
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

    /// The same plan with whole channels, without channels that have no client, and without threads that
    /// have no channel.
    pub(super) fn trimmed(mut self) -> Self {
        self.clients = self.clients.max(1);
        self.threads = self.threads.clamp(1, self.connections.clamp(1, self.clients));
        let channels = self.connections.div_ceil(self.endpoints.len());
        self.connections = channels.clamp(self.threads, self.clients) * self.endpoints.len();
        self
    }

    /// A channel is one connection to each endpoint. Client n uses channel n modulo this number, and channel
    /// n belongs to thread n modulo the number of threads.
    pub(super) fn channels(&self) -> usize {
        self.connections / self.endpoints.len()
    }

    /// Opens connection number `number` of watchers. They are distributed over the endpoints in turn.
    pub(crate) async fn connect_watchers(
        &self,
        number: usize,
        flow_control: FlowControl,
    ) -> Result<Rc<Connection>, LoadError> {
        let count = self.endpoints.len();
        let own = number % count;
        let others = number / count;
        let mut endpoints = self.endpoints.clone();
        endpoints.rotate_left(own);
        endpoints.truncate(if self.fails_over { count } else { 1 });
        // The watchers of a member that is down spread over all others.
        let fallbacks = &mut endpoints[1..];
        fallbacks.rotate_left(others.checked_rem(fallbacks.len()).unwrap_or(0));
        Connection::open_lasting(endpoints, flow_control).await.map_err(LoadError::Connect)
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
    fn every_thread_has_a_channel_and_every_channel_a_client() {
        for (wanted, expected) in [
            ((1, 8, 2), (1, 2, 1)),
            ((10, 7, 2), (10, 8, 2)),
            ((64, 1, 3), (64, 2, 1)),
            ((7, 3, 8), (7, 6, 3)),
        ] {
            let plan = plan(wanted.0, wanted.1, wanted.2).trimmed();
            assert_eq!((plan.clients, plan.connections, plan.threads), expected);
        }
    }
}
