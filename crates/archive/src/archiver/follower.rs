//! Feeds the recorder with the events of a watch, with marks and with the TTLs of leases.

use std::time::Duration;

use bytes::Bytes;
use castd_proto::etcdserverpb::watch_client::WatchClient;
use castd_proto::etcdserverpb::watch_request::RequestUnion;
use castd_proto::etcdserverpb::{WatchCreateRequest, WatchRequest, WatchResponse};
use castd_proto::mvccpb::KeyValue;
use futures_util::stream::LocalBoxStream;
use futures_util::{StreamExt, stream};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::{Instant, MissedTickBehavior, interval, sleep, timeout, timeout_at};
use tonic::{Code, Status, Streaming};

use super::recorder::{Break, CLOCK_STEP_MAX, Recorder};
use super::{Archiver, RETRY_PAUSE, is_permanent};
use crate::cluster::{probe, watch_request};
use crate::name::Name;
use crate::{Chain, ChainId, Error, KeyRange, Point, Timestamp};

const MARK_INTERVAL: Duration = Duration::from_secs(1);
/// The watch is reopened if the read for a mark takes longer.
const MARK_TIMEOUT: Duration = Duration::from_secs(5);
/// How long a flush waits for the TTLs of its leases. Later answers go into the next segment.
const LEASE_TIMEOUT: Duration = Duration::from_millis(200);
/// How long a stopping archiver waits for TTLs. No later segment can hold them.
const LAST_LEASE_TIMEOUT: Duration = Duration::from_secs(5);
/// How long the watch stays open, unread, while the queue is full.
const QUEUE_TIMEOUT: Duration = Duration::from_secs(2);
/// A lagging watch is reopened after this many marks without a response. The number doubles until events
/// arrive, because a large response takes long on a narrow link.
const SILENT_MARKS_MIN: u32 = 4;
/// After a larger response, all further watches ask for fragments. They are not the default, because etcd needs
/// quadratic time to split many small events.
const RESPONSE_BYTES_MAX: usize = 32 << 20;

type TtlAnswer = Result<(i64, Option<i64>), Status>;

/// Why a watch has ended.
#[derive(Debug, thiserror::Error)]
enum End {
    #[error(transparent)]
    Failed(#[from] Error),
    #[error(transparent)]
    Broken(#[from] Break),
    #[error("the bucket is too slow; the watch pauses")]
    QueueFull,
    #[error("the watch needs other options")]
    Unsuitable,
}

impl From<Status> for End {
    fn from(status: Status) -> Self {
        Self::Failed(status.into())
    }
}

pub(super) struct Follower<'a> {
    archiver: &'a Archiver,
    recorder: Recorder,
    /// Whether the chain has had no watch yet.
    is_new: bool,
    segments: mpsc::Sender<(Name, Bytes)>,
    /// Gets the chain at each mark for which the cluster is known to have that chain's history.
    confirmations: watch::Sender<ChainId>,
    /// The pending `LeaseTimeToLive` requests.
    ttls: Option<LocalBoxStream<'a, TtlAnswer>>,
    wants_fragments: bool,
    /// The last compaction that has canceled a watch of this chain, or 0.
    compact_revision: i64,
    silent_marks_max: u32,
}

impl<'a> Follower<'a> {
    /// Waits for the cluster, and finds the chain to continue.
    pub(super) async fn new(
        archiver: &'a Archiver,
        segments: mpsc::Sender<(Name, Bytes)>,
        confirmations: watch::Sender<ChainId>,
    ) -> Result<Self, Error> {
        let chains = archiver.bucket.chains().await?;
        if let Some(span) = chains.iter().flat_map(Chain::spans).last() {
            archiver.metrics.set_restorable(span.last);
        }
        let (cluster, now) = archiver.wait_for_mark(chains.last().map(|it| it.id.cluster)).await?;
        let resumed = archiver.resume(&chains, now).await?;
        let is_new = resumed.is_none();
        if is_new && !chains.is_empty() {
            archiver.metrics.count_break();
            tracing::warn!("no chain of the archive can be continued");
        }
        let is_ahead = |chain: &&Chain| chain.end.time.since(now.time) > CLOCK_STEP_MAX;
        let clock_break = chains.last().filter(is_ahead).map(|chain| chain.id);
        let recorder = resumed.unwrap_or_else(|| archiver.begin_chain(cluster, now, clock_break));
        Ok(Self {
            archiver,
            recorder,
            is_new,
            segments,
            confirmations,
            ttls: None,
            wants_fragments: false,
            compact_revision: 0,
            silent_marks_max: SILENT_MARKS_MIN,
        })
    }

    /// Returns only a permanent error.
    pub(super) async fn run(&mut self) -> Error {
        loop {
            let Err(end) = self.follow().await;
            // A request that is no longer polled could hold up the next login.
            self.ttls = None;
            if let Err(error) = self.recover(end).await {
                return error;
            }
        }
    }

    /// Queues the last segment, and closes the queue.
    pub(super) async fn finish(mut self) {
        self.flush(LAST_LEASE_TIMEOUT).await;
        let leases = self.recorder.unanswered_leases().len();
        if leases > 0 {
            tracing::warn!(leases, "stopping before the TTLs of some leases are archived");
        }
        let chain = self.recorder.chain();
        if self.archiver.restorable.get() != Some(chain) {
            tracing::warn!(%chain, "stopping before the chain is known to have a base");
        }
    }

    async fn recover(&mut self, end: End) -> Result<(), Error> {
        let archiver = self.archiver;
        let chain = self.recorder.chain();
        match end {
            End::Failed(error) if is_permanent(&error) => return Err(error),
            End::Failed(error) => {
                archiver.report("watch", &error);
                tokio::join!(self.queue_segment(), sleep(RETRY_PAUSE));
            }
            End::Unsuitable => {}
            End::QueueFull => {
                tracing::warn!("{end}");
                self.queue_segment().await;
            }
            End::Broken(reason) => {
                archiver.metrics.count_break();
                tracing::warn!(%chain, revision = self.recorder.revision(), %reason, "the chain ends");
                tokio::join!(self.queue_segment(), sleep(RETRY_PAUSE));
                let (cluster, now) = archiver.wait_for_mark(Some(chain.cluster)).await?;
                let clock_break = (reason == Break::Clock).then_some(chain);
                self.recorder = archiver.begin_chain(cluster, now, clock_break);
                self.is_new = true;
                self.compact_revision = 0;
            }
        }
        Ok(())
    }

    /// Runs one watch.
    async fn follow(&mut self) -> Result<!, End> {
        let archiver = self.archiver;
        let cluster = Some(self.recorder.chain().cluster);
        if !std::mem::take(&mut self.is_new) {
            self.recorder.reconnect(archiver.mark(cluster).await?.1)?;
        }
        // Dropping the responses ends the call only if its requests have ended too.
        let (_open, closed) = oneshot::channel();
        let mut responses = archiver.cluster.in_time(self.open_watch(closed)).await?;
        let marks = stream::unfold(Duration::ZERO, |pause| async move {
            sleep(pause).await;
            Some((archiver.mark(cluster).await, MARK_INTERVAL))
        });
        let mut marks = std::pin::pin!(marks);
        let mut flushes = interval(archiver.schedule.flush_interval);
        flushes.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut incomplete = Vec::new();
        let mut silent_marks = 0;
        loop {
            let is_asking = self.ask_for_leases();
            tokio::select! {
                answer = next_ttl(&mut self.ttls), if is_asking => self.receive_ttl(answer)?,
                response = responses.message() => {
                    silent_marks = 0;
                    self.receive(response, &mut incomplete).await?;
                }
                Some(mark) = marks.next() => {
                    silent_marks = if self.recorder.is_behind() { silent_marks + 1 } else { 0 };
                    if silent_marks >= self.silent_marks_max {
                        return Err(self.explain_silence().await);
                    }
                    self.receive_mark(mark?.1)?;
                }
                _ = flushes.tick() => {
                    // While the bucket is behind, only full segments take a place in the queue.
                    if self.segments.capacity() == self.segments.max_capacity() {
                        self.flush(LEASE_TIMEOUT).await;
                    }
                }
            }
        }
    }

    /// The client's own watcher would reconnect without comparing the histories.
    async fn open_watch(
        &self,
        closed: oneshot::Receiver<()>,
    ) -> Result<Streaming<WatchResponse>, Status> {
        let client = &self.archiver.cluster.client;
        let fragment = self.wants_fragments;
        let create = WatchCreateRequest {
            fragment,
            ..watch_request(&KeyRange::all(), self.recorder.watch_start(self.compact_revision))
        };
        let request = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
        let requests = client
            .authenticated(stream::iter([request]).chain(stream::pending().take_until(closed)))
            .await?;
        let limit_bytes = if fragment { usize::MAX } else { RESPONSE_BYTES_MAX };
        Ok(WatchClient::new(client.member_channel().await?)
            .max_decoding_message_size(limit_bytes)
            .watch(requests)
            .await?
            .into_inner())
    }

    /// `incomplete` has the changes of a revision that the next fragment may continue.
    async fn receive(
        &mut self,
        response: Result<Option<WatchResponse>, Status>,
        incomplete: &mut Vec<KeyValue>,
    ) -> Result<(), End> {
        let is_too_large =
            |status: &Status| matches!(status.code(), Code::OutOfRange | Code::ResourceExhausted);
        if !self.wants_fragments && response.as_ref().is_err_and(is_too_large) {
            self.wants_fragments = true;
            return Err(End::Unsuitable);
        }
        let response = response?.ok_or_else(|| Status::unavailable("the watch has ended"))?;
        if (self.compact_revision + 1..=self.recorder.revision())
            .contains(&response.compact_revision)
        {
            self.compact_revision = response.compact_revision;
            return Err(End::Unsuitable);
        }
        if response.compact_revision > 0 {
            return Err(Break::Compacted.into());
        }
        if response.canceled {
            return Err(Status::aborted(response.cancel_reason).into());
        }
        for change in response.events.into_iter().filter_map(|event| event.kv) {
            if incomplete.last().is_some_and(|last| last.mod_revision != change.mod_revision) {
                self.record(std::mem::take(incomplete)).await?;
            }
            incomplete.push(change);
        }
        if !response.fragment && !incomplete.is_empty() {
            self.record(std::mem::take(incomplete)).await?;
        }
        Ok(())
    }

    async fn record(&mut self, changes: Vec<KeyValue>) -> Result<(), End> {
        if changes[0].mod_revision > self.recorder.revision() {
            self.silent_marks_max = SILENT_MARKS_MIN;
        }
        self.recorder.push_revision(&changes)?;
        if self.recorder.is_full() {
            timeout(QUEUE_TIMEOUT, self.queue_segment()).await.map_err(|_| End::QueueFull)?;
        }
        Ok(())
    }

    fn receive_mark(&mut self, mark: Point) -> Result<(), Break> {
        self.recorder.push_mark(mark)?;
        if self.recorder.is_confirmed() {
            self.confirmations.send_replace(self.recorder.chain());
        }
        Ok(())
    }

    async fn explain_silence(&mut self) -> End {
        let is_repeated = self.silent_marks_max > SILENT_MARKS_MIN;
        self.silent_marks_max = self.silent_marks_max.saturating_mul(2);
        // Older releases of etcd drop the deletions of the compacted revision without a word.
        let awaited = self.recorder.revision() + i64::from(self.recorder.is_confirmed());
        match self.archiver.cluster.oldest_revision(&KeyRange::all()).await {
            Ok(oldest) if is_repeated && oldest >= awaited => Break::Compacted.into(),
            _ => Status::unavailable("the watch is behind and gets no events").into(),
        }
    }

    /// Requests the missing TTLs, unless earlier requests are pending. Returns whether any request is pending.
    fn ask_for_leases(&mut self) -> bool {
        if self.ttls.is_none() {
            let archiver = self.archiver;
            let ids = self.recorder.unanswered_leases();
            self.ttls = (!ids.is_empty()).then(|| archiver.cluster.lease_ttls(ids).boxed_local());
        }
        self.ttls.is_some()
    }

    fn receive_ttl(&mut self, answer: Option<TtlAnswer>) -> Result<(), Status> {
        match answer.transpose()? {
            Some((id, ttl_s)) => self.recorder.set_lease(id, ttl_s),
            None => self.ttls = None,
        }
        Ok(())
    }

    async fn flush(&mut self, lease_timeout: Duration) {
        let deadline = Instant::now() + lease_timeout;
        while self.ask_for_leases()
            && let Ok(answer) = timeout_at(deadline, next_ttl(&mut self.ttls)).await
            && self.receive_ttl(answer).is_ok()
        {}
        self.queue_segment().await;
    }

    /// Loses nothing if it is cancelled.
    async fn queue_segment(&mut self) {
        let place = self.segments.reserve().await.expect("the uploads end after the follower");
        if let Some(segment) = self.recorder.take_segment() {
            place.send(segment);
        }
    }
}

async fn next_ttl(ttls: &mut Option<LocalBoxStream<'_, TtlAnswer>>) -> Option<TtlAnswer> {
    ttls.as_mut()?.next().await
}

impl Archiver {
    /// Reads the cluster's id and revision. The time is taken last, so the revision has no later change.
    pub(super) async fn mark(&self, cluster: Option<u64>) -> Result<(u64, Point), Error> {
        let response =
            timeout(MARK_TIMEOUT, self.cluster.client.call(probe(&KeyRange::all()))).await;
        let header = response
            .map_err(|_| Status::deadline_exceeded("the member does not answer"))??
            .header
            .unwrap_or_default();
        match cluster.filter(|id| *id != header.cluster_id) {
            Some(archived) => Err(Error::OtherCluster { archived, found: header.cluster_id }),
            None => {
                Ok((header.cluster_id, Point { revision: header.revision, time: Timestamp::now() }))
            }
        }
    }

    async fn wait_for_mark(&self, cluster: Option<u64>) -> Result<(u64, Point), Error> {
        loop {
            match self.mark(cluster).await {
                Err(error) if !is_permanent(&error) => self.report("watch", &error),
                result => return result,
            }
            sleep(RETRY_PAUSE).await;
        }
    }

    /// The end of the newest chain that the cluster may continue. Also checks the key.
    async fn resume(&self, chains: &[Chain], now: Point) -> Result<Option<Recorder>, Error> {
        for chain in chains.iter().rev() {
            let Some(head) = chain.head().or(chain.bases.last().copied()) else { continue };
            let may_continue = chain.head().is_some()
                && chain.end.revision <= now.revision
                && chain.end.time.since(now.time) <= CLOCK_STEP_MAX;
            match self.bucket.check(head).await {
                Ok(trailer) if may_continue => {
                    tracing::info!(chain = %chain.id, revision = head.name.to.revision, "continuing a chain");
                    self.followed.set(chain.id);
                    let name = Name { writer: self.writer, ..head.name };
                    return Ok(Some(Recorder::after(name, &trailer, self.bucket.key.clone())));
                }
                Ok(_) => {}
                Err(error @ Error::Damaged { .. }) => {
                    tracing::warn!(%error, "cannot continue a chain")
                }
                Err(error) => return Err(error),
            }
        }
        Ok(None)
    }

    /// `clock_break` is the previous chain, if it has ended because the clock went back.
    fn begin_chain(&self, cluster: u64, now: Point, clock_break: Option<ChainId>) -> Recorder {
        let unrelated = ChainId { cluster, random: rand::random() };
        let chain = clock_break.map_or(unrelated, ChainId::after_clock_break);
        self.begun.set(Some((chain, Instant::now())));
        tracing::info!(%chain, revision = now.revision, "beginning a chain");
        self.followed.set(chain);
        Recorder::begin(chain, now, self.writer, self.bucket.key.clone())
    }
}
