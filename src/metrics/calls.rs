//! Metrics of gRPC calls, with the names that etcd dashboards use.
//!
//! The per-method counters are created at startup, so recording a call only increments atomics.

use std::sync::OnceLock;

use prometheus::{Histogram, HistogramOpts, HistogramVec, IntCounter, IntCounterVec, Registry};

use super::{counter, register};
use crate::methods::{Kind, Method};

/// The values of the label `grpc_code`, indexed by code.
const CODES: [&str; 17] = [
    "OK",
    "Canceled",
    "Unknown",
    "InvalidArgument",
    "DeadlineExceeded",
    "NotFound",
    "AlreadyExists",
    "PermissionDenied",
    "ResourceExhausted",
    "FailedPrecondition",
    "Aborted",
    "OutOfRange",
    "Unimplemented",
    "Internal",
    "Unavailable",
    "DataLoss",
    "Unauthenticated",
];

/// The gRPC status code `Unknown`.
const UNKNOWN_CODE: usize = 2;

/// The name of a gRPC status code, spelled as in grpc-go.
pub(crate) fn code_name(code: usize) -> &'static str {
    CODES.get(code).unwrap_or(&"Unknown")
}

/// Maximum number of client versions that get their own counters. The limit is needed because a
/// client can send any text as its version.
const MAX_VERSIONS: usize = 64;

/// Metrics of one method.
struct MethodMetrics {
    started: IntCounter,
    handled: [IntCounter; CODES.len()],
    received: IntCounter,
    sent: IntCounter,
    seconds: Option<Histogram>,
}

/// Metrics of gRPC calls, messages and bytes.
pub struct CallMetrics {
    methods: Vec<MethodMetrics>,
    bytes_received: IntCounter,
    bytes_sent: IntCounter,
    versions: ClientVersions,
}

impl CallMetrics {
    /// Registers the metrics; `extensive` adds a histogram of handling times.
    ///
    /// # Errors
    /// When a metric is already registered.
    pub fn new(registry: &Registry, extensive: bool) -> prometheus::Result<Self> {
        let labels = &["grpc_type", "grpc_service", "grpc_method"];
        let counter_vec = |name, help, labels: &[&str]| {
            register(registry, IntCounterVec::new(prometheus::opts!(name, help), labels)?)
        };
        let started = counter_vec("grpc_server_started_total", "Started calls.", labels)?;
        let handled = counter_vec(
            "grpc_server_handled_total",
            "Completed calls, successful or not.",
            &["grpc_type", "grpc_service", "grpc_method", "grpc_code"],
        )?;
        let received = counter_vec("grpc_server_msg_received_total", "Received messages.", labels)?;
        let sent = counter_vec("grpc_server_msg_sent_total", "Sent messages.", labels)?;
        let seconds = if extensive { Some(handling_seconds(registry, labels)?) } else { None };
        let methods = Method::ALL
            .iter()
            .map(|method| {
                let values = [method.kind().label(), method.service(), method.name()];
                let [kind, service, name] = values;
                MethodMetrics {
                    started: started.with_label_values(&values),
                    handled: CODES
                        .map(|code| handled.with_label_values(&[kind, service, name, code])),
                    received: received.with_label_values(&values),
                    sent: sent.with_label_values(&values),
                    seconds: seconds.as_ref().map(|vec| vec.with_label_values(&values)),
                }
            })
            .collect();
        Ok(Self {
            methods,
            bytes_received: counter(
                registry,
                "etcd_network_client_grpc_received_bytes_total",
                "Bytes of messages received from gRPC clients.",
            )?,
            bytes_sent: counter(
                registry,
                "etcd_network_client_grpc_sent_bytes_total",
                "Bytes of messages sent to gRPC clients.",
            )?,
            versions: ClientVersions::new(registry)?,
        })
    }

    /// Counts a started call.
    pub fn record_started(&self, method: Method) {
        self.of(method).started.inc();
    }

    /// Counts a completed call. The closure `seconds` returns the duration of the call. It runs
    /// only with `--metrics=extensive`.
    pub fn record_handled(&self, method: Method, code: usize, seconds: impl FnOnce() -> f64) {
        let metrics = self.of(method);
        // Codes above 16 are invalid. They count as `Unknown`, which is how clients treat them.
        let handled = metrics.handled.get(code).unwrap_or(&metrics.handled[UNKNOWN_CODE]);
        handled.inc();
        if let Some(histogram) = &metrics.seconds {
            histogram.observe(seconds());
        }
    }

    /// Counts a received message.
    pub fn record_received(&self, method: Method, bytes: usize) {
        self.of(method).received.inc();
        self.bytes_received.inc_by(bytes as u64);
    }

    /// Counts sent messages. `bytes` is their total size.
    pub fn record_sent(&self, method: Method, messages: u64, bytes: usize) {
        self.of(method).sent.inc_by(messages);
        self.bytes_sent.inc_by(bytes as u64);
    }

    /// Counts a request by the client's API version.
    pub fn record_client_version(&self, kind: Kind, version: Option<&str>) {
        self.versions.count(kind, version);
    }

    fn of(&self, method: Method) -> &MethodMetrics {
        &self.methods[method as usize]
    }
}

/// Registers the histogram of call durations.
fn handling_seconds(registry: &Registry, labels: &[&str]) -> prometheus::Result<HistogramVec> {
    let options = HistogramOpts::new("grpc_server_handling_seconds", "Duration of calls.");
    register(registry, HistogramVec::new(options, labels)?)
}

/// Request counters of one client version.
struct Version {
    name: Box<str>,
    unary: IntCounter,
    stream: IntCounter,
}

/// Request counters by client version. Few versions are in use at a time, so a linear search of an
/// array is faster than a hash map.
struct ClientVersions {
    vec: IntCounterVec,
    known: [OnceLock<Version>; MAX_VERSIONS],
    others: OnceLock<Version>,
}

impl ClientVersions {
    fn new(registry: &Registry) -> prometheus::Result<Self> {
        let vec = IntCounterVec::new(
            prometheus::opts!(
                "etcd_server_client_requests_total",
                "Client requests by type and API version of the client."
            ),
            &["type", "client_api_version"],
        )?;
        let vec = register(registry, vec)?;
        Ok(Self { known: [const { OnceLock::new() }; MAX_VERSIONS], others: OnceLock::new(), vec })
    }

    fn count(&self, kind: Kind, name: Option<&str>) {
        let found = self.find(name.unwrap_or("unknown"));
        match kind {
            Kind::Unary => found.unary.inc(),
            Kind::ServerStream | Kind::BidiStream => found.stream.inc(),
        }
    }

    /// Returns the counters of the version `name`, and creates them on first use. Once all slots
    /// are taken, new versions share the counters labelled `others`.
    fn find(&self, name: &str) -> &Version {
        for slot in &self.known {
            // Slots fill in order. So if this slot is empty, `name` is a new version, and is stored
            // here.
            let known = slot.get_or_init(|| version_counters(&self.vec, name));
            if &*known.name == name {
                return known;
            }
        }
        self.others.get_or_init(|| version_counters(&self.vec, "others"))
    }
}

/// Creates the request counters for the client version `name`.
fn version_counters(vec: &IntCounterVec, name: &str) -> Version {
    Version {
        name: name.into(),
        unary: vec.with_label_values(&["unary", name]),
        stream: vec.with_label_values(&["stream", name]),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn client_versions_beyond_maximum_share_one_counter() {
        let registry = Registry::new();
        let calls = CallMetrics::new(&registry, false).unwrap();
        for number in 0..10 * MAX_VERSIONS {
            calls.record_client_version(Kind::Unary, Some(&format!("3.{number}")));
            calls.record_client_version(Kind::Unary, Some("3.1"));
        }
        let families = registry.gather();
        let family = families
            .iter()
            .find(|family| family.name() == "etcd_server_client_requests_total")
            .expect("registered");
        let total: f64 =
            family.get_metric().iter().map(|metric| metric.get_counter().get_value()).sum();
        assert_eq!(total, 20.0 * MAX_VERSIONS as f64);
        assert_eq!(family.get_metric().len(), 2 * (MAX_VERSIONS + 1));
        assert_eq!(calls.versions.find("3.1").unary.get(), 10 * MAX_VERSIONS as u64 + 1);
    }

    #[test]
    fn calls_are_counted_by_method_and_code() {
        let registry = Registry::new();
        let calls = CallMetrics::new(&registry, true).unwrap();
        calls.record_started(Method::Put);
        calls.record_handled(Method::Put, 8, || 0.5);
        calls.record_handled(Method::Put, 99, || 0.5);
        let put = &calls.methods[Method::Put as usize];
        assert_eq!(put.started.get(), 1);
        assert_eq!((put.handled[8].get(), put.handled[2].get()), (1, 1));
        assert_eq!(put.seconds.as_ref().unwrap().get_sample_count(), 2);
    }
}
