//! What a link and its lanes share.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};

use castd_proto::castdpb::{Answer, Question};
use tokio::sync::{Notify, oneshot};

use super::messages::{Notice, PeerMessage, PeerStatus};
use super::metrics::{LinkMetrics, PeerMetrics};
use super::service::PeerService;
use super::settings::PeerSettings;
use super::snapshot_pace::SnapshotPace;
use super::wire::CallMetadata;
use crate::auth::Secret;
use crate::mvcc::View;
use crate::raft_node::RaftInbound;
use crate::shared::{Error, Mailbox, Published};

/// Maximum number of questions in flight. It exceeds the batches of keep-alives that a follower
/// forwards within one request timeout, so that slow batches delay no other question.
pub(super) const CALLS_MAX: usize = 768;

/// What the lanes of a link share.
#[derive(Clone)]
pub(super) struct LinkContext {
    pub(super) peer: u64,
    /// Distinguishes this link from earlier ones to the same member.
    pub(super) link_id: u64,
    /// The URLs to connect to, tried in turn.
    pub(super) dial_urls: Published<Vec<String>>,
    pub(super) settings: Arc<PeerSettings>,
    pub(super) call_metadata: CallMetadata,
    /// This member's peer URLs, as it tells them to peers.
    pub(super) own_urls: Vec<String>,
    pub(super) metrics: LinkMetrics,
    /// For the messages of etcd, which arrive on connections that the link opens.
    pub(super) all_metrics: PeerMetrics,
    pub(super) raft: Mailbox<RaftInbound>,
    pub(super) view: Published<View>,
    pub(super) status: Published<PeerStatus>,
    pub(super) loss_reporter: LossReporter,
    /// Shared by the snapshots to all members.
    pub(super) snapshot_rate: SnapshotPace,
    pub(super) transport: Mailbox<PeerMessage>,
    /// Ends the delay before the next connection attempt.
    pub(super) reconnect: Arc<Notify>,
    /// Serves the peer's calls on callbacks.
    pub(super) service: Option<PeerService>,
}

impl LinkContext {
    pub(super) async fn notify(&self, notice: Notice) {
        // Fails only if PeerTransport has stopped, and the link will stop too.
        let _ = self.transport.send(PeerMessage::Notice(notice)).await;
    }
}

/// Reports to raft that messages to a member are lost, at most once per tick.
#[derive(Clone, Debug)]
pub(super) struct LossReporter {
    peer: u64,
    raft: Mailbox<RaftInbound>,
    tick: Duration,
    start: Instant,
    /// Time of the next possible report, in nanoseconds from `start`.
    next_ns: Arc<AtomicU64>,
}

impl LossReporter {
    pub(super) fn new(peer: u64, raft: Mailbox<RaftInbound>, tick: Duration) -> Self {
        Self { peer, raft, tick, start: Instant::now(), next_ns: Arc::new(AtomicU64::new(0)) }
    }

    /// To be called when a message was lost.
    pub(super) fn report(&self) {
        let ns = |time: Duration| u64::try_from(time.as_nanos()).unwrap_or(u64::MAX);
        let now = self.start.elapsed();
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
pub(super) struct PendingQuestion {
    pub(super) question: Question,
    pub(super) token: Option<Secret>,
    reply: Option<oneshot::Sender<Result<Answer, Error>>>,
}

impl PendingQuestion {
    pub(super) fn new(
        question: Question,
        token: Option<Secret>,
        reply: oneshot::Sender<Result<Answer, Error>>,
    ) -> Self {
        Self { question, token, reply: Some(reply) }
    }

    pub(super) fn answer(mut self, result: Result<Answer, Error>) {
        if let Some(reply) = self.reply.take() {
            // The receiver may be gone.
            let _ = reply.send(result);
        }
    }

    /// Answers a question that was not sent.
    pub(super) fn refuse(self) {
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
