//! What a link and its lanes share.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};

use castd_proto::castdpb::{Answer, Question};
use tokio::sync::{mpsc, oneshot, watch};
use tonic::service::Routes;

use crate::auth::Secret;
use crate::framework::{Error, Mailbox, Published, timer_now};
use crate::mvcc::View;
use crate::peer_transport::messages::{Notice, PeerMessage, PeerStatus};
use crate::peer_transport::metrics::{LinkMetrics, PeerMetrics};
use crate::peer_transport::settings::PeerSettings;
use crate::peer_transport::snapshot::pace::SnapshotPace;
use crate::peer_transport::wire::CallMetadata;
use crate::raft_node::RaftInbound;

/// Maximum number of questions in flight. It exceeds the batches of keep-alives that a follower
/// forwards within one request timeout, so that slow batches delay no other question.
pub(crate) const CALLS_MAX: usize = 768;

/// What the lanes of a link share.
#[derive(Clone)]
pub(crate) struct LinkContext {
    pub(crate) peer: u64,
    /// Distinguishes this link from earlier ones to the same member.
    pub(crate) link_id: u64,
    /// The URLs to connect to.
    pub(crate) dial_urls: Published<Vec<String>>,
    /// The link tells its lanes here to read the URLs, and to end the delay before their next attempt.
    pub(crate) retries: watch::Sender<()>,
    pub(crate) settings: Arc<PeerSettings>,
    pub(crate) call_metadata: CallMetadata,
    /// This member's peer URLs, as it tells them to peers.
    pub(crate) own_urls: Vec<String>,
    pub(crate) metrics: LinkMetrics,
    /// For the messages of etcd, which arrive on connections that the link opens.
    pub(crate) all_metrics: PeerMetrics,
    pub(crate) raft: Mailbox<RaftInbound>,
    pub(crate) view: Published<View>,
    pub(crate) status: Published<PeerStatus>,
    pub(crate) loss_reporter: LossReporter,
    /// Shared by the snapshots to all members.
    pub(crate) snapshot_rate: SnapshotPace,
    pub(crate) transport: Mailbox<PeerMessage>,
    /// The term of the last leader that this member has followed or been.
    pub(crate) term: Published<u64>,
    /// Counts the gaps in the urgent lane's stream of etcd's protocol. A bulk lane that was silent during such a
    /// gap is not stuck.
    pub(crate) outages: Arc<AtomicU64>,
    /// Serves the peer's calls on callbacks.
    pub(crate) grpc_routes: Option<Routes>,
}

impl LinkContext {
    pub(crate) async fn notify(&self, notice: Notice) {
        // Fails only if PeerTransport has stopped, and the link will stop too.
        let _ = self.transport.send(PeerMessage::Notice(notice)).await;
    }
}

/// Reports to raft that messages to a member are lost, at most once per tick.
#[derive(Clone, Debug)]
pub(crate) struct LossReporter {
    peer: u64,
    raft: Mailbox<RaftInbound>,
    tick: Duration,
    start: Instant,
    /// Time of the next possible report, in nanoseconds from `start`.
    next_ns: Arc<AtomicU64>,
}

impl LossReporter {
    pub(crate) fn new(peer: u64, raft: Mailbox<RaftInbound>, tick: Duration) -> Self {
        Self { peer, raft, tick, start: timer_now(), next_ns: Arc::new(AtomicU64::new(0)) }
    }

    /// To be called when a message was lost.
    pub(crate) fn report(&self) {
        let ns = |time: Duration| u64::try_from(time.as_nanos()).unwrap_or(u64::MAX);
        let now = timer_now() - self.start;
        if ns(now) < self.next_ns.load(Relaxed) {
            return;
        }
        // If raft's mailbox is full, the next loss is reported.
        if self.raft.try_send(RaftInbound::Unreachable(self.peer)).is_ok() {
            self.next_ns.store(ns(now + self.tick), Relaxed);
        }
    }
}

/// A question that waits for its answer. It is always answered: with [`Error::Timeout`] when it
/// is dropped.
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

    pub(crate) fn answer(mut self, result: Result<Answer, Error>) {
        if let Some(reply) = self.reply.take() {
            // The receiver may be gone.
            let _ = reply.send(result);
        }
    }

    /// Answers a question that was not sent.
    pub(crate) fn refuse(self) {
        self.answer(Err(Error::NoLeader));
    }
}

impl Drop for PendingQuestion {
    fn drop(&mut self) {
        if let Some(reply) = self.reply.take() {
            let _ = reply.send(Err(Error::Timeout));
        }
    }
}

/// Waits for the next question: forever on the bulk lane, and when the link is being dropped.
pub(super) async fn next_question(
    questions: Option<&mut mpsc::Receiver<PendingQuestion>>,
) -> PendingQuestion {
    if let Some(questions) = questions
        && let Some(question) = questions.recv().await
    {
        return question;
    }
    std::future::pending().await
}
