//! Watches: each delivered every stored event that it asked for, once and in order, with all
//! events of a revision together, and its progress responses were true.

use std::collections::BTreeMap;
use std::iter::Peekable;

use super::Problems;
use crate::history::Event;
use crate::watch_history::{Response, WatchHistory, WatchOptions, WatchSession};

/// Compares each watch with the stored events. Up to the revision `compacted`, the store may have
/// been compacted while the watch was active.
pub(super) fn check(
    watch_history: &WatchHistory,
    stored: &[Event],
    compacted: i64,
    problems: &mut Problems,
) {
    // The revision at which the latest watch of each watcher ended.
    let mut ended_at: BTreeMap<u32, Option<i64>> = BTreeMap::new();
    for watch_session in &watch_history.watch_sessions {
        let before = ended_at.insert(watch_session.watcher, watch_session.next()).flatten();
        let result = check_start(watch_session, before)
            .and_then(|()| check_one(watch_session, stored, compacted));
        if let Err(text) = result {
            let name = &watch_session.name;
            let member = watch_session.member + 1;
            let first = watch_session.options.first;
            let keys = &watch_session.options.keys;
            let watch = format!("({name}) on m{member}, keys {keys:?} from revision {first}");
            problems.add("watch", format!("{watch}: {text}"));
        }
    }
}

/// A watch that resumes starts where the previous one ended.
fn check_start(watch_session: &WatchSession, before: Option<i64>) -> Result<(), String> {
    let first = watch_session.options.first;
    match before {
        Some(next) if watch_session.resumes && first != next => {
            Err(format!("resumed at revision {first} instead of {next}"))
        }
        _ => Ok(()),
    }
}

fn check_one(watch_session: &WatchSession, stored: &[Event], compacted: i64) -> Result<(), String> {
    let mut checker = Checker::new(&watch_session.options, stored, compacted);
    for response in &watch_session.responses {
        checker.check_response(response)?;
        if watch_session.resumes_from_header
            && let Some(revision) = response.header_revision()
            && let Some(event) = checker.expected_up_to(revision)
        {
            return Err(format!("a header has revision {revision} before {event:?}"));
        }
    }
    match watch_session.complete_up_to {
        Some(revision) => checker.check_complete(revision),
        None => Ok(()),
    }
}

/// Follows the responses of a watch.
struct Checker<'a> {
    options: &'a WatchOptions,
    stored: &'a [Event],
    compacted: i64,
    /// The events that are still to be delivered, once the start revision is known.
    expected: Option<Peekable<ExpectedEvents<'a>>>,
    is_created: bool,
    is_ended: bool,
    /// Whether the last response was a fragment, and another one must follow.
    is_in_fragment: bool,
    /// All events before this revision were delivered, as far as the watcher knows.
    next: i64,
}

struct ExpectedEvents<'a> {
    options: &'a WatchOptions,
    events: std::slice::Iter<'a, Event>,
}

impl<'a> Iterator for ExpectedEvents<'a> {
    type Item = &'a Event;

    fn next(&mut self) -> Option<&'a Event> {
        let options = self.options;
        self.events.find(|event| options.wants(event))
    }
}

impl<'a> Checker<'a> {
    fn new(options: &'a WatchOptions, stored: &'a [Event], compacted: i64) -> Self {
        let mut checker = Self {
            options,
            stored,
            compacted,
            expected: None,
            is_created: false,
            is_ended: false,
            is_in_fragment: false,
            next: 0,
        };
        if options.first > 0 {
            checker.start(options.first);
        }
        checker
    }

    fn start(&mut self, first: i64) {
        let index = self.stored.partition_point(|event| event.revision < first);
        let expected =
            ExpectedEvents { options: self.options, events: self.stored[index..].iter() };
        self.expected = Some(expected.peekable());
        self.next = first;
    }

    fn check_response(&mut self, response: &Response) -> Result<(), String> {
        if self.is_ended {
            return Err(format!("a response after the end: {response:?}"));
        }
        if !self.is_created
            && !matches!(response, Response::Created { .. } | Response::Canceled { .. })
        {
            return Err(format!("a response before the creation: {response:?}"));
        }
        match response {
            Response::Created { revision } => self.check_creation(*revision),
            Response::Events { revision, events, fragment } => {
                self.check_events(*revision, events, *fragment)
            }
            Response::Progress { revision } => self.check_progress(*revision),
            Response::Canceled { compact_revision, reason } => {
                self.check_cancellation(*compact_revision, reason)
            }
        }
    }

    fn check_creation(&mut self, revision: i64) -> Result<(), String> {
        if self.is_created {
            return Err("created twice".into());
        }
        self.is_created = true;
        if self.options.first == 0 {
            self.start(revision + 1);
        }
        Ok(())
    }

    fn check_events(
        &mut self,
        header: i64,
        events: &[Event],
        fragment: bool,
    ) -> Result<(), String> {
        let Some(last) = events.last() else {
            return Err("a response without events".into());
        };
        for event in events {
            self.check_event(event)?;
        }
        let revision = last.revision;
        if !fragment && header < revision {
            return Err(format!("the header of revision {revision} has the older {header}"));
        }
        if !fragment && let Some(event) = self.expected_up_to(revision) {
            return Err(format!("revision {revision} is incomplete: {event:?} is missing"));
        }
        self.is_in_fragment = fragment;
        self.next = if fragment { revision } else { revision + 1 };
        Ok(())
    }

    /// Checks that an event is the next expected one.
    fn check_event(&mut self, event: &Event) -> Result<(), String> {
        let options = self.options;
        let Some(expected) = self.expected.as_mut().and_then(Peekable::next) else {
            return Err(self.describe_unexpected(event, None));
        };
        // A compaction may have removed the previous value.
        let is_compacted = event.before.is_none() && event.revision <= self.compacted;
        let before = expected.before.filter(|_| options.prev_kv && !is_compacted);
        if *event == (Event { before, ..*expected }) {
            return Ok(());
        }
        Err(self.describe_unexpected(event, Some(expected)))
    }

    fn describe_unexpected(&self, event: &Event, expected: Option<&Event>) -> String {
        let index = self.stored.partition_point(|stored| stored.revision < event.revision);
        let mut of_revision =
            self.stored[index..].iter().take_while(|stored| stored.revision == event.revision);
        let stored = of_revision.find(|stored| stored.key == event.key);
        let error = match (stored, expected) {
            (None, _) => "an event that is not stored",
            (Some(stored), _) if stored.now != event.now => "an event differs",
            (Some(stored), _) if !self.options.wants(stored) => "an event that was not requested",
            (Some(stored), Some(expected)) if stored.revision > expected.revision => {
                "an event is missing"
            }
            (Some(stored), Some(expected)) if stored == expected => "the previous value differs",
            (Some(stored), Some(expected)) if stored.revision == expected.revision => {
                "the events of a revision are in another order"
            }
            (Some(_), _) => "an event is repeated, late, or older than the start revision",
        };
        format!("{error}: delivered {event:?}, expected {expected:?}, stored {stored:?}")
    }

    fn check_progress(&mut self, revision: i64) -> Result<(), String> {
        if let Some(event) = self.expected_up_to(revision) {
            return Err(format!("progress at revision {revision} before {event:?}"));
        }
        self.next = self.next.max(revision + 1);
        Ok(())
    }

    fn check_cancellation(&mut self, compact_revision: i64, reason: &str) -> Result<(), String> {
        self.is_ended = true;
        if compact_revision > self.compacted {
            return Err(format!(
                "cancelled for a compaction to {compact_revision}: there was none"
            ));
        }
        if compact_revision > 0 && self.next >= compact_revision {
            return Err(format!(
                "cancelled for a compaction to {compact_revision} ({reason:?}), but its next \
                 revision is {}",
                self.next
            ));
        }
        Ok(())
    }

    /// Checks at the end that all events up to a revision were delivered.
    fn check_complete(&mut self, revision: i64) -> Result<(), String> {
        if self.is_ended {
            return Err("it was cancelled too early".into());
        }
        if !self.is_created {
            return Err("it was never created".into());
        }
        if self.is_in_fragment {
            return Err("the last fragment is missing".into());
        }
        match self.expected_up_to(revision) {
            Some(event) => Err(format!("not complete up to revision {revision}: {event:?}")),
            None => Ok(()),
        }
    }

    /// The next expected event, if it is not newer than a revision.
    fn expected_up_to(&mut self, revision: i64) -> Option<&'a Event> {
        self.expected.as_mut()?.peek().copied().filter(|event| event.revision <= revision)
    }
}
