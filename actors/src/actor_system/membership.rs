//! The API for membership changes and leader transfer.
//!
//! The checks in this module use only this member's local knowledge, such as its connections.
//! Checks that must give the same result on all members run later, when the change is applied.

use std::time::{Duration, Instant};

use castd_proto::castdpb::{answer, question};
use castd_storage::auth::Secret;
use castd_storage::cluster::{MemberChange, MemberInfo, quorum};
use castd_storage::{Error, LogIndex, MemberId, mixed};
use tokio::time::timeout;

use super::handle::Shared;
use crate::messages::peer_transport::ask_peer;
use crate::messages::proposer::Proposer;
use crate::messages::raft_node::RaftMessage;

/// A peer counts as healthy once it has been connected for this long, as in etcd.
const HEALTHY_AFTER: Duration = Duration::from_secs(5);

/// How often [`RaftHandle::wait_until_removed`] checks the state.
const REMOVAL_POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Timeout for the leadership transfer that a leader attempts before it removes itself.
const TRANSFER_TIMEOUT: Duration = Duration::from_secs(1);

/// Pause before a failed request to the same leader is retried.
const RETRY_INTERVAL: Duration = Duration::from_millis(100);

/// A learner can be promoted once it has replicated this percentage of the leader's log, as in
/// etcd.
const READY_PERCENT: u64 = 90;

/// Configured limits of membership changes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct MembershipRules {
    /// Whether to refuse changes that could cost the cluster its quorum.
    pub strict: bool,
    /// The maximum number of learners. Must be at least 1.
    pub max_learners: u32,
}

impl Default for MembershipRules {
    fn default() -> Self {
        Self { strict: true, max_learners: 1 }
    }
}

/// Checks membership changes and leadership transfers, and sends them to RaftNode. The checks run
/// in the caller's task.
#[derive(Debug)]
pub struct RaftHandle<'a> {
    pub(super) shared: &'a Shared,
    pub(super) proposer: &'a Proposer,
}

impl RaftHandle<'_> {
    /// Returns the id of every peer, with the last log index that the peer is known to have.
    ///
    /// # Errors
    /// [`Error::NotLeader`] if this member is not the leader. Only the leader tracks the progress
    /// of the other members.
    pub async fn progress(&self) -> Result<Vec<(MemberId, LogIndex)>, Error> {
        self.shared.to.raft_requests.try_ask(|reply| RaftMessage::Progress { reply }).await?
    }

    /// Asks RaftNode to write the commit index to the WAL. Call it before the actors stop.
    pub async fn write_commit(&self) {
        // A failure can be ignored, because RaftNode also writes the commit index at its ticks.
        let _ = self.shared.to.raft_requests.try_ask(RaftMessage::WriteCommit).await;
    }

    /// Transfers leadership to the member `to`, or to the connected member with the longest log
    /// when `to` is [`MemberId::NONE`]. Returns when that member leads.
    ///
    /// # Errors
    /// - [`Error::NotLeader`] if this member is not the leader.
    /// - [`Error::BadLeaderTransferee`] if `to` is not a voter.
    /// - [`Error::Unhealthy`] if `to` is [`MemberId::NONE`] and no other voter is connected.
    /// - [`Error::TimeoutLeaderTransfer`] if the transfer is aborted or takes too long.
    pub async fn transfer_leader(&self, to: MemberId) -> Result<(), Error> {
        self.shared
            .to
            .raft_requests
            .try_ask(|reply| RaftMessage::TransferLeader { to, reply })
            .await?
    }

    /// Replicates and applies a membership change without the checks of [`MembershipRules`].
    ///
    /// # Errors
    /// When the proposal fails, or when [`ClusterState::change`](castd_storage::cluster::ClusterState::change)
    /// rejects the change.
    pub async fn change_members(&self, change: &MemberChange) -> Result<(), Error> {
        self.proposer.change_members(change).await.map(|_| ())
    }

    /// Adds a member.
    ///
    /// # Errors
    /// The errors of [`Self::change_members`]. If [`MembershipRules::strict`] is set, a change that
    /// could cost the cluster its quorum is refused too:
    /// - [`Error::MemberNotEnoughStarted`] if too few voters have started.
    /// - [`Error::Unhealthy`] if too few voters are connected.
    pub async fn add_member(
        &self,
        id: MemberId,
        peer_urls: Vec<String>,
        is_learner: bool,
    ) -> Result<(), Error> {
        if self.shared.basics.rules.strict {
            self.check_addition(is_learner)?;
        }
        let member = MemberInfo { id, peer_urls, is_learner, ..MemberInfo::default() };
        self.change_members(&MemberChange::Add { member, max_learners: self.max_learners() }).await
    }

    /// The limit on the number of learners, which this member enforces when it adds a member. This
    /// is the configured limit, or 1 if any peer runs an etcd version older than 3.6.
    pub fn max_learners(&self) -> u32 {
        let configured = self.shared.basics.rules.max_learners;
        let etcd = self.shared.published.peer_status.get().oldest_etcd();
        etcd.map_or(configured, |etcd| mixed::max_learners(etcd, configured))
    }

    /// Refuses to add a member if the larger cluster might have no quorum.
    fn check_addition(&self, is_learner: bool) -> Result<(), Error> {
        let view = self.shared.published.view.get();
        let cluster = view.cluster();
        let refused = |error| refusal("add", MemberId::NONE, error);
        if !is_learner && !cluster.may_add_voter() {
            return Err(refused(Error::MemberNotEnoughStarted));
        }
        let voters = cluster.voters().count();
        // The new member is not connected yet, so the connected voters alone must be a quorum of
        // the larger cluster.
        if voters > 1 && self.connected_voters() < quorum(voters + 1) {
            return Err(refused(Error::Unhealthy));
        }
        Ok(())
    }

    /// Removes a member.
    ///
    /// # Errors
    /// The errors of [`Self::change_members`]. If [`MembershipRules::strict`] is set, a change that
    /// could cost the cluster its quorum is refused too:
    /// - [`Error::MemberNotEnoughStarted`] if too few voters have started.
    /// - [`Error::Unhealthy`] if too few voters are connected.
    pub async fn remove_member(&self, id: MemberId) -> Result<(), Error> {
        if self.shared.basics.rules.strict {
            self.check_removal(id)?;
        }
        // Refuse to remove the last voter before the removal is proposed. castd would also refuse
        // when it applies the entry, but a learner that runs etcd would not.
        if self.shared.published.view.get().cluster().voters().all(|voter| voter.id == id) {
            return Err(refusal("remove", id, Error::MemberNotEnoughStarted));
        }
        self.transfer_before_removal(id).await;
        let change = MemberChange::Remove { id };
        tokio::select! {
            outcome = self.change_members(&change) => outcome,
            // A member that removes itself may never get the outcome, because the other members
            // disconnect it as soon as they have applied the removal.
            () = self.wait_until_removed(), if id == self.shared.identity.member_id => Ok(()),
        }
    }

    /// Whether this member was removed from the cluster: it has applied its own removal, or a peer
    /// has rejected it as removed.
    pub fn is_removed(&self) -> bool {
        self.shared.published.view.get().cluster().removed.contains(&self.shared.identity.member_id)
            || self.shared.published.peer_status.get().removed
    }

    /// Waits until this member is removed from the cluster.
    pub async fn wait_until_removed(&self) {
        // Poll, because subscribing to `self.shared.published.view` (the state machine's latest state) would wake
        // this task for every write.
        while !self.is_removed() {
            tokio::time::sleep(REMOVAL_POLL_INTERVAL).await;
        }
    }

    /// Whether this member still has to tell the followers that its own removal is committed. This
    /// is necessary only if it was the leader when it was removed.
    pub fn must_announce_removal(&self) -> bool {
        let raft = self.shared.published.raft_status.get();
        // Stop once a peer rejects this member as removed. That peer has applied the removal, and
        // will not answer this member's heartbeats any more.
        (raft.is_leader || raft.is_repeating_removal)
            && !self.shared.published.peer_status.get().removed
    }

    /// Waits until [`Self::must_announce_removal`] is false, but no longer than the request
    /// timeout.
    pub async fn wait_until_removal_is_known(&self) {
        let waiting = async {
            while self.must_announce_removal() {
                tokio::time::sleep(REMOVAL_POLL_INTERVAL).await;
            }
        };
        let _ = timeout(self.shared.basics.request_timeout(), waiting).await;
    }

    /// Transfers the leadership if this member is the leader and is about to remove itself. The
    /// other members then need not wait for an election timeout. A failed transfer does not stop
    /// the removal.
    async fn transfer_before_removal(&self, id: MemberId) {
        let is_leader_removing_itself = id == self.shared.identity.member_id
            && self.shared.published.raft_status.get().is_leader;
        if is_leader_removing_itself
            && self.shared.published.view.get().cluster().voters().count() > 1
        {
            let outcome = timeout(TRANSFER_TIMEOUT, self.transfer_leader(MemberId::NONE)).await;
            tracing::info!(?outcome, "leadership transfer before the leader's removal");
        }
    }

    /// Refuses to remove a voter if the remaining voters might have no quorum.
    fn check_removal(&self, id: MemberId) -> Result<(), Error> {
        let view = self.shared.published.view.get();
        let cluster = view.cluster();
        if cluster.members.get(&id).is_some_and(|member| member.is_learner) {
            return Ok(());
        }
        if !cluster.may_remove_voter(id) {
            return Err(refusal("remove", id, Error::MemberNotEnoughStarted));
        }
        let is_self = id == self.shared.identity.member_id;
        if !is_self && !self.shared.published.peer_status.get().active_since.contains_key(&id) {
            // Removing a disconnected member does not reduce the number of connected voters.
            return Ok(());
        }
        let remaining_voters = cluster.voters().count().saturating_sub(1);
        // A quorum of the remaining voters must be connected, in addition to the member `id`.
        if self.connected_voters() < quorum(remaining_voters) + 1 {
            return Err(refusal("remove", id, Error::Unhealthy));
        }
        Ok(())
    }

    /// Number of voters that have been connected for more than [`HEALTHY_AFTER`]. This member
    /// counts too if it is a voter.
    fn connected_voters(&self) -> usize {
        let view = self.shared.published.view.get();
        let peers = self.shared.published.peer_status.get();
        let now = Instant::now();
        let is_healthy = |id: &MemberId| {
            let since = peers.active_since.get(id);
            since.is_some_and(|since| now.saturating_duration_since(*since) > HEALTHY_AFTER)
        };
        let voters = view.cluster().voters();
        voters
            .filter(|voter| voter.id == self.shared.identity.member_id || is_healthy(&voter.id))
            .count()
    }

    /// Changes a member's peer URLs.
    ///
    /// # Errors
    /// - [`Error::MemberNotFound`] if there is no member `id`.
    /// - [`Error::PeerUrlExists`] if one of the URLs is already in use.
    /// - [`Error::LearnerUpdateUnsafe`] if the member is a learner, and a peer runs an etcd that
    ///   would clear its learner flag.
    /// - Any error of the read index request or of the proposal.
    pub async fn update_member(&self, id: MemberId, peer_urls: Vec<String>) -> Result<(), Error> {
        self.proposer.read_index().await?;
        let view = self.shared.published.view.get();
        if !view.cluster().members.contains_key(&id) {
            return Err(Error::MemberNotFound);
        }
        for program in self.shared.published.peer_status.get().programs.values() {
            mixed::check_update(id, view.cluster(), *program)?;
        }
        drop(view);
        self.change_members(&MemberChange::Update { id, peer_urls }).await
    }

    /// Promotes a learner to a voter. The request is sent to the leader, because only the leader
    /// knows the learner's progress. This function retries while there is no leader, so the caller
    /// must set a timeout. `token` is the client's auth token, which the leader checks if it runs
    /// etcd.
    ///
    /// # Errors
    /// - [`Error::MemberNotFound`] if there is no member `id`.
    /// - [`Error::MemberNotLearner`] if the member is a voter already.
    /// - [`Error::LearnerNotReady`] if the learner's log is too far behind.
    /// - [`Error::MemberNotEnoughStarted`] if too few voters have started.
    /// - Any error of the proposal.
    pub async fn promote_member(&self, id: MemberId, token: Option<&Secret>) -> Result<(), Error> {
        loop {
            let leader = self.shared.published.raft_status.get().leader;
            let outcome = match leader {
                MemberId::NONE => Err(Error::NotLeader),
                own if own == self.shared.identity.member_id => self.promote_as_leader(id).await,
                other => self.ask_to_promote(other, id, token.cloned()).await,
            };
            match outcome {
                // The leader may have changed, so try again after a pause.
                Err(Error::NotLeader | Error::NoLeader | Error::LeaderChanged) => {}
                outcome => return outcome,
            }
            let _ = timeout(
                RETRY_INTERVAL,
                self.shared.published.raft_status.wait_for_leader_change(leader),
            )
            .await;
        }
    }

    /// Asks `leader`, which is another member, to promote the learner `id`.
    async fn ask_to_promote(
        &self,
        leader: MemberId,
        id: MemberId,
        token: Option<Secret>,
    ) -> Result<(), Error> {
        let question = question::Question::Promote(question::Promote { member_id: id.get() });
        let outcome = ask_peer(&self.shared.to.peer_transport, leader, question, token).await;
        match outcome.map(|answer| answer.answer) {
            // Waits until this member has applied the promotion, too.
            Ok(Some(answer::Answer::Promote(_))) => self.proposer.read_index().await,
            // The outcome is unknown. `NotLeader` makes `promote_member` retry, as etcd does.
            Ok(_) | Err(Error::Timeout) => Err(Error::NotLeader),
            Err(error) => Err(error),
        }
    }

    /// Promotes a learner to a voter, provided that this member is the leader. Unlike
    /// [`Self::promote_member`], this function does not forward or retry the request.
    ///
    /// # Errors
    /// [`Error::NotLeader`] if this member is not the leader, and the errors of
    /// [`Self::promote_member`].
    pub async fn promote_as_leader(&self, id: MemberId) -> Result<(), Error> {
        let outcome = self.promote(id).await;
        self.shared.promotion_metrics.count(outcome);
        outcome
    }

    async fn promote(&self, id: MemberId) -> Result<(), Error> {
        self.check_promotion(id).await?;
        self.change_members(&MemberChange::Promote { id }).await
    }

    /// Checks that `id` is a learner that has nearly caught up with the leader's log. In strict
    /// mode, also checks that enough voters have started.
    async fn check_promotion(&self, id: MemberId) -> Result<(), Error> {
        // The learner's addition may be committed, but not applied here yet.
        self.proposer.read_index().await?;
        let progress = self.progress().await?;
        let view = self.shared.published.view.get();
        let cluster = view.cluster();
        let member = cluster.members.get(&id).ok_or(Error::MemberNotFound)?;
        if !member.is_learner {
            return Err(Error::MemberNotLearner);
        }
        let learner_progress = progress.iter().find(|(peer_id, _)| *peer_id == id);
        let learner_index = learner_progress.map_or(0, |(_, index)| index.get());
        let committed = self.shared.published.raft_status.get().committed;
        let leader_index = committed.max(view.applied_index()).get();
        if learner_index.saturating_mul(100) < leader_index.saturating_mul(READY_PERCENT) {
            tracing::error!(
                { "member-id" = %id, learner_index, leader_index },
                "rejecting promote learner: learner is not ready"
            );
            return Err(Error::LearnerNotReady);
        }
        if self.shared.basics.rules.strict && !cluster.may_promote() {
            return Err(refusal("promote", id, Error::MemberNotEnoughStarted));
        }
        Ok(())
    }
}

/// Logs why a change is refused, and returns the error.
fn refusal(change: &'static str, id: MemberId, error: Error) -> Error {
    tracing::warn!(
        { "requested-member" = %id, change, %error },
        "rejecting membership change"
    );
    error
}
