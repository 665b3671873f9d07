//! PeerTransport's metrics, which use etcd's metric names.
//!
//! The metrics of a known peer (a cluster member, or any other peer to which this member has a
//! link) are labelled with the peer's hexadecimal id. All unknown callers share one label, so that
//! they cannot create unlimited time series by claiming new ids.

use std::collections::BTreeSet;
use std::sync::OnceLock;
use std::time::{Duration, Instant};

use castd_storage::MemberId;
use prometheus::core::Collector;
use prometheus::{
    Gauge, GaugeVec, Histogram, HistogramOpts, HistogramVec, IntCounter, IntCounterVec, IntGauge,
    IntGaugeVec, Opts, Registry, exponential_buckets,
};

use super::link::directions::Blocked;
use crate::framework::Published;

/// The metric label for all unknown callers, which are the callers to which this member has no
/// link.
const UNKNOWN_CALLER: &str = "unknown";
/// The values of the metric label `Lane`, one for each class of raft messages.
const LANES: [&str; 3] = ["urgent", "bulk", "snapshot"];

/// The metrics of all links.
#[derive(Clone, Debug)]
pub struct PeerMetrics {
    active: IntGaugeVec,
    known: IntGaugeVec,
    one_way: IntGaugeVec,
    disconnected: IntCounterVec,
    sent_bytes: IntCounterVec,
    received_bytes: IntCounterVec,
    send_failures: IntCounterVec,
    receive_failures: IntCounterVec,
    round_trip: HistogramVec,
    latency: GaugeVec,
    snapshots_sent: SnapshotMetricVecs,
    snapshots_received: SnapshotMetricVecs,
    /// The time from the start of receiving a snapshot until the snapshot is durable.
    pub(super) snapshot_save_seconds: Histogram,
    dropped: IntCounterVec,
    appends_sent: IntCounter,
    appends_received: IntCounter,
    restarts: IntCounter,
    undeliverable: IntCounter,
    /// The callers whose metrics are labelled with their ids.
    known_callers: Published<BTreeSet<MemberId>>,
}

impl PeerMetrics {
    /// Creates and registers the metrics. Only the `known_callers` are labelled with their ids.
    ///
    /// # Errors
    /// When a name is already registered.
    pub fn new(
        registry: &Registry,
        known_callers: Published<BTreeSet<MemberId>>,
    ) -> Result<Self, prometheus::Error> {
        let counters = |name: &str, help: &str, labels: &[&str]| {
            registered(registry, IntCounterVec::new(Opts::new(name, help), labels)?)
        };
        let gauges = |name: &str, help: &str| {
            registered(registry, IntGaugeVec::new(Opts::new(name, help), &["Local", "Remote"])?)
        };
        let counter = |name: &str, help: &str| registered(registry, IntCounter::new(name, help)?);
        let round_trip = HistogramOpts::new(
            "etcd_network_peer_round_trip_time_seconds",
            "Round-trip time between members.",
        )
        .buckets(exponential_buckets(0.0001, 2.0, 16)?);
        let snapshot_save = HistogramOpts::new(
            "etcd_snap_db_save_total_duration_seconds",
            "Seconds to receive a snapshot and write it to disk.",
        )
        .buckets(exponential_buckets(0.1, 2.0, 10)?);
        let one_way = Opts::new(
            "castd_peer_direction_blocked",
            "1 if From cannot connect to To, while connections in the other direction work.",
        );
        let latency = Opts::new(
            "castd_peer_latency_seconds",
            "The shorter of the last two round trips to a member; 0 if it is not known.",
        );
        Ok(Self {
            latency: registered(registry, GaugeVec::new(latency, &["To"])?)?,
            snapshot_save_seconds: registered(registry, Histogram::with_opts(snapshot_save)?)?,
            active: gauges("etcd_network_active_peers", "Connected members.")?,
            known: gauges(
                "etcd_network_known_peers",
                "Members of the cluster, this one included.",
            )?,
            one_way: registered(registry, IntGaugeVec::new(one_way, &["From", "To"])?)?,
            disconnected: counters(
                "etcd_network_disconnected_peers_total",
                "Lost connections to members.",
                &["Local", "Remote"],
            )?,
            sent_bytes: counters(
                "etcd_network_peer_sent_bytes_total",
                "Size of the raft messages sent.",
                &["To"],
            )?,
            received_bytes: counters(
                "etcd_network_peer_received_bytes_total",
                "Size of the raft messages received.",
                &["From"],
            )?,
            send_failures: counters(
                "etcd_network_peer_sent_failures_total",
                "Raft messages that could not be sent.",
                &["To"],
            )?,
            receive_failures: counters(
                "etcd_network_peer_received_failures_total",
                "Broken streams of raft messages, and messages that were not for this member.",
                &["From"],
            )?,
            round_trip: registered(registry, HistogramVec::new(round_trip, &["To"])?)?,
            snapshots_sent: SnapshotMetricVecs::new(registry, "send", "To")?,
            snapshots_received: SnapshotMetricVecs::new(registry, "receive", "From")?,
            dropped: counters(
                "castd_peer_messages_dropped_total",
                "Raft messages dropped because their lane was full or down.",
                &["To", "Lane"],
            )?,
            appends_sent: counter(
                "castd_peer_appends_sent_total",
                "Raft messages with new log entries that were sent.",
            )?,
            appends_received: counter(
                "castd_peer_appends_received_total",
                "Raft messages with new log entries that were received.",
            )?,
            restarts: counter(
                "castd_peer_link_restarts_total",
                "Links that failed and were restarted.",
            )?,
            undeliverable: counter(
                "castd_peer_messages_undeliverable_total",
                "Raft messages for members without a link.",
            )?,
            known_callers,
        })
    }

    /// The metrics of the link from `local_id` to `remote_id`.
    pub(super) fn link(&self, local_id: MemberId, remote_id: MemberId) -> LinkMetrics {
        let local = local_id.to_string();
        let remote = remote_id.to_string();
        let local_and_remote = [local.as_str(), remote.as_str()];
        let remote_only = [remote.as_str()];
        // Create the counter with the value 0 now. Otherwise Prometheus's `rate()` would miss the
        // first failure.
        self.receive_failures.with_label_values(&remote_only);
        let [urgent, bulk, snapshot] = LANES;
        let dropped = |lane| self.dropped.with_label_values(&[remote.as_str(), lane]);
        LinkMetrics {
            active: self.active.with_label_values(&local_and_remote),
            known: self.known(local_id, remote_id),
            blocked_to_peer: self.one_way.with_label_values(&local_and_remote),
            blocked_from_peer: self.one_way.with_label_values(&[&remote, &local]),
            disconnected: self.disconnected.with_label_values(&local_and_remote),
            sent_bytes: self.sent_bytes.with_label_values(&remote_only),
            appends_sent: self.appends_sent.clone(),
            send_failures: self.send_failures.with_label_values(&remote_only),
            round_trip: self.round_trip.with_label_values(&remote_only),
            latency: self.latency.with_label_values(&remote_only),
            snapshots: self.snapshots_sent.with_label(&remote),
            dropped_urgent: dropped(urgent),
            dropped_bulk: dropped(bulk),
            dropped_snapshots: dropped(snapshot),
        }
    }

    /// Returns the gauge that is 1 while the member `local` has `remote` in its list of members.
    /// The two ids may be equal, because a member lists itself too.
    pub(super) fn known(&self, local: MemberId, remote: MemberId) -> IntGauge {
        self.known.with_label_values(&[local.to_string(), remote.to_string()])
    }

    /// Removes all metrics about the peer `remote`: the metrics of the link from `local` to that
    /// peer, and the metrics of the peer's incoming calls.
    pub(super) fn remove_peer(&self, local: MemberId, remote: MemberId) {
        let local = local.to_string();
        let remote = remote.to_string();
        let local_and_remote = [local.as_str(), remote.as_str()];
        let remote_only = [remote.as_str()];
        // Errors are ignored: a removal fails only if that time series was never created.
        let _ = self.active.remove_label_values(&local_and_remote);
        let _ = self.known.remove_label_values(&local_and_remote);
        let _ = self.one_way.remove_label_values(&local_and_remote);
        let _ = self.one_way.remove_label_values(&[&remote, &local]);
        let _ = self.disconnected.remove_label_values(&local_and_remote);
        let _ = self.sent_bytes.remove_label_values(&remote_only);
        let _ = self.received_bytes.remove_label_values(&remote_only);
        let _ = self.send_failures.remove_label_values(&remote_only);
        let _ = self.receive_failures.remove_label_values(&remote_only);
        let _ = self.round_trip.remove_label_values(&remote_only);
        let _ = self.latency.remove_label_values(&remote_only);
        self.snapshots_sent.remove(&remote);
        self.snapshots_received.remove(&remote);
        for lane in LANES {
            let _ = self.dropped.remove_label_values(&[remote.as_str(), lane]);
        }
    }

    /// Returns the metrics for incoming calls from the peer `from`.
    pub(super) fn caller(&self, from: MemberId) -> CallerMetrics {
        let caller_counter = |counters: &IntCounterVec| CallerCounter {
            from,
            counters: counters.clone(),
            known_callers: self.known_callers.clone(),
            by_id: OnceLock::new(),
        };
        let is_known = self.known_callers.get().contains(&from);
        let label = if is_known { from.to_string() } else { UNKNOWN_CALLER.to_owned() };
        CallerMetrics {
            received_bytes: caller_counter(&self.received_bytes),
            appends_received: self.appends_received.clone(),
            receive_failures: caller_counter(&self.receive_failures),
            snapshots: self.snapshots_received.with_label(&label),
        }
    }

    pub(super) fn count_restart(&self) {
        self.restarts.inc();
    }

    pub(super) fn count_undeliverable(&self) {
        self.undeliverable.inc();
    }
}

/// The metrics of one link.
#[derive(Clone, Debug)]
pub(super) struct LinkMetrics {
    pub(super) active: IntGauge,
    pub(super) known: IntGauge,
    blocked_to_peer: IntGauge,
    blocked_from_peer: IntGauge,
    pub(super) disconnected: IntCounter,
    pub(super) sent_bytes: IntCounter,
    pub(super) appends_sent: IntCounter,
    pub(super) send_failures: IntCounter,
    round_trip: Histogram,
    pub(super) latency: Gauge,
    pub(super) snapshots: SnapshotMetrics,
    pub(super) dropped_urgent: IntCounter,
    pub(super) dropped_bulk: IntCounter,
    pub(super) dropped_snapshots: IntCounter,
}

impl LinkMetrics {
    /// Records the round-trip time `took`, and stores it in `previous` for the next call. The
    /// latency gauge is set to the lower of the last two times, because a single slow round trip
    /// may only mean that a member was paused briefly.
    pub(super) fn observe_round_trip(&self, took: Duration, previous: &mut Duration) {
        self.round_trip.observe(took.as_secs_f64());
        self.latency.set(took.min(*previous).as_secs_f64());
        *previous = took;
    }

    /// Sets the two gauges that show in which direction connections are blocked. `None` means that
    /// neither direction is blocked.
    pub(super) fn set_blocked(&self, blocked: Option<Blocked>) {
        self.blocked_to_peer.set(i64::from(blocked == Some(Blocked::ToPeer)));
        self.blocked_from_peer.set(i64::from(blocked == Some(Blocked::FromPeer)));
    }
}

/// The metrics for incoming calls from one peer.
#[derive(Clone, Debug)]
pub(super) struct CallerMetrics {
    pub(super) received_bytes: CallerCounter,
    pub(super) appends_received: IntCounter,
    pub(super) receive_failures: CallerCounter,
    pub(super) snapshots: SnapshotMetrics,
}

/// A counter for one calling peer. A peer may call before this member has received the list of
/// members. So the counter uses the shared label `unknown` at first, and switches to the peer's id
/// once the peer is known.
#[derive(Clone, Debug)]
pub(super) struct CallerCounter {
    from: MemberId,
    counters: IntCounterVec,
    known_callers: Published<BTreeSet<MemberId>>,
    /// The counter that is labelled with the caller's id. Unset until the caller is known.
    by_id: OnceLock<IntCounter>,
}

impl CallerCounter {
    pub(super) fn inc(&self) {
        self.inc_by(1);
    }

    /// Adds `value` to the counter with the caller's id, or to the shared `unknown` counter while
    /// the caller is not known.
    pub(super) fn inc_by(&self, value: u64) {
        if let Some(counter) = self.by_id.get() {
            counter.inc_by(value);
        } else if self.known_callers.get().contains(&self.from) {
            let create_counter = || self.counters.with_label_values(&[&self.from.to_string()]);
            let counter = self.by_id.get_or_init(create_counter);
            counter.inc_by(value);
        } else {
            self.counters.with_label_values(&[UNKNOWN_CALLER]).inc_by(value);
        }
    }
}

#[derive(Clone, Debug)]
struct SnapshotMetricVecs {
    success: IntCounterVec,
    failures: IntCounterVec,
    inflight: IntGaugeVec,
    seconds: HistogramVec,
}

impl SnapshotMetricVecs {
    /// Registers the snapshot metrics of one `direction` (`send` or `receive`). `label` is the name
    /// of the label that holds the peer's id.
    fn new(registry: &Registry, direction: &str, label: &str) -> Result<Self, prometheus::Error> {
        let name = |what: &str| format!("etcd_network_snapshot_{direction}_{what}");
        let counters = |what: &str, help: &str| {
            registered(registry, IntCounterVec::new(Opts::new(name(what), help), &[label])?)
        };
        let inflight = Opts::new(name("inflights_total"), "Snapshots in flight.");
        let seconds =
            HistogramOpts::new(name("total_duration_seconds"), "Time to transfer a snapshot.")
                .buckets(exponential_buckets(0.1, 2.0, 10)?);
        Ok(Self {
            success: counters("success", "Snapshots transferred.")?,
            failures: counters("failures", "Snapshots that failed.")?,
            inflight: registered(registry, IntGaugeVec::new(inflight, &[label])?)?,
            seconds: registered(registry, HistogramVec::new(seconds, &[label])?)?,
        })
    }

    fn with_label(&self, member: &str) -> SnapshotMetrics {
        SnapshotMetrics {
            success: self.success.with_label_values(&[member]),
            failures: self.failures.with_label_values(&[member]),
            inflight: self.inflight.with_label_values(&[member]),
            seconds: self.seconds.with_label_values(&[member]),
        }
    }

    fn remove(&self, member: &str) {
        // Errors are ignored: a removal fails only if that time series was never created.
        let _ = self.success.remove_label_values(&[member]);
        let _ = self.failures.remove_label_values(&[member]);
        let _ = self.inflight.remove_label_values(&[member]);
        let _ = self.seconds.remove_label_values(&[member]);
    }
}

/// The metrics of snapshots to or from one member.
#[derive(Clone, Debug)]
pub(super) struct SnapshotMetrics {
    pub(super) success: IntCounter,
    pub(super) failures: IntCounter,
    pub(super) inflight: IntGauge,
    pub(super) seconds: Histogram,
}

impl SnapshotMetrics {
    /// Counts a snapshot transfer as in flight until the returned guard is dropped. The transfer
    /// counts as failed unless [`SnapshotGuard::arrived`] is called.
    pub(super) fn begin(&self) -> SnapshotGuard {
        self.inflight.inc();
        SnapshotGuard { metrics: self.clone(), since: Instant::now(), has_arrived: false }
    }
}

/// Represents a snapshot transfer in flight. Dropping it records the transfer's success or failure
/// in the metrics.
#[derive(Debug)]
pub(super) struct SnapshotGuard {
    metrics: SnapshotMetrics,
    since: Instant,
    has_arrived: bool,
}

impl SnapshotGuard {
    /// Ends the transfer, and counts it as successful.
    pub(super) fn arrived(mut self) {
        self.has_arrived = true;
    }
}

impl Drop for SnapshotGuard {
    fn drop(&mut self) {
        self.metrics.inflight.dec();
        if self.has_arrived {
            self.metrics.success.inc();
            self.metrics.seconds.observe(self.since.elapsed().as_secs_f64());
        } else {
            self.metrics.failures.inc();
        }
    }
}

/// Registers the collector, and returns it.
fn registered<C: Collector + Clone + 'static>(
    registry: &Registry,
    collector: C,
) -> Result<C, prometheus::Error> {
    registry.register(Box::new(collector.clone()))?;
    Ok(collector)
}
