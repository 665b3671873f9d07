//! Serves one client's watch stream: assigns watch ids, moves its cursors, and answers its progress
//! requests.

use std::collections::{BTreeMap, HashMap};
use std::sync::Arc;
use std::time::Duration;

use castd_actors::messages::watch_hub::CreatedRevision;
use castd_proto::etcdserverpb::watch_request::RequestUnion;
use castd_proto::etcdserverpb::{ResponseHeader, WatchCreateRequest, WatchRequest, WatchResponse};
use castd_storage::Error;
use futures_util::FutureExt;
use futures_util::future::{BoxFuture, OptionFuture, ready};
use smallvec::SmallVec;
use tokio::sync::oneshot;
use tokio::time::{sleep, timeout};
use tonic::body::Body;
use tonic::{Code, Status, Streaming};

use super::delivery::Delivery;
use super::history::{End, GroupId, Notification, Step, Waker};
use super::live::{Answer, Command, LiveStream, NO_WATCH_ID};
use super::topic::Cursor;
use crate::proxy::grpc::outgoing::Outgoing;

/// The pause before a progress request is repeated, if its answer does not hold for all watchers.
const PROGRESS_PAUSE: Duration = Duration::from_millis(100);

/// A session reads its client's requests again after this many steps of its cursors.
const STEPS_MAX: usize = 256;

/// Spawns a task that serves a client's watch requests, and returns the body with the responses.
pub(crate) fn serve(
    stream: Arc<LiveStream>,
    created_revision: CreatedRevision,
    mut requests: Streaming<WatchRequest>,
) -> Body {
    let (outgoing, body) = Outgoing::new(stream.hub.log.pools.unsent.clone());
    let closed = outgoing.closed();
    let delivery = Delivery::new(outgoing);
    let mut session = Session { stream, created_revision, delivery, state: State::default() };
    tokio::spawn(async move {
        let failure = tokio::select! {
            biased;
            Err(status) = session.run(&mut requests) => Some(status),
            () = closed => None,
        };
        for group in std::mem::take(&mut session.state).groups.into_values() {
            session.stream.hub.metrics.merged_watchers.sub(group.ids.len() as i64);
        }
        if let Some(status) = failure {
            Box::pin(session.delivery.outgoing.end(status)).await;
        }
    });
    body
}

struct Session {
    stream: Arc<LiveStream>,
    created_revision: CreatedRevision,
    delivery: Delivery,
    state: State,
}

/// The code `Cancelled` means that only this watch is refused.
type Created = Result<(Group, ResponseHeader), Status>;

#[derive(Default)]
struct State {
    groups: BTreeMap<GroupId, Box<Group>>,
    /// A watch that the cluster has ended has no group. Its client may still cancel it.
    group_of_id: HashMap<i64, Option<GroupId>>,
    next_group: GroupId,
    next_id: i64,
    /// Clients expect `created` responses in the order of their requests, so later requests wait.
    creating: Option<BoxFuture<'static, Created>>,
    /// The member's answer to the client's progress request.
    asking: Option<BoxFuture<'static, Option<Answer>>>,
    /// A further progress request needs its own answer.
    asks_again: bool,
}

/// Watches of one client that get the same responses.
struct Group {
    cursor: Cursor,
    ids: SmallVec<i64, 1>,
    is_notified: bool,
    /// The start revision of the client's request, or 0.
    start: i64,
    /// The revision after which the client would resume.
    told: i64,
}

async fn ask(stream: Arc<LiveStream>, pause: Duration) -> Option<Answer> {
    if !pause.is_zero() {
        sleep(pause).await;
    }
    let (asker, answer) = oneshot::channel();
    stream.send(Command::Ask(asker));
    answer.await.ok()
}

async fn create(stream: Arc<LiveStream>, mut request: WatchCreateRequest, waker: Waker) -> Created {
    let start = std::mem::take(&mut request.start_revision);
    let ids = [std::mem::take(&mut request.watch_id)].into();
    let is_notified = request.progress_notify || stream.hub.notifies_all;
    // A topic always learns its progress, so that its watchers can resume after a compaction.
    request.progress_notify = true;
    request.fragment = true;
    stream.hub.prefix.namespace.add_to_watch(&mut request);
    let (mut topic, mut header) = stream.join(request.clone()).await?;
    if stream.needs_own_topic(start) {
        request.start_revision = start;
        (topic, header) = stream.join(request).await?;
    }
    let live_next = topic.history().live_next();
    header.revision = header.revision.max(live_next - 1);
    let first = if start == 0 { header.revision + 1 } else { start };
    let cursor = Cursor::new(topic, first, waker, is_notified);
    // Some clients resume after the revision of `created`, so that revision should be recent.
    if first <= header.revision && live_next <= header.revision {
        let _ = timeout(PROGRESS_PAUSE, ask(stream, Duration::ZERO)).await;
    }
    cursor.wait_for_member().await;
    Ok((Group { cursor, ids, is_notified, start, told: first - 1 }, header))
}

impl Session {
    async fn run(&mut self, requests: &mut Streaming<WatchRequest>) -> Result<!, Status> {
        let mut has_more_requests = true;
        loop {
            let takes_request = has_more_requests && self.state.creating.is_none();
            let creating = OptionFuture::from(self.state.creating.as_mut());
            let asking = OptionFuture::from(self.state.asking.as_mut());
            // The work is boxed, so that an idle stream does not keep its memory.
            tokio::select! {
                Some(id) = self.delivery.woken.recv() => Box::pin(self.serve_woken(id)).await?,
                request = requests.message(), if takes_request => match request? {
                    Some(request) => Box::pin(self.handle(request)).await,
                    None => has_more_requests = false,
                },
                Some(created) = creating => Box::pin(self.end_creation(created)).await?,
                Some(answer) = asking => Box::pin(self.answer_progress(answer)).await?,
            }
            // Like a member, a stream without watches leaves a progress request unanswered.
            if self.state.groups.is_empty() {
                self.state.asking = None;
            }
            self.delivery.outgoing.flush().await;
        }
    }

    async fn handle(&mut self, request: WatchRequest) {
        match request.request_union {
            Some(RequestUnion::CreateRequest(request)) if request.start_revision < 0 => {
                self.refuse(Error::Compacted.to_string()).await;
            }
            Some(RequestUnion::CreateRequest(request))
                if request.watch_id != 0 && self.is_running(request.watch_id) =>
            {
                self.refuse("mvcc: duplicate watch ID provided on the WatchStream".into()).await;
            }
            Some(RequestUnion::CreateRequest(request)) => {
                let waker = self.delivery.waker(self.state.next_group);
                self.state.creating =
                    Some(create(Arc::clone(&self.stream), request, waker).boxed());
            }
            Some(RequestUnion::CancelRequest(cancel)) => self.cancel(cancel.watch_id).await,
            Some(RequestUnion::ProgressRequest(_)) if self.state.asking.is_some() => {
                self.state.asks_again = true
            }
            Some(RequestUnion::ProgressRequest(_)) => self.ask_for_progress(Duration::ZERO),
            None => {}
        }
    }

    fn is_running(&self, id: i64) -> bool {
        self.state.group_of_id.get(&id).is_some_and(Option::is_some)
    }

    async fn refuse(&mut self, cancel_reason: String) {
        let refusal =
            WatchResponse { created: true, canceled: true, cancel_reason, ..Default::default() };
        self.delivery.send(&[NO_WATCH_ID], self.stream.latest_header(), refusal).await;
    }

    async fn end_creation(&mut self, created: Created) -> Result<(), Status> {
        self.state.creating = None;
        let (mut group, mut header) = match created {
            Err(refusal) if refusal.code() == Code::Cancelled => {
                self.refuse(refusal.message().to_owned()).await;
                return Ok(());
            }
            created => created?,
        };
        if group.ids[0] == 0 {
            let unused = (self.state.next_id..).find(|id| !self.is_running(*id));
            group.ids[0] = unused.expect("ids do not run out");
            self.state.next_id = group.ids[0] + 1;
        }
        let id = group.ids[0];
        header.revision =
            self.created_revision.header_revision(group.cursor.revision(), header.revision);
        let group_id = self.state.add_group(group);
        self.state.group_of_id.insert(id, Some(group_id));
        self.stream.hub.metrics.merged_watchers.inc();
        self.delivery.waker(group_id).wake();
        self.delivery
            .send(&[id], header, WatchResponse { created: true, ..Default::default() })
            .await;
        Ok(())
    }

    async fn cancel(&mut self, id: i64) {
        let Some(known) = self.state.group_of_id.remove(&id) else { return };
        if let Some(group_id) = known
            && let Some(group) = self.state.groups.get_mut(&group_id)
        {
            self.stream.hub.metrics.merged_watchers.dec();
            group.ids.retain(|other| *other != id);
            if group.ids.is_empty() {
                self.state.groups.remove(&group_id);
            }
        }
        let canceled = WatchResponse { canceled: true, ..WatchResponse::default() };
        self.delivery.send(&[id], self.stream.latest_header(), canceled).await;
    }

    /// Gives the woken groups one step each in turn, so that their responses share chunks.
    async fn serve_woken(&mut self, mut id: GroupId) -> Result<(), Status> {
        for _ in 0..STEPS_MAX {
            if self.step(id, i64::MAX).await? {
                self.delivery.waker(id).wake();
            }
            let Ok(next) = self.delivery.woken.try_recv() else { return Ok(()) };
            id = next;
        }
        self.delivery.waker(id).wake();
        Ok(())
    }

    /// Sends a group's next response, unless it is beyond the revision `last`. Returns whether another
    /// response may follow.
    async fn step(&mut self, id: GroupId, last: i64) -> Result<bool, Status> {
        let Some(group) = self.state.groups.get_mut(&id) else { return Ok(false) };
        let (revision, step) = group.cursor.seek(0);
        // Events that have followed the member's answer must follow the client's answer too.
        if let Some(answer) = self.state.asking.as_mut().and_then(FutureExt::now_or_never) {
            self.state.asking = Some(ready(answer).boxed());
            return Ok(true);
        }
        match step {
            Step::Events(batch) if revision <= last => {
                self.stream.hub.metrics.merged_events.inc_by(group.ids.len() as u64 - 1);
                let sending =
                    self.delivery.send_events(&group.ids, &group.cursor, batch, revision..=last);
                group.told = sending.await?;
                let (_, next) = group.cursor.seek(group.told + 1);
                return Ok(group.is_notified || matches!(next, Step::Events(_) | Step::End(_)));
            }
            Step::Head if group.is_notified && last == i64::MAX => {
                let latest = self.stream.latest_header();
                // Go's client before 3.5.8 resumes at a notified revision. So only the periodic
                // notifications that etcd sends too may name a revision again.
                let is_due = match group.cursor.take_notification() {
                    Notification::None => false,
                    Notification::IfNew => revision - 1 > group.told,
                    Notification::Periodic => group.start <= latest.revision + 1,
                };
                if is_due {
                    group.told = revision - 1;
                    let header = ResponseHeader { revision: group.told, ..latest };
                    self.delivery.send(&group.ids, header, WatchResponse::default()).await;
                }
            }
            Step::Events(_) | Step::Head | Step::Gap => {}
            Step::End(End::Failed(status)) => return Err(status),
            Step::End(End::Canceled(response)) => {
                let ids = std::mem::take(&mut group.ids);
                self.state.groups.remove(&id);
                self.state.group_of_id.extend(ids.iter().map(|id| (*id, None)));
                self.stream.hub.metrics.merged_watchers.sub(ids.len() as i64);
                self.delivery.send(&ids, self.stream.latest_header(), (*response).clone()).await;
            }
        }
        Ok(false)
    }

    fn ask_for_progress(&mut self, pause: Duration) {
        self.state.asks_again = false;
        self.state.asking = Some(ask(Arc::clone(&self.stream), pause).boxed());
    }

    /// Sends all events up to the revision of the member's answer, and then the answer.
    async fn answer_progress(&mut self, answer: Option<Answer>) -> Result<(), Status> {
        self.state.asking = None;
        let Some(Answer { header, is_proven }) = answer else { return Ok(()) };
        let revision = header.revision;
        for id in Vec::from_iter(self.state.groups.keys().copied()) {
            while self.step(id, revision).await? {}
        }
        let groups = &mut self.state.groups;
        // Like a member, the proxy does not answer while a watch starts in the future.
        let has_started = !groups.is_empty() && groups.values().all(|it| it.start <= revision + 1);
        let holds =
            groups.values().all(|it| it.told <= revision && it.cursor.revision() > revision);
        if has_started && holds {
            for group in groups.values_mut() {
                group.told = revision;
            }
            self.delivery.send(&[NO_WATCH_ID], header, WatchResponse::default()).await;
        } else if has_started && is_proven {
            self.ask_for_progress(PROGRESS_PAUSE);
        }
        if self.state.asks_again {
            self.ask_for_progress(Duration::ZERO);
        }
        Ok(())
    }
}

impl State {
    /// Clients usually create equal watches in a row, so a new watch may join the newest group.
    fn add_group(&mut self, group: Group) -> GroupId {
        if let Some((id, newest)) = self.groups.iter_mut().next_back()
            && group.start == 0
            && newest.is_notified == group.is_notified
            && (newest.told == group.told || !group.is_notified)
            && newest.cursor.is_beside(&group.cursor)
        {
            newest.told = newest.told.max(group.told);
            newest.ids.extend(group.ids);
            return *id;
        }
        let id = self.next_group;
        self.next_group.0 += 1;
        self.groups.insert(id, Box::new(group));
        id
    }
}
