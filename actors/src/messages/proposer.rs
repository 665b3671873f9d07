//! Proposes writes to raft and waits for their outcome.

use std::sync::Arc;
use std::sync::atomic::AtomicU64;
use std::sync::atomic::Ordering::Relaxed;

use bytes::Bytes;
use castd_proto::etcdserverpb::RequestHeader;
use castd_proto::etcdserverpb::internal_raft_request::Op;
use castd_storage::auth::Caller;
use castd_storage::cluster::MemberChange;
use castd_storage::log_entry::{conf_change, encode_request};
use castd_storage::mvcc::Applied;
use castd_storage::{Error, MemberId, Term};
use prost::Message;
use tokio::sync::oneshot;

use super::audit_log::Origin;
use super::raft_node::{Propose, ProposeMembers, RaftMessage, ReadReply};
use super::reply::{CommitNotice, Reply, ReplySender, Withdrawal};
use crate::framework::{Mailbox, Permit, Pool, Share};

/// Notifies a waiting read once this member has applied the log up to the read index.
pub(crate) type ReadWaiter = oneshot::Sender<Result<(), Error>>;

/// Proposes writes of clients and of other actors. Cheap to clone.
#[derive(Clone, Debug)]
pub struct Proposer {
    raft: Mailbox<RaftMessage>,
    /// Limits the memory of all pending proposals.
    pending: Pool,
    /// Limits the pending writes of one client connection, so that it uses only a part of
    /// `pending`. `None` if this proposer is not tied to a connection.
    share: Option<Share>,
    member_id: MemberId,
    next_id: Arc<AtomicU64>,
    /// Delivers replies to a network thread in batches. `None` unless this proposer belongs to a
    /// network thread.
    reply_sender: Option<ReplySender>,
    /// Collects the reads of a network thread, so that they share one read index request. `None`
    /// unless this proposer belongs to a network thread.
    batched_reads: Option<Mailbox<ReadWaiter>>,
    /// Lets a client request withdraw its proposals before they reach a leader. `None` if this
    /// proposer is not tied to such a request.
    withdrawal: Option<Withdrawal>,
    /// The client's connection, if the member has an audit log.
    origin: Option<Arc<Origin>>,
}

impl Proposer {
    /// Creates a proposer for the member `member_id`. `pending` limits the memory of the pending
    /// proposals. `first_id` is the first proposal id. It must be higher than all ids that this
    /// member used before its last restart.
    pub fn new(
        raft: Mailbox<RaftMessage>,
        pending: Pool,
        member_id: MemberId,
        first_id: u64,
    ) -> Self {
        let next_id = Arc::new(AtomicU64::new(first_id));
        Self {
            raft,
            pending,
            share: None,
            member_id,
            next_id,
            reply_sender: None,
            batched_reads: None,
            withdrawal: None,
            origin: None,
        }
    }

    /// Returns a proposer whose replies are batched by `reply_sender`.
    pub fn with_reply_sender(self, reply_sender: ReplySender) -> Self {
        Self { reply_sender: Some(reply_sender), ..self }
    }

    /// Returns a proposer whose read index requests are batched by `reads`.
    pub(crate) fn with_batched_reads(self, reads: Mailbox<ReadWaiter>) -> Self {
        Self { batched_reads: Some(reads), ..self }
    }

    /// Returns a proposer whose proposals can be withdrawn through `withdrawal`.
    pub(crate) fn with_withdrawal(self, withdrawal: Withdrawal) -> Self {
        Self { withdrawal: Some(withdrawal), ..self }
    }

    /// Returns a proposer whose proposals the audit log attributes to `origin`.
    pub(crate) fn with_origin(self, origin: Origin) -> Self {
        Self { origin: Some(Arc::new(origin)), ..self }
    }

    /// Returns a proposer for one client connection, which may use only a [`Share`] of the memory.
    pub fn for_connection(&self) -> Self {
        Self { share: Some(Share::of(&self.pending)), ..self.clone() }
    }

    /// Proposes `op` and waits until this member has applied it. The caller's permissions are
    /// checked when `op` is applied.
    ///
    /// # Errors
    /// - [`Error::TooManyRequests`], without waiting, if too many requests are pending.
    /// - The operation's own error, if applying it fails.
    /// - [`Error::Stopped`] if the member stops.
    pub async fn propose(&self, caller: &Caller, op: Op) -> Result<Applied, Error> {
        self.propose_with_notice(caller, op, None).await
    }

    /// Proposes `op` and waits until this member has applied it. Unlike [`Self::propose`], it also
    /// notifies `committed` as soon as the entry is committed.
    pub(crate) async fn propose_with_notice(
        &self,
        caller: &Caller,
        op: Op,
        committed: Option<CommitNotice>,
    ) -> Result<Applied, Error> {
        let (id, data) = self.encode(caller, op);
        let permit = Permit::acquire(&self.pending, self.share.as_ref(), data.len()).await;
        let permit = permit.ok_or(Error::TooManyRequests)?;
        self.send(Some(permit), |reply| {
            let reply = reply.with_commit_notice(committed);
            RaftMessage::Propose(Propose { id, data, only_in_term: None, reply })
        })
        .await
    }

    /// Proposes an internal operation that only the leader of `term` may decide, such as the
    /// revocation of an expired lease. The proposal fails unless this member appends it to the log
    /// as the leader of `term`. So a deposed leader cannot forward an outdated decision to its
    /// successor.
    ///
    /// The proposal is exempt from the memory limit for pending requests, so that client requests
    /// cannot delay it. The caller must therefore limit the number of its own pending proposals.
    ///
    /// After a failure, the proposal is never applied while this member leads in `term`.
    ///
    /// # Errors
    /// [`Error::LeaderChanged`] if this member is no longer the leader of `term`, and the errors of
    /// [`Self::propose`].
    pub async fn propose_in_term(&self, term: Term, op: Op) -> Result<Applied, Error> {
        let (id, data) = self.encode(&Caller::internal(), op);
        self.send(None, |reply| {
            RaftMessage::Propose(Propose { id, data, only_in_term: Some(term), reply })
        })
        .await
    }

    /// Proposes a membership change and waits until it is applied here.
    ///
    /// # Errors
    /// The same as for [`Self::propose`].
    pub async fn change_members(&self, change: &MemberChange) -> Result<Applied, Error> {
        let change = conf_change(self.next_id(), change);
        let permit = Permit::acquire(&self.pending, None, change.encoded_len()).await;
        let permit = permit.ok_or(Error::TooManyRequests)?;
        self.send(Some(permit), |reply| {
            RaftMessage::ChangeMembers(ProposeMembers { change, reply })
        })
        .await
    }

    /// Waits until everything that was committed at the time of the call is applied here.
    ///
    /// # Errors
    /// - [`Error::TooManyRequests`], without waiting, if too many reads are pending.
    /// - [`Error::Stopped`] if the member stops.
    pub async fn read_index(&self) -> Result<(), Error> {
        let answer = match &self.batched_reads {
            // The message for this mailbox is just the reply channel.
            Some(reads) => reads.try_ask(|reply| reply),
            None => self.raft.try_ask(|reply| RaftMessage::ReadIndex(ReadReply(reply))),
        };
        answer.await?
    }

    fn next_id(&self) -> u64 {
        self.next_id.fetch_add(1, Relaxed)
    }

    /// Returns a new proposal id, and the encoded request with that id.
    fn encode(&self, caller: &Caller, op: Op) -> (u64, Bytes) {
        let id = self.next_id();
        let username = caller.username.to_string();
        let auth_revision = caller.revision;
        let header = RequestHeader { id, username, auth_revision, proposer: self.member_id.get() };
        (id, encode_request(&header, op))
    }

    /// Builds a request with `build_message`, sends it to RaftNode, and waits for the outcome.
    async fn send(
        &self,
        permit: Option<Permit>,
        build_message: impl FnOnce(Reply) -> RaftMessage,
    ) -> Result<Applied, Error> {
        let (mut reply, outcome) = Reply::new(permit, self.reply_sender.clone());
        reply.origin.clone_from(&self.origin);
        self.raft.try_send(build_message(reply.with_withdrawal(self.withdrawal.clone())))?;
        outcome.await.unwrap_or(Err(Error::Stopped))
    }
}

#[cfg(test)]
mod tests {
    use castd_proto::etcdserverpb::LeaseRevokeRequest;
    use futures_util::FutureExt;

    use super::*;
    use crate::framework::MailboxRegistry;

    #[test]
    fn write_is_admitted_while_another_connection_floods() {
        let (raft, mut proposals) = MailboxRegistry::default().mailbox("raft_requests", 10_000);
        let proposer = Proposer::new(raft, Pool::new(16 << 20), MemberId::new(7), 1);
        let flooding = proposer.for_connection();
        let other = proposer.for_connection();
        let caller = Caller::default();
        let op = || Op::LeaseRevoke(LeaseRevokeRequest { id: 7 });
        let mut flood =
            Vec::from_iter((0..4000).map(|_| Box::pin(flooding.propose(&caller, op()))));
        let refused = flood.iter_mut().filter_map(FutureExt::now_or_never).count();
        assert!(refused > 2000, "{refused}");
        let ahead = proposals.try_take().unwrap();
        assert!(ahead.len() < 500 && proposals.try_take().is_none());
        assert_eq!(other.propose(&caller, op()).now_or_never(), None, "it is pending");
        assert_eq!(proposals.try_take().map(|proposals| proposals.len()), Some(1));
    }

    #[test]
    fn leader_proposal_needs_no_permit() {
        let (raft, mut proposals) = MailboxRegistry::default().mailbox("raft_requests", 2);
        let proposer = Proposer::new(raft, Pool::new(0), MemberId::new(7), 1);
        let revoke = || Op::LeaseRevoke(LeaseRevokeRequest { id: 7 });
        let refused = proposer.propose(&Caller::default(), revoke()).now_or_never();
        assert_eq!(refused, Some(Err(Error::TooManyRequests)));
        assert_eq!(
            proposer.propose_in_term(Term::new(1), revoke()).now_or_never(),
            None,
            "it is pending"
        );
        assert_eq!(proposals.try_take().map(|proposals| proposals.len()), Some(1));
    }
}
