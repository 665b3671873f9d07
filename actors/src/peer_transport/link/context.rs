//! The state that a link shares with its lanes. Also defines [`LossReporter`], which tells raft
//! about lost messages, and [`PendingQuestion`], a request that waits for the peer's answer.

use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;
use std::time::{Duration, Instant};

use castd_proto::castdpb::{Answer, Question};
use castd_storage::auth::Secret;
use castd_storage::mvcc::View;
use castd_storage::{Error, MemberId, Term};
use tokio::sync::{mpsc, oneshot, watch};
use tonic::service::Routes;

use crate::framework::{Mailbox, Published, timer_now};
use crate::messages::peer_transport::PeerStatus;
use crate::messages::raft_node::RaftInbound;
use crate::peer_transport::ask::AskError;
use crate::peer_transport::messages::{LinkMessage, Notice};
use crate::peer_transport::metrics::{LinkMetrics, PeerMetrics};
use crate::peer_transport::settings::PeerSettings;
use crate::peer_transport::wire::CallMetadata;

/// Maximum number of questions (requests to the peer) in flight on a link. The limit exceeds the
/// number of lease keep-alive batches that a follower can forward within one request timeout. So
/// even slow batches cannot use up the limit and delay other questions.
pub(crate) const CALLS_MAX: usize = 768;

/// The settings, mailboxes and metrics that all lanes of one link share.
#[derive(Clone)]
pub(crate) struct LinkContext {
    pub(crate) peer: MemberId,
    /// Tells this link apart from earlier links to the same member.
    pub(crate) link_id: u64,
    /// The URLs to connect to.
    pub(crate) dial_urls: Published<Vec<String>>,
    /// Sending on this channel makes the lanes read `dial_urls` again, and retry without waiting
    /// for their backoff delay.
    pub(crate) retries: watch::Sender<()>,
    pub(crate) settings: Arc<PeerSettings>,
    pub(crate) call_metadata: CallMetadata,
    /// The peer URLs that this member announces in its requests.
    pub(crate) own_urls: Vec<String>,
    pub(crate) metrics: LinkMetrics,
    /// The metrics of all peers, for counting received messages. The link must count them because,
    /// in etcd's protocol, messages arrive on connections that the link opens.
    pub(crate) all_metrics: PeerMetrics,
    pub(crate) raft: Mailbox<RaftInbound>,
    pub(crate) view: Published<View>,
    pub(crate) status: Published<PeerStatus>,
    pub(crate) loss_reporter: LossReporter,
    pub(crate) transport: Mailbox<LinkMessage>,
    /// The latest term in which this member was the leader or followed a leader.
    pub(crate) term: Published<Term>,
    /// Number of times that the urgent lane has received nothing for too long; used only with
    /// etcd's protocol. The bulk lane checks this count when it receives nothing either. If the
    /// count has risen, the whole network path is down, so the bulk lane does not report itself as
    /// stuck.
    pub(crate) outages: Arc<AtomicU64>,
    /// The gRPC service that this member serves on callbacks: connections that it opens because the
    /// peer cannot dial this member.
    pub(crate) grpc_routes: Option<Routes>,
}

impl LinkContext {
    /// Sends an event of this link to PeerTransport.
    pub(crate) async fn notify(&self, notice: Notice) {
        // Fails only if PeerTransport has stopped, and the link will stop too.
        let _ = self.transport.send(LinkMessage::Notice(notice)).await;
    }
}

/// Reports to raft that messages to a member are lost, at most once per tick.
#[derive(Clone, Debug)]
pub(crate) struct LossReporter {
    peer: MemberId,
    raft: Mailbox<RaftInbound>,
    tick: Duration,
    start: Instant,
    /// The earliest time for the next report, in nanoseconds since `start`.
    next_report_ns: Arc<AtomicU64>,
}

impl LossReporter {
    pub(crate) fn new(peer: MemberId, raft: Mailbox<RaftInbound>, tick: Duration) -> Self {
        Self { peer, raft, tick, start: timer_now(), next_report_ns: Arc::new(AtomicU64::new(0)) }
    }

    /// Reports a lost message, unless a loss was reported within the last tick.
    pub(crate) fn report(&self) {
        let as_nanos = |time: Duration| u64::try_from(time.as_nanos()).unwrap_or(u64::MAX);
        let elapsed = timer_now() - self.start;
        if as_nanos(elapsed) < self.next_report_ns.load(Relaxed) {
            return;
        }
        // If raft's mailbox is full, `next_report_ns` stays unchanged, so the next loss is
        // reported.
        if self.raft.try_send(RaftInbound::Unreachable(self.peer)).is_ok() {
            self.next_report_ns.store(as_nanos(elapsed + self.tick), Relaxed);
        }
    }
}

/// A request to the peer that has not been answered yet. The caller always gets a reply: if this
/// value is dropped without an answer, the reply is [`Error::Timeout`].
#[derive(Debug)]
pub(crate) struct PendingQuestion {
    pub(crate) question: Question,
    pub(crate) token: Option<Secret>,
    reply: Option<oneshot::Sender<Result<Answer, Error>>>,
}

impl PendingQuestion {
    pub(crate) fn new(
        question: Question,
        token: Option<Secret>,
        reply: oneshot::Sender<Result<Answer, Error>>,
    ) -> Self {
        Self { question, token, reply: Some(reply) }
    }

    /// Passes the peer's answer, or the error, to the caller that made the request.
    pub(crate) fn answer(mut self, result: Result<Answer, AskError>) {
        if let Some(reply) = self.reply.take() {
            // Fails if the caller has stopped waiting.
            let _ = reply.send(result.map_err(AskError::into_error));
        }
    }

    /// Tells the caller that its request was never sent to the peer.
    pub(crate) fn refuse(self) {
        self.answer(Err(AskError::NotSent));
    }
}

impl Drop for PendingQuestion {
    /// Fails the request if it is still unanswered.
    fn drop(&mut self) {
        if let Some(reply) = self.reply.take() {
            let _ = reply.send(Err(AskError::Interrupted.into_error()));
        }
    }
}

/// Waits for the next request that must be sent to the peer. Waits forever if the queue is closed,
/// or if `questions` is `None`, as it is for the bulk lane.
pub(crate) async fn next_question(
    questions: Option<&mut mpsc::Receiver<PendingQuestion>>,
) -> PendingQuestion {
    if let Some(questions) = questions
        && let Some(question) = questions.recv().await
    {
        return question;
    }
    std::future::pending().await
}
