//! Watchers of all keys on every member.
//!
//! Owns: the watch streams, and the record of each.
//! Never: judges. The checker compares the records with all stored events; only responses that
//! cannot be decoded are reported here.

use std::cell::{Cell, RefCell};
use std::rc::Rc;
use std::time::Duration;

use castd_check::{
    Event, FIRST_LEASE_KEY, Key, Response, WatchHistory, WatchOptions, WatchSession,
};
use castd_proto::etcdserverpb::{WatchCreateRequest, WatchResponse};
use prost::Message;
use rand::rngs::SmallRng;
use rand::{RngExt, SeedableRng};
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};

use super::encoding::{all_keys, decode_event};
use super::history::{MemberProcesses, Recorder};
use crate::client::{CallError, Endpoint, Session, WatchStream};

/// A stream without responses for this long is opened again.
const SILENCE_MAX: Duration = Duration::from_secs(4);
const OPEN_TIMEOUT: Duration = Duration::from_secs(3);
const REOPEN_PAUSE: Duration = Duration::from_millis(100);
const PROGRESS_PERIOD: Duration = Duration::from_millis(500);
const REWIND_REVISIONS_MAX: i64 = 1000;
const PROBLEMS_MAX: usize = 50;

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum WatcherKind {
    /// Resumes where it was.
    Follow,
    /// Also requests progress notifications.
    AskProgress,
    /// Starts again at an earlier revision every few seconds.
    Rewind,
}

/// The running watchers.
#[derive(Debug)]
pub(crate) struct Watchers {
    watch_history: Rc<RefCell<WatchHistory>>,
    /// Member, kind and latest revision of the watchers that do not rewind.
    reached: Vec<(usize, WatcherKind, Rc<Cell<i64>>)>,
    tasks: JoinSet<()>,
}

impl Watchers {
    /// Starts watchers of each kind on every member.
    pub(crate) fn start(
        endpoints: &[Endpoint],
        processes: &MemberProcesses,
        recorder: &Recorder,
        seed: u64,
    ) -> Self {
        let mut watchers =
            Self { watch_history: Rc::default(), reached: Vec::new(), tasks: JoinSet::new() };
        for member in 0..endpoints.len() {
            for kind in [WatcherKind::Follow, WatcherKind::AskProgress, WatcherKind::Rewind] {
                let reached = Rc::new(Cell::new(0));
                let number = watchers.tasks.len() as u32;
                let watcher = Watcher {
                    number,
                    member,
                    kind,
                    session: Session::new(endpoints, member, OPEN_TIMEOUT),
                    processes: processes.clone(),
                    recorder: recorder.clone(),
                    watch_history: Rc::clone(&watchers.watch_history),
                    reached: Rc::clone(&reached),
                    random: SmallRng::seed_from_u64(seed ^ (u64::from(number) << 32)),
                };
                if kind != WatcherKind::Rewind {
                    watchers.reached.push((member, kind, reached));
                }
                watchers.tasks.spawn_local(watcher.run());
            }
        }
        watchers
    }

    pub(crate) fn count(&self) -> usize {
        self.tasks.len()
    }

    /// Waits until the watchers have reached a revision. Returns a text for each that has not.
    pub(crate) async fn wait_for(&self, revision: i64, time_max: Duration) -> Vec<String> {
        let deadline = Instant::now() + time_max;
        loop {
            let behind = self.reached.iter().filter(|(_, _, reached)| reached.get() < revision);
            let behind: Vec<String> = behind
                .map(|(member, kind, reached)| {
                    let member = member + 1;
                    let reached = reached.get();
                    format!("watcher {kind:?} on m{member} is at revision {reached} of {revision}")
                })
                .collect();
            if behind.is_empty() || Instant::now() > deadline {
                return behind;
            }
            tokio::time::sleep(REOPEN_PAUSE).await;
        }
    }

    /// Ends the watchers and returns their records.
    pub(crate) async fn stop(mut self) -> WatchHistory {
        self.tasks.shutdown().await;
        self.watch_history.take()
    }
}

struct Watcher {
    number: u32,
    member: usize,
    kind: WatcherKind,
    session: Session,
    processes: MemberProcesses,
    recorder: Recorder,
    watch_history: Rc<RefCell<WatchHistory>>,
    reached: Rc<Cell<i64>>,
    random: SmallRng,
}

impl Watcher {
    /// Watches until the task is aborted.
    async fn run(mut self) {
        let mut first = 1;
        loop {
            let Ok(stream) = open(&self.session, first).await else {
                tokio::time::sleep(REOPEN_PAUSE).await;
                continue;
            };
            let index = self.add_record(first);
            self.read(index, stream).await;
            first = self.watch_history.borrow().watch_sessions[index].next().unwrap_or(first);
            if self.kind == WatcherKind::Rewind {
                first = (first - self.random.random_range(0..REWIND_REVISIONS_MAX)).max(1);
            }
            self.session.disconnect();
            tokio::time::sleep(REOPEN_PAUSE).await;
        }
    }

    /// Adds a record of a new watch and returns its index.
    fn add_record(&self, first: i64) -> usize {
        let watch_sessions = &mut self.watch_history.borrow_mut().watch_sessions;
        let name = format!("{:?}", self.kind);
        let member = self.member as u8;
        let mut watch_session =
            WatchSession::new(self.number, name, member, WatchOptions::all(0..=Key::MAX, first));
        watch_session.resumes = self.kind != WatcherKind::Rewind;
        watch_sessions.push(watch_session);
        watch_sessions.len() - 1
    }

    /// Reads one stream to its end.
    async fn read(&mut self, index: usize, mut stream: WatchStream) {
        let duration = Duration::from_millis(self.random.random_range(2000..6000));
        let end = (self.kind == WatcherKind::Rewind).then(|| Instant::now() + duration);
        let mut last_request = Instant::now();
        let mut last_response = Instant::now();
        while last_response.elapsed() < SILENCE_MAX && end.is_none_or(|end| Instant::now() < end) {
            if self.kind == WatcherKind::AskProgress && last_request.elapsed() > PROGRESS_PERIOD {
                last_request = Instant::now();
                stream.requests().request_progress();
            }
            let Ok(result) = timeout(PROGRESS_PERIOD, next_responses(&mut stream)).await else {
                continue;
            };
            let Ok(responses) = result else { return };
            last_response = Instant::now();
            for response in responses.iter() {
                self.record(index, response);
            }
            let watch_session = &mut self.watch_history.borrow_mut().watch_sessions[index];
            if self.processes.is_etcd(self.member) && begins_without_prev_kv(watch_session.events())
            {
                // Discard the responses, so that the next watch starts at the same revision.
                return watch_session.responses.clear();
            }
            if responses.iter().any(|response| response.canceled) {
                return;
            }
        }
    }

    fn record(&self, index: usize, response: &WatchResponse) {
        let mut watch_history = self.watch_history.borrow_mut();
        let revision = response.header.as_ref().map_or(0, |header| header.revision);
        if response.canceled {
            let compact_revision = response.compact_revision;
            let reason = response.cancel_reason.clone();
            let canceled = Response::Canceled { compact_revision, reason };
            watch_history.watch_sessions[index].responses.push(canceled);
            return;
        }
        if response.created {
            watch_history.watch_sessions[index].responses.push(Response::Created { revision });
        }
        if !response.events.is_empty() {
            let mut events = Vec::with_capacity(response.events.len());
            for event in &response.events {
                match decode_event(event) {
                    Ok(event) => events.push(event),
                    Err(text) => self.record_problem(&mut watch_history, &text),
                }
            }
            for event in events.iter().filter(|e| e.key >= FIRST_LEASE_KEY && e.now.is_none()) {
                let now = self.recorder.now();
                watch_history.lease_ends.entry(event.key).or_insert(now);
            }
            self.reach(events.last().map_or(0, |event| event.revision));
            let events = Response::Events { revision, events, fragment: response.fragment };
            watch_history.watch_sessions[index].responses.push(events);
        } else if !response.created {
            self.reach(revision);
            watch_history.watch_sessions[index].responses.push(Response::Progress { revision });
        }
    }

    fn reach(&self, revision: i64) {
        self.reached.set(self.reached.get().max(revision));
    }

    fn record_problem(&self, watch_history: &mut WatchHistory, text: &str) {
        if watch_history.problems.len() < PROBLEMS_MAX {
            let member = self.member + 1;
            let kind = self.kind;
            let seconds = Duration::from_nanos(self.recorder.now()).as_secs_f64();
            let text = format!("({kind:?}) on m{member} at {seconds:.3} s: {text}");
            watch_history.problems.push(text);
        }
    }
}

/// Watches all keys from revision `first` on.
async fn open(session: &Session, first: i64) -> Result<WatchStream, CallError> {
    let (key, range_end) = all_keys();
    let start_revision = first;
    let create =
        WatchCreateRequest { key, range_end, start_revision, prev_kv: true, ..Default::default() };
    WatchStream::open(&session.connect().await?, vec![create]).await
}

/// Whether the first update or deletion among the events has no `prev_kv`.
///
/// etcd starts a watcher before it stores the option `prev_kv`, so on a busy machine the first responses
/// may ignore the option. The callers then watch again from the same revision.
fn begins_without_prev_kv<'a>(events: impl IntoIterator<Item = &'a Event>) -> bool {
    let first = events.into_iter().find(|event| event.now.is_none_or(|kv| kv.version > 1));
    first.is_some_and(|event| event.before.is_none())
}

async fn next_responses(stream: &mut WatchStream) -> Result<Vec<WatchResponse>, CallError> {
    let mut responses = Vec::new();
    let read = stream.read(|response| {
        responses.push(WatchResponse::decode(response.encoded)?);
        Ok(())
    });
    read.await.map(|()| responses)
}

/// Reads all events up to `last` from one member. The error says why they did not arrive.
/// `time_max` applies to each response, because the history grows with the length of the round.
pub(crate) async fn read_all(
    endpoints: &[Endpoint],
    processes: &MemberProcesses,
    member: usize,
    last: i64,
    time_max: Duration,
) -> Result<Vec<Event>, CallError> {
    let session = Session::new(endpoints, member, time_max);
    let events = read_up_to(&session, last).await?;
    if processes.is_etcd(member) && begins_without_prev_kv(&events) {
        return read_up_to(&session, last).await;
    }
    Ok(events)
}

async fn read_up_to(session: &Session, last: i64) -> Result<Vec<Event>, CallError> {
    let mut stream = open(session, 1).await?;
    let mut events = Vec::<Event>::new();
    while events.last().is_none_or(|event| event.revision < last) {
        for response in session.in_time(next_responses(&mut stream)).await? {
            if response.canceled {
                return Err(tonic::Status::cancelled(response.cancel_reason).into());
            }
            for event in &response.events {
                events.push(decode_event(event).map_err(CallError::Impossible)?);
            }
        }
    }
    Ok(events)
}

#[cfg(test)]
mod tests {
    use castd_check::Kv;

    use super::*;

    #[test]
    fn begins_without_prev_kv_checks_only_the_first_update_or_deletion() {
        let kv = |version| Some(Kv { value: 1, create: 2, modified: 2, version });
        let event = |now, before| Event { revision: 2, key: 0, now, before };
        let created = event(kv(1), None);
        let complete = event(kv(2), kv(1));
        assert!(!begins_without_prev_kv(&[created]));
        for incomplete in [event(kv(2), None), event(None, None)] {
            assert!(begins_without_prev_kv(&[created, incomplete, complete]));
            assert!(!begins_without_prev_kv(&[created, complete, incomplete]));
        }
    }
}
