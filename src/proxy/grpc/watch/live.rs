//! The one stream to a member that carries the live watches of a caller.
//!
//! Each watch of a client is created at the member, which thus checks its permissions. If its topic
//! has a watch already, the new watch filters out all events, and is cancelled at once.

use std::collections::{HashMap, VecDeque};
use std::pin::pin;
use std::sync::atomic::Ordering::Relaxed;
use std::sync::{Arc, Weak};
use std::time::Duration;

use castd_client::Client;
use castd_client::relay::{LinkId, Messages, Purpose, Watches, is_temporary};
use castd_proto::etcdserverpb::watch_create_request::FilterType;
use castd_proto::etcdserverpb::watch_request::RequestUnion;
use castd_proto::etcdserverpb::{ResponseHeader, WatchCreateRequest, WatchResponse};
use futures_util::StreamExt;
use futures_util::future::OptionFuture;
use parking_lot::Mutex;
use prost::Message;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, sleep, sleep_until};
use tonic::{Code, Status};

use super::history::{End, Notification};
use super::hub::WatchHub;
use super::responses::{self, Received};
use super::restore;
use super::topic::Topic;

/// The pause before a stream is opened again, and before a progress request is repeated. etcd drops
/// such a request while a watch lags.
const RETRY_PAUSE: Duration = Duration::from_millis(200);

/// The watch id of a response that belongs to no watch, such as the answer to a progress request.
pub(super) const NO_WATCH_ID: i64 = -1;

type Request = Arc<WatchCreateRequest>;
/// The topic, and the header of `created`. The code `Cancelled` means that only this watch is refused.
type Joined = Result<(Arc<Topic>, ResponseHeader), Status>;
type Inbox = mpsc::UnboundedReceiver<Command>;

/// The handle of the stream's task, which ends when the last session and the last topic have gone.
pub(crate) struct LiveStream {
    pub(super) hub: Arc<WatchHub>,
    pub(super) client: Client,
    pub(super) catch_up_purpose: Mutex<Purpose>,
    commands: mpsc::UnboundedSender<Command>,
    seen: Arc<Mutex<Seen>>,
}

#[derive(Default)]
struct Seen {
    link: Option<LinkId>,
    header: ResponseHeader,
    is_old_etcd: bool,
}

pub(super) enum Command {
    Join(Request, Join),
    /// The last cursor of this topic has gone.
    Release(Request),
    /// The answer is sent before any later event enters the log.
    Ask(oneshot::Sender<Answer>),
    /// Tells the current revision to the watchers that want progress notifications.
    Inform,
}

pub(super) struct Join {
    stream: Arc<LiveStream>,
    joined: oneshot::Sender<Joined>,
}

/// A member's answer to a progress request.
#[derive(Clone, Copy)]
pub(super) struct Answer {
    pub(super) header: ResponseHeader,
    /// An old etcd may answer ahead of its events.
    pub(super) is_proven: bool,
}

impl LiveStream {
    #[expect(clippy::disallowed_methods, reason = "a session has one command at a time")]
    pub(super) fn start(hub: &Arc<WatchHub>, client: Client) -> Arc<Self> {
        let (commands, inbox) = mpsc::unbounded_channel();
        let task = Task::default();
        let seen = Arc::clone(&task.seen);
        tokio::spawn(task.run(inbox, Arc::clone(hub), client.clone()));
        let catch_up_purpose = Purpose::CatchUp.into();
        Arc::new(Self { hub: Arc::clone(hub), client, catch_up_purpose, commands, seen })
    }

    pub(super) fn uses_other_link(&self, link: LinkId) -> bool {
        self.seen.lock().link.is_some_and(|own| own != link)
    }

    /// For the responses that the proxy builds itself.
    pub(super) fn latest_header(&self) -> ResponseHeader {
        self.seen.lock().header
    }

    /// Whether a watch from `start` needs its own watch at the member. etcd before 3.4.31 and 3.5.13 answers
    /// progress requests too early, so the catch-up of a quiet key would never end.
    pub(super) fn needs_own_topic(&self, start: i64) -> bool {
        let seen = self.seen.lock();
        seen.is_old_etcd && (1..=seen.header.revision).contains(&start)
    }

    /// Finds or creates a topic. Waits while no member can be reached.
    pub(super) async fn join(self: &Arc<Self>, request: WatchCreateRequest) -> Joined {
        let (joined, result) = oneshot::channel();
        self.send(Command::Join(Arc::new(request), Join { stream: Arc::clone(self), joined }));
        result.await.map_err(|_| Status::unavailable("the proxy stops"))?
    }

    pub(super) fn send(&self, command: Command) {
        // The task runs for as long as this handle exists.
        let _ = self.commands.send(command);
    }
}

#[derive(Default)]
struct Task {
    seen: Arc<Mutex<Seen>>,
    /// `None` between two connections.
    watches: Option<Watches>,
    /// Each topic and its watch id. Both are empty until the member has created the watch.
    topics: HashMap<Request, (Weak<Topic>, Option<i64>)>,
    by_watch_id: HashMap<i64, Weak<Topic>>,
    /// The create requests without an answer. The member answers in this order.
    creations: VecDeque<Creation>,
    /// The client streams that wait for the answer to the progress request that was sent.
    askers: Vec<oneshot::Sender<Answer>>,
    /// The client streams that asked later, and so need the answer to the next request.
    later_askers: Vec<oneshot::Sender<Answer>>,
    ask_again_at: Option<Instant>,
    informs: bool,
}

struct Creation {
    request: Request,
    /// `None` if a topic resumes on a new connection.
    join: Option<Join>,
    is_filtered: bool,
}

impl Task {
    async fn run(mut self, mut inbox: Inbox, hub: Arc<WatchHub>, client: Client) -> Option<!> {
        loop {
            while !inbox.is_empty() || self.topics.is_empty() && self.creations.is_empty() {
                self.handle(inbox.recv().await?);
            }
            match Box::pin(self.connect(&client)).await {
                Ok(Some((watches, messages))) => {
                    let status = self.serve(watches, messages, &mut inbox, &hub).await?;
                    self.lose_connection(status);
                }
                Err(status) if !is_temporary(&status) => self.fail(&status),
                Ok(None) | Err(_) => {}
            }
            sleep(RETRY_PAUSE).await;
        }
    }

    /// Opens the stream with a request for each topic and each join. `None` if there is none.
    async fn connect(&mut self, client: &Client) -> Result<Option<(Watches, Messages)>, Status> {
        self.creations.retain(|it| it.join.as_ref().is_some_and(|join| !join.joined.is_closed()));
        self.by_watch_id.clear();
        let topics = Vec::from_iter(self.topics.values().filter_map(|(topic, _)| topic.upgrade()));
        let (topics, current) = restore::end_lost_topics(client, topics).await?;
        self.topics.clear();
        let joins = std::mem::take(&mut self.creations).into_iter();
        let mut requests = Vec::new();
        for topic in topics {
            self.list(&topic, None);
            // etcd answers no progress request while a watch starts in the future.
            let start_revision = topic.history().live_next().min(current.unwrap_or(i64::MAX));
            let request = Arc::clone(&topic.request);
            let resume = WatchCreateRequest { start_revision, ..(*request).clone() };
            requests.push(RequestUnion::CreateRequest(resume));
            self.creations.push_back(Creation { request, join: None, is_filtered: false });
        }
        requests.extend(joins.filter_map(|it| Some(self.create(it.request, it.join?))));
        if requests.is_empty() {
            return Ok(None);
        }
        client.open_watches(&requests, Purpose::Live).await.map(Some)
    }

    /// Returns why the stream has ended; `None` if its handle was dropped.
    async fn serve(
        &mut self,
        watches: Watches,
        messages: Messages,
        inbox: &mut Inbox,
        hub: &Arc<WatchHub>,
    ) -> Option<Status> {
        let mut retired = pin!(watches.retired());
        let mut responses = responses::read(messages, hub, 0);
        self.seen.lock().link = Some(watches.link_id());
        self.seen.lock().is_old_etcd = !watches.proves_progress;
        self.watches = Some(watches);
        self.ask();
        loop {
            let asking_again = OptionFuture::from(self.ask_again_at.map(sleep_until));
            tokio::select! {
                Some(response) = responses.next() => match response {
                    Ok((fields, events)) => self.receive(fields, events),
                    Err(status) => return Some(status),
                },
                command = inbox.recv() => self.handle(command?),
                Some(()) = asking_again => self.ask(),
                status = &mut retired => return Some(status),
            }
        }
    }

    fn lose_connection(&mut self, status: Status) {
        self.seen.lock().link = None;
        if let Some(watches) = self.watches.take() {
            watches.record_failure(&status);
        }
        // A request that is too large for the member would end the next stream too.
        if status.code() == Code::ResourceExhausted
            && let Some(largest) =
                self.creations.iter_mut().max_by_key(|it| it.request.encoded_len())
            && let Some(join) = largest.join.take()
        {
            let _ = join.joined.send(Err(status));
        }
    }

    fn fail(&mut self, status: &Status) {
        for topic in self.topics.drain().filter_map(|(_, (topic, _))| topic.upgrade()) {
            topic.history().end(End::Failed(status.clone()));
        }
        for join in self.creations.drain(..).filter_map(|creation| creation.join) {
            let _ = join.joined.send(Err(status.clone()));
        }
    }

    fn topic(&self, request: &Request) -> Option<Arc<Topic>> {
        self.topics.get(request)?.0.upgrade()
    }

    fn list(&mut self, topic: &Arc<Topic>, watch_id: Option<i64>) {
        self.by_watch_id.extend(watch_id.map(|id| (id, Arc::downgrade(topic))));
        self.topics.insert(Arc::clone(&topic.request), (Arc::downgrade(topic), watch_id));
    }

    fn unlist(&mut self, request: &Request) {
        if let Some((_, Some(watch_id))) = self.topics.remove(request) {
            self.cancel(watch_id);
        }
    }

    fn cancel(&mut self, watch_id: i64) {
        self.by_watch_id.remove(&watch_id);
        if let Some(watches) = &self.watches {
            watches.cancel(watch_id);
        }
    }

    fn create(&mut self, request: Request, join: Join) -> RequestUnion {
        let mut create = (*request).clone();
        let is_filtered = self.topics.contains_key(&request);
        if is_filtered {
            create.filters = vec![FilterType::Noput.into(), FilterType::Nodelete.into()];
            create.start_revision = 0;
        }
        self.topics.entry(Arc::clone(&request)).or_default();
        self.creations.push_back(Creation { request, join: Some(join), is_filtered });
        RequestUnion::CreateRequest(create)
    }

    fn handle(&mut self, command: Command) {
        match command {
            Command::Join(request, join) => {
                let create = self.create(request, join);
                if let Some(watches) = &self.watches {
                    watches.send(create);
                }
            }
            Command::Release(request) if self.topic(&request).is_none() => self.unlist(&request),
            Command::Ask(asker) => {
                self.later_askers.push(asker);
                if self.ask_again_at.is_none() {
                    self.ask();
                }
            }
            Command::Inform if self.proves_progress() => {
                self.informs = true;
                self.handle(Command::Ask(oneshot::channel().0));
            }
            Command::Release(_) | Command::Inform => {}
        }
    }

    fn proves_progress(&self) -> bool {
        self.watches.as_ref().is_some_and(|watches| watches.proves_progress)
    }

    /// Sends a progress request, if a session waits for one.
    fn ask(&mut self) {
        self.askers.retain(|asker| !asker.is_closed());
        self.askers.append(&mut self.later_askers);
        self.ask_again_at = None;
        if let Some(watches) = &self.watches
            && !self.askers.is_empty()
        {
            watches.request_progress();
            self.ask_again_at = Some(Instant::now() + RETRY_PAUSE);
        }
    }

    fn receive(&mut self, fields: WatchResponse, events: Received) {
        let header = fields.header.unwrap_or_default();
        self.seen.lock().header = header;
        if fields.created {
            return self.end_creation(fields);
        }
        if fields.watch_id == NO_WATCH_ID {
            return self.answer(header);
        }
        let Some(topic) = self.by_watch_id.get(&fields.watch_id).and_then(Weak::upgrade) else {
            return;
        };
        match events {
            Received::Nothing if fields.canceled => self.end_topic(&topic, fields),
            Received::Nothing => topic.history().notify(header.revision, Notification::Periodic),
            Received::Batches(batches) => topic.append(batches),
            Received::Skipped { revisions, size_bytes } => {
                topic.revision_bytes.fetch_max(size_bytes, Relaxed);
                topic.history().skip(revisions);
            }
        }
    }

    fn end_topic(&mut self, topic: &Topic, canceled: WatchResponse) {
        topic.history().end(End::of(canceled));
        self.unlist(&topic.request);
    }

    fn end_creation(&mut self, created: WatchResponse) {
        let Some(Creation { request, join, is_filtered }) = self.creations.pop_front() else {
            return;
        };
        self.watches.iter().for_each(Watches::end_creation);
        let header = created.header.unwrap_or_default();
        let running = self.topic(&request);
        if running.is_none() {
            self.unlist(&request);
        }
        match (join, running) {
            (None, Some(topic)) if created.canceled => self.end_topic(&topic, created),
            (None, Some(topic)) => self.list(&topic, Some(created.watch_id)),
            (None, None) => self.cancel(created.watch_id),
            (Some(join), _) if created.canceled => {
                let _ = join.joined.send(Err(Status::cancelled(created.cancel_reason)));
            }
            (Some(join), Some(topic)) => {
                self.cancel(created.watch_id);
                let _ = join.joined.send(Ok((topic, header)));
            }
            (Some(join), None) if is_filtered => {
                self.cancel(created.watch_id);
                self.handle(Command::Join(request, join));
            }
            (Some(join), None) => {
                let start = request.start_revision;
                let live_next = if start > 0 { start } else { header.revision + 1 };
                let topic = Topic::new(request, join.stream, live_next);
                self.list(&topic, Some(created.watch_id));
                let _ = join.joined.send(Ok((topic, header)));
            }
        }
    }

    fn answer(&mut self, header: ResponseHeader) {
        let is_proven = self.proves_progress();
        let informs = std::mem::take(&mut self.informs);
        if is_proven {
            let notification = if informs { Notification::IfNew } else { Notification::None };
            for topic in self.by_watch_id.values().filter_map(Weak::upgrade) {
                topic.history().notify(header.revision, notification);
            }
        }
        for asker in self.askers.drain(..) {
            let _ = asker.send(Answer { header, is_proven });
        }
        self.ask();
    }
}
