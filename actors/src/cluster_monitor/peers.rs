//! Asks the other members for their versions and hashes.

use std::sync::Arc;
use std::time::Duration;

use castd_proto::castdpb::{answer, question};
use castd_storage::mvcc::View;
use castd_storage::{Error, MemberId};
use futures_util::future::join_all;
use tokio::sync::Notify;

use crate::framework::{Clock, Mailbox, Published};
use crate::messages::peer_transport::{PeerMessage, ask_peer};

/// How long to wait for a peer to report its versions.
const INFO_TIMEOUT: Duration = Duration::from_secs(3);
/// The pause before a failed request is retried, for example because the peer is not connected
/// yet.
const RETRY_INTERVAL: Duration = Duration::from_millis(50);

/// The peers' answers to a hash request: each peer's id, with its hash or an error.
pub(super) type Answers = Vec<(MemberId, Result<answer::HashKv, Error>)>;

/// A timer that is driven by ClusterMonitor's ticks: a sleep ends at the first tick after its
/// deadline. Unlike tokio's timers, this timer also works in the simulator.
#[derive(Clone, Debug)]
pub(super) struct Timer {
    pub(super) clock: Clock,
    /// The clock's time at the last tick.
    pub(super) tick_ms: Published<u64>,
    /// Wakes the sleeping checks in the order in which they began to wait. A watch channel would
    /// wake them in a random order, and simulated runs would not be reproducible.
    pub(super) ticked: Arc<Notify>,
}

impl Timer {
    /// The time that the clock will show when `duration` has passed.
    pub(super) fn deadline_ms(&self, duration: Duration) -> u64 {
        let duration_ms = u64::try_from(duration.as_millis()).unwrap_or(u64::MAX);
        self.clock.now_ms().saturating_add(duration_ms)
    }

    pub(super) async fn sleep(&self, duration: Duration) {
        self.sleep_until(self.deadline_ms(duration)).await;
    }

    async fn sleep_until(&self, deadline_ms: u64) {
        // No wake-up can be lost between reading `tick_ms` and waiting, because the ticks run on
        // this same thread.
        while *self.tick_ms.get() < deadline_ms {
            self.ticked.notified().await;
        }
    }
}

/// Sends requests for versions and hashes to the other members of the cluster.
#[derive(Clone, Debug)]
pub(super) struct Peers {
    pub(super) own_id: MemberId,
    pub(super) view: Published<View>,
    pub(super) transport: Mailbox<PeerMessage>,
    pub(super) timer: Timer,
}

impl Peers {
    /// The ids of all members except this member.
    pub(super) fn ids(&self) -> Vec<MemberId> {
        let view = self.view.get();
        view.cluster().members.keys().copied().filter(|id| *id != self.own_id).collect()
    }

    /// Asks each peer for the versions that it reports. The result is `None` for a peer that does
    /// not answer. After an error for which `is_final` is false, the peer is asked again.
    pub(super) async fn ask_versions(
        &self,
        is_final: fn(Error) -> bool,
    ) -> Vec<(MemberId, Option<answer::Info>)> {
        let deadline_ms = self.timer.deadline_ms(INFO_TIMEOUT);
        let ask = |id: MemberId| async move {
            let question = question::Question::Info(question::Info {});
            match self.ask_with_retries(id, question, deadline_ms, is_final).await {
                Ok(answer::Answer::Info(info)) => (id, Some(info)),
                _ => (id, None),
            }
        };
        join_all(self.ids().into_iter().map(ask)).await
    }

    /// Asks the members in `ids` concurrently for their hash at `revision`.
    pub(super) async fn ask_hashes(
        &self,
        ids: &[MemberId],
        revision: i64,
        timeout: Duration,
    ) -> Answers {
        let deadline_ms = self.timer.deadline_ms(timeout);
        let ask =
            |id: MemberId| async move { (id, self.ask_hash(id, revision, deadline_ms).await) };
        join_all(ids.iter().copied().map(ask)).await
    }

    /// Asks one member for its hash at `revision`. Retries after temporary errors, until
    /// `deadline_ms`.
    pub(super) async fn ask_hash(
        &self,
        member: MemberId,
        revision: i64,
        deadline_ms: u64,
    ) -> Result<answer::HashKv, Error> {
        // With `counts_votes`, even a peer that waits for a majority gives its hash.
        let question =
            question::Question::HashKv(question::HashKv { revision, counts_votes: true });
        match self.ask_with_retries(member, question, deadline_ms, is_final_answer).await? {
            answer::Answer::HashKv(hash) => Ok(hash),
            _ => Err(Error::NotCapable),
        }
    }

    /// Repeats a request until it succeeds, `is_final` accepts its error, or `deadline_ms` is near.
    async fn ask_with_retries(
        &self,
        to: MemberId,
        question: question::Question,
        deadline_ms: u64,
        is_final: fn(Error) -> bool,
    ) -> Result<answer::Answer, Error> {
        loop {
            match self.ask(to, question.clone(), deadline_ms).await {
                Ok(answer) => return Ok(answer),
                Err(error) if is_final(error) => return Err(error),
                // There is no time left for a retry.
                Err(error) if self.timer.deadline_ms(RETRY_INTERVAL) >= deadline_ms => {
                    return Err(error);
                }
                Err(_) => self.timer.sleep(RETRY_INTERVAL).await,
            }
        }
    }

    /// Sends one request to the member `to`, and waits for the answer until `deadline_ms`.
    async fn ask(
        &self,
        to: MemberId,
        question: question::Question,
        deadline_ms: u64,
    ) -> Result<answer::Answer, Error> {
        let asking = ask_peer(&self.transport, to, question, None);
        // Without `biased`, tokio would poll the branches in random order, and simulated runs would
        // not be reproducible.
        tokio::select! {
            biased;
            response = asking => response?.answer.ok_or(Error::NotCapable),
            () = self.timer.sleep_until(deadline_ms) => Err(Error::Timeout),
        }
    }
}

/// Whether a request that failed with `error` would fail again if it were retried.
pub(super) fn is_final_answer(error: Error) -> bool {
    matches!(
        error,
        Error::Compacted | Error::FutureRevision | Error::NotCapable | Error::Quarantined
    )
}
