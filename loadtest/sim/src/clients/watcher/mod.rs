//! A client with several watches on one stream. It pauses reading, requests progress, cancels and
//! restarts watches, and resumes at another member when the stream ends or stalls.

mod watch;

use std::collections::VecDeque;
use std::rc::Rc;

use castd_actors::messages::watch_hub::{Chunk, StreamRequest, WatchStreamHandle};
use castd_check::{Key, Recording, WatchSession};
use castd_proto::etcdserverpb::WatchResponse;
use castd_storage::auth::Access;
use rand::RngExt;
use tokio::sync::mpsc::Receiver;
use tokio::sync::mpsc::error::TryRecvError;

use self::watch::{State, Watch, WatchResult};
use super::Client;
use super::kv::member_number;
use crate::request::{CallId, Failure, Reply, Request};
use crate::time::{MS, Nanos, SECOND};
use crate::world::World;

const REQUEST_TIMEOUT: Nanos = 5 * SECOND;
/// A stream without a response for this time after a progress request is closed.
const PROGRESS_TIMEOUT: Nanos = 4 * SECOND;
/// After all faults have ended, no stream may stall for longer than this.
const RECOVERY_TIME: Nanos = 15 * SECOND;
/// Members choose smaller ids.
const FIRST_WATCH_ID: i64 = 1000;
/// The id in responses that concern all watches of a stream.
const ALL_WATCHES: i64 = -1;

struct Stream {
    member: u64,
    incarnation: u16,
    handle: Rc<WatchStreamHandle>,
    chunks: Receiver<Box<Chunk>>,
    /// Watches that were requested and not created yet, in order.
    to_create: VecDeque<usize>,
    /// Watches that a compaction has ended while their cancellation was under way. That is still answered.
    cancelled_late: Vec<i64>,
    /// When progress was requested, if there was no response since.
    progress_requested_at: Option<Nanos>,
    /// A watch started in the future at that time, so the member need not answer.
    may_drop_progress: bool,
    /// The newest revision of an event. Go's client would get it twice after a progress response below it.
    newest_event: i64,
    /// Nothing is read before.
    paused_until: Nanos,
}

pub(crate) struct Watcher {
    keys: Key,
    /// The longest pause between two reads.
    pause: Nanos,
    watches: Vec<Watch>,
    stream: Option<Stream>,
    /// The request that opens a stream, and its member.
    opening: Option<(CallId, u64)>,
    next_id: i64,
    next_number: u32,
    /// The responses of watches that have ended.
    finished: Vec<WatchSession>,
    problems: Vec<String>,
    stopping: bool,
}

impl Watcher {
    /// It watches keys below `keys`, among others, and numbers its watches from `number` on.
    pub(crate) fn new(keys: Key, pause: Nanos, number: u32) -> Self {
        Self {
            keys,
            pause,
            watches: Vec::new(),
            stream: None,
            opening: None,
            next_id: FIRST_WATCH_ID,
            next_number: number,
            finished: Vec::new(),
            problems: Vec::new(),
            stopping: false,
        }
    }

    fn draw(&mut self, world: &mut World) -> Watch {
        self.next_number += 1;
        let revision = world.monitor.revision();
        Watch::draw(self.next_number, &mut world.rng, self.keys, revision)
    }

    /// Opens a stream with all watches at a random member.
    fn open(&mut self, world: &mut World, number: usize) {
        let members = world.active_members();
        if members.is_empty() {
            return;
        }
        if self.watches.is_empty() {
            let count = world.rng.random_range(1..6);
            self.watches = (0..count).map(|_| self.draw(world)).collect();
        }
        let member = members[world.rng.random_range(0..members.len())];
        let all: Vec<usize> = (0..self.watches.len()).collect();
        let requests = all.iter().map(|at| self.create(world, *at)).collect();
        let call = world.call(number, member, Request::Watch(requests), REQUEST_TIMEOUT);
        self.opening = Some((call, member));
    }

    fn create(&mut self, world: &mut World, at: usize) -> StreamRequest {
        self.next_id += 1;
        let id = if world.rng.random_bool(0.5) { self.next_id } else { 0 };
        StreamRequest::Create(
            self.watches[at].request(id),
            Access::unrestricted(),
            Default::default(),
        )
    }

    fn disconnect(&mut self) {
        self.stream = None;
        self.finished.extend(self.watches.iter_mut().filter_map(Watch::disconnect));
    }

    /// Reads what has arrived. Returns false if the stream has ended.
    fn read(&mut self, world: &mut World) -> bool {
        let chunks_max = world.rng.random_range(1..5);
        let mut has_read = false;
        for _ in 0..chunks_max {
            let Some(stream) = &mut self.stream else { return false };
            match stream.chunks.try_recv() {
                Ok(chunk) => {
                    stream.progress_requested_at = None;
                    has_read = true;
                    self.handle_chunk(world, &chunk);
                }
                Err(TryRecvError::Empty) => break,
                Err(TryRecvError::Disconnected) => return false,
            }
        }
        if let Some(stream) = self.stream.as_ref().filter(|_| has_read) {
            let member = stream.member;
            // The member can send more.
            world.wake(member);
        }
        true
    }

    fn handle_chunk(&mut self, world: &mut World, chunk: &Chunk) {
        let Some(responses) = chunk.decode() else {
            return self.problems.push("a chunk has no valid responses".to_owned());
        };
        for response in responses {
            let revision = response.header.as_ref().map_or(0, |header| header.revision);
            let id = u64::from_ne_bytes(response.watch_id.to_ne_bytes());
            let events = response.events.len() as u64;
            world.trace.mix(&[id, revision.unsigned_abs(), events]);
            world.monitor.count(kind(&response));
            self.handle_response(world, &response);
        }
    }

    fn handle_response(&mut self, world: &mut World, response: &WatchResponse) {
        let Some(stream) = &mut self.stream else { return };
        if response.watch_id == ALL_WATCHES && !response.created {
            let revision = response.header.as_ref().map_or(0, |header| header.revision);
            if revision < stream.newest_event {
                let event = stream.newest_event;
                self.problems.push(format!("progress at {revision} after an event at {event}"));
            }
            for watch in &mut self.watches {
                if !watch.on_progress(revision) {
                    self.problems.push(format!("progress at {revision} for {}", watch.describe()));
                }
            }
            return;
        }
        for pair in response.events.iter().filter_map(|event| event.kv.as_ref()) {
            stream.newest_event = stream.newest_event.max(pair.mod_revision);
        }
        let late = stream.cancelled_late.iter().position(|id| *id == response.watch_id);
        if let Some(at) = late.filter(|_| response.canceled && response.compact_revision == 0) {
            stream.cancelled_late.swap_remove(at);
            return;
        }
        let at = if response.created {
            stream.to_create.pop_front()
        } else {
            self.watches.iter().position(|watch| {
                matches!(watch.state, State::Live | State::Canceling)
                    && watch.id == response.watch_id
            })
        };
        let member = stream.member;
        let Some(watch) = at.and_then(|at| self.watches.get_mut(at)) else {
            return self.problems.push(format!("m{member} responds to no watch: {response:?}"));
        };
        if watch.state == State::Canceling && response.compact_revision > 0 {
            stream.cancelled_late.push(response.watch_id);
        }
        match watch.handle_response(response) {
            WatchResult::Continues => {}
            WatchResult::Ended => {
                let ended = watch.take_session();
                self.finished.extend(ended);
                self.restart_watch(world, at.unwrap_or_default(), response.compact_revision > 0);
            }
            WatchResult::Wrong(text) => self.problems.push(format!("m{member}: {text}")),
        }
    }

    /// Restarts a watch that has ended, or replaces it by another one.
    fn restart_watch(&mut self, world: &mut World, at: usize, is_compacted: bool) {
        if !is_compacted && !self.stopping && world.rng.random_bool(0.7) {
            self.watches[at] = self.draw(world);
        }
        let request = self.create(world, at);
        let Some(stream) = &mut self.stream else { return };
        self.watches[at].start(member_number(stream.member));
        stream.to_create.push_back(at);
        stream.may_drop_progress = true;
        world.send_to_stream(stream.member, stream.incarnation, &stream.handle, vec![request]);
    }

    fn act_randomly(&mut self, world: &mut World) {
        let now = world.now;
        let Some(stream) = &mut self.stream else { return };
        let choice = world.rng.random_range(0..1000);
        if self.stopping {
            stream.paused_until = 0;
        }
        match choice {
            0..60 => self.request_progress(world),
            _ if self.stopping => {}
            60..65 => stream.paused_until = now + world.rng.random_range(0..4 * SECOND),
            65..70 => self.cancel(world),
            70..72 => self.disconnect(),
            _ => {}
        }
    }

    fn request_progress(&mut self, world: &mut World) {
        let now = world.now;
        let Some(stream) =
            self.stream.as_mut().filter(|stream| stream.progress_requested_at.is_none())
        else {
            return;
        };
        stream.progress_requested_at = Some(now.max(stream.paused_until));
        let next = world.revision_of(stream.member) + 1;
        stream.may_drop_progress = self.watches.iter().any(|watch| watch.start_revision() > next);
        if world.is_reachable(stream.member) {
            let requests = vec![StreamRequest::Progress];
            world.send_to_stream(stream.member, stream.incarnation, &stream.handle, requests);
        }
    }

    fn cancel(&mut self, world: &mut World) {
        let at = world.rng.random_range(0..self.watches.len().max(1));
        let Some(stream) = self.stream.as_ref().filter(|stream| world.is_reachable(stream.member))
        else {
            return;
        };
        let watch = self.watches.get_mut(at).filter(|watch| watch.state == State::Live);
        let Some(watch) = watch else { return };
        watch.state = State::Canceling;
        let requests = vec![StreamRequest::Cancel(watch.id)];
        world.send_to_stream(stream.member, stream.incarnation, &stream.handle, requests);
    }

    /// Whether the stream has not answered a progress request in time.
    fn is_stalled(&mut self, world: &World) -> bool {
        let Some(stream) = &self.stream else { return false };
        let Some(requested_at) = stream.progress_requested_at else { return false };
        if world.now < requested_at + PROGRESS_TIMEOUT {
            return false;
        }
        let has_recovered = |ended_at: Nanos| requested_at > ended_at + RECOVERY_TIME;
        if world.faults_ended_at.is_some_and(has_recovered) && !stream.may_drop_progress {
            let member = stream.member;
            let text = format!("m{member} does not answer a progress request");
            self.problems.push(text);
        }
        true
    }
}

fn kind(response: &WatchResponse) -> &'static str {
    match response {
        response if response.compact_revision > 0 => "watch compacted",
        response if response.canceled => "watch cancelled",
        response if response.created => "watch created",
        response if response.fragment => "watch fragment",
        response if response.events.is_empty() => "watch progress",
        _ => "watch events",
    }
}

impl Client for Watcher {
    fn on_wake(&mut self, world: &mut World, number: usize) {
        let pause = world.rng.random_range(MS..self.pause.max(2 * MS));
        world.wake_client(number, pause);
        if self.opening.is_some() {
            return;
        }
        let Some(stream) = &self.stream else { return self.open(world, number) };
        if world.now >= stream.paused_until
            && world.is_reachable(stream.member)
            && !self.read(world)
        {
            return self.disconnect();
        }
        self.act_randomly(world);
        if self.is_stalled(world) {
            self.disconnect();
            // A watch from a revision that never comes keeps the others from their progress responses.
            let next = world.monitor.revision() + 1;
            self.watches.retain(|watch| !self.stopping || watch.start_revision() <= next);
        }
    }

    fn on_response(
        &mut self,
        world: &mut World,
        _number: usize,
        call: CallId,
        outcome: Result<Reply, Failure>,
    ) {
        let Some((_, member)) = self.opening.take_if(|(opening, _)| *opening == call) else {
            return;
        };
        let Ok(Reply::Watch(handle, chunks)) = outcome else { return };
        self.watches.iter_mut().for_each(|watch| watch.start(member_number(member)));
        self.stream = Some(Stream {
            member,
            incarnation: world.incarnation_of(member),
            handle: Rc::new(handle),
            chunks,
            to_create: (0..self.watches.len()).collect(),
            cancelled_late: Vec::new(),
            progress_requested_at: None,
            may_drop_progress: false,
            newest_event: 0,
            paused_until: 0,
        });
    }

    fn stop(&mut self) {
        self.stopping = true;
    }

    fn is_idle(&self, world: &World) -> bool {
        let revision = world.monitor.revision();
        self.opening.is_none() && self.watches.iter().all(|watch| watch.has_reached(revision))
    }

    fn describe(&self) -> String {
        let watches: Vec<String> = self.watches.iter().map(Watch::describe).collect();
        let member = self.stream.as_ref().map(|stream| stream.member);
        format!("watches at {member:?}: {}", watches.join("; "))
    }

    fn record_into(&mut self, recording: &mut Recording) {
        let newest = recording.stored.first().and_then(|stored| stored.last());
        let upto = newest.map_or(1, |event| event.revision);
        let watch_history = &mut recording.watch_history;
        watch_history.watch_sessions.append(&mut self.finished);
        for watch in &mut self.watches {
            // The world has already waited until all watches are complete.
            let complete = self.stream.is_some() && watch.has_reached(upto);
            let session = watch.take_session();
            watch_history.watch_sessions.extend(session.map(|mut session| {
                session.complete_up_to = complete.then_some(upto);
                session
            }));
        }
        watch_history.problems.append(&mut self.problems);
    }
}
