//! Reads the events of a gap from a member.
//!
//! Each catch-up has its own stream, because a watch that lags silences the progress answers of its
//! stream. It reads a part of the log's size, and ends. So no client can slow it down.

use std::sync::atomic::{AtomicI64, Ordering::Relaxed};
use std::sync::{Arc, Weak};
use std::time::Duration;

use castd_actors::framework::Held;
use castd_client::relay::{Purpose, is_temporary};
use castd_common::go::too_large;
use castd_proto::etcdserverpb::watch_request::RequestUnion;
use castd_proto::etcdserverpb::{WatchCreateRequest, WatchResponse};
use futures_util::StreamExt;
use tokio::sync::SetOnce;
use tokio::time::{sleep, timeout};
use tonic::Status;

use super::history::{Content, End};
use super::log::RETRY_PAUSE;
use super::responses::{self, Received};
use super::topic::Topic;

/// At most this many catch-ups run at a time, and fewer if their revisions are large.
const CATCH_UPS_MAX: u64 = 256;
const PROMISED_BYTES_MIN: u64 = 32 << 10;

/// A catch-up reads this much at most.
const READ_BYTES_MAX: u64 = 16 << 20;

/// etcd drops a progress request while the watch lags.
const PROGRESS_INTERVAL: Duration = Duration::from_millis(50);
/// An old etcd cannot prove that a gap has no further event. After a silence of this length, the
/// catch-up lets the next begin, and waits for the topic's next event.
const SILENCE_MAX: Duration = Duration::from_millis(300);

/// All cursors of the topic that are in a gap from `next_revision` on wait for this catch-up.
pub(super) struct CatchUp {
    pub(super) topic: Weak<Topic>,
    pub(super) next_revision: AtomicI64,
    /// Set once the member has created the watch, so that a later compaction does not pass it.
    pub(super) has_begun: SetOnce<()>,
}

impl CatchUp {
    /// If cursors are still in a gap afterwards, they begin another catch-up.
    pub(super) async fn run(self: Arc<Self>) -> Option<()> {
        let log = Arc::clone(&self.topic.upgrade()?.stream.hub.log);
        let pool = &log.pools.catch_ups;
        let revision_bytes = self.topic.upgrade()?.revision_bytes.load(Relaxed) as u64;
        let promised_bytes = (revision_bytes + PROMISED_BYTES_MIN).max(pool.size() / CATCH_UPS_MAX);
        let mut turn = Some(pool.take(promised_bytes).await);
        // The running catch-ups together read half of the log.
        let running = pool.used().div_ceil(promised_bytes).max(1);
        let read_bytes = (log.pools.log.size() / 2 / running).min(READ_BYTES_MAX);
        let start = self.next();
        // Boxed, because thousands of catch-ups may wait for their turn.
        let failure = Box::pin(self.read(&mut turn, promised_bytes as usize, read_bytes)).await;
        match failure {
            Some(status) if !is_temporary(&status) => self.insert_end(End::Failed(status)),
            _ if self.next() == start => sleep(RETRY_PAUSE).await,
            _ => {}
        }
        let _ = self.has_begun.set(());
        self.topic.upgrade()?.end_catch_up(&self);
        // The next catch-ups would drop these events before their watchers have read them.
        if log.used_bytes() + promised_bytes > log.pools.log.size() {
            sleep(RETRY_PAUSE).await;
        }
        Some(())
    }

    fn next(&self) -> i64 {
        self.next_revision.load(Relaxed)
    }

    /// The topic, unless its cursors need nothing more from this catch-up.
    fn needing_topic(&self) -> Option<Arc<Topic>> {
        self.topic.upgrade().filter(|topic| topic.history().is_missing(self.next()))
    }

    /// Returns the error if the stream cannot be opened.
    async fn read(
        &self,
        turn: &mut Option<Held>,
        promised_bytes: usize,
        mut left_bytes: u64,
    ) -> Option<Status> {
        let stream = Arc::clone(&self.topic.upgrade()?.stream);
        let request = (*self.needing_topic()?.request).clone();
        let create = WatchCreateRequest { start_revision: self.next(), ..request };
        let requests = [RequestUnion::CreateRequest(create)];
        let purpose = *stream.catch_up_purpose.lock();
        let (mut watches, messages) = match stream.client.open_watches(&requests, purpose).await {
            Ok(opened) => opened,
            Err(status) => return Some(status),
        };
        let responses = responses::read(messages, &stream.hub, promised_bytes);
        let mut responses = std::pin::pin!(responses.take_until(watches.retired()));
        let silence = if watches.proves_progress { PROGRESS_INTERVAL } else { SILENCE_MAX };
        while left_bytes > 0 && self.needing_topic().is_some() {
            let Ok(response) = timeout(silence, responses.next()).await else {
                if watches.proves_progress {
                    watches.request_progress();
                } else if self.has_begun.initialized() {
                    *turn = None;
                    watches.release_place();
                }
                continue;
            };
            let (fields, events) = response?.inspect_err(|it| watches.record_failure(it)).ok()?;
            let revision = fields.header.unwrap_or_default().revision;
            match events {
                Received::Nothing if fields.canceled => {
                    match End::of(fields) {
                        End::Failed(_) if watches.is_apart && purpose == Purpose::CatchUp => {
                            *stream.catch_up_purpose.lock() = Purpose::CatchUpBesideCalls;
                        }
                        end => self.insert_end(end),
                    }
                    return None;
                }
                Received::Nothing if fields.created && !watches.is_created_resumable => {}
                Received::Nothing => self.insert(revision + 1, Content::Quiet),
                Received::Batches(batches) => {
                    for batch in batches {
                        left_bytes = left_bytes.saturating_sub(batch.size_bytes() as u64);
                        self.insert(batch.last_revision() + 1, Content::Events(batch));
                    }
                }
                Received::Skipped { revisions, size_bytes } => {
                    self.insert(revisions.start, Content::Quiet);
                    self.lack_memory(&fields, size_bytes);
                    return None;
                }
            }
            let _ = self.has_begun.set(());
        }
        None
    }

    fn insert(&self, end: i64, content: Content) {
        if let Some(topic) = self.topic.upgrade() {
            topic.insert(self.next_revision.fetch_max(end, Relaxed)..end, content);
        }
    }

    fn insert_end(&self, end: End) {
        if let Some(topic) = self.topic.upgrade() {
            topic.insert(self.next()..self.next() + 1, Content::End(end));
        }
    }

    /// The next catch-up asks for more memory, unless the revision can never fit.
    fn lack_memory(&self, skipped: &WatchResponse, size_bytes: usize) {
        let Some(topic) = self.topic.upgrade() else { return };
        let expected_bytes = if skipped.fragment { 2 * size_bytes } else { size_bytes };
        topic.revision_bytes.store(expected_bytes, Relaxed);
        let bytes_max = topic.stream.hub.revision_bytes_max();
        if size_bytes > bytes_max {
            let revision = self.next();
            let sizes = too_large(size_bytes, bytes_max);
            let cause = "its revision does not fit into the proxy";
            tracing::warn!(revision, sizes, "ending a watch: {cause}");
            self.insert_end(End::of(WatchResponse {
                header: skipped.header,
                canceled: true,
                // Go's client hides other reasons. After this one, programs read their keys again.
                compact_revision: revision + 1,
                cancel_reason: format!(
                    "castd: revision {revision} does not fit into the proxy: {sizes}"
                ),
                ..WatchResponse::default()
            }));
        }
    }
}
