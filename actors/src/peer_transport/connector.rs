//! Opens the connections of the urgent and the bulk lane.

use std::time::{Duration, Instant};

use castd_proto::castdpb::peer_client::PeerClient;
use castd_proto::castdpb::{Delivered, Parcel};
use tokio::sync::mpsc;
use tokio::time::{sleep, timeout};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Streaming;
use tonic::transport::Channel;

use super::callback;
use super::dial::{LinkError, start_client};
use super::dialer::Socket;
use super::link_context::LinkContext;
use super::messages::Notice;
use super::pacing::Backoff;
use super::queue::Lane;
use super::rafthttp::EtcdConnection;
use super::wire::StreamOption;
use crate::shared::Throttle;

/// Minimum interval between log entries about failed connection attempts.
const FAILURE_LOG_INTERVAL: Duration = Duration::from_secs(30);

/// A lane's connection, in the protocol of the other member.
pub(super) enum Connection {
    Castd(Box<OpenStream>),
    Etcd(Box<EtcdConnection>),
    /// To a castd that has called back.
    Callback(Box<OpenStream>),
}

/// A stream that the other member has accepted.
pub(super) struct OpenStream {
    pub(super) url: String,
    pub(super) client: PeerClient<Channel>,
    pub(super) parcels: mpsc::Sender<Parcel>,
    pub(super) answers: Streaming<Delivered>,
}

pub(super) struct Connector {
    context: LinkContext,
    lane: Lane,
    pub(super) backoff: Backoff,
    /// Index of the URL for the next connection attempt.
    next_url: usize,
    failure_log: Throttle,
}

impl Connector {
    pub(super) fn new(context: LinkContext, lane: Lane) -> Self {
        let backoff = Backoff::new(context.settings.backoff, rand::random());
        let failure_log = Throttle::new(FAILURE_LOG_INTERVAL);
        Self { context, lane, backoff, next_url: 0, failure_log }
    }

    /// Makes one attempt to connect, and reports a failure to PeerTransport.
    pub(super) async fn dial(&mut self) -> Result<Connection, LinkError> {
        let result = self.dial_next_url().await;
        let Err(error) = &result else { return result };
        let LinkContext { peer, link_id, .. } = self.context;
        if let LinkError::Refused(refusal) = *error {
            self.context.notify(Notice::Refused { peer, refusal }).await;
        }
        if self.lane == Lane::Urgent {
            let is_turned_away = error.is_turned_away();
            self.context.notify(Notice::DialFailed { peer, link_id, is_turned_away }).await;
            if self.failure_log.pass(Instant::now()) {
                let peer = format!("{peer:x}");
                tracing::warn!({ "remote-peer-id" = peer, %error }, "failed to connect to peer");
            }
        }
        result
    }

    /// Repeats attempts until one succeeds.
    pub(super) async fn dial_until_connected(&mut self) -> Connection {
        loop {
            sleep(self.backoff.delay()).await;
            if let Ok(connection) = self.dial().await {
                return connection;
            }
        }
    }

    /// Any attempt may find another program at the URL.
    async fn dial_next_url(&mut self) -> Result<Connection, LinkError> {
        let urls = self.context.dial_urls.get();
        let url = urls.get(self.next_url % urls.len().max(1)).ok_or(LinkError::NoUrl)?.clone();
        self.next_url += 1;
        let option = match self.lane {
            Lane::Urgent => StreamOption::CallsBack,
            Lane::Bulk | Lane::Snapshot => StreamOption::Bulk,
        };
        let opened = match self.context.settings.connect_h2(&url).await {
            Ok(socket) => open_stream(&self.context, socket, &url, Some(option)).await,
            Err(error) => Err(LinkError::connecting(&url, &error)),
        };
        match opened {
            Ok(stream) => Ok(Connection::Castd(stream.into())),
            // etcd answers a gRPC call with an error at once.
            Err(error) if error.is_turned_away() => {
                let etcd = EtcdConnection::open(&self.context, url, self.lane).await?;
                etcd.map(|etcd| Connection::Etcd(etcd.into())).ok_or(error)
            }
            Err(error) => Err(error),
        }
    }
}

/// Opens a lane's stream on a connection that the peer opens.
pub(super) async fn request_callback(context: &LinkContext, lane: Lane) -> Option<OpenStream> {
    let socket = callback::request(context).await?;
    let option = (lane == Lane::Bulk).then_some(StreamOption::Bulk);
    open_stream(context, socket, callback::URL, option).await.ok()
}

async fn open_stream(
    context: &LinkContext,
    socket: Box<dyn Socket>,
    url: &str,
    option: Option<StreamOption>,
) -> Result<OpenStream, LinkError> {
    let settings = &context.settings;
    let open = async {
        let mut client = start_client(socket, url, settings, settings.keepalive_timeout).await?;
        let (parcels, body) = mpsc::channel(1);
        let mut request = context.call_metadata.request(ReceiverStream::new(body));
        option.into_iter().for_each(|option| option.set(request.metadata_mut()));
        let answers = client.deliver(request).await?.into_inner();
        Ok(OpenStream { url: url.to_owned(), client, parcels, answers })
    };
    let result = timeout(settings.connect_timeout, open).await;
    result.unwrap_or_else(|_| Err(LinkError::Timeout { url: url.to_owned() }))
}
