//! Serves one client's watch stream. Assigns watch ids, answers progress requests, and encodes the
//! responses.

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
use futures_util::FutureExt;
use futures_util::future::OptionFuture;
use futures_util::stream::{self, AbortHandle, BoxStream, SelectAll, StreamExt, abortable};
use prost::Message;

use tokio::sync::Notify;
use tokio::time::MissedTickBehavior;
use tonic::body::Body;
use tonic::{Code, Status, Streaming};

use super::dedicated::DedicatedWatch;
use super::feed::{Feed, Item};
use super::hub::WatchHub;
use super::outgoing::Outgoing;
use super::upstream::{Kind, SharedResponse, Target, decode, event_revision};
use crate::proxy::grpc::budget::Budget;
use crate::proxy::grpc::caller::Caller;
use crate::proxy::grpc::delivery::{self, LargeMessage, SMALL_CHUNK_BYTES, Sender};

/// How often an unanswered progress request to the cluster is repeated. A request is lost when its
/// connection fails, and etcd members also drop some progress requests.
const PROGRESS_RETRY: Duration = Duration::from_millis(200);

/// While a client's progress request is unanswered, its responses are held back; see [`Progress`].
/// They are sent anyway once their total size exceeds this limit.
const HELD_BYTES_MAX: usize = 4 << 20;
/// Maximum time that responses are held back while a progress request is unanswered. The answer may
/// take very long, because a member does not answer until it has reached the revision of every
/// watch.
const HELD_TIME_MAX: Duration = Duration::from_secs(2);

/// The watch id of a response that belongs to no watch, such as the answer to a progress request.
const NO_WATCH_ID: i64 = -1;

/// Spawns a task that serves a client's watch requests, and returns the body with the responses.
pub(in crate::proxy::grpc) fn serve(
    hub: Arc<WatchHub>,
    caller: Caller,
    created_revision: CreatedRevision,
    requests: Streaming<WatchRequest>,
) -> Body {
    let (sender, body) = delivery::body();
    let mut session = Session {
        hub,
        caller,
        created_revision,
        feed_items: SelectAll::new(),
        groups: HashMap::new(),
        group_of_id: HashMap::new(),
        ended_ids: HashSet::new(),
        next_group: 0,
        next_id: 0,
        progress: None,
        sent_revision: 0,
        outgoing: Outgoing::default(),
    };
    tokio::spawn(async move {
        let result = session.run(requests, &sender).await;
        session.hub.metrics.merged_watchers.sub(session.group_of_id.len() as i64);
        drop(session);
        if let Err(status) = result {
            // Sending fails only if the client has disconnected, so the failure is ignored.
            let _ = sender.send(Err(status)).await;
        }
    });
    body
}

/// The state of one client's watch stream.
struct Session {
    hub: Arc<WatchHub>,
    caller: Caller,
    created_revision: CreatedRevision,
    /// The merged output of the [`Feed`]s of all groups. Each item comes with its group number.
    feed_items: SelectAll<BoxStream<'static, (u64, Item)>>,
    /// The groups of identical watches, by group number.
    groups: HashMap<u64, Group>,
    /// The group number of each running watch, by watch id.
    group_of_id: HashMap<i64, u64>,
    /// The ids of the watches that the cluster has ended. If the client cancels such a watch, it
    /// still gets a `canceled` response, which it would not get for an unknown id.
    ended_ids: HashSet<i64>,
    next_group: u64,
    next_id: i64,
    progress: Option<Progress>,
    /// The highest revision whose events have been sent to the client, on any of its watches.
    sent_revision: i64,
    outgoing: Outgoing,
}

/// Watches of one client that have the same options and have received the same events. They share
/// one [`Feed`].
struct Group {
    target: Arc<Target>,
    ids: Vec<i64>,
    /// The start revision in the client's create request; 0 if the request had none.
    start_revision: i64,
    /// The first revision whose events the group's [`Feed`] has not produced yet. It is 0 while the
    /// feed is not subscribed to the shared watch.
    next_revision: Arc<AtomicI64>,
    /// The highest revision that the group's [`Feed`] has reported, in a response with events or in
    /// a progress report.
    delivered: i64,
    /// Stops the group's feed.
    abort_handle: AbortHandle,
    /// Makes the group's feed send a progress request.
    progress: Arc<Notify>,
}

/// The state of a client's progress request that has not been answered yet.
///
/// The request covers all watches of the client, so the answer has to wait until every group has
/// reported its revision. The revision in the answer must not be below that of any event sent
/// earlier. To ensure this, responses are held back until the answer is known.
#[derive(Default)]
struct Progress {
    /// The revision that each [`Group`] has reported so far, by group number.
    reached: HashMap<u64, i64>,
    /// How many groups had answered at the previous tick of the retry timer.
    answers_at_retry: Option<usize>,
    /// Whether the client has sent another progress request while this request was unanswered. The
    /// later request needs its own answer.
    is_repeated: bool,
    /// The responses that are held back until the progress request is answered, oldest first.
    held: Vec<HeldResponse>,
    held_bytes: usize,
    held_since: Option<Instant>,
}

/// A response that is held back until a progress request is answered.
struct HeldResponse {
    watch_id: i64,
    /// The last revision that the response covers.
    revision: i64,
    /// The encoded response, without the watch id.
    response: Bytes,
}

impl Progress {
    /// Whether the held responses take too much memory, or have waited too long.
    fn is_over_limit(&self, budget: &Budget) -> bool {
        let bytes_max = if budget.unsent.has_room() { HELD_BYTES_MAX } else { SMALL_CHUNK_BYTES };
        self.held_bytes > bytes_max
            || self.held_since.is_some_and(|since| since.elapsed() > HELD_TIME_MAX)
    }
}

impl Session {
    /// Handles requests and sends responses, until the client disconnects or an error ends the
    /// stream.
    async fn run(
        &mut self,
        mut requests: Streaming<WatchRequest>,
        sender: &Sender,
    ) -> Result<(), Status> {
        let mut has_more_requests = true;
        let mut retry = tokio::time::interval(PROGRESS_RETRY);
        retry.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                request = requests.message(), if has_more_requests => match request? {
                    // Boxed, so that an idle stream does not keep the memory of this future.
                    Some(request) => Box::pin(self.handle(request)).await?,
                    None => has_more_requests = false,
                },
                Some((group_number, item)) = self.feed_items.next() => self.pass_on(group_number, item)?,
                _ = retry.tick(), if self.progress.is_some() => {
                    self.limit_held_responses();
                    self.retry_progress();
                }
                () = sender.closed() => return Ok(()),
            }
            // Add the responses that are ready now, so that they are sent together.
            while !self.outgoing.is_full(&self.hub.budget)
                && let Some(Some((group_number, item))) = self.feed_items.next().now_or_never()
            {
                self.pass_on(group_number, item)?;
            }
            self.outgoing.flush(sender, &self.hub.budget).await?;
        }
    }

    /// Handles a create, cancel or progress request of the client. An error ends the stream.
    async fn handle(&mut self, request: WatchRequest) -> Result<(), Status> {
        match request.request_union {
            Some(RequestUnion::CreateRequest(request)) => {
                let (id, created) = match self.create(request).await {
                    Ok(created) => created,
                    // Only this watch is refused, so the stream stays open.
                    Err(status) if status.code() == Code::Cancelled => {
                        (NO_WATCH_ID, self.hub.canceled(true, status.message()))
                    }
                    Err(status) => return Err(status),
                };
                self.outgoing.push(&[id], created);
            }
            Some(RequestUnion::CancelRequest(WatchCancelRequest { watch_id })) => {
                if !self.remove_id(watch_id) {
                    return Ok(());
                }
                let canceled = self.hub.canceled(false, "");
                self.send_end(&[watch_id], canceled);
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

    /// Makes the feed of every group send a progress request to the cluster.
    fn ask_for_progress(&self) {
        for group in self.groups.values() {
            group.progress.notify_one();
        }
    }

    /// Repeats the progress request for the groups that have not answered.
    ///
    /// Does nothing if any group has answered since the previous call. Otherwise, with many groups,
    /// the repeated requests would pile up faster than the member can answer them.
    fn retry_progress(&mut self) {
        if self.hub.distrusts_progress() {
            // The request stays unanswered, as at etcd's proxy.
            self.flush_held_responses();
            self.progress = None;
        }
        let Some(Progress { reached, answers_at_retry, .. }) = &mut self.progress else { return };
        let previous_answers = answers_at_retry.replace(reached.len());
        let are_answers_arriving = previous_answers != Some(reached.len());
        if are_answers_arriving {
            return;
        }
        for (group_number, group) in &self.groups {
            if !reached.contains_key(group_number) {
                group.progress.notify_one();
            }
        }
    }

    /// Sends a response for the watches `ids`, or holds it back while a progress request is
    /// unanswered. `revision` is the last revision that the response covers.
    fn send(&mut self, ids: &[i64], revision: i64, response: Bytes) {
        match &mut self.progress {
            Some(progress) => {
                progress.held_since.get_or_insert_with(Instant::now);
                progress.held_bytes += ids.len() * response.len();
                let hold =
                    |&watch_id| HeldResponse { watch_id, revision, response: response.clone() };
                progress.held.extend(ids.iter().map(hold));
            }
            None => {
                self.sent_revision = self.sent_revision.max(revision);
                self.outgoing.push(ids, response);
            }
        }
    }

    /// Sends the held responses of the watches `ids`, and then the response that ends them. That
    /// response is never held back: until it arrives, the client takes any progress as theirs.
    fn send_end(&mut self, ids: &[i64], response: Bytes) {
        if let Some(progress) = &mut self.progress {
            let ended: HashSet<i64> = ids.iter().copied().collect();
            for held in progress.held.extract_if(.., |held| ended.contains(&held.watch_id)) {
                progress.held_bytes -= held.response.len();
                self.outgoing.push(&[held.watch_id], held.response);
            }
        }
        self.outgoing.push(ids, response);
    }

    /// Begins a watch, and returns its id and its `created` response. The caller queues that
    /// response before it handles the next request, because clients expect `created` responses in
    /// the order of their requests.
    ///
    /// # Errors
    /// An error with the code `Cancelled` means that only this watch is refused. Any other error
    /// ends the whole stream.
    async fn create(&mut self, mut request: WatchCreateRequest) -> Result<(i64, Bytes), Status> {
        if request.start_revision < 0 {
            return Err(Status::cancelled(Error::Compacted.to_string()));
        }
        let id = self.assign_id(request.watch_id)?;
        self.hub.namespace.add_to_watch(&mut request);
        let requested_start = request.start_revision;
        // Clear the fields that may differ between the clients of one shared watch.
        let progress_notify = request.progress_notify || self.hub.notifies_all;
        let request = WatchCreateRequest {
            start_revision: 0,
            watch_id: 0,
            fragment: false,
            progress_notify,
            ..request
        };
        let target = Arc::new(Target { caller: self.caller.clone(), request });
        let mut feed = Feed::new(Arc::clone(&self.hub), Arc::clone(&target), requested_start);
        let progress = Arc::clone(&feed.progress);
        let position = Arc::clone(&feed.position);
        let first_revision = if requested_start == 0 {
            // Start after the member's current revision. The position of the shared watch is not
            // good enough: if that watch is idle, its position may be so old that it has been
            // compacted.
            let start = self.hub.check_permission(&target).await? + 1;
            if let Some(first_revision) = self.join_group(&target, id, start) {
                return Ok((id, self.hub.created(first_revision, self.created_revision)));
            }
            feed.begin(start).await?
        } else {
            self.resume(&mut feed, &target, requested_start).await?
        };
        let items = stream::unfold(feed, Feed::next);
        if self.progress.is_some() {
            // The unanswered progress request now needs an answer from the new group too.
            progress.notify_one();
        }
        let group_number = self.next_group;
        self.next_group += 1;
        let (items, abort_handle) = abortable(items);
        let group = Group {
            target,
            ids: vec![id],
            start_revision: requested_start,
            next_revision: position,
            delivered: 0,
            abort_handle,
            progress,
        };
        self.groups.insert(group_number, group);
        self.add_id(id, group_number);
        self.feed_items.push(items.map(move |item| (group_number, item)).boxed());
        Ok((id, self.hub.created(first_revision, self.created_revision)))
    }

    /// Returns the id for a new watch: `requested_id`, or an unused id if the client has passed 0.
    /// Fails if a running watch already has the requested id.
    fn assign_id(&mut self, requested_id: i64) -> Result<i64, Status> {
        if requested_id == 0 {
            while self.group_of_id.contains_key(&self.next_id) {
                self.next_id += 1;
            }
            let unused_id = self.next_id;
            self.next_id += 1;
            return Ok(unused_id);
        }
        if self.group_of_id.contains_key(&requested_id) {
            return Err(Status::cancelled("mvcc: duplicate watch ID provided on the WatchStream"));
        }
        Ok(requested_id)
    }

    /// Begins a watch for which the client has requested the start revision `start`. Returns the
    /// first revision that may have events.
    ///
    /// If `start` is in the past, the result comes from a [`DedicatedWatch`] that is opened at
    /// `start`. If that watch is likely to be needed, it is opened concurrently with the permission
    /// check, which saves a round trip.
    async fn resume(
        &mut self,
        feed: &mut Feed,
        target: &Target,
        start: i64,
    ) -> Result<i64, Status> {
        let hub = &*self.hub;
        let may_be_behind = hub.position(target).is_none_or(|position| start < position);
        let is_past = || start <= hub.latest.lock().revision;
        let opens_early = may_be_behind || is_past();
        let opening = opens_early.then(|| DedicatedWatch::open(hub, target, start));
        let beginning = async {
            hub.check_permission(target).await?;
            feed.begin(start).await
        };
        let (first_revision, dedicated) = tokio::join!(beginning, OptionFuture::from(opening));
        let first_revision = first_revision?;
        let dedicated = match dedicated {
            // No dedicated watch was opened above. But the member's responses have since raised
            // `hub.latest`, which shows that `start` is in the past after all.
            None if is_past() => DedicatedWatch::open(hub, target, start).await,
            opened => opened.flatten(),
        };
        Ok(dedicated.map_or(first_revision, |watch| feed.continue_with(watch)))
    }

    /// Tries to add the watch `id` to an existing group. The client has requested no start
    /// revision, and `start` is the earliest revision at which the watch may begin.
    ///
    /// The group must have the same `target`, and must have received all events so far. Returns the
    /// first revision whose events the watch will receive, or `None` if there is no such group.
    fn join_group(&mut self, target: &Target, id: i64, start: i64) -> Option<i64> {
        let first_revision = self.hub.position(target)?.max(start);
        // Only the newest group is checked: clients usually create equal watches in a row.
        let group_number = self.next_group.checked_sub(1)?;
        let group = self.groups.get_mut(&group_number)?;
        if *group.target != *target || group.next_revision.load(Ordering::Relaxed) != first_revision
        {
            return None;
        }
        group.ids.push(id);
        self.add_id(id, group_number);
        Some(first_revision)
    }

    /// Removes the watch `id`. Returns whether the id was known, either as a running watch or as a
    /// watch that the cluster has ended.
    fn remove_id(&mut self, id: i64) -> bool {
        let Some(group_number) = self.group_of_id.remove(&id) else {
            return self.ended_ids.remove(&id);
        };
        self.hub.metrics.merged_watchers.dec();
        if let Some(group) = self.groups.get_mut(&group_number) {
            group.ids.retain(|other| *other != id);
            if group.ids.is_empty() {
                group.abort_handle.abort();
                self.groups.remove(&group_number);
            }
        }
        true
    }

    /// Registers `id` as a running watch of the given group.
    fn add_id(&mut self, id: i64, group_number: u64) {
        self.ended_ids.remove(&id);
        self.group_of_id.insert(id, group_number);
        self.hub.metrics.merged_watchers.inc();
    }

    /// Handles an item from a group's [`Feed`]: sends its response to all watches of the group, or
    /// records its progress. Fails if the feed has failed.
    fn pass_on(&mut self, group_number: u64, item: Item) -> Result<(), Status> {
        match item {
            Item::Response(response) => self.pass_response(group_number, &response),
            Item::Progress(revision) => self.record_progress(group_number, revision),
            Item::Failed(status) => return Err(status),
        }
        self.answer_progress();
        self.limit_held_responses();
        Ok(())
    }

    fn pass_response(&mut self, group_number: u64, response: &SharedResponse) {
        let revision = response.next_revision - 1;
        match response.kind {
            Kind::Events { .. } => {
                let watchers = self.groups.get(&group_number).map_or(0, |group| group.ids.len());
                // Every watch of the group except the first counts as merged.
                self.hub.metrics.merged_events.inc_by(watchers.saturating_sub(1) as u64);
                self.send_to_group(group_number, revision, response);
            }
            Kind::Progress => {
                self.send_to_group(group_number, revision, response);
                self.record_progress(group_number, revision);
            }
            Kind::End => {
                let Some(group) = self.groups.remove(&group_number) else { return };
                self.send_end(&group.ids, response.encoded.bytes().clone());
                for id in group.ids {
                    self.group_of_id.remove(&id);
                    self.ended_ids.insert(id);
                    self.hub.metrics.merged_watchers.dec();
                }
            }
        }
    }

    fn limit_held_responses(&mut self) {
        if self.progress.as_ref().is_some_and(|progress| progress.is_over_limit(&self.hub.budget)) {
            self.flush_held_responses();
        }
    }

    /// Sends the held responses early, if a progress request is unanswered. The request then starts
    /// over, because its answer must now cover the revisions of the sent responses too.
    fn flush_held_responses(&mut self) {
        if let Some(flushed) = self.progress.take() {
            for held in flushed.held {
                self.send(&[held.watch_id], held.revision, held.response);
            }
            self.progress =
                Some(Progress { is_repeated: flushed.is_repeated, ..Progress::default() });
        }
    }

    /// Sends `response` once for each watch of the group. `revision` is the last revision that the
    /// response covers.
    fn send_to_group(&mut self, group_number: u64, revision: i64, response: &SharedResponse) {
        let Some(group) = self.groups.get_mut(&group_number) else { return };
        group.delivered = group.delivered.max(revision);
        // Take the ids out of the group for a moment, because `send` needs `&mut self`.
        let ids = std::mem::take(&mut group.ids);
        match response.encoded.for_connection(&self.hub.budget) {
            Some(bytes) => self.send(&ids, revision, bytes),
            None => {
                let refetch = Some(response.refetch(&self.hub, &group.target));
                // There is no room to hold this response back.
                self.flush_held_responses();
                self.sent_revision = self.sent_revision.max(revision);
                self.outgoing
                    .push_large(&ids, LargeMessage::new(Arc::clone(&response.encoded), refetch));
            }
        }
        if let Some(group) = self.groups.get_mut(&group_number) {
            group.ids = ids;
        }
    }

    /// Records that the group has received all events up to `revision`.
    fn record_progress(&mut self, group_number: u64, revision: i64) {
        if let Some(group) = self.groups.get_mut(&group_number) {
            group.delivered = group.delivered.max(revision);
        }
        if let Some(progress) = &mut self.progress {
            progress.reached.insert(group_number, revision);
        }
    }

    /// Answers the client's progress request, if all groups have reported their revision. The
    /// answer has the lowest of these revisions. Held events up to that revision are sent before
    /// the answer, and later events after it.
    fn answer_progress(&mut self) {
        let Some(progress) = &mut self.progress else { return };
        let is_report_missing = progress.reached.len() < self.groups.len()
            || self.groups.keys().any(|group_number| !progress.reached.contains_key(group_number));
        if is_report_missing {
            return;
        }
        let reached = std::mem::take(&mut progress.reached);
        let Some(revision) = reached.into_values().min() else {
            // All watches have ended. Like a member, leave the request unanswered.
            self.progress = None;
            return;
        };
        // Lower `sent_revision` to the highest revision of the running watches. An ended watch may
        // have received higher revisions before the cluster was restored from a backup, and the
        // cluster may not have reached those revisions again.
        let delivered = self.groups.values().map(|group| group.delivered).max();
        self.sent_revision = self.sent_revision.min(delivered.unwrap_or(0));
        if revision < self.sent_revision {
            // The client already has events of a later revision, so this answer is outdated.
            self.ask_for_progress();
            return;
        }
        let Progress { held: held_responses, is_repeated, .. } =
            self.progress.take().unwrap_or_default();
        let mut after_answer = Vec::new();
        for held in held_responses {
            if held.revision <= revision {
                self.send(&[held.watch_id], held.revision, held.response);
                continue;
            }
            let (earlier, later) = split(held.response, revision);
            if let Some(earlier) = earlier {
                self.send(&[held.watch_id], revision, earlier);
            }
            after_answer.push(HeldResponse { response: later, ..held });
        }
        // Like a member, leave the request unanswered if the start revision of any watch is still
        // in the future.
        if self.groups.values().all(|group| group.start_revision <= revision + 1) {
            let header = Some(ResponseHeader { revision, ..*self.hub.latest.lock() });
            let answer = WatchResponse { header, ..WatchResponse::default() };
            self.send(&[NO_WATCH_ID], revision, answer.encode_to_vec().into());
        }
        for held in after_answer {
            self.send(&[held.watch_id], held.revision, held.response);
        }
        if is_repeated {
            self.progress = Some(Progress::default());
            self.ask_for_progress();
        }
    }
}

/// Splits an encoded response in two. The first part has the events up to and including `revision`,
/// and is `None` if there are no such events. The second part has the later events.
fn split(encoded: Bytes, revision: i64) -> (Option<Bytes>, Bytes) {
    let mut later = decode(&encoded);
    let earlier_count = later.events.partition_point(|event| event_revision(event) <= revision);
    if earlier_count == 0 {
        return (None, encoded);
    }
    let events = later.events.drain(..earlier_count).collect();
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
