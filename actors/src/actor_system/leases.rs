//! The API for leases. Requests that only the leader can answer are forwarded to it.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use castd_proto::castdpb::{answer, question};
use castd_storage::auth::Access;
use castd_storage::{Error, MemberId};
use futures_util::FutureExt;
use tokio::sync::{OwnedSemaphorePermit, oneshot};
use tokio::time::{Instant, sleep_until, timeout};

use super::handle::Shared;
use crate::messages::lease_manager::{LEASES_PER_PAGE, LeaseDeadline, LeaseMessage};
use crate::messages::mvcc::MvccMessage;
use crate::messages::peer_transport::ask_peer;
use crate::messages::proposer::Proposer;

/// Pause before a failed request to the same leader is retried.
const RETRY_INTERVAL: Duration = Duration::from_millis(50);

/// Maximum number of keep-alives that wait for their answers on this member. At this limit, the
/// member stops reading from its clients' keep-alive streams.
pub(super) const KEEP_ALIVES_MAX: usize = 65_536;

/// Maximum number of unanswered keep-alives of one client stream.
const STREAM_KEEP_ALIVES_MAX: usize = 8192;

/// Maximum number of unanswered keep-alives per client stream while the leader runs etcd, or an
/// etcd member could become the leader. The limit is low because each keep-alive occupies a
/// connection to etcd, and all streams share these connections.
const STREAM_KEEP_ALIVES_MAX_FOR_ETCD: usize = 16;

/// A lease's remaining time and keys.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct LeaseInfo {
    /// The granted TTL.
    pub granted_ttl_s: i64,
    /// The remaining time.
    pub ttl_s: i64,
    /// The keys that are attached to the lease, sorted. Empty if the caller did not ask for them.
    pub keys: Vec<Bytes>,
}

/// The API for lease requests. Its methods run in the caller's task: they check the caller's
/// permissions, and send the request to LeaseManager or to the leader.
#[derive(Debug)]
pub struct LeaseHandle<'a> {
    pub(super) shared: &'a Shared,
    pub(super) proposer: &'a Proposer,
}

impl LeaseHandle<'_> {
    /// Renews a lease. Returns its TTL in seconds, or 0 when the lease does not exist.
    ///
    /// # Errors
    /// An error from `access` if the caller may not write one of the lease's keys. When the request
    /// times out, [`Error::NoLeader`] if there is no leader, and otherwise [`Error::Timeout`].
    /// [`Error::Stopped`] if the member is stopping.
    pub async fn lease_keep_alive(&self, id: i64, access: &Access) -> Result<i64, Error> {
        self.send_keep_alive(id, access).await?.await
    }

    /// Queues a keep-alive for the lease `id`, and returns without waiting for the answer. The
    /// returned future resolves to the lease's TTL in seconds, or to 0 if the lease does not exist.
    ///
    /// # Errors
    /// An error from `access` if the caller may not write one of the lease's keys.
    /// [`Error::Stopped`] if the member is stopping.
    pub async fn send_keep_alive(
        &self,
        id: i64,
        access: &Access,
    ) -> Result<impl Future<Output = Result<i64, Error>> + Unpin + use<>, Error> {
        self.shared.published.view.get().leased_keys().check_write_access(id, access)?;
        let permit = self.keep_alive_permits(1).await?;
        let (reply, receiver) = oneshot::channel();
        let may_be_revoked =
            self.shared.published.raft_status.get().unapplied_revocations.contains(&id);
        let message = LeaseMessage::KeepAlive { id, may_be_revoked, permit, reply };
        self.shared.to.lease_manager.send(message).await?;
        // A dropped reply channel means that LeaseManager has stopped.
        Ok(receiver.map(|received| received.unwrap_or(Err(Error::Stopped))))
    }

    /// The maximum number of unanswered keep-alives for one client stream. The limit is lower if
    /// the leader runs etcd, or if there is no leader and an etcd member could be elected.
    pub fn stream_keep_alives_max(&self) -> usize {
        let peers = self.shared.published.peer_status.get();
        let may_go_to_etcd = match self.shared.published.raft_status.get().leader {
            MemberId::NONE => peers.oldest_etcd().is_some(),
            leader => peers.runs_etcd(leader),
        };
        if may_go_to_etcd { STREAM_KEEP_ALIVES_MAX_FOR_ETCD } else { STREAM_KEEP_ALIVES_MAX }
    }

    /// Renews leases for a peer that believes this member to be the leader. Returns their
    /// TTLs in seconds, in the same order, with 0 for leases that do not exist.
    ///
    /// # Errors
    /// [`Error::NotLeader`] if this member is not the leader. [`Error::TooManyRequests`] if the
    /// batch alone exceeds the limit of pending keep-alives. Otherwise the same errors as
    /// [`Self::lease_keep_alive`].
    pub async fn keep_alive_as_leader(
        &self,
        request: question::KeepAlive,
    ) -> Result<Vec<i64>, Error> {
        let question::KeepAlive { ids, accepts_partial } = request;
        if ids.is_empty() {
            return Ok(Vec::new());
        }
        let permits = self.keep_alive_permits(ids.len()).await?;
        let unapplied_revocations =
            Arc::clone(&self.shared.published.raft_status.get().unapplied_revocations);
        let message = |reply| LeaseMessage::ForwardedKeepAlives {
            ids,
            unapplied_revocations,
            accepts_partial,
            permits,
            reply,
        };
        self.shared.to.lease_manager.ask(message).await?
    }

    /// Waits until `count` more keep-alives fit within [`KEEP_ALIVES_MAX`].
    async fn keep_alive_permits(&self, count: usize) -> Result<OwnedSemaphorePermit, Error> {
        if count > KEEP_ALIVES_MAX {
            return Err(Error::TooManyRequests);
        }
        let count = u32::try_from(count).map_err(|_| Error::TooManyRequests)?;
        let permits = Arc::clone(&self.shared.keep_alive_permits).acquire_many_owned(count).await;
        permits.map_err(|_| Error::Stopped)
    }

    /// The lease's remaining time, and its keys if `with_keys` is set; `None` when the lease does
    /// not exist.
    ///
    /// # Errors
    /// An error from `access` if the caller may not read one of the keys. Otherwise the same errors
    /// as [`Self::lease_keep_alive`].
    pub async fn lease_time_to_live(
        &self,
        id: i64,
        with_keys: bool,
        access: &Access,
    ) -> Result<Option<LeaseInfo>, Error> {
        let lease = self.ask_leader_for_lease(id, with_keys).await?;
        let is_admin = access.check_admin().is_ok();
        if !is_admin && let Some(lease) = &lease {
            for key in &lease.keys {
                // An empty range end stands for the single key.
                access.check_read(key, b"")?;
            }
        }
        Ok(lease)
    }

    /// Gets a lease's remaining time from the leader, which may be this member. Retries until the
    /// request timeout.
    async fn ask_leader_for_lease(
        &self,
        id: i64,
        with_keys: bool,
    ) -> Result<Option<LeaseInfo>, Error> {
        let deadline = Instant::now() + self.shared.basics.request_timeout();
        loop {
            let leader = self.shared.published.raft_status.get().leader;
            let answer = match leader {
                MemberId::NONE => Err(Error::NoLeader),
                _ if leader == self.shared.identity.member_id => {
                    self.time_to_live_as_leader(id, with_keys).await
                }
                peer => tokio::select! {
                    answer = self.ask_time_to_live(peer, id, with_keys) => answer,
                    () = self.shared.published.raft_status.wait_for_leader_change(peer) => Err(Error::LeaderChanged),
                    () = sleep_until(deadline) => Err(Error::Timeout),
                },
            };
            match answer {
                Ok(lease) => return Ok(lease),
                Err(error @ (Error::TooManyRequests | Error::Stopped)) => return Err(error),
                // All other errors are retried.
                Err(_) => {}
            }
            let has_time_to_retry = Instant::now() + RETRY_INTERVAL < deadline;
            if !has_time_to_retry {
                let error = if leader == MemberId::NONE { Error::NoLeader } else { Error::Timeout };
                return Err(error);
            }
            // Retry after the interval, or earlier if the leader changes.
            let leader_change = self.shared.published.raft_status.wait_for_leader_change(leader);
            let _ = timeout(RETRY_INTERVAL, leader_change).await;
        }
    }

    /// Asks the peer `leader` for a lease's remaining time; `None` if the lease does not exist.
    async fn ask_time_to_live(
        &self,
        leader: MemberId,
        id: i64,
        with_keys: bool,
    ) -> Result<Option<LeaseInfo>, Error> {
        let question = question::Question::TimeToLive(question::TimeToLive { id, keys: with_keys });
        let response = ask_peer(&self.shared.to.peer_transport, leader, question, None).await?;
        let Some(answer::Answer::TimeToLive(lease)) = response.answer else {
            return Err(Error::NotLeader);
        };
        if !lease.found {
            return Ok(None);
        }
        Ok(Some(LeaseInfo {
            granted_ttl_s: lease.granted_ttl_s,
            ttl_s: lease.ttl_s,
            keys: lease.keys,
        }))
    }

    /// Answers a time-to-live request on the leader, without forwarding it. Returns the lease's
    /// remaining time, and its keys if `with_keys` is set; `None` if the lease does not exist. The
    /// request may come from a peer that believes this member to be the leader.
    ///
    /// # Errors
    /// [`Error::NotLeader`] if this member is not the leader, or an error of
    /// [`Proposer::read_index`].
    pub async fn time_to_live_as_leader(
        &self,
        id: i64,
        with_keys: bool,
    ) -> Result<Option<LeaseInfo>, Error> {
        // The read index confirms that this member is still the leader. It also waits until all
        // committed entries are applied, so that a lease is found even if it was just granted
        // through another member.
        self.proposer.read_index().await?;
        let remaining = self
            .shared
            .to
            .lease_manager
            .ask(|reply| LeaseMessage::TimeToLive { id, reply })
            .await??;
        let Some(remaining) = remaining else { return Ok(None) };
        let keys = if with_keys {
            self.shared.mvcc.lease_keys(id).await?.map(|lease| lease.keys).unwrap_or_default()
        } else {
            Vec::new()
        };
        // Because of the grace period after an election, a lease may have more time left than its
        // TTL. Report at most the TTL.
        let ttl_s = remaining.ttl_s.min(remaining.granted_ttl_s);
        Ok(Some(LeaseInfo { granted_ttl_s: remaining.granted_ttl_s, ttl_s, keys }))
    }

    /// The ids of all leases that this member knows, in order of their expiry. A lease that is
    /// granted or revoked during the call may or may not be listed.
    ///
    /// # Errors
    /// An error from `access` if any lease has a key that the caller may not read.
    /// [`Error::Stopped`] if the member is stopping.
    pub async fn leases(&self, access: &Access) -> Result<Vec<i64>, Error> {
        self.check_may_list_leases(access).await?;
        let mut leases: Vec<LeaseDeadline> = Vec::new();
        loop {
            let after = leases.last().map(|lease| lease.id);
            let page = self
                .shared
                .to
                .lease_manager
                .ask(|reply| LeaseMessage::List { after, reply })
                .await?;
            let is_last = page.len() < LEASES_PER_PAGE;
            leases.extend(page);
            if is_last {
                break;
            }
        }
        // A `LeaseDeadline` sorts by its expiry time.
        leases.sort_unstable();
        Ok(leases.into_iter().map(|lease| lease.id).collect())
    }

    /// Records which client was granted the lease `id`, for [`Self::leases_by_client`].
    pub async fn name_lease_holder(&self, id: i64, client: Arc<str>) {
        // The send fails only when the member is stopping, so the error is ignored.
        let _ = self.shared.to.lease_manager.send(LeaseMessage::GrantedTo { id, client }).await;
    }

    /// For each client, the number of existing leases that this member has granted to it.
    ///
    /// # Errors
    /// [`Error::Stopped`] if the member is stopping.
    pub async fn leases_by_client(&self) -> Result<Vec<(Arc<str>, u64)>, Error> {
        self.shared.to.lease_manager.ask(LeaseMessage::Count).await
    }

    /// Checks that the caller may list all leases.
    async fn check_may_list_leases(&self, access: &Access) -> Result<(), Error> {
        if access.check_admin().is_ok() {
            return Ok(());
        }
        let access = access.clone();
        self.shared.mvcc.ask(|reply| MvccMessage::CheckLeases { access, reply }).await?
    }
}
