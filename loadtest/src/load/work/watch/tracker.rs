//! What the watchers of one thread received.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::ops::Range;
use std::rc::Rc;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use super::Journal;
use super::events::{EventLog, Recorded};
use super::phases::{AFTER, PHASES, Phases};
use crate::client::{CallError, WatchResponse};
use crate::load::driver::Meter;
use crate::load::keys::KeyTable;
use crate::load::latency::Latencies;
use crate::load::work::checksum::EventCheck;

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
    is_confirmed: bool,
    is_cancelled: bool,
    /// It has received an event that was sent after the stop.
    has_recovered: bool,
}

impl Watcher {
    fn record_progress(&mut self, revision: i64) {
        if !self.is_cancelled {
            self.log.progress_revision = self.log.progress_revision.max(revision);
        }
    }
}

/// What the watchers of one thread or, merged, of all threads received.
#[derive(Debug, Default)]
pub(super) struct Results {
    pub(super) logs: Vec<EventLog>,
    pub(super) steady: WatcherStats,
    pub(super) stopping: WatcherStats,
    /// Streams that were cut by the scenario.
    pub(super) cuts: u64,
    /// Watchers that a compaction has cancelled.
    pub(super) compacted: u64,
    /// Broken streams and cancelled watchers, by reason.
    pub(super) errors: BTreeMap<String, u64>,
}

impl Results {
    pub(super) fn merge(&mut self, other: Self) {
        self.logs.extend(other.logs);
        self.steady.merge(&other.steady);
        self.stopping.merge(&other.stopping);
        self.compacted += other.compacted;
        self.cuts += other.cuts;
        for (text, count) in other.errors {
            *self.errors.entry(text).or_default() += count;
        }
    }
}

/// Logs the events of one thread's watchers; the thread's streams share it.
#[derive(Debug)]
pub(super) struct Tracker {
    pub(super) journal: Arc<Journal>,
    table: KeyTable,
    /// Events up to this revision are from before the run. A member that lags sends them to new
    /// watchers.
    revision_before: i64,
    watchers: RefCell<Vec<Watcher>>,
    results: RefCell<Results>,
    value_check: Option<RefCell<EventCheck>>,
}

/// What a stream has received with one chunk of data.
#[derive(Debug, Default)]
pub(super) struct Chunk {
    /// When it arrived.
    now: Option<u64>,
    created: u64,
    puts: u64,
    deletions: u64,
    /// Revision of a progress notification for the whole stream.
    pub(super) progress_revision: i64,
}

impl Tracker {
    /// `meter` receives the events of the steady watchers.
    pub(super) fn new(
        journal: Arc<Journal>,
        table: KeyTable,
        revision_before: i64,
        meter: Meter,
    ) -> Rc<Self> {
        let steady = WatcherStats { meter: Some(meter), ..WatcherStats::default() };
        let results = RefCell::new(Results { steady, ..Results::default() });
        let value_check = journal.value_check.clone().map(EventCheck::new).map(RefCell::new);
        let watchers = RefCell::default();
        Rc::new(Self { journal, table, revision_before, watchers, results, value_check })
    }

    /// Adds a watcher of the keys with these indexes. Returns its own index.
    pub(super) fn add(&self, keys: Range<u32>, kind: WatcherKind) -> usize {
        let mut watchers = self.watchers.borrow_mut();
        watchers.push(Watcher {
            log: EventLog::new(keys, self.journal.numbering, kind),
            is_confirmed: false,
            is_cancelled: false,
            has_recovered: false,
        });
        watchers.len() - 1
    }

    /// Records a response. `of_stream` has the indexes of the watchers on the response's stream.
    pub(super) fn record(
        &self,
        response: &mut WatchResponse<'_>,
        of_stream: Range<usize>,
        chunk: &mut Chunk,
    ) -> Result<(), CallError> {
        let now = *chunk.now.get_or_insert_with(|| self.journal.phases.now());
        let watchers = &mut self.watchers.borrow_mut()[of_stream];
        let Some(index) = response.watcher() else {
            chunk.progress_revision = response.revision()?;
            for watcher in watchers {
                watcher.record_progress(chunk.progress_revision);
            }
            return Ok(());
        };
        let watcher = &mut watchers[index];
        if response.is_renewed {
            watcher.log.excuse_sent_writes(&self.journal.logs.lock());
            self.results.borrow_mut().compacted += 1;
        } else if response.canceled && !std::mem::replace(&mut watcher.is_cancelled, true) {
            self.count_error(format!("watcher cancelled: {}", response.cancel_reason()));
        }
        if response.created && !std::mem::replace(&mut watcher.is_confirmed, true) {
            chunk.created += 1;
        }
        if response.is_progress() {
            watcher.record_progress(response.revision()?);
        }
        if response.has_events() {
            self.record_events(response, watcher, chunk, now)
        } else {
            Ok(())
        }
    }

    /// Publishes what was recorded of a chunk.
    pub(super) fn end_chunk(&self, chunk: &Chunk) {
        let Some(now) = chunk.now else { return };
        let results = &mut *self.results.borrow_mut();
        results.steady.flush(now, &self.journal.phases);
        results.stopping.flush(now, &self.journal.phases);
        if chunk.created > 0 {
            self.journal.progress.last_created.fetch_max(now, Ordering::Relaxed);
            self.journal.progress.created.fetch_add(chunk.created, Ordering::Release);
        }
        if chunk.puts > 0 {
            self.journal.progress.last_received.fetch_max(now, Ordering::Relaxed);
            self.journal.progress.received.fetch_add(chunk.puts, Ordering::Release);
        }
        if chunk.deletions > 0 {
            self.journal.progress.last_received.fetch_max(now, Ordering::Relaxed);
            self.journal.progress.deletions.fetch_add(chunk.deletions, Ordering::Release);
        }
    }

    fn record_events(
        &self,
        response: &mut WatchResponse<'_>,
        watcher: &mut Watcher,
        chunk: &mut Chunk,
        now: u64,
    ) -> Result<(), CallError> {
        let results = &mut *self.results.borrow_mut();
        let stats = match watcher.log.kind {
            WatcherKind::Steady => &mut results.steady,
            WatcherKind::Stopping => &mut results.stopping,
        };
        let mut is_first = true;
        while let Some(event) = response.next_event()? {
            if event.mod_revision <= self.revision_before {
                continue;
            }
            if let Some(check) = &self.value_check {
                watcher.log.violations.wrong_values +=
                    check.borrow_mut().count_wrong_values(&event)?;
            }
            let recorded = watcher.log.record(&event, &self.table, std::mem::take(&mut is_first));
            chunk.deletions += u64::from(recorded == Recorded::Delete);
            let Recorded::Put(stamp) = recorded else { continue };
            self.journal.put_revisions.record(stamp, event.mod_revision);
            chunk.puts += 1;
            stats.record(stamp.sent_ns, now, &self.journal.phases);
            if watcher.log.kind == WatcherKind::Stopping && !watcher.has_recovered {
                // Events arrive in order: with this one the watcher has all that it missed.
                let stop_end = self.journal.phases.begin(AFTER);
                watcher.has_recovered = stamp.sent_ns >= stop_end;
                if watcher.has_recovered {
                    stats.recoveries.record_ns(now.saturating_sub(stop_end), 1);
                }
            }
        }
        watcher.log.in_fragment = response.fragment;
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
    use super::super::events::{Numbering, Stamp};
    use super::super::phases::BEFORE;
    use super::*;
    use crate::load::driver::Window;
    use crate::load::keys::KeySpace;
    use castd_proto::etcdserverpb::{ResponseHeader, WatchResponse as Encoded};
    use castd_proto::mvccpb::{Event, KeyValue};
    use prost::Message;
    use std::time::{Duration, Instant};

    struct Fixture {
        tracker: Rc<Tracker>,
    }

    impl Fixture {
        /// Two watchers of one key. The window has begun, with its first phase or, after a
        /// `stop`, with its last.
        fn new(kind: WatcherKind, stop: Option<(Duration, Duration)>) -> Self {
            let keys = KeySpace::new("", 1).unwrap();
            let phases = Phases::new(stop);
            let minute = Duration::from_secs(60);
            phases.set(Window::new(Instant::now(), Duration::ZERO, minute, false));
            let journal = Journal {
                phases,
                progress: Default::default(),
                numbering: Numbering::ByKey,
                logs: Default::default(),
                put_revisions: Default::default(),
                lag_max: None,
                value_check: None,
            };
            let tracker = Tracker::new(Arc::new(journal), keys.table(), 0, Meter::default());
            assert_eq!([0, 1].map(|_| tracker.add(0..1, kind)), [0, 1]);
            Self { tracker }
        }

        fn record(&self, responses: &[Encoded]) {
            let mut chunk = Chunk::default();
            for encoded in responses.iter().map(Message::encode_to_vec) {
                let mut response = WatchResponse::decode(&encoded).unwrap();
                self.tracker.record(&mut response, 0..2, &mut chunk).unwrap();
            }
            self.tracker.end_chunk(&chunk);
        }

        fn event(&self, watch_id: i64, number: u32, mod_revision: i64) -> Encoded {
            let stamp = Stamp { key: 0, number, sent_ns: self.tracker.journal.phases.now() };
            let key = self.tracker.table.key(0);
            let value = stamp.to_value(&[0; 30]).into();
            let kv = KeyValue { key, value, mod_revision, ..KeyValue::default() };
            let event = Event { kv: Some(kv), ..Event::default() };
            Encoded { watch_id, events: vec![event], ..Encoded::default() }
        }
    }

    fn created(watch_id: i64, revision: i64) -> Encoded {
        let header = Some(ResponseHeader { revision, ..ResponseHeader::default() });
        Encoded { header, watch_id, created: true, ..Encoded::default() }
    }

    #[test]
    fn watcher_that_resumes_is_counted_once() {
        let fixture = Fixture::new(WatcherKind::Steady, None);
        fixture.record(&[created(0, 7), created(1, 8)]);
        fixture.record(&[fixture.event(0, 0, 12), fixture.event(1, 0, 12)]);
        fixture.record(&[fixture.event(0, 1, 15), created(0, 20)]);
        let progress = &fixture.tracker.journal.progress;
        assert_eq!(progress.created.load(Ordering::Relaxed), 2, "each watcher counts once");
        assert_eq!(progress.received.load(Ordering::Relaxed), 3);
        let results = fixture.tracker.take_results();
        assert_eq!(results.steady.events_in_window, 3);
        assert_eq!(results.steady.latencies[BEFORE].summary().count, 3);
        assert_eq!(results.stopping.events_in_window, 0);
        assert!(results.errors.is_empty());
    }

    #[test]
    fn cancelled_watcher_is_an_error() {
        let fixture = Fixture::new(WatcherKind::Steady, None);
        let canceled = Encoded {
            watch_id: 1,
            canceled: true,
            cancel_reason: "compacted".into(),
            ..Encoded::default()
        };
        fixture.record(&[canceled]);
        let errors = fixture.tracker.take_results().errors;
        assert_eq!(errors.get("watcher cancelled: compacted"), Some(&1));
    }

    #[test]
    fn stopped_watcher_recovers_with_the_first_event_sent_after_the_stop() {
        let stop_is_over = Some((Duration::ZERO, Duration::ZERO));
        let fixture = Fixture::new(WatcherKind::Stopping, stop_is_over);
        fixture.record(&[fixture.event(0, 0, 5), fixture.event(0, 1, 6)]);
        let results = fixture.tracker.take_results();
        assert_eq!(results.stopping.recoveries.summary().count, 1, "once for each watcher");
        assert_eq!(results.stopping.latencies[AFTER].summary().count, 2);
    }
}
