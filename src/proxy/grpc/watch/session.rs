//! A client's watch stream: its watch ids, progress requests, and the encoding of its responses.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::{Duration, Instant};

use bytes::Bytes;
use castd_actors::Error;
use castd_actors::watch_hub::CreatedRevision;
use castd_proto::etcdserverpb::watch_request::RequestUnion;
use castd_proto::etcdserverpb::{
    ResponseHeader, WatchCancelRequest, WatchCreateRequest, WatchRequest, WatchResponse,
};
use futures::FutureExt;
use futures::future::OptionFuture;
use futures::stream::{self, AbortHandle, BoxStream, SelectAll, StreamExt, abortable};
use prost::Message;

use tokio::sync::{Notify, mpsc};
use tokio::time::MissedTickBehavior;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Status, Streaming};

use super::feed::{DedicatedWatch, Feed, Item};
use super::hub::{Key, WatchHub, event_revision};
use super::outgoing::Outgoing;
use crate::proxy::grpc::caller::Caller;

/// The most chunks of responses that wait to be sent to a client.
const CHUNKS_MAX: usize = 2;
/// No more responses are added to a chunk of this size.
const CHUNK_BYTES: usize = 32 << 10;

/// Interval of repeating progress requests: a request is lost when its connection fails, and etcd
/// drops some requests.
const PROGRESS_RETRY: Duration = Duration::from_millis(200);

/// The most bytes of responses that wait for the answer to a progress request.
const HELD_BYTES_MAX: usize = 4 << 20;
/// The longest time that responses wait for that answer. A member does not answer for a watch that
/// is ahead of it.
const HELD_TIME_MAX: Duration = Duration::from_secs(2);

/// Serves a client's stream of requests. The responses are encoded, with gRPC's message prefixes.
pub(in crate::proxy::grpc) fn serve(
    hub: Arc<WatchHub>,
    caller: Caller,
    created_revision: CreatedRevision,
    requests: Streaming<WatchRequest>,
) -> ReceiverStream<Result<Bytes, Status>> {
    let (sender, responses) = mpsc::channel(CHUNKS_MAX);
    let mut session = Session {
        hub,
        caller,
        created_revision,
        watches: SelectAll::new(),
        groups: HashMap::new(),
        group_of_id: HashMap::new(),
        ended_ids: HashSet::new(),
        next_group: 0,
        next_id: 0,
        progress: None,
        sent: 0,
        outgoing: Outgoing::default(),
    };
    tokio::spawn(async move {
        let result = session.run(requests, &sender).await;
        session.hub.metrics.merged_watchers.sub(session.group_of_id.len() as i64);
        if let Err(status) = result {
            // Fails when the client has gone.
            let _ = sender.send(Err(status)).await;
        }
    });
    ReceiverStream::new(responses)
}

/// A client's stream.
struct Session {
    hub: Arc<WatchHub>,
    caller: Caller,
    created_revision: CreatedRevision,
    watches: SelectAll<BoxStream<'static, (u64, Item)>>,
    groups: HashMap<u64, Group>,
    group_of_id: HashMap<i64, u64>,
    /// The watches that the cluster has ended. A request to cancel one of them is answered.
    ended_ids: HashSet<i64>,
    next_group: u64,
    next_id: i64,
    progress: Option<Progress>,
    /// The highest revision whose events were sent.
    sent: i64,
    /// Responses to send, with gRPC's message prefixes.
    outgoing: Outgoing,
}

/// Watches of a client that have the same options and have received the same events.
struct Group {
    key: Key,
    ids: Vec<i64>,
    /// The start revision that the client has named; 0 for none.
    start: i64,
    /// The first revision whose events were not sent; 0 if the group is behind the shared watch.
    next: Arc<AtomicI64>,
    /// The highest revision that the group's feed has delivered, in a response or as progress.
    delivered: i64,
    watch: AbortHandle,
    /// Makes the group's feed send a progress request.
    progress: Arc<Notify>,
}

/// A client's unanswered progress request, which covers all its watches. The answer's revision must
/// not be below the revision of any event sent before, so events are held back until the answer is
/// known.
#[derive(Default)]
struct Progress {
    /// The revisions that the groups have reached since they were asked.
    reached: HashMap<u64, i64>,
    /// The length of `reached` when a retry was last due.
    answers_at_retry: Option<usize>,
    /// The client has asked again: there has to be another answer.
    is_repeated: bool,
    /// The responses that wait for the answer, in order.
    held: Vec<HeldResponse>,
    held_bytes: usize,
    held_since: Option<Instant>,
}

/// A response that is held back until a progress request is answered.
struct HeldResponse {
    watch_id: i64,
    /// The last revision that the response covers; `i64::MAX` if it ends the watch.
    revision: i64,
    /// The encoded response, without the watch id.
    response: Bytes,
}

impl Progress {
    fn is_over_limit(&self) -> bool {
        self.held_bytes > HELD_BYTES_MAX
            || self.held_since.is_some_and(|since| since.elapsed() > HELD_TIME_MAX)
    }
}

impl Session {
    async fn run(
        &mut self,
        mut requests: Streaming<WatchRequest>,
        sender: &mpsc::Sender<Result<Bytes, Status>>,
    ) -> Result<(), Status> {
        let mut is_open = true;
        let mut retry = tokio::time::interval(PROGRESS_RETRY);
        retry.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                request = requests.message(), if is_open => match request? {
                    Some(request) => self.handle(request).await?,
                    None => is_open = false,
                },
                Some((group, item)) = self.watches.next() => self.pass_on(group, item)?,
                _ = retry.tick(), if self.progress.is_some() => {
                    self.flush_held_responses_if(Progress::is_over_limit);
                    self.retry_progress();
                }
                () = sender.closed() => return Ok(()),
            }
            while self.outgoing.size_bytes < CHUNK_BYTES
                && let Some(Some((group, item))) = self.watches.next().now_or_never()
            {
                self.pass_on(group, item)?;
            }
            for part in self.outgoing.take() {
                if sender.send(Ok(part)).await.is_err() {
                    return Ok(());
                }
            }
        }
    }

    async fn handle(&mut self, request: WatchRequest) -> Result<(), Status> {
        match request.request_union {
            Some(RequestUnion::CreateRequest(request)) => {
                let (id, created) = match self.create(request).await {
                    Ok(created) => created,
                    Err(status) if status.code() == Code::Cancelled => {
                        (-1, self.hub.canceled(true, status.message()))
                    }
                    Err(status) => return Err(status),
                };
                // The `canceled` of an earlier watch with this id must come first.
                self.flush_held_responses_if(|progress| {
                    progress.held.iter().any(|held| held.watch_id == id)
                });
                self.outgoing.push(id, &created);
            }
            Some(RequestUnion::CancelRequest(WatchCancelRequest { watch_id })) => {
                if !self.remove_id(watch_id) {
                    return Ok(());
                }
                let canceled = self.hub.canceled(false, "");
                self.send(watch_id, i64::MAX, &canceled);
                self.answer_progress();
            }
            Some(RequestUnion::ProgressRequest(_)) => match &mut self.progress {
                Some(progress) => progress.is_repeated = true,
                None if self.groups.is_empty() => {}
                None => {
                    self.progress = Some(Progress::default());
                    self.ask_for_progress();
                }
            },
            None => {}
        }
        Ok(())
    }

    fn ask_for_progress(&self) {
        for group in self.groups.values() {
            group.progress.notify_one();
        }
    }

    /// Repeats the progress request for the groups that have not answered, unless answers are still
    /// arriving. With many groups, requests would otherwise pile up faster than the member answers
    /// them.
    fn retry_progress(&mut self) {
        let Some(Progress { reached, answers_at_retry, .. }) = &mut self.progress else { return };
        let previous_answers = answers_at_retry.replace(reached.len());
        if previous_answers != Some(reached.len()) {
            return;
        }
        for (number, group) in &self.groups {
            if !reached.contains_key(number) {
                group.progress.notify_one();
            }
        }
    }

    /// Sends a response, or holds it back while a progress request is unanswered.
    fn send(&mut self, id: i64, revision: i64, response: &Bytes) {
        match &mut self.progress {
            Some(progress) => {
                progress.held_since.get_or_insert_with(Instant::now);
                progress.held_bytes += response.len();
                progress.held.push(HeldResponse {
                    watch_id: id,
                    revision,
                    response: response.clone(),
                });
            }
            None => {
                self.sent = self.sent.max(if revision == i64::MAX { 0 } else { revision });
                self.outgoing.push(id, response);
            }
        }
    }

    /// Begins a watch. Returns its id and the `created` response: clients expect `created`
    /// responses in the order of their requests. An error with the code `Cancelled` refuses only
    /// this watch. Other errors end the stream.
    async fn create(&mut self, mut request: WatchCreateRequest) -> Result<(i64, Bytes), Status> {
        if request.start_revision < 0 {
            return Err(Status::cancelled(Error::Compacted.to_string()));
        }
        let id = match request.watch_id {
            0 => {
                while self.group_of_id.contains_key(&self.next_id) {
                    self.next_id += 1;
                }
                self.next_id += 1;
                self.next_id - 1
            }
            id if self.group_of_id.contains_key(&id) => {
                return Err(Status::cancelled(
                    "mvcc: duplicate watch ID provided on the WatchStream",
                ));
            }
            id => id,
        };
        self.hub.namespace.add_to_watch(&mut request);
        let next = request.start_revision;
        let request =
            WatchCreateRequest { start_revision: 0, watch_id: 0, fragment: false, ..request };
        let key = (self.caller.clone(), Bytes::from(request.encode_to_vec()));
        let mut feed = Feed::new(Arc::clone(&self.hub), key.clone(), request.clone(), next);
        let progress = Arc::clone(&feed.progress);
        let position = Arc::clone(&feed.position);
        let first = if next == 0 {
            // The position of an idle shared watch may be compacted by now.
            let start = self.hub.check_permission(&key, &request).await? + 1;
            if let Some(first) = self.join_group(&key, id, start) {
                return Ok((id, self.hub.created(first, self.created_revision)));
            }
            feed.begin(start).await?
        } else {
            self.resume(&mut feed, &key, &request, next).await?
        };
        let items = stream::unfold(feed, Feed::next);
        if self.progress.is_some() {
            progress.notify_one();
        }
        let number = self.next_group;
        self.next_group += 1;
        let (items, watch) = abortable(items);
        let group = Group {
            key,
            ids: vec![id],
            start: next,
            next: position,
            delivered: 0,
            watch,
            progress,
        };
        self.groups.insert(number, group);
        self.add_id(id, number);
        self.watches.push(items.map(move |item| (number, item)).boxed());
        Ok((id, self.hub.created(first, self.created_revision)))
    }

    /// Begins a watch at `start`. Returns the first revision that may have events. For a start in
    /// the past, a dedicated watch tells that revision. The dedicated watch is opened concurrently
    /// if it is already known to be needed.
    async fn resume(
        &mut self,
        feed: &mut Feed,
        key: &Key,
        request: &WatchCreateRequest,
        start: i64,
    ) -> Result<i64, Status> {
        let hub = &*self.hub;
        let may_be_behind = hub.position(key).is_none_or(|position| start < position);
        let is_past = || start <= hub.latest.lock().revision;
        let opening =
            (may_be_behind || is_past()).then(|| DedicatedWatch::open(hub, key, request, start));
        let beginning = async {
            hub.check_permission(key, request).await?;
            feed.begin(start).await
        };
        let (first, dedicated) = tokio::join!(beginning, OptionFuture::from(opening));
        let first = first?;
        let dedicated = match dedicated {
            None if is_past() => DedicatedWatch::open(hub, key, request, start).await,
            opened => opened.flatten(),
        };
        Ok(dedicated.map_or(first, |watch| feed.continue_with(watch)))
    }

    /// Adds a watch that begins now to an equal group that has received all events so far. Returns
    /// the first revision of the watch.
    fn join_group(&mut self, key: &Key, id: i64, start: i64) -> Option<i64> {
        let current = self.hub.position(key)?.max(start);
        let is_current =
            |group: &&mut Group| group.key == *key && group.next.load(Ordering::Relaxed) == current;
        // Only the newest group is checked: clients usually create equal watches in a row.
        let number = self.next_group.checked_sub(1)?;
        let group = self.groups.get_mut(&number).filter(is_current)?;
        group.ids.push(id);
        self.add_id(id, number);
        Some(current)
    }

    /// Removes a watch. Returns whether the client had it.
    fn remove_id(&mut self, id: i64) -> bool {
        let Some(number) = self.group_of_id.remove(&id) else { return self.ended_ids.remove(&id) };
        self.hub.metrics.merged_watchers.dec();
        if let Some(group) = self.groups.get_mut(&number) {
            group.ids.retain(|other| *other != id);
            if group.ids.is_empty() {
                group.watch.abort();
                self.groups.remove(&number);
            }
        }
        true
    }

    fn add_id(&mut self, id: i64, group: u64) {
        self.ended_ids.remove(&id);
        self.group_of_id.insert(id, group);
        self.hub.metrics.merged_watchers.inc();
    }

    /// Sends an item of a group's feed to the client.
    fn pass_on(&mut self, number: u64, item: Item) -> Result<(), Status> {
        match item {
            Item::Response(response, revision) => {
                let watchers = self.groups.get(&number).map_or(0, |group| group.ids.len());
                self.hub.metrics.merged_events.inc_by(watchers.saturating_sub(1) as u64);
                self.send_to_group(number, revision, &response);
            }
            Item::End(response) => {
                self.send_to_group(number, i64::MAX, &response);
                if let Some(group) = self.groups.remove(&number) {
                    for id in group.ids {
                        self.group_of_id.remove(&id);
                        self.ended_ids.insert(id);
                        self.hub.metrics.merged_watchers.dec();
                    }
                }
            }
            Item::Failed(status) => return Err(status),
            Item::Progress(revision) => self.record_progress(number, revision),
            Item::Notification(response, revision) => {
                self.send_to_group(number, revision, &response);
                self.record_progress(number, revision);
            }
        }
        self.answer_progress();
        self.flush_held_responses_if(Progress::is_over_limit);
        Ok(())
    }

    /// Sends the held responses, for example if they take too much memory or time. The progress
    /// request then needs a later revision for its answer.
    fn flush_held_responses_if(&mut self, condition: impl FnOnce(&Progress) -> bool) {
        if let Some(full) = self.progress.take_if(|progress| condition(progress)) {
            for held in &full.held {
                self.send(held.watch_id, held.revision, &held.response);
            }
            self.progress = Some(Progress { is_repeated: full.is_repeated, ..Progress::default() });
        }
    }

    fn send_to_group(&mut self, number: u64, revision: i64, response: &Bytes) {
        let Some(group) = self.groups.get_mut(&number) else { return };
        group.delivered = group.delivered.max(revision);
        let ids = std::mem::take(&mut group.ids);
        for id in &ids {
            self.send(*id, revision, response);
        }
        if let Some(group) = self.groups.get_mut(&number) {
            group.ids = ids;
        }
    }

    fn record_progress(&mut self, number: u64, revision: i64) {
        if let Some(group) = self.groups.get_mut(&number) {
            group.delivered = group.delivered.max(revision);
        }
        if let Some(progress) = &mut self.progress {
            progress.reached.insert(number, revision);
        }
    }

    /// Answers the client's progress request once all groups have answered.
    fn answer_progress(&mut self) {
        let Some(progress) = &mut self.progress else { return };
        if progress.reached.len() < self.groups.len()
            || self.groups.keys().any(|number| !progress.reached.contains_key(number))
        {
            return;
        }
        let reached = std::mem::take(&mut progress.reached);
        let revision = reached.into_values().min().unwrap_or(self.sent);
        // Watches that have ended do not count: they may be from before a restore.
        let delivered = self.groups.values().map(|group| group.delivered).max();
        self.sent = self.sent.min(delivered.unwrap_or(0));
        if revision < self.sent {
            self.ask_for_progress();
            return;
        }
        let Progress { held, is_repeated, .. } = self.progress.take().unwrap_or_default();
        let mut after = Vec::new();
        for held in held {
            if held.revision <= revision {
                self.send(held.watch_id, held.revision, &held.response);
                continue;
            }
            let (earlier, later) = split(held.response, revision);
            if let Some(earlier) = earlier {
                self.send(held.watch_id, revision, &earlier);
            }
            after.push(HeldResponse { response: later, ..held });
        }
        // As a member does, drop the request while a watch starts in the future.
        if self.groups.values().all(|group| group.start <= revision + 1) {
            let header = Some(ResponseHeader { revision, ..*self.hub.latest.lock() });
            let answer = WatchResponse { header, ..WatchResponse::default() };
            self.send(-1, revision, &answer.encode_to_vec().into());
        }
        for held in &after {
            self.send(held.watch_id, held.revision, &held.response);
        }
        if is_repeated {
            self.progress = Some(Progress::default());
            self.ask_for_progress();
        }
    }
}

/// Separates the events up to a revision from later ones, if there are both.
fn split(encoded: Bytes, revision: i64) -> (Option<Bytes>, Bytes) {
    let mut later = WatchResponse::decode(encoded.clone()).expect("the proxy encoded it");
    let count = later.events.partition_point(|event| event_revision(event) <= revision);
    if count == 0 {
        return (None, encoded);
    }
    let events = later.events.drain(..count).collect();
    let header = later.header.map(|header| ResponseHeader { revision, ..header });
    let earlier = WatchResponse { header, events, ..later.clone() };
    (Some(earlier.encode_to_vec().into()), later.encode_to_vec().into())
}

#[cfg(test)]
mod tests {
    use castd_proto::mvccpb::{Event, KeyValue};

    use super::*;

    fn encoded_response(revisions: &[i64]) -> Bytes {
        let event = |&mod_revision| {
            let kv = Some(KeyValue { mod_revision, ..KeyValue::default() });
            Event { kv, ..Event::default() }
        };
        let events = revisions.iter().map(event).collect();
        WatchResponse { watch_id: 7, events, ..WatchResponse::default() }.encode_to_vec().into()
    }

    #[test]
    fn responses_are_split_between_revisions() {
        let all = encoded_response(&[2, 3, 3, 4]);
        assert_eq!(
            split(all.clone(), 3),
            (Some(encoded_response(&[2, 3, 3])), encoded_response(&[4]))
        );
        assert_eq!(split(all.clone(), 1), (None, all));
    }
}
