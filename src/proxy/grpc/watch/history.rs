//! What the proxy knows about the revisions of one topic, and where its watchers are.
//!
//! ```text
//!  segment      gap      segment   segment         no events
//! [───────)            [────────)[────────)[─────────────────────)   the head
//!                                          quiet_from            live_next
//! ```
//!
//! A cursor always rests at its next event, at the start of a gap, or at the head. So it never asks a
//! member for quiet revisions, which may be compacted by then.

use std::collections::BTreeMap;
use std::ops::Range;
use std::sync::Arc;

use castd_proto::etcdserverpb::WatchResponse;
use slab::Slab;
use tokio::sync::mpsc;
use tonic::Status;

use super::batch::Batch;
use super::log::Entry;

/// Identifies a group of watchers within its session.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct GroupId(pub(super) u64);

/// Tells a session that a cursor may have something to read.
#[derive(Clone, Debug)]
pub(super) struct Waker {
    pub(super) session: mpsc::UnboundedSender<GroupId>,
    pub(super) group: GroupId,
}

impl Waker {
    pub(super) fn wake(&self) {
        // Fails when the client has gone.
        let _ = self.session.send(self.group);
    }
}

/// Why a watch cannot go on.
#[derive(Clone, Debug)]
pub(super) enum End {
    /// The watcher gets this response.
    Canceled(Arc<WatchResponse>),
    /// The client's stream ends.
    Failed(Status),
}

impl End {
    /// What a member's `canceled` response means for a running watch.
    pub(super) fn of(response: WatchResponse) -> Self {
        if response.created && response.compact_revision == 0 {
            // After `Unavailable`, clients create their watches again, also with a new token.
            let text = format!("the watch cannot be resumed: {}", response.cancel_reason);
            return Self::Failed(Status::unavailable(text));
        }
        Self::Canceled(Arc::new(WatchResponse { created: false, ..response }))
    }
}

/// What a range of revisions has.
#[derive(Clone, Debug)]
pub(super) enum Content {
    Quiet,
    Events(Arc<Batch>),
    End(End),
}

/// A progress notification that is due.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Notification {
    None,
    /// Only for a watcher that was not told the revision yet.
    IfNew,
    /// The member's periodic notification, which may name a revision again.
    Periodic,
}

/// What a cursor finds.
#[derive(Clone, Debug)]
pub(super) enum Step {
    Events(Arc<Batch>),
    End(End),
    Gap,
    Head,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct CursorKey(usize);

struct Segment {
    start: i64,
    content: Content,
    _entry: Option<Entry>,
}

struct Position {
    revision: i64,
    state: State,
    waker: Waker,
    /// The notification that is due; `None` if the watcher wants none.
    notification: Option<Notification>,
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum State {
    Reading,
    InGap,
    AtHead,
}

pub(super) struct History {
    /// By the revision after their last. Segments may overlap, but none contains another.
    segments: BTreeMap<i64, Segment>,
    quiet_from: i64,
    /// The first revision in which the live watch may still report an event.
    live_next: i64,
    end: Option<End>,
    cursors: Slab<Position>,
    /// The number of cursors at each revision, without those at the head.
    behind: BTreeMap<i64, usize>,
}

impl History {
    pub(super) fn new(live_next: i64) -> Self {
        let (segments, behind) = Default::default();
        Self { segments, quiet_from: live_next, live_next, end: None, cursors: Slab::new(), behind }
    }

    pub(super) fn live_next(&self) -> i64 {
        self.live_next
    }

    pub(super) fn cursor_count(&self) -> usize {
        self.cursors.len()
    }

    /// Skips the quiet revisions from `revision` on, and returns what follows.
    fn find(&self, mut revision: i64) -> (i64, Step) {
        for (end, segment) in self.segments.range(revision.saturating_add(1)..) {
            if segment.start > revision {
                break;
            }
            match &segment.content {
                Content::Events(batch) if let Some(next) = batch.next_revision(revision) => {
                    return (next, Step::Events(Arc::clone(batch)));
                }
                Content::End(end) => return (revision, Step::End(end.clone())),
                Content::Events(_) | Content::Quiet => revision = *end,
            }
        }
        match &self.end {
            Some(end) => (revision, Step::End(end.clone())),
            None if revision < self.quiet_from => (revision, Step::Gap),
            None => (revision.max(self.live_next), Step::Head),
        }
    }

    /// Whether a catch-up that has reached `revision` should go on.
    pub(super) fn is_missing(&self, revision: i64) -> bool {
        !self.behind.is_empty()
            && matches!(self.find(revision), (start, Step::Gap) if start == revision)
    }

    pub(super) fn add_cursor(
        &mut self,
        revision: i64,
        waker: Waker,
        is_notified: bool,
    ) -> CursorKey {
        // After a compaction, a member judges by what it has told the live watch.
        let due = if revision < self.live_next { Notification::IfNew } else { Notification::None };
        let notification = is_notified.then_some(due);
        let position = Position { revision, state: State::AtHead, waker, notification };
        let key = CursorKey(self.cursors.insert(position));
        self.settle(key, revision);
        key
    }

    pub(super) fn remove_cursor(&mut self, key: CursorKey) {
        self.relocate(key, 0, State::AtHead);
        self.cursors.remove(key.0);
        self.drop_read_segments();
    }

    /// Moves a cursor to `revision` unless it is further, and returns where it rests. If it finds
    /// nothing to read, it is woken later.
    pub(super) fn seek(&mut self, key: CursorKey, revision: i64) -> (i64, Step) {
        let found = self.settle(key, revision);
        self.drop_read_segments();
        found
    }

    pub(super) fn take_notification(&mut self, key: CursorKey) -> Notification {
        let due = self.cursors[key.0].notification.as_mut();
        due.map_or(Notification::None, |due| std::mem::replace(due, Notification::None))
    }

    fn settle(&mut self, key: CursorKey, revision: i64) -> (i64, Step) {
        let (revision, step) = self.find(revision.max(self.cursors[key.0].revision));
        let state = match step {
            Step::Events(_) | Step::End(_) => State::Reading,
            Step::Gap => State::InGap,
            Step::Head => State::AtHead,
        };
        self.relocate(key, revision, state);
        (revision, step)
    }

    fn relocate(&mut self, key: CursorKey, revision: i64, state: State) {
        let position = &mut self.cursors[key.0];
        if state != State::AtHead {
            *self.behind.entry(revision).or_default() += 1;
        }
        if position.state != State::AtHead {
            let count = self.behind.get_mut(&position.revision).expect("the cursor was counted");
            *count -= 1;
            if *count == 0 {
                self.behind.remove(&position.revision);
            }
        }
        position.revision = revision;
        position.state = state;
    }

    fn drop_read_segments(&mut self) {
        let oldest = self.behind.first_key_value().map_or(i64::MAX, |(revision, _)| *revision);
        while let Some(first) = self.segments.first_entry()
            && *first.key() <= oldest
        {
            first.remove();
        }
    }

    /// Moves the waiting cursors on, and wakes those that have found something else.
    fn settle_waiting(&mut self) {
        for key in 0..self.cursors.capacity() {
            let Some(before) = self.cursors.get(key).map(|position| position.state) else {
                continue;
            };
            if before != State::Reading {
                self.settle(CursorKey(key), 0);
                let position = &self.cursors[key];
                if position.state != before {
                    position.waker.wake();
                }
            }
        }
        self.drop_read_segments();
    }

    /// Adds what a catch-up or the live watch has found.
    pub(super) fn insert(
        &mut self,
        _entry: Option<Entry>,
        revisions: Range<i64>,
        content: Content,
    ) {
        let Range { mut start, end } = revisions;
        // A catch-up can deliver revisions that the live watch has not reached yet. `live_next` must pass
        // them too: after their eviction they must count as a gap, and a restore below them must be noticed.
        if (start..end).contains(&self.live_next) {
            match content {
                Content::Quiet => self.live_next = end,
                Content::Events(_) => {
                    start = start.min(self.quiet_from);
                    self.quiet_from = end;
                    self.live_next = end;
                }
                Content::End(_) => {}
            }
        }
        let is_known =
            self.segments.range(end..).next().is_some_and(|(_, other)| other.start <= start);
        if start < end && !is_known {
            self.segments.extract_if(start..=end, |_, other| other.start >= start).for_each(drop);
            self.segments.insert(end, Segment { start, content, _entry });
        }
        self.settle_waiting();
    }

    /// Adds the next events of the live watch.
    pub(super) fn append(&mut self, entry: Option<Entry>, batch: Arc<Batch>) {
        let end = batch.last_revision() + 1;
        if end > self.live_next {
            self.insert(entry, self.live_next..end, Content::Events(batch));
        }
    }

    /// Notes that the live watch has had events in `revisions`, for which there was no room.
    pub(super) fn skip(&mut self, revisions: Range<i64>) {
        if revisions.end > self.live_next {
            let quiet = self.quiet_from..revisions.start.max(self.live_next);
            self.quiet_from = revisions.end;
            self.live_next = revisions.end;
            self.insert(None, quiet, Content::Quiet);
        }
    }

    /// Notes that the live watch has had all its events up to `revision`.
    pub(super) fn notify(&mut self, revision: i64, mut notification: Notification) {
        // A member's notification with a new revision need not be periodic.
        if revision >= self.live_next {
            self.live_next = revision + 1;
            notification = notification.min(Notification::IfNew);
        }
        for (_, position) in &mut self.cursors {
            let Some(due) = &mut position.notification else { continue };
            if *due < notification && position.state == State::AtHead {
                position.waker.wake();
            }
            *due = notification.max(*due);
        }
    }

    /// Each cursor finds `end` after the events that it can still read.
    pub(super) fn end(&mut self, end: End) {
        self.end = Some(end);
        self.settle_waiting();
    }

    pub(super) fn evict(&mut self, end_revision: i64) {
        self.segments.remove(&end_revision);
    }

    /// Lets the cursors in gaps look for another catch-up.
    pub(super) fn wake_gaps(&mut self) {
        for (_, position) in self.cursors.iter_mut().filter(|(_, it)| it.state == State::InGap) {
            position.state = State::Reading;
            position.waker.wake();
        }
    }
}

#[cfg(test)]
#[expect(clippy::disallowed_methods, reason = "a waker needs such a channel")]
mod tests {
    use castd_actors::framework::Pool;
    use proptest::prelude::*;

    use super::*;

    fn batch(revisions: &[i64], pool: &Pool) -> Arc<Batch> {
        let mut batch = Batch::default();
        for revision in revisions {
            batch.push(*revision, &"e".into(), 0..1);
        }
        batch.complete(Default::default(), pool)
    }

    struct Watcher {
        key: CursorKey,
        start: i64,
        received: Vec<i64>,
        /// As in a session, a watcher reads only when it is woken.
        woken: mpsc::UnboundedReceiver<GroupId>,
    }

    impl Watcher {
        fn new(history: &mut History, start: i64) -> Self {
            let (session, woken) = mpsc::unbounded_channel();
            let key = history.add_cursor(start, Waker { session, group: GroupId(0) }, false);
            history.cursors[key.0].waker.wake();
            Self { key, start, received: Vec::new(), woken }
        }

        /// Takes one step. A gap gets the next two of the member's `events`.
        fn read(&mut self, history: &mut History, events: &[i64], pool: &Pool) {
            let Ok(_) = self.woken.try_recv() else { return };
            let (revision, step) = history.seek(self.key, 0);
            let missing = events[events.partition_point(|it| *it < revision)..].chunks(2).next();
            match (step, missing) {
                (Step::Events(_), _) => {
                    self.received.push(revision);
                    history.seek(self.key, revision + 1);
                    history.cursors[self.key.0].waker.wake();
                }
                (Step::Gap, Some(found)) => {
                    let revisions = revision..found[found.len() - 1] + 1;
                    history.insert(None, revisions, Content::Events(batch(found, pool)));
                }
                (Step::Gap, None) => {
                    history.insert(None, revision..history.live_next, Content::Quiet)
                }
                _ => {}
            }
        }
    }

    #[test]
    fn event_ahead_of_the_live_watch_is_fetched_again_after_its_eviction() {
        let pool = Pool::new(u64::MAX);
        let mut history = History::new(10);
        let key = Watcher::new(&mut history, 7).key;
        history.insert(None, 7..11, Content::Events(batch(&[7, 10], &pool)));
        assert!(matches!(history.seek(key, 8), (10, Step::Events(_))));
        history.evict(11);
        assert!(matches!(history.seek(key, 0), (10, Step::Gap)));
        assert_eq!(history.live_next(), 11, "a restore to revision 9 must end the topic");
    }

    proptest! {
        #[test]
        fn each_watcher_gets_each_event_once_and_then_the_log_is_empty(
            actions in prop::collection::vec((0..8, 1..5_i64, any::<prop::sample::Index>()), 0..200),
            later_events in prop::collection::btree_set(10..200_i64, 0..80),
        ) {
            let pool = Pool::new(u64::MAX);
            // The member has all events from the start, so a catch-up can overtake the live watch.
            let events = Vec::from_iter([2, 3, 7].into_iter().chain(later_events));
            let mut unsent = &events[3..];
            let mut history = History::new(10);
            let mut watchers = vec![Watcher::new(&mut history, 10)];
            for (action, number, index) in actions {
                let (new, rest) = unsent.split_at(unsent.len().min(number as usize));
                let any_revision = 1 + index.index(history.live_next() as usize + 5) as i64;
                match (action, new.first().zip(new.last())) {
                    (0, Some(_)) => history.append(None, batch(new, &pool)),
                    (1, Some((first, last))) => history.skip(*first..last + 1),
                    (2, Some((first, _))) => history.notify(first - 1, Notification::None),
                    (3, _) => history.segments.retain(|end, _| end % 2 == number % 2),
                    (4, _) => watchers.push(Watcher::new(&mut history, any_revision)),
                    _ => index.get_mut(&mut watchers).read(&mut history, &events, &pool),
                }
                if action <= 1 {
                    unsent = rest;
                }
                let newest = watchers.iter().filter_map(|it| it.received.last()).max();
                prop_assert!(newest < Some(&history.live_next()));
            }
            for new in unsent.chunks(4) {
                history.append(None, batch(new, &pool));
            }
            for watcher in &mut watchers {
                (0..3 * events.len() + 5).for_each(|_| watcher.read(&mut history, &events, &pool));
                let expected = &events[events.partition_point(|it| *it < watcher.start)..];
                prop_assert_eq!(&watcher.received, expected);
            }
            prop_assert_eq!(pool.used(), 0);
        }
    }
}
