//! What one caller watches, and the cursors of its watchers.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use castd_proto::etcdserverpb::WatchCreateRequest;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::SetOnce;
use tokio::task::AbortHandle;

use super::batch::Batch;
use super::catch_up::CatchUp;
use super::history::{Content, CursorKey, History, Notification, Step, Waker};
use super::live::{Command, LiveStream};

/// Lives for as long as it has cursors.
pub(super) struct Topic {
    /// The create request, without the watch id, and usually without the start revision.
    pub(super) request: Arc<WatchCreateRequest>,
    pub(super) stream: Arc<LiveStream>,
    history: Mutex<History>,
    catch_ups: Mutex<Vec<(Arc<CatchUp>, AbortHandle)>>,
    /// The memory that a catch-up will probably need for one revision.
    pub(super) revision_bytes: AtomicUsize,
}

impl Topic {
    pub(super) fn new(
        request: Arc<WatchCreateRequest>,
        stream: Arc<LiveStream>,
        live_next: i64,
    ) -> Arc<Self> {
        let history = History::new(live_next).into();
        let revision_bytes = AtomicUsize::new(0);
        Arc::new(Self { request, stream, history, catch_ups: Mutex::default(), revision_bytes })
    }

    pub(super) fn history(&self) -> MutexGuard<'_, History> {
        self.history.lock()
    }

    /// Adds the next events of the live watch.
    pub(super) fn append(self: &Arc<Self>, batches: Vec<Arc<Batch>>) {
        let hub = &self.stream.hub;
        for batch in batches {
            self.revision_bytes.store(batch.size_bytes(), Relaxed);
            let mut history = self.history();
            hub.metrics.merged_events.inc_by(history.cursor_count().saturating_sub(1) as u64);
            history.append(Some(hub.log.enter(self, batch.last_revision() + 1)), batch);
        }
        hub.log.trim();
    }

    /// Adds what a catch-up has found.
    pub(super) fn insert(self: &Arc<Self>, revisions: Range<i64>, content: Content) {
        let log = &self.stream.hub.log;
        self.history().insert(Some(log.enter(self, revisions.end)), revisions, content);
        log.trim();
    }

    /// The catch-up for a cursor in a gap at `revision`.
    fn catch_up_from(self: &Arc<Self>, revision: i64) -> Arc<CatchUp> {
        let mut catch_ups = self.catch_ups.lock();
        let mut running = catch_ups.iter().map(|(catch_up, _)| catch_up);
        if let Some(earlier) = running.find(|it| it.next_revision.load(Relaxed) <= revision) {
            return Arc::clone(earlier);
        }
        let topic = Arc::downgrade(self);
        let new =
            Arc::new(CatchUp { topic, next_revision: revision.into(), has_begun: SetOnce::new() });
        catch_ups.push((Arc::clone(&new), tokio::spawn(Arc::clone(&new).run()).abort_handle()));
        new
    }

    pub(super) fn end_catch_up(&self, catch_up: &Arc<CatchUp>) {
        self.catch_ups.lock().retain(|(other, _)| !Arc::ptr_eq(other, catch_up));
        self.history().wake_gaps();
    }
}

impl Drop for Topic {
    fn drop(&mut self) {
        self.catch_ups.get_mut().iter().for_each(|(_, task)| task.abort());
        self.stream.send(Command::Release(Arc::clone(&self.request)));
    }
}

/// A position in a topic: all that a client owns.
pub(super) struct Cursor {
    topic: Arc<Topic>,
    key: CursorKey,
}

impl Cursor {
    pub(super) fn new(topic: Arc<Topic>, revision: i64, waker: Waker, is_notified: bool) -> Self {
        let key = topic.history().add_cursor(revision, waker, is_notified);
        Self { topic, key }
    }

    /// As [`History::seek`]. If the log lacks the revision, this starts to fetch it from a member.
    pub(super) fn seek(&self, revision: i64) -> (i64, Step) {
        let (revision, step) = self.topic.history().seek(self.key, revision);
        if let Step::Gap = step {
            self.topic.catch_up_from(revision);
        }
        (revision, step)
    }

    /// The first revision whose events the cursor has not passed.
    pub(super) fn revision(&self) -> i64 {
        self.topic.history().seek(self.key, 0).0
    }

    pub(super) fn take_notification(&self) -> Notification {
        self.topic.history().take_notification(self.key)
    }

    /// Whether both cursors will find the same events.
    pub(super) fn is_beside(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.topic, &other.topic) && self.revision() == other.revision()
    }

    /// If the cursor is in a gap, waits until the member has created a watch for it.
    pub(super) async fn wait_for_member(&self) {
        if let (revision, Step::Gap) = self.seek(0) {
            self.topic.catch_up_from(revision).has_begun.wait().await;
        }
    }
}

impl Drop for Cursor {
    fn drop(&mut self) {
        self.topic.history().remove_cursor(self.key);
    }
}
