//! The connections on which snapshots are sent. Each new connection is first tested with a small
//! request, so that a large snapshot is sent only if the peer answers.

use castd_proto::castdpb::peer_client::PeerClient;
use castd_proto::castdpb::{Answer, Question, question};
use http::StatusCode;
use prost::Message as _;
use tonic::transport::Channel;

use crate::peer_transport::connect::connector::Connection;
use crate::peer_transport::connect::dialer::{HttpConnection, within};
use crate::peer_transport::connect::error::LinkError;
use crate::peer_transport::connect::ways::{Attempt, Way};
use crate::peer_transport::grpc::channel;
use crate::peer_transport::grpc::snapshot_parts::PartSender;
use crate::peer_transport::link::context::LinkContext;
use crate::peer_transport::rafthttp;
use crate::peer_transport::rafthttp::protocol::add_headers;
use crate::peer_transport::rafthttp::questions::castd_request;
use crate::peer_transport::wire::from_answer_to;

/// A connection for sending a snapshot to a peer that runs castd.
pub(super) enum CastdConnection {
    Grpc(PeerClient<Channel>),
    Http1(PartSender),
}

impl Connection for CastdConnection {
    type Shared = ();

    /// Opens a gRPC or HTTP/1.1 connection, and checks that a castd member answers on it.
    async fn open(
        context: &LinkContext,
        _shared: (),
        attempt: &Attempt,
    ) -> Result<Self, LinkError> {
        // The `Info` question has no side effects, and serves as the test request.
        let info = Question { question: Some(question::Question::Info(question::Info {})) };
        let Way::Http1(url) = &attempt.way else {
            // Any other kind of connection uses gRPC, whether this member or the peer opens it.
            let request = context.call_metadata.request(info);
            let call = |mut client: PeerClient<Channel>| async move { client.ask(request).await };
            let connecting =
                channel::connect(context, attempt, context.settings.snapshot_stall, call);
            let (client, _answer) = connecting.await?;
            return Ok(Self::Grpc(client));
        };
        let opened = context.settings.dialer.open_http(url, attempt.timeouts).await;
        let mut connection = opened.map_err(|error| LinkError::connecting(url, &error))?;
        let mut request = castd_request(&info);
        add_headers(&mut request, context);
        let response = within(attempt.timeouts.answer, "response", connection.fetch(request)).await;
        let response = response.map_err(|error| LinkError::unanswered(url, &error))?;
        // A body that cannot be decoded becomes an empty answer, which fails the check below.
        let answer = Answer::decode(response.into_body()).unwrap_or_default();
        from_answer_to(&info, answer).map_err(|_| LinkError::NoMember)?;
        Ok(Self::Http1(PartSender { connection, url: url.clone(), timeouts: attempt.timeouts }))
    }
}

/// A connection for sending a snapshot to a peer that runs etcd.
pub(super) struct EtcdConnection(pub(super) HttpConnection);

impl Connection for EtcdConnection {
    type Shared = ();

    /// Opens an HTTP/1.1 connection, and checks that the peer answers etcd's probe request.
    async fn open(
        context: &LinkContext,
        _shared: (),
        attempt: &Attempt,
    ) -> Result<Self, LinkError> {
        // etcd accepts snapshots only over HTTP/1.1.
        let Way::Http1(url) = &attempt.way else { return Err(LinkError::NoMember) };
        let (connection, status) = rafthttp::connect(context, url, attempt.timeouts).await?;
        if status != StatusCode::OK {
            return Err(LinkError::NoMember);
        }
        Ok(Self(connection))
    }
}
