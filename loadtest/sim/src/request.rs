//! Requests of clients, and how a member serves them: as its gRPC services do.

use castd_actors::actor_system::ActorSystem;
use castd_actors::messages::watch_hub::{Chunk, StreamRequest, WatchStreamHandle};
use castd_proto::castdpb::Answer;
use castd_proto::etcdserverpb::internal_raft_request::Op;
use castd_proto::etcdserverpb::{RangeRequest, RangeResponse};
use castd_storage::auth::{Access, Caller};
use castd_storage::cluster::MemberChange;
use castd_storage::mvcc::{Applied, ReadError};
use castd_storage::snapshot::Export;
use castd_storage::{Error, MemberId};
use raft::eraftpb::Message;
use tokio::sync::mpsc::Receiver;

use crate::WAIT;

pub(crate) type CallId = u64;

/// The user who may do everything.
pub(crate) const ROOT: &str = "root";

#[derive(Clone, Debug)]
pub(crate) enum Request {
    Write(Op),
    Read(RangeRequest),
    /// A write of this user. All others are made by `root`.
    WriteAs(&'static str, Op),
    /// A read of this user.
    ReadAs(&'static str, RangeRequest),
    /// Renews a lease, given by its id.
    KeepAlive(i64),
    /// To this member; 0 for any.
    TransferLeader(u64),
    ChangeMembers(MemberChange),
    /// Promotes a learner. Only the leader can.
    Promote(u64),
    /// Publishes the member's name and client URL, as it does itself after its start.
    Publish(String, String),
    Defragment,
    /// Opens a watch stream with these requests.
    Watch(Vec<StreamRequest>),
}

#[derive(Debug)]
pub(crate) enum Reply {
    Applied(Applied),
    /// The revision of the header, and the response.
    Range(i64, RangeResponse),
    /// The remaining TTL in seconds; 0 if there is no such lease.
    KeptAlive(i64),
    Done,
    Watch(WatchStreamHandle, Receiver<Box<Chunk>>),
}

/// Why a request has no reply.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Failure {
    /// No process accepted the connection.
    Unreachable,
    /// The member returned an error.
    Rejected(Error),
    /// The process ended before it replied.
    ConnectionLost,
    /// The client stopped waiting.
    TimedOut,
}

impl Failure {
    /// Whether the request certainly had no effect.
    pub(crate) fn is_definite(self) -> bool {
        match self {
            Self::Unreachable => true,
            Self::ConnectionLost | Self::TimedOut => false,
            Self::Rejected(error) => !matches!(
                error,
                Error::Timeout
                    | Error::TimeoutLeaderFailed
                    | Error::TimeoutConnectionLost
                    | Error::TimeoutWaitAppliedIndex
                    | Error::Stopped
            ),
        }
    }
}

/// Result of a task that runs in a member: a client request, or work for its links.
pub(crate) enum TaskOutput {
    /// The reply to a client.
    Response(CallId, Result<Reply, Error>),
    /// The state for a snapshot message.
    Export(Box<(Message, Result<Export, Error>)>),
    /// The answer to a question of another member.
    Answer { to: u64, question: u64, answer: Result<Answer, Error> },
    /// The checks that precede the first client have ended.
    Admitted,
    /// No result that is needed.
    None,
}

/// Serves a request as the gRPC services do.
pub(crate) async fn serve(actors: ActorSystem, request: Request) -> Result<Reply, Error> {
    let learner_can_serve = match &request {
        Request::Read(range) | Request::ReadAs(_, range) => range.serializable,
        Request::Publish(..) => true,
        _ => false,
    };
    if actors.refuses_as_learner() && !learner_can_serve {
        return Err(Error::NotSupportedForLearner);
    }
    match request {
        Request::Write(op) => write(&actors, ROOT, op).await,
        Request::WriteAs(username, op) => write(&actors, username, op).await,
        Request::Read(range) => read(&actors, ROOT, &range).await,
        Request::ReadAs(username, range) => read(&actors, username, &range).await,
        Request::KeepAlive(id) => actors
            .lease_manager()
            .lease_keep_alive(id, &Access::unrestricted())
            .await
            .map(Reply::KeptAlive),
        Request::TransferLeader(to) => {
            actors.raft().transfer_leader(MemberId::new(to)).await.map(|()| Reply::Done)
        }
        Request::ChangeMembers(change) => {
            actors.raft().change_members(&change).await.map(|()| Reply::Done)
        }
        Request::Promote(id) => {
            actors.raft().promote_as_leader(MemberId::new(id)).await.map(|()| Reply::Done)
        }
        Request::Publish(name, url) => actors.publish(&name, &[url]).await.map(|()| Reply::Done),
        Request::Defragment => actors.defragment().await.map(|()| Reply::Done),
        Request::Watch(requests) => {
            let (handle, chunks) = actors.watch().await?;
            if !handle.ask(requests).await {
                return Err(Error::Stopped);
            }
            Ok(Reply::Watch(handle, chunks))
        }
    }
}

async fn write(actors: &ActorSystem, username: &str, op: Op) -> Result<Reply, Error> {
    // If users or roles change before the entry is applied, the client has to retry.
    let revision = actors.view().cluster().auth.revision();
    let caller = Caller { username: username.into(), revision };
    actors.propose(&caller, op).await.map(Reply::Applied)
}

async fn read(actors: &ActorSystem, username: &str, range: &RangeRequest) -> Result<Reply, Error> {
    if !range.serializable {
        actors.read_index().await?;
    }
    let view = actors.view();
    let access = view.cluster().auth.access(&Caller::current(username.into()));
    let found = view.range(range, &access, WAIT).map_err(|error| match error {
        ReadError::Refused(error) => error,
        ReadError::Value(damage) => panic!("no running member has damage: {damage}"),
    })?;
    Ok(Reply::Range(view.revision(), found))
}
