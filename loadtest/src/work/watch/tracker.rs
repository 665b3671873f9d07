//! What the watchers of one thread received.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use bytes::Bytes;
use castd_proto::etcdserverpb::WatchCreateRequest;

use super::decode::Response;
use super::events::EventLog;
use super::phases::{AFTER, PHASES, Phases};
use super::scenario::WatchedRange;
use crate::driver::Meter;
use crate::grpc::{CallError, MessageReader};
use crate::keys::KeyTable;
use crate::latency::Latencies;

/// Progress of all threads. Times are those of [`Phases`].
#[derive(Debug)]
pub(super) struct Progress {
    /// When the first watcher was requested.
    pub(super) first_request: AtomicU64,
    /// When the latest watcher was confirmed.
    pub(super) last_created: AtomicU64,
    /// Watchers that the server has confirmed.
    pub(super) created: AtomicU64,
    /// Events that all watchers have received, without duplicates.
    pub(super) received: AtomicU64,
    /// When the latest event arrived.
    pub(super) last_received: AtomicU64,
    /// Puts that the server has acknowledged.
    pub(super) acknowledged: AtomicU64,
}

impl Default for Progress {
    fn default() -> Self {
        Self {
            first_request: AtomicU64::new(u64::MAX),
            last_created: AtomicU64::new(0),
            created: AtomicU64::new(0),
            received: AtomicU64::new(0),
            last_received: AtomicU64::new(0),
            acknowledged: AtomicU64::new(0),
        }
    }
}

/// Whether a watcher stops reading in phase [`STOPPED`](super::phases::STOPPED).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum WatcherKind {
    Steady,
    Stopping,
}

/// Latencies of all watchers of one kind.
#[derive(Debug, Default)]
pub(super) struct WatcherStats {
    /// From sending a put to receiving its event, by the phase in which it was sent.
    pub(super) latencies: [Latencies; PHASES],
    /// Events that arrived in the window.
    pub(super) events_in_window: u64,
    /// From the end of the stop to the first event that was sent after it.
    pub(super) recoveries: Latencies,
    /// Events of the put sent at `batch_sent` that are not in the latencies yet. Many events of
    /// one put arrive together, and are recorded together.
    batch: u64,
    batch_sent: u64,
    meter: Option<Meter>,
}

impl WatcherStats {
    fn record(&mut self, sent: u64, now: u64, phases: &Phases) {
        if sent != self.batch_sent {
            self.flush(now, phases);
            self.batch_sent = sent;
        }
        self.batch += 1;
    }

    fn flush(&mut self, now: u64, phases: &Phases) {
        let count = std::mem::take(&mut self.batch);
        if count == 0 {
            return;
        }
        if let Some(meter) = &self.meter {
            meter.record(phases.instant(self.batch_sent), phases.instant(now), count);
        }
        if let Some(phase) = phases.phase(self.batch_sent) {
            self.latencies[phase].record_ns(now.saturating_sub(self.batch_sent), count);
        }
        if phases.phase(now).is_some() {
            self.events_in_window += count;
        }
    }

    fn merge(&mut self, other: &Self) {
        for (own, others) in self.latencies.iter_mut().zip(&other.latencies) {
            own.merge(others);
        }
        self.events_in_window += other.events_in_window;
        self.recoveries.merge(&other.recoveries);
    }
}

#[derive(Debug)]
struct Watcher {
    log: EventLog,
    key: Bytes,
    range_end: Bytes,
    kind: WatcherKind,
    /// Where it resumes after its stream broke; 0 for the current revision.
    next_revision: i64,
    is_confirmed: bool,
    /// It has received an event that was sent after the stop.
    has_recovered: bool,
}

/// What the watchers of one thread or, merged, of all threads received.
#[derive(Debug, Default)]
pub(super) struct Results {
    pub(super) logs: Vec<EventLog>,
    pub(super) steady: WatcherStats,
    pub(super) stopping: WatcherStats,
    /// Streams that were cut by the scenario.
    pub(super) cuts: u64,
    /// Broken streams and cancelled watchers, by reason.
    pub(super) errors: BTreeMap<String, u64>,
}

impl Results {
    pub(super) fn merge(&mut self, other: Self) {
        self.logs.extend(other.logs);
        self.steady.merge(&other.steady);
        self.stopping.merge(&other.stopping);
        self.cuts += other.cuts;
        for (text, count) in other.errors {
            *self.errors.entry(text).or_default() += count;
        }
    }
}

/// Logs the events of one thread's watchers; the thread's streams share it.
#[derive(Debug)]
pub(super) struct Tracker {
    pub(super) phases: Arc<Phases>,
    pub(super) progress: Arc<Progress>,
    table: KeyTable,
    watchers: RefCell<Vec<Watcher>>,
    results: RefCell<Results>,
}

/// Watchers created and events received with one chunk.
#[derive(Debug, Default)]
struct ChunkCounts {
    created: u64,
    events: u64,
}

impl Tracker {
    pub(super) fn new(phases: Arc<Phases>, progress: Arc<Progress>, table: KeyTable) -> Rc<Self> {
        let (watchers, results) = (RefCell::default(), RefCell::default());
        Rc::new(Self { phases, progress, table, watchers, results })
    }

    /// The meter receives the events of the steady watchers.
    pub(super) fn set_meter(&self, meter: Option<Meter>) {
        self.results.borrow_mut().steady.meter = meter;
    }

    /// Adds a watcher that starts at `start_revision`, or at the current one if that is 0.
    /// Returns its index.
    pub(super) fn add(&self, range: WatchedRange, kind: WatcherKind, start_revision: i64) -> usize {
        let mut watchers = self.watchers.borrow_mut();
        watchers.push(Watcher {
            log: EventLog::new(range.keys),
            key: range.key,
            range_end: range.range_end,
            kind,
            next_revision: start_revision,
            is_confirmed: false,
            has_recovered: false,
        });
        watchers.len() - 1
    }

    /// The request that creates a watcher, or resumes it where it was.
    pub(super) fn create_request(&self, watcher: usize) -> WatchCreateRequest {
        let watcher = &self.watchers.borrow()[watcher];
        WatchCreateRequest {
            key: watcher.key.clone(),
            range_end: watcher.range_end.clone(),
            start_revision: watcher.next_revision,
            ..WatchCreateRequest::default()
        }
    }

    /// Logs a chunk of a stream. Servers and proxies number a stream's watchers from 0, in the
    /// order of their creation; `first` is the index of its first watcher.
    pub(super) fn record(
        &self,
        reader: &mut MessageReader,
        chunk: &[u8],
        first: usize,
    ) -> Result<(), CallError> {
        let now = self.phases.now();
        let mut counts = ChunkCounts::default();
        let watchers = &mut *self.watchers.borrow_mut();
        let results = &mut *self.results.borrow_mut();
        let result = reader.read(chunk, |message| {
            let response = Response::decode(message)?;
            let offset = usize::try_from(response.watch_id).ok();
            let Some(watcher) = offset.and_then(|offset| watchers.get_mut(first + offset)) else {
                return Err(CallError::InvalidResponse("unknown watch id".into()));
            };
            self.record_response(&response, watcher, results, &mut counts, now)
        });
        results.steady.flush(now, &self.phases);
        results.stopping.flush(now, &self.phases);
        if counts.created > 0 {
            self.progress.last_created.fetch_max(now, Ordering::Relaxed);
            self.progress.created.fetch_add(counts.created, Ordering::Release);
        }
        if counts.events > 0 {
            self.progress.last_received.fetch_max(now, Ordering::Relaxed);
            self.progress.received.fetch_add(counts.events, Ordering::Release);
        }
        result
    }

    fn record_response(
        &self,
        response: &Response<'_>,
        watcher: &mut Watcher,
        results: &mut Results,
        counts: &mut ChunkCounts,
        now: u64,
    ) -> Result<(), CallError> {
        if response.canceled {
            let reason = String::from_utf8_lossy(response.cancel_reason);
            *results.errors.entry(format!("watcher cancelled: {reason}")).or_default() += 1;
        }
        if response.created {
            counts.created += u64::from(!watcher.is_confirmed);
            watcher.is_confirmed = true;
            if watcher.next_revision == 0 {
                watcher.next_revision = response.revision()? + 1;
            }
        }
        if !response.has_events() {
            return Ok(());
        }
        let stats = match watcher.kind {
            WatcherKind::Steady => &mut results.steady,
            WatcherKind::Stopping => &mut results.stopping,
        };
        let mut events = response.events();
        let mut is_first = true;
        while let Some(event) = events.next()? {
            if std::mem::take(&mut is_first) {
                watcher.log.begin_response(event.mod_revision);
            }
            let Some(stamp) = watcher.log.record(&event, &self.table) else { continue };
            counts.events += 1;
            stats.record(stamp.sent_ns, now, &self.phases);
            if watcher.kind == WatcherKind::Stopping && !watcher.has_recovered {
                // Events arrive in order: with this one the watcher has all that it missed.
                let stop_end = self.phases.begin(AFTER);
                watcher.has_recovered = stamp.sent_ns >= stop_end;
                if watcher.has_recovered {
                    stats.recoveries.record_ns(now.saturating_sub(stop_end), 1);
                }
            }
        }
        watcher.log.end_response(response.fragment);
        if !response.fragment {
            watcher.next_revision = watcher.next_revision.max(watcher.log.last_revision() + 1);
        }
        Ok(())
    }

    pub(super) fn count_error(&self, text: String) {
        let mut results = self.results.borrow_mut();
        if let Some(meter) = &results.steady.meter {
            meter.record_errors(1);
        }
        *results.errors.entry(text).or_default() += 1;
    }

    pub(super) fn count_cut(&self) {
        self.results.borrow_mut().cuts += 1;
    }

    pub(super) fn take_results(&self) -> Results {
        let logs = self.watchers.take().into_iter().map(|watcher| watcher.log).collect();
        Results { logs, ..self.results.take() }
    }
}

#[cfg(test)]
mod tests {
    use super::super::events::Stamp;
    use super::super::phases::BEFORE;
    use super::super::scenario::Scenario;
    use super::*;
    use crate::driver::Window;
    use crate::keys::KeySpace;
    use castd_proto::etcdserverpb::{ResponseHeader, WatchResponse};
    use castd_proto::mvccpb::{Event, KeyValue};
    use prost::Message;
    use std::time::{Duration, Instant};

    struct Fixture {
        tracker: Rc<Tracker>,
        reader: MessageReader,
    }

    impl Fixture {
        /// Two watchers of one key. The window has begun, with its first phase or, after a
        /// `stop`, with its last.
        fn new(kind: WatcherKind, stop: Option<(Duration, Duration)>) -> Self {
            let keys = KeySpace::new("", 1).unwrap();
            let phases = Arc::new(Phases::new(stop));
            let minute = Duration::from_secs(60);
            phases.set(Window::new(Instant::now(), Duration::ZERO, minute, false));
            let tracker = Tracker::new(phases, Arc::default(), keys.table());
            for watcher in 0..2 {
                tracker.add(Scenario::FanOut.watched_range(&keys, watcher), kind, 0);
            }
            Self { tracker, reader: MessageReader::default() }
        }

        fn record(&mut self, responses: &[WatchResponse]) -> Result<(), CallError> {
            let mut chunk = Vec::new();
            for response in responses {
                chunk.push(0);
                chunk.extend(u32::try_from(response.encoded_len()).unwrap().to_be_bytes());
                response.encode(&mut chunk).unwrap();
            }
            self.tracker.record(&mut self.reader, &chunk, 0)
        }

        fn event(&self, watch_id: i64, number: u32, mod_revision: i64) -> WatchResponse {
            let stamp = Stamp { key: 0, number, sent_ns: self.tracker.phases.now() };
            let (key, value) = (self.tracker.table.key(0), stamp.to_value(30));
            let kv = KeyValue { key, value, mod_revision, ..KeyValue::default() };
            let event = Event { kv: Some(kv), ..Event::default() };
            WatchResponse { watch_id, events: vec![event], ..WatchResponse::default() }
        }
    }

    fn created(watch_id: i64, revision: i64) -> WatchResponse {
        let header = Some(ResponseHeader { revision, ..ResponseHeader::default() });
        WatchResponse { header, watch_id, created: true, ..WatchResponse::default() }
    }

    #[test]
    fn watcher_resumes_after_its_last_event_or_its_creation() {
        let mut fixture = Fixture::new(WatcherKind::Steady, None);
        let next = |fixture: &Fixture| {
            [0, 1].map(|watcher| fixture.tracker.create_request(watcher).start_revision)
        };
        assert_eq!(next(&fixture), [0, 0]);
        fixture.record(&[created(0, 7), created(1, 8)]).unwrap();
        assert_eq!(next(&fixture), [8, 9]);
        fixture.record(&[fixture.event(0, 0, 12), fixture.event(1, 0, 12)]).unwrap();
        fixture.record(&[fixture.event(0, 1, 15), created(0, 20)]).unwrap();
        assert_eq!(next(&fixture), [16, 13]);
        let progress = &fixture.tracker.progress;
        assert_eq!(progress.created.load(Ordering::Relaxed), 2, "each watcher counts once");
        assert_eq!(progress.received.load(Ordering::Relaxed), 3);
        let results = fixture.tracker.take_results();
        assert_eq!(results.steady.events_in_window, 3);
        assert_eq!(results.steady.latencies[BEFORE].summary().count, 3);
        assert_eq!(results.stopping.events_in_window, 0);
        assert!(results.errors.is_empty());
    }

    #[test]
    fn cancelled_and_unknown_watchers_are_errors() {
        let mut fixture = Fixture::new(WatcherKind::Steady, None);
        let canceled = WatchResponse {
            watch_id: 1,
            canceled: true,
            cancel_reason: "compacted".into(),
            ..WatchResponse::default()
        };
        fixture.record(&[canceled]).unwrap();
        assert!(fixture.record(&[created(2, 1)]).is_err());
        let errors = fixture.tracker.take_results().errors;
        assert_eq!(errors.get("watcher cancelled: compacted"), Some(&1));
    }

    #[test]
    fn stopped_watcher_recovers_with_the_first_event_sent_after_the_stop() {
        let stop_is_over = Some((Duration::ZERO, Duration::ZERO));
        let mut fixture = Fixture::new(WatcherKind::Stopping, stop_is_over);
        fixture.record(&[fixture.event(0, 0, 5), fixture.event(0, 1, 6)]).unwrap();
        let results = fixture.tracker.take_results();
        assert_eq!(results.stopping.recoveries.summary().count, 1, "once for each watcher");
        assert_eq!(results.stopping.latencies[AFTER].summary().count, 2);
    }
}
