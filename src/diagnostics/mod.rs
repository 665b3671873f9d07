//! Shows the operator which clients cause the load, and where requests spend their time.
//!
//! Owns: the record of each call, the log of slow requests, the traffic by client and by key
//! prefix, and the export of traces.
//!
//! Receives: the progress of each call, from the API adapters and the request handlers.
//!
//! Never: stores a value, a password or a token; makes a call wait; uses more memory as the number
//! of clients or keys grows.

mod client;
mod holdings;
pub(crate) mod profile;
mod record;
mod slow;
mod stored;
mod tally;
mod timeline;
mod trace_target;
mod traces;
mod traffic;

pub(crate) use holdings::holdings;
pub(crate) use record::CallRecord;
pub(crate) use stored::stored_by_prefix;
pub(crate) use timeline::Stage;
pub use traces::Traces;

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use castd_actors::mvcc::StoreCounters;
use castd_common::clients::ClientName;
use castd_proto::castdpb::ActivityResponse;
use parking_lot::Mutex;

use crate::metrics::Metrics;
use slow::SlowLog;
use traffic::{Traffic, TrafficReport};

/// The settings of the diagnostics.
#[derive(Clone, Debug)]
pub(crate) struct Settings {
    /// A request that takes longer than this is logged as slow.
    pub(crate) slow_request: Duration,
    /// A read that takes longer than this is logged as `apply request took too long`, as in etcd.
    pub(crate) slow_apply: Duration,
    pub(crate) traces: Option<Traces>,
}

/// The diagnostics of a member.
pub(crate) struct Diagnostics {
    settings: Settings,
    metrics: Arc<Metrics>,
    store_counters: StoreCounters,
    started: Instant,
    slow: SlowLog,
    /// One set of traffic counters per network thread, so that the threads do not contend for a
    /// lock.
    threads: Mutex<Vec<Arc<Mutex<Traffic>>>>,
}

impl Diagnostics {
    pub(crate) fn new(
        settings: Settings,
        metrics: Arc<Metrics>,
        store_counters: StoreCounters,
    ) -> Arc<Self> {
        for stage in Stage::ALL {
            // Create each counter at 0, so that Prometheus sees its first increase.
            metrics.services.slow_requests.with_label_values(&[stage.name()]);
        }
        let started = Instant::now();
        let slow = SlowLog::new(started);
        let threads = Mutex::default();
        Arc::new(Self { settings, metrics, store_counters, started, slow, threads })
    }

    /// Adds traffic counters for a network thread. Returns an [`Observer`], through which the calls
    /// on that thread are recorded.
    pub(crate) fn add_thread(self: &Arc<Self>) -> Arc<Observer> {
        let traffic = Arc::new(Mutex::new(Traffic::new(self.started)));
        self.threads.lock().push(Arc::clone(&traffic));
        Arc::new(Observer { diagnostics: Arc::clone(self), traffic, remote: None, name: None })
    }

    /// Reports the recent traffic of all network threads, and the recent slow requests.
    pub(crate) fn report(&self) -> ActivityResponse {
        let now = Instant::now();
        let mut report = TrafficReport::new(self.started, now);
        for thread in self.threads.lock().iter() {
            report.add(&mut thread.lock());
        }
        ActivityResponse { slow: self.slow.recent(now), ..report.finish() }
    }
}

/// The diagnostic state that the calls of one connection share.
pub(crate) struct Observer {
    pub(crate) diagnostics: Arc<Diagnostics>,
    traffic: Arc<Mutex<Traffic>>,
    /// The client's address; `None` for a Unix socket.
    remote: Option<SocketAddr>,
    /// The common name (CN) in the client's TLS certificate.
    name: Option<Arc<str>>,
}

impl Observer {
    /// The client's host; `None` for a Unix socket.
    pub(crate) fn host(&self) -> Option<IpAddr> {
        self.remote.map(|remote| remote.ip())
    }

    /// The client's address, for logs.
    pub(crate) fn remote_address(&self) -> String {
        ClientName::new(self.remote, None).to_string()
    }

    /// Creates the [`Observer`] for a new connection. The new observer shares the traffic counters
    /// of `self`, so the connection must run on the network thread that owns these counters. `name`
    /// is the common name of the client's certificate.
    pub(crate) fn for_connection(
        &self,
        remote: Option<SocketAddr>,
        name: Option<&Arc<str>>,
    ) -> Arc<Self> {
        let diagnostics = Arc::clone(&self.diagnostics);
        let traffic = Arc::clone(&self.traffic);
        Arc::new(Self { diagnostics, traffic, remote, name: name.and_then(client::user_name) })
    }
}
