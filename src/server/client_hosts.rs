//! Counts client connections by host. When the member reaches its connection limit, it can then
//! report which host has the most connections.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::net::IpAddr;
use std::sync::Arc;

use castd_actors::framework::Pool;
use parking_lot::Mutex;
use prometheus::core::{Collector, Desc};
use prometheus::proto::MetricFamily;

use crate::metrics::{Family, MetricDesc};

const OPEN: MetricDesc =
    MetricDesc::gauge("castd_client_connections", "Open connections of clients.");
const MAX: MetricDesc = MetricDesc::gauge(
    "castd_client_connections_max",
    "The most connections of clients that the member accepts.",
);
const TOP_HOST: MetricDesc = MetricDesc::gauge(
    "castd_client_connections_of_top_host",
    "The most connections of one host. The label names it while over 80 % of all connections are in use.",
);

/// The number of client connections of each host. Clones share the counts.
#[derive(Clone)]
pub(super) struct ClientHosts {
    /// The number of open connections, by IP address. The key `None` stands for all connections
    /// over Unix sockets.
    counts: Arc<Mutex<HashMap<Option<IpAddr>, usize>>>,
    places: Pool,
    descs: Arc<[Desc]>,
}

/// A guard that keeps one connection counted in [`ClientHosts`]. Dropping the guard decrements the
/// count.
pub(super) struct Counted {
    hosts: ClientHosts,
    host: Option<IpAddr>,
}

impl ClientHosts {
    /// Creates empty counts. The metrics also report the size of `places`.
    pub(super) fn new(places: Pool) -> prometheus::Result<Self> {
        let descs = [OPEN, MAX, TOP_HOST].iter().map(MetricDesc::desc).collect::<Result<_, _>>()?;
        Ok(Self { counts: Arc::default(), places, descs })
    }

    /// Counts one connection from `host` until the returned guard is dropped.
    pub(super) fn count(&self, host: Option<IpAddr>) -> Counted {
        *self.counts.lock().entry(host).or_default() += 1;
        Counted { hosts: self.clone(), host }
    }

    /// Returns the host with the most connections, and the number of its connections.
    pub(super) fn top(&self) -> Option<(String, usize)> {
        let (count, host) = self.counts.lock().iter().map(|(host, count)| (*count, *host)).max()?;
        let host_name = host.map_or("unix".to_owned(), |address| address.to_string());
        Some((host_name, count))
    }
}

impl Drop for Counted {
    fn drop(&mut self) {
        if let Entry::Occupied(mut count) = self.hosts.counts.lock().entry(self.host) {
            *count.get_mut() -= 1;
            if *count.get() == 0 {
                count.remove();
            }
        }
    }
}

impl Collector for ClientHosts {
    fn desc(&self) -> Vec<&Desc> {
        self.descs.iter().collect()
    }

    fn collect(&self) -> Vec<MetricFamily> {
        let open: usize = self.counts.lock().values().sum();
        let max = self.places.size();
        let (host, host_connections) = self.top().unwrap_or_default();
        // Name the host only when the member is near its connection limit. If the host were always
        // named, every change of the top host would create a new time series.
        let is_near_limit = open as f64 > 0.8 * max as f64;
        let host = if is_near_limit { host.as_str() } else { "" };
        let top_host =
            Family::new(TOP_HOST).with(&[("host", host)], host_connections as f64).build();
        vec![OPEN.with_value(open as f64), MAX.with_value(max as f64), top_host]
    }
}
