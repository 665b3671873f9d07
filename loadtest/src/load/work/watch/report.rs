//! The result of a run with watchers.

use std::collections::BTreeMap;

use serde::Serialize;

use super::events::Violations;
use super::scenario::Scenario;
use crate::client::Violation;
use crate::load::driver::Meter;
use crate::load::latency::LatencySummary;
use crate::load::usage::Memory;

/// The name of [`WatchReport::late`] among the errors.
pub(crate) const LATE: &str = "events not received in time";
/// The name of [`WatchReport::compacted_events`] among the errors.
pub(crate) const COMPACTED: &str = "events compacted before their delivery";

#[derive(Debug, Serialize)]
pub(crate) struct WatchReport {
    pub(crate) scenario: Scenario,
    /// Watchers that read all the time, and their streams.
    pub(crate) watchers: u64,
    pub(crate) streams: usize,
    pub(crate) keys: u64,
    pub(crate) created: CreateReport,
    /// `None` if the server's process is unknown.
    pub(crate) memory: Option<WatchMemory>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) history: Option<HistoryReport>,
    /// Events in the measured window.
    pub(crate) events: u64,
    pub(crate) events_per_second: f64,
    /// From sending a put to receiving its event.
    pub(crate) latency: LatencySummary,
    /// CPU time of events and puts together.
    pub(crate) server_cpu_us_per_event: Option<f64>,
    pub(crate) generator_cpu_us_per_event: f64,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) slow: Option<SlowReport>,
    /// Streams that were cut by the scenario.
    pub(crate) cuts: u64,
    /// Watchers that a compaction has cancelled, and that watched again.
    pub(crate) compacted: u64,
    /// The events that these watchers never got, without those of the watchers that the scenario stops.
    pub(crate) compacted_events: u64,
    /// Over the whole run.
    #[serde(flatten)]
    pub(super) violations: Violations,
    /// Events that had not arrived when the wait ended.
    pub(crate) late: u64,
    /// Whether no event had arrived for some seconds then.
    #[serde(skip)]
    pub(crate) is_silent: bool,
    /// Broken streams, cancelled watchers and late events, by reason.
    pub(crate) errors: BTreeMap<String, u64>,
    /// Has recorded the events.
    #[serde(skip)]
    pub(crate) meter: Meter,
}

/// From the first create request to the last confirmation.
#[derive(Debug, Serialize)]
pub(crate) struct CreateReport {
    pub(crate) watchers: u64,
    pub(crate) seconds: f64,
    pub(crate) per_second: f64,
    pub(crate) server_cpu_us_per_watcher: Option<f64>,
    pub(crate) generator_cpu_us_per_watcher: f64,
}

/// The server's memory with all watchers and before the first put.
#[derive(Debug, Serialize)]
pub(crate) struct WatchMemory {
    /// Before the watchers' connections, and with all watchers.
    pub(crate) before: Memory,
    pub(crate) open: Memory,
    pub(crate) rss_bytes: u64,
    pub(crate) anon_bytes: u64,
    /// Growth since before the watchers' connections.
    pub(crate) rss_bytes_per_watcher: f64,
    pub(crate) anon_bytes_per_watcher: f64,
}

/// How watchers caught up with puts from before their creation.
#[derive(Debug, Serialize)]
pub(crate) struct HistoryReport {
    pub(crate) events: u64,
    /// Events that had not arrived when the wait ended.
    pub(crate) pending: u64,
    pub(crate) seconds: f64,
    pub(crate) events_per_second: f64,
    pub(crate) server_cpu_us_per_event: Option<f64>,
}

/// The effect of watchers that stop reading.
#[derive(Debug, Serialize)]
pub(crate) struct SlowReport {
    pub(crate) stopped: u64,
    pub(crate) stop_seconds: f64,
    /// Events that the stopped watchers received in the window.
    pub(crate) events: u64,
    /// Latencies of the other watchers before the stop, during it and after it.
    pub(crate) before: LatencySummary,
    pub(crate) during: LatencySummary,
    pub(crate) after: LatencySummary,
    /// Until each stopped watcher had received everything that was put during the stop.
    pub(crate) recovery: LatencySummary,
    /// The server's resident memory before the stop, its peak since then, and at the end.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(crate) rss: Option<SlowMemory>,
}

#[derive(Debug, Clone, Copy, Default, Serialize)]
pub(crate) struct SlowMemory {
    pub(crate) before_bytes: u64,
    pub(crate) peak_bytes: u64,
    pub(crate) after_bytes: u64,
}

impl WatchReport {
    /// Violations of the watch guarantees that occurred, by kind.
    pub(crate) fn violations(&self) -> BTreeMap<String, u64> {
        let Violations {
            missing,
            duplicated,
            out_of_order,
            split,
            unexpected,
            falsified,
            behind_progress,
            wrong_values,
        } = self.violations;
        let all = [
            (Violation::EventMissing, missing),
            (Violation::EventDuplicated, duplicated),
            (Violation::EventOutOfOrder, out_of_order),
            (Violation::RevisionSplit, split),
            (Violation::EventUnexpected, unexpected),
            (Violation::EventFalsified, falsified),
            (Violation::EventBehindProgress, behind_progress),
            (Violation::ValueWrong, wrong_values),
        ];
        all.into_iter()
            .filter(|(_, count)| *count > 0)
            .map(|(kind, count)| (kind.to_string(), count))
            .collect()
    }

    /// Late events, and events of the history that had not arrived.
    pub(crate) fn overdue(&self) -> u64 {
        self.late + self.history.as_ref().map_or(0, |history| history.pending)
    }
}
