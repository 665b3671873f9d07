//! Calls to the members of a cluster that are neither measured nor recorded.

use std::time::Duration;

use castd_client::Rpc;
use castd_proto::etcdserverpb::{
    HashKvRequest, MoveLeaderRequest, RangeRequest, RangeResponse, StatusRequest, StatusResponse,
};

use super::Cluster;
use crate::client::{CallError, Session};

pub(super) const READ_TIMEOUT: Duration = Duration::from_secs(2);
/// How long a request that changes the cluster may take.
const CHANGE_TIMEOUT: Duration = Duration::from_secs(8);
/// No load writes it.
pub(super) const READ_KEY: &str = "ready?";

impl Cluster {
    pub(crate) fn root_session(&self, member: usize, timeout: Duration) -> Session {
        Session::new(self.root_endpoints(), member, timeout)
    }

    pub(crate) async fn call<R: Rpc>(
        &self,
        member: usize,
        request: &R,
    ) -> Result<R::Response, CallError> {
        self.root_session(member, CHANGE_TIMEOUT).call(request).await
    }

    pub(crate) async fn status(&self, member: usize) -> Result<StatusResponse, CallError> {
        self.status_within(member, READ_TIMEOUT).await
    }

    pub(crate) async fn status_within(
        &self,
        member: usize,
        timeout: Duration,
    ) -> Result<StatusResponse, CallError> {
        self.root_session(member, timeout).call(&StatusRequest {}).await
    }

    /// The store's revision, once the member has caught up.
    pub(crate) async fn revision(&self, member: usize) -> Result<i64, CallError> {
        self.root_session(member, READ_TIMEOUT).revision(READ_KEY).await
    }

    /// Logs in at `issuer`, and reads with that token at every member.
    pub(super) async fn use_token_everywhere(&self, issuer: usize) -> Result<(), CallError> {
        let session = Session::new(self.endpoints(), issuer, READ_TIMEOUT);
        session.connect().await?;
        let read = RangeRequest { key: READ_KEY.into(), ..RangeRequest::default() };
        for member in 0..self.len() {
            // The member has to apply the login first.
            self.revision(member).await?;
            session.switch_to(member);
            let connection = session.connect().await?;
            session
                .in_time(connection.call_once::<RangeResponse>(RangeRequest::PATH, &read))
                .await?;
        }
        Ok(())
    }

    pub(crate) async fn hash(&self, member: usize, revision: i64) -> Result<u32, CallError> {
        Ok(self.call(member, &HashKvRequest { revision }).await?.hash)
    }

    /// The current revision, and the hash of every member at it.
    pub(super) async fn current_hashes(&self) -> Result<(i64, Vec<u32>), CallError> {
        let revision = self.revision(0).await?;
        let mut hashes = Vec::new();
        for member in 0..self.len() {
            // The member has to reach the revision first.
            self.revision(member).await?;
            hashes.push(self.hash(member, revision).await?);
        }
        Ok((revision, hashes))
    }

    /// The member that reports itself as the leader of the highest term.
    pub(crate) async fn leader(&self) -> Option<usize> {
        let mut leaders = Vec::new();
        for member in self.running() {
            if let Ok(status) = self.status(member).await
                && status.header.as_ref().is_some_and(|it| it.member_id == status.leader)
            {
                leaders.push((status.raft_term, member));
            }
        }
        leaders.into_iter().max_by_key(|(term, _)| *term).map(|(_, member)| member)
    }

    pub(super) async fn id(&self, member: usize) -> Result<u64, CallError> {
        let header = self.status(member).await?.header;
        Ok(header.ok_or_else(|| CallError::InvalidResponse("no header".into()))?.member_id)
    }

    pub(crate) async fn move_leader(&self, from: usize, to: usize) -> Result<(), CallError> {
        self.call(from, &MoveLeaderRequest { target_id: self.id(to).await? }).await.map(|_| ())
    }
}
