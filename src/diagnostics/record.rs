//! The record of one call: its client, its keys, its message sizes, and the time spent in each
//! stage. The gRPC layer and the request handler fill in the record.

use std::sync::Arc;
use std::time::Instant;

use castd_actors::messages::reply::CommitNotice;
use castd_actors::messages::watch_hub::Chunk;
use castd_common::clients::ClientName;
use castd_storage::prefix::KeyPrefix;
use castd_storage::summary::Summary;
use http::HeaderMap;
use parking_lot::Mutex;
use prometheus::IntGauge;
use tokio::sync::oneshot;
use tonic::Code;

use super::Observer;
use super::client::user_name;
use super::slow::EndedCall;
use super::timeline::{Stage, Timeline};
use super::traces::CallSpan;
use super::traffic::{Amount, Cause};
use crate::methods::{Kind, Method};
use crate::metrics::Metrics;

/// The keys in a request's [`Summary`] normally point into the request's buffer. If the request is
/// larger than this, the keys are copied instead, so that the buffer can be freed.
const SHARED_REQUEST_BYTES_MAX: u64 = 1024;

/// The record of a call in progress. When the call ends, it is reported to the traffic counters,
/// the log and the trace. A failed call is reported by [`Self::end`]. A successful call is reported
/// when the record is dropped, so that its duration includes encoding the response.
pub(crate) struct CallRecord {
    observer: Arc<Observer>,
    method: Method,
    started: Instant,
    /// The data recorded so far. `None` after the call has ended and was reported.
    progress: Mutex<Option<Progress>>,
}

struct Progress {
    timeline: Timeline,
    /// Receives the time at which the pending proposal was committed.
    committed: Option<oneshot::Receiver<Instant>>,
    span: Option<Box<CallSpan>>,
    user: Option<Arc<str>>,
    summary: Option<Summary>,
    request_bytes: u64,
    response_bytes: u64,
    response_count: i64,
}

impl CallRecord {
    /// Creates the record for a client's call, and counts the call as started.
    pub(crate) fn start(
        observer: &Arc<Observer>,
        method: Method,
        headers: &HeaderMap,
    ) -> Arc<Self> {
        let diagnostics = &observer.diagnostics;
        let started = Instant::now();
        diagnostics.metrics.calls.record_started(method);
        let traces = diagnostics.settings.traces.as_ref();
        let progress = Progress {
            timeline: Timeline::new(started),
            committed: None,
            span: traces.and_then(|traces| traces.start_call(method, headers, started)),
            user: observer.name.clone(),
            summary: None,
            request_bytes: 0,
            response_bytes: 0,
            response_count: 0,
        };
        let progress = Mutex::new(Some(progress));
        Arc::new(Self { observer: Arc::clone(observer), method, started, progress })
    }

    /// Creates a dummy record for a request that the member makes itself. Such a request is never
    /// reported.
    pub(crate) fn unreported(observer: &Arc<Observer>) -> Arc<Self> {
        let observer = Arc::clone(observer);
        let progress = Mutex::new(None);
        Arc::new(Self { observer, method: Method::HealthCheck, started: Instant::now(), progress })
    }

    pub(crate) fn method(&self) -> Method {
        self.method
    }

    fn metrics(&self) -> &Metrics {
        &self.observer.diagnostics.metrics
    }

    /// Applies `change` to the recorded data. Does nothing if the call was already reported, or if
    /// the record is a dummy from [`Self::unreported`].
    fn update(&self, change: impl FnOnce(&mut Progress)) {
        if let Some(progress) = &mut *self.progress.lock() {
            change(progress);
        }
    }

    /// Begins `stage`, and returns its start time.
    pub(crate) fn enter(&self, stage: Stage) -> Instant {
        let now = Instant::now();
        self.update(|progress| progress.enter(stage, now));
        now
    }

    /// Begins [`Stage::Raft`]. Returns the start time, and the sender of a oneshot channel. The
    /// time at which the proposal is committed must be sent on that channel, and becomes the start
    /// of [`Stage::Apply`].
    pub(crate) fn enter_raft(&self) -> (Instant, CommitNotice) {
        let now = Instant::now();
        let (notice, committed) = oneshot::channel();
        self.update(|progress| {
            progress.enter(Stage::Raft, now);
            progress.committed = Some(committed);
        });
        (now, notice)
    }

    /// Records the summary of the request. Only the first summary counts, so the internal requests
    /// that a handler makes are ignored.
    pub(crate) fn describe(&self, summary: Summary) {
        self.update(|progress| {
            if progress.summary.is_none() {
                let is_large = progress.request_bytes > SHARED_REQUEST_BYTES_MAX;
                progress.summary = Some(if is_large { summary.detached() } else { summary });
            }
        });
    }

    /// Records the authenticated user.
    pub(crate) fn set_user(&self, name: &Arc<str>) {
        self.update(|progress| progress.user = user_name(name));
    }

    /// Records the number of keys that the request found or deleted.
    pub(crate) fn set_response_count(&self, count: i64) {
        self.update(|progress| progress.response_count = count);
    }

    /// Counts the keys and values of an applied write, in the metrics of the user.
    pub(crate) fn wrote(&self, bytes: u64) {
        if let Some(users) = &self.metrics().users {
            self.update(|progress| users.of(progress.user.as_ref()).written_bytes.inc_by(bytes));
        }
    }

    /// The metric of the user's watchers, if the member has metrics by user.
    pub(crate) fn user_watchers(&self) -> Option<IntGauge> {
        let users = self.metrics().users.as_ref()?;
        Some(users.of(self.progress.lock().as_ref()?.user.as_ref()).watchers.clone())
    }

    /// The name of the client in reports.
    pub(crate) fn client_name(&self) -> String {
        let user = self.progress.lock().as_ref().and_then(|progress| progress.user.clone());
        ClientName::new(self.observer.remote, user).to_string()
    }

    /// Counts a message received from the client.
    pub(crate) fn received(&self, bytes: usize) {
        self.metrics().calls.record_received(self.method, bytes);
        self.update(|progress| {
            progress.request_bytes += bytes as u64;
            if self.method.kind() != Kind::Unary {
                let amount = Amount { requests: 1, bytes: bytes as u64, events: 0 };
                self.count(progress, None, amount, Instant::now());
            }
        });
    }

    /// Counts a message sent to the client.
    pub(crate) fn sent(&self, bytes: usize) {
        self.sent_messages(1, bytes, &[]);
    }

    /// Counts a batch of encoded watch responses that was sent to the client.
    pub(crate) fn sent_chunk(&self, chunk: &Chunk) {
        self.sent_messages(u64::from(chunk.responses), chunk.message_bytes(), &chunk.events);
    }

    /// Counts messages that were sent to the client. `bytes` is their total size. `events` lists
    /// how many watch events they contain for each key prefix.
    fn sent_messages(&self, messages: u64, bytes: usize, events: &[(KeyPrefix, u32)]) {
        self.metrics().calls.record_sent(self.method, messages, bytes);
        let bytes = bytes as u64;
        self.update(|progress| {
            progress.response_bytes += bytes;
            if self.method.kind() == Kind::Unary {
                return;
            }
            // A unary call's traffic is counted when the call ends. A stream may never end, so its
            // traffic is counted with each message.
            let now = Instant::now();
            if events.is_empty() {
                self.count(progress, None, Amount { bytes, ..Amount::default() }, now);
            }
            // Divide the bytes among the prefixes in proportion to their numbers of events.
            let all_events: u64 = events.iter().map(|(_, count)| u64::from(*count)).sum();
            for (prefix, count) in events {
                let prefix_events = u64::from(*count);
                let prefix_bytes = bytes * prefix_events / all_events;
                let amount = Amount { requests: 0, bytes: prefix_bytes, events: prefix_events };
                self.count(progress, Some(*prefix), amount, now);
            }
        });
    }

    /// Adds `amount` to the traffic of the client and of `prefix`. If `prefix` is `None`, the
    /// prefix of the request's key is used.
    fn count(&self, progress: &Progress, prefix: Option<KeyPrefix>, amount: Amount, now: Instant) {
        // `Activity` requests fetch the traffic report. They are not counted, because on an idle
        // member they would be the largest entry in that report.
        if self.method == Method::Activity {
            return;
        }
        if let Some(users) = &self.metrics().users
            && amount.requests > 0
        {
            users.of(progress.user.as_ref()).requests.inc_by(amount.requests);
        }
        let request_key = progress.summary.as_ref().map(|summary| &summary.key);
        let key = request_key.filter(|key| !key.is_empty());
        let cause = Cause {
            client: ClientName::new(self.observer.remote, progress.user.clone()),
            method: self.method,
            prefix: prefix.or_else(|| key.map(|key| KeyPrefix::of(key))),
        };
        self.observer.traffic.lock().count(&cause, amount, now);
    }

    /// Counts the call as completed with `code`. A failed call is reported now instead of on drop,
    /// because tasks of its handler may keep the record alive much longer.
    pub(crate) fn end(&self, code: Code) {
        let seconds = || self.started.elapsed().as_secs_f64();
        self.metrics().calls.record_handled(self.method, code as usize, seconds);
        if code != Code::Ok {
            let progress = self.progress.lock().take();
            if let Some(mut progress) = progress {
                self.report(&mut progress, code);
            }
        }
    }

    /// Reports the ended call: ends its trace span and, for a unary call, counts its traffic and
    /// logs the call if it was slow.
    fn report(&self, progress: &mut Progress, code: Code) {
        let now = Instant::now();
        progress.enter_apply_if_committed();
        // Re-enter the current stage, to add its elapsed time to the timeline.
        progress.enter(progress.timeline.current, now);
        let no_summary = Summary::default();
        let call = EndedCall {
            method: self.method,
            code,
            took: now - self.started,
            timeline: &progress.timeline,
            remote: self.observer.remote,
            user: progress.user.as_ref(),
            summary: progress.summary.as_ref().unwrap_or(&no_summary),
            request_bytes: progress.request_bytes,
            response_bytes: progress.response_bytes,
            response_count: progress.response_count,
        };
        if self.method.kind() == Kind::Unary {
            let bytes = call.request_bytes + call.response_bytes;
            self.count(progress, None, Amount { requests: 1, bytes, events: 0 }, now);
            self.observer.diagnostics.report_call(&call, now);
        }
        if let Some(span) = progress.span.take() {
            span.end(&call);
        }
    }
}

impl Drop for CallRecord {
    fn drop(&mut self) {
        // A failed call was already reported by `end`, so any call that is left counts as
        // successful.
        if let Some(mut progress) = self.progress.get_mut().take() {
            self.report(&mut progress, Code::Ok);
        }
    }
}

impl Progress {
    /// Begins `stage`. If the pending proposal was committed in the meantime, first records the
    /// time since the commit as [`Stage::Apply`].
    fn enter(&mut self, stage: Stage, now: Instant) {
        self.enter_apply_if_committed();
        self.switch(stage, now);
    }

    /// If the pending proposal has been committed, begins [`Stage::Apply`] at the commit time.
    fn enter_apply_if_committed(&mut self) {
        if let Some(mut committed) = self.committed.take()
            && let Ok(at) = committed.try_recv()
        {
            self.switch(Stage::Apply, at);
        }
    }

    /// Ends the current stage and begins `stage`, in the timeline and in the trace span.
    fn switch(&mut self, stage: Stage, now: Instant) {
        let ended = self.timeline.current;
        let entered = self.timeline.enter(stage, now);
        if let Some(span) = &mut self.span {
            span.add_stage(ended, entered, now);
        }
    }
}
