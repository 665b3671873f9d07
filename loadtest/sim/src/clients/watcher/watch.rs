//! One watch of a stream: its options, and what it has delivered.

use castd_check::{Event, FIRST_LEASE_KEY, Key, Response, WatchOptions, WatchSession};
use castd_proto::etcdserverpb::watch_create_request::FilterType;
use castd_proto::etcdserverpb::{WatchCreateRequest, WatchResponse};
use castd_proto::mvccpb::event::EventType;
use rand::RngExt;

use crate::keys;
use crate::random::RandomSource;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum State {
    /// Not requested on the current stream.
    Idle,
    /// Requested, but not created yet.
    Creating,
    /// Created.
    Live,
    /// Created, and to be cancelled.
    Canceling,
}

pub(super) struct Watch {
    number: u32,
    options: WatchOptions,
    progress_notify: bool,
    fragment: bool,
    pub(super) state: State,
    /// Its id on the stream, once it has been created.
    pub(super) id: i64,
    resumes: bool,
    /// Whether it resumes after the revision in the latest header, and not after the last event.
    resumes_from_header: bool,
    /// The responses since the watch was last requested.
    session: Option<WatchSession>,
    /// The first revision of which events may be missing.
    next: Option<i64>,
}

/// The effect of a response on its watch.
#[derive(Debug)]
pub(super) enum WatchResult {
    Continues,
    /// The watch has ended and can be requested again.
    Ended,
    /// The response breaks a promise.
    Wrong(String),
}

impl Watch {
    /// Draws a watch on keys below `keys` or on keys of leases. The store is at `revision`.
    pub(super) fn draw(number: u32, rng: &mut RandomSource, keys: Key, revision: i64) -> Self {
        let keys = match rng.random_range(0..10) {
            0..4 => 0..=Key::MAX,
            4..6 => FIRST_LEASE_KEY..=Key::MAX,
            6..8 => {
                let key = rng.random_range(0..keys);
                key..=key
            }
            _ => {
                let first = rng.random_range(0..keys);
                first..=rng.random_range(first..keys)
            }
        };
        let first = match rng.random_range(0..10) {
            0..4 => 0,
            4..8 => rng.random_range(1..=revision.max(1)),
            _ => revision + rng.random_range(1..20),
        };
        let no_put = rng.random_bool(0.1);
        let no_delete = rng.random_bool(0.1);
        let options =
            WatchOptions { keys, first, no_put, no_delete, prev_kv: rng.random_bool(0.5) };
        Self {
            number,
            options,
            progress_notify: rng.random_bool(0.5),
            fragment: rng.random_bool(0.5),
            state: State::Idle,
            id: 0,
            resumes: false,
            resumes_from_header: number.is_multiple_of(3),
            session: None,
            next: None,
        }
    }

    /// The request to create it. With `id` 0 the member chooses an id.
    pub(super) fn request(&self, id: i64) -> WatchCreateRequest {
        let WatchOptions { keys, first, no_put, no_delete, prev_kv } = &self.options;
        let mut filters = Vec::new();
        if *no_put {
            filters.push(FilterType::Noput.into());
        }
        if *no_delete {
            filters.push(FilterType::Nodelete.into());
        }
        let single = keys.start() == keys.end();
        WatchCreateRequest {
            key: keys::key(*keys.start()),
            range_end: if single { Default::default() } else { keys::end_after(*keys.end()) },
            start_revision: *first,
            progress_notify: self.progress_notify,
            filters,
            prev_kv: *prev_kv,
            watch_id: id,
            fragment: self.fragment,
        }
    }

    /// Notes that it was requested at a member.
    pub(super) fn start(&mut self, member: u8) {
        let name = match (self.progress_notify, self.fragment) {
            (true, true) => "progress_notify, fragment",
            (true, false) => "progress_notify",
            (false, true) => "fragment",
            (false, false) => "no options",
        };
        let mut session = WatchSession::new(self.number, name, member, self.options.clone());
        session.resumes = self.resumes;
        session.resumes_from_header = self.resumes_from_header;
        self.next = (self.options.first > 0).then_some(self.options.first);
        self.session = Some(session);
        self.state = State::Creating;
    }

    /// Handles the end of the stream. Returns what the watch has delivered, if it was requested.
    pub(super) fn disconnect(&mut self) -> Option<WatchSession> {
        if self.state == State::Idle {
            return None;
        }
        self.state = State::Idle;
        self.resume_at_next();
        self.session.take()
    }

    fn resume_at_next(&mut self) {
        self.resumes = self.next.is_some();
        self.options.first = self.next.unwrap_or(self.options.first);
    }

    /// Continues at a later revision, without the events before it.
    fn skip_to(&mut self, first: i64) {
        self.resumes = false;
        self.options.first = first;
    }

    pub(super) fn take_session(&mut self) -> Option<WatchSession> {
        self.session.take()
    }

    /// Whether it has delivered all events up to a revision.
    pub(super) fn has_reached(&self, revision: i64) -> bool {
        self.state == State::Live && self.next.is_some_and(|next| next > revision)
    }

    /// The start revision of its request; 0 for none.
    pub(super) fn start_revision(&self) -> i64 {
        self.options.first
    }

    /// Its state as text, for error messages.
    pub(super) fn describe(&self) -> String {
        let Self { number, state, next, options, .. } = self;
        format!("watch {number} {state:?} {options:?} next {next:?}")
    }

    /// Records a response after which all events up to `reached` have been delivered.
    fn record(&mut self, response: Response, reached: Option<i64>) {
        let reached = if self.resumes_from_header { response.header_revision() } else { reached };
        if let Some(session) = &mut self.session {
            session.responses.push(response);
        }
        self.next = self.next.max(reached.map(|reached| reached + 1));
    }

    /// Handles a progress response for all watches of the stream.
    /// Returns false if Go's client would resume this watch before its start.
    pub(super) fn on_progress(&mut self, revision: i64) -> bool {
        if !matches!(self.state, State::Live | State::Canceling) {
            return true;
        }
        self.record(Response::Progress { revision }, Some(revision));
        self.state == State::Canceling || revision + 1 >= self.options.first
    }

    /// Handles a response for this watch.
    pub(super) fn handle_response(&mut self, response: &WatchResponse) -> WatchResult {
        let revision = response.header.as_ref().map_or(0, |header| header.revision);
        if response.created {
            return self.on_created(revision, response);
        }
        if response.canceled {
            return self.on_canceled(response);
        }
        if response.events.is_empty() {
            self.record(Response::Progress { revision }, Some(revision));
            return WatchResult::Continues;
        }
        let events: Vec<Event> = response.events.iter().map(event).collect();
        let last = events.last().map(|event| event.revision);
        let reached = last.map(|last| if response.fragment { last - 1 } else { last });
        self.record(Response::Events { revision, events, fragment: response.fragment }, reached);
        WatchResult::Continues
    }

    fn on_created(&mut self, revision: i64, response: &WatchResponse) -> WatchResult {
        if response.canceled {
            let reason = &response.cancel_reason;
            return WatchResult::Wrong(format!("{} was refused: {reason}", self.describe()));
        }
        self.id = response.watch_id;
        self.state = State::Live;
        let reached = (self.options.first == 0).then_some(revision);
        self.record(Response::Created { revision }, reached);
        WatchResult::Continues
    }

    fn on_canceled(&mut self, response: &WatchResponse) -> WatchResult {
        let compact_revision = response.compact_revision;
        let reason = response.cancel_reason.clone();
        if compact_revision == 0 && self.state != State::Canceling {
            let text = format!("{} was cancelled without a request: {reason:?}", self.describe());
            return WatchResult::Wrong(text);
        }
        self.record(Response::Canceled { compact_revision, reason }, None);
        self.state = State::Idle;
        match compact_revision {
            0 => self.resume_at_next(),
            first => self.skip_to(first),
        }
        WatchResult::Ended
    }
}

fn event(event: &castd_proto::mvccpb::Event) -> Event {
    let pair = event.kv.clone().unwrap_or_default();
    Event {
        revision: pair.mod_revision,
        key: keys::key_number(&pair.key),
        now: (event.r#type() == EventType::Put).then(|| keys::kv(&pair)),
        before: event.prev_kv.as_ref().map(keys::kv),
    }
}
