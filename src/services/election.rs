//! The Election service.

use bytes::Bytes;
use castd_proto::etcdserverpb::ResponseHeader;
use castd_proto::v3electionpb::{
    CampaignRequest, CampaignResponse, LeaderKey, LeaderRequest, LeaderResponse, ProclaimRequest,
    ProclaimResponse, ResignRequest, ResignResponse,
};
use castd_storage::Code;
use futures_util::stream::{self, StreamExt};

use super::contest::{
    Entrant, Events, KeyRange, is_deletion, keys_of, leader as read_leader, lease_or_new,
};
use super::{Call, Responses, ServiceError, ServiceResult};
use crate::limits::Demand;

/// Responds when the client is elected.
pub(crate) async fn campaign(
    call: Call,
    request: CampaignRequest,
) -> ServiceResult<CampaignResponse> {
    let CampaignRequest { name, lease, value } = request;
    let (entrant, header) = Entrant::enter(&call, "election", &name, lease, Some(value)).await?;
    let Entrant { key, created, lease } = entrant;
    let leader = LeaderKey { name, key, rev: created, lease };
    Ok(CampaignResponse { header, leader: Some(leader) }.into())
}

/// Sets a new value for the elected leader, without a new election.
pub(crate) async fn proclaim(
    call: Call,
    request: ProclaimRequest,
) -> ServiceResult<ProclaimResponse> {
    let entrant = entrant(&call, request.leader).await?;
    Ok(ProclaimResponse { header: entrant.proclaim(&call, request.value).await? }.into())
}

/// Gives up the leadership, so that the next candidate is elected.
pub(crate) async fn resign(call: Call, request: ResignRequest) -> ServiceResult<ResignResponse> {
    let call = call.unlimited();
    let entrant = entrant(&call, request.leader).await?;
    Ok(ResignResponse { header: entrant.resign(&call).await? }.into())
}

/// Converts the `leader` field of a request to an [`Entrant`]. Grants a new lease if the field
/// names no lease.
async fn entrant(call: &Call, leader: Option<LeaderKey>) -> Result<Entrant, ServiceError> {
    let missing = || ServiceError::new(Code::Unknown, "\"leader\" field must be provided");
    let LeaderKey { key, rev, lease, .. } = leader.ok_or_else(missing)?;
    Ok(Entrant { key, created: rev, lease: lease_or_new(call, lease).await? })
}

pub(crate) async fn leader(call: Call, request: LeaderRequest) -> ServiceResult<LeaderResponse> {
    let mut response = read_leader(&call, &keys_of(&request.name)).await?;
    let missing = || ServiceError::new(Code::Unknown, "election: no leader");
    let kv = response.kvs.pop().ok_or_else(missing)?;
    Ok(LeaderResponse { header: response.header, kv: Some(kv) }.into())
}

/// Streams the leader's key and value: first the current state, and then an update whenever the
/// value or the leader changes.
pub(crate) async fn observe(
    call: Call,
    request: LeaderRequest,
) -> Result<Responses<LeaderResponse>, ServiceError> {
    call.check_limits(Demand::Read).await?;
    let observer =
        Observer { call: call.unlimited(), range: keys_of(&request.name), leader_events: None };
    // The state becomes `None` after an error, which ends the stream.
    let responses = stream::unfold(Some(observer), |observer| async {
        let mut observer = observer?;
        let response = observer.next().await;
        let next_state = response.is_ok().then_some(observer);
        Some((response, next_state))
    });
    Ok(responses.boxed())
}

/// The state of one `Observe` stream.
struct Observer {
    call: Call,
    range: KeyRange,
    /// A watch on the current leader's key. `None` while no leader is known.
    leader_events: Option<Events>,
}

impl Observer {
    /// Waits until the current leader changes its value, or until there is a new leader.
    async fn next(&mut self) -> Result<LeaderResponse, ServiceError> {
        // A put of the current leader's key announces a new value.
        if let Some(events) = &mut self.leader_events
            && let Some((header, event)) = events.next().await?
            && !is_deletion(&event)
        {
            return Ok(LeaderResponse { header, kv: event.kv });
        }
        // No leader is known, or its key was deleted, or the watch was cancelled. Find the leader,
        // and watch its key.
        self.leader_events = None;
        let response = self.next_leader().await?;
        let key = response.kv.as_ref().map(|kv| kv.key.clone()).unwrap_or_default();
        let single_key = (key, Bytes::new());
        let events = Events::after(&self.call, response.header, [single_key]).await?;
        self.leader_events = Some(events);
        Ok(response)
    }

    /// Waits until there is a leader. The header has the revision at which the leader was found.
    async fn next_leader(&self) -> Result<LeaderResponse, ServiceError> {
        loop {
            let mut read = read_leader(&self.call, &self.range).await?;
            if let Some(kv) = read.kvs.pop() {
                return Ok(LeaderResponse { header: read.header, kv: Some(kv) });
            }
            let mut events = Events::after(&self.call, read.header, [self.range.clone()]).await?;
            while let Some((header, event)) = events.next().await? {
                if is_deletion(&event) {
                    continue;
                }
                // Use the event's own revision. The watch response's header may have a later
                // revision, and the next watch would then skip the events in between.
                let revision = event.kv.as_ref().map_or(0, |kv| kv.mod_revision);
                let header = header.map(|header| ResponseHeader { revision, ..header });
                return Ok(LeaderResponse { header, kv: event.kv });
            }
        }
    }
}
