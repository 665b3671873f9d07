//! What castd's proxy needs from the client. It is no part of this crate's stable interface.
//!
//! The proxy reads the connection of its calls at once, so that connection also carries its watches.
//! A response that waits for a slow client is *piped*, on a connection with small windows.

use std::sync::Arc;
use std::time::Duration;

use castd_proto::RESUMABLE_CREATED_KEY;
use castd_proto::etcdserverpb::watch_request::RequestUnion;
use castd_proto::etcdserverpb::{WatchCancelRequest, WatchProgressRequest, WatchRequest};
use futures_util::{StreamExt, stream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore, SemaphorePermit, mpsc};
use tokio::time::timeout;
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::Status;
use tonic::transport::Channel;

pub use crate::codec::SmallCodec;
use crate::link::Link;
pub use crate::messages::Messages;
use crate::progress::Server;
use crate::route::{Metadata, Route};
use crate::rpc::CallKind;
use crate::status::{has_no_leader, is_quarantined, is_token_rejected};
pub use crate::stream_links::StreamPermit;
use crate::supervisor::Supervisor;
use crate::{Client, Rpc, is_connection_lost, watch_stream};

/// A response up to this size is read without asking for memory.
pub const SMALL_BYTES_MAX: usize = 16 << 10;

/// How long a piped call waits for an extra connection to open. After a rejected token, it waits this long
/// for a permit of the main connection.
const CONNECTION_PATIENCE: Duration = Duration::from_secs(1);

/// What a watch stream carries. This decides its connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Purpose {
    /// New events. The stream uses the main connection.
    Live,
    /// Old events. The first few streams use the main connection, and the others use extra connections.
    CatchUp,
    /// Old events. The stream waits for the main connection, because an extra connection has rejected its token.
    CatchUpBesideCalls,
}

/// A response that is not decoded.
#[derive(Debug)]
pub enum Undecoded {
    /// The whole message.
    Small(Vec<u8>),
    /// The first [`SMALL_BYTES_MAX`] of the message have arrived.
    Large {
        /// The size of the whole message.
        size_bytes: usize,
        /// The call.
        messages: Box<Messages>,
    },
}

impl Undecoded {
    async fn receive<R: Rpc>(
        message: &R,
        route: &Route,
        permit: Option<StreamPermit>,
    ) -> Result<Self, Status> {
        let opened = Messages::open(route, R::PATH, stream::iter([message.clone()])).await;
        let (_, mut messages) = opened.map_err(|status| route.explain(status))?;
        let size_bytes = messages.allowed_size_bytes().await?;
        let size_bytes = size_bytes.ok_or_else(|| Status::internal("Missing response message."))?;
        if size_bytes <= SMALL_BYTES_MAX {
            return messages.take_last().await.map(Self::Small);
        }
        messages.receive_start(SMALL_BYTES_MAX).await?;
        messages.permit = permit;
        Ok(Self::Large { size_bytes, messages: Box::new(messages) })
    }
}

/// Identifies the connection of calls to one endpoint, for as long as it is in use.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LinkId(usize);

impl LinkId {
    fn of(link: &Arc<Link>) -> Self {
        Self(Arc::as_ptr(link).addr())
    }
}

/// The requests of a watch stream, and what is known about its member.
#[derive(Debug)]
pub struct Watches {
    client: Client,
    /// The route of calls. The stream may be on a further connection.
    route: Route,
    requests: mpsc::UnboundedSender<RequestUnion>,
    supervisor: Option<Arc<Supervisor>>,
    /// Each create request takes a permit, unless this semaphore is closed.
    creations: Arc<Semaphore>,
    /// Counts this stream among the heavy streams of the main connection.
    place: Option<OwnedSemaphorePermit>,
    /// The stream is on a further connection, which a balancer may have led to another member.
    pub is_apart: bool,
    /// A watch has no event up to the revision of its `created` response.
    pub is_created_resumable: bool,
    /// The member answers a progress request, and only after all earlier events.
    pub proves_progress: bool,
}

impl Client {
    /// As [`call`](Self::call), but ignores the namespace. With `windows_bytes`, the call is piped, and
    /// the windows of all piped calls share that memory.
    #[doc(hidden)]
    pub async fn call_undecoded<R: Rpc>(
        &self,
        message: &R,
        windows_bytes: Option<usize>,
    ) -> Result<Undecoded, Status> {
        let send = |route: Route| async move {
            if windows_bytes.is_none() {
                return Undecoded::receive(message, &route, None).await;
            }
            let choosing = route.clone().for_heavy_stream(windows_bytes, CONNECTION_PATIENCE);
            let (own_route, permit) = Box::pin(choosing).await?;
            match Box::pin(Undecoded::receive(message, &own_route, Some(permit))).await {
                // Behind a balancer, a token stays valid only at the member that gets the calls.
                Err(status) if is_token_rejected(&status) => {
                    let place = Box::pin(timeout(CONNECTION_PATIENCE, route.beside_calls())).await;
                    let (route, permit) = place.map_err(|_| status)??;
                    Box::pin(Undecoded::receive(message, &route, Some(permit))).await
                }
                received => received,
            }
        };
        let kind = message.kind();
        self.repeat(kind, || self.send_once(kind, self.needs_leader, message.encoded_len(), send))
            .await
    }

    /// As [`member_channel`](Self::member_channel). With `windows_bytes`, the channel is for a piped
    /// call, and the permit must be kept while that call is open.
    #[doc(hidden)]
    pub async fn relay_channel(
        &self,
        windows_bytes: Option<usize>,
    ) -> Result<(Channel, Option<StreamPermit>), Status> {
        let channel = self.member_channel().await?;
        if windows_bytes.is_none() {
            return Ok((channel, None));
        }
        let route = self.balancer().current().route(Metadata::default());
        let (route, permit) = route.for_heavy_stream(windows_bytes, CONNECTION_PATIENCE).await?;
        Ok((route.link.channel.clone(), Some(permit)))
    }

    /// The connection that the next call will use.
    #[doc(hidden)]
    pub fn link_id(&self) -> LinkId {
        LinkId::of(&self.balancer().current().link())
    }

    /// Opens a watch stream, whose responses must be read at once. It needs `first_requests`, because
    /// etcd sends no headers before its first response.
    #[doc(hidden)]
    pub async fn open_watches(
        &self,
        first_requests: &[RequestUnion],
        purpose: Purpose,
    ) -> Result<(Watches, Messages), Status> {
        let open = |route: Route| async move {
            route.connect().await?;
            // Asked first, because the stream must be read from its start.
            let server = Server::of(&route, false).await;
            let (own_route, mut permit) = match purpose {
                // Half of the member's limit of streams stays free for unary calls.
                Purpose::Live => route.clone().with_room(route.streams_max() / 2).await?,
                Purpose::CatchUp => route.clone().for_heavy_stream(None, Duration::ZERO).await?,
                Purpose::CatchUpBesideCalls => route.clone().beside_calls().await?,
            };
            let creations = Arc::new(Semaphore::new(1));
            let turns = Arc::clone(&creations);
            #[expect(clippy::disallowed_methods, reason = "each watch has one request at a time")]
            let (sender, later_requests) = mpsc::unbounded_channel();
            let requests = stream::iter(first_requests.to_vec())
                .chain(UnboundedReceiverStream::new(later_requests))
                .then(move |request| wait_for_turn(request, Arc::clone(&turns)));
            let (headers, mut messages) =
                Messages::open(&own_route, watch_stream::PATH, requests.boxed()).await?;
            let place = permit.heavy.take();
            messages.permit = Some(permit);
            let is_castd = headers.contains_key(RESUMABLE_CREATED_KEY);
            // Only etcd's proxy answers create requests in another order, so it gets one at a time.
            if is_castd || !server.is_proxy() {
                creations.close();
            }
            let watches = Watches {
                creations,
                place,
                is_apart: !Arc::ptr_eq(&own_route.link, &route.link),
                client: self.clone(),
                route,
                requests: sender,
                supervisor: (!self.needs_leader).then(|| Supervisor::of(self, &own_route)),
                is_created_resumable: is_castd,
                proves_progress: is_castd || server.answers_progress(),
            };
            Ok((watches, messages))
        };
        let kind = if self.needs_leader { CallKind::Sticky } else { CallKind::Stream };
        self.on_healthy_member(kind, open).await
    }
}

/// Delays a create request until the previous one is answered. A closed semaphore delays nothing.
async fn wait_for_turn(request: RequestUnion, creations: Arc<Semaphore>) -> WatchRequest {
    if let RequestUnion::CreateRequest(_) = request {
        let _ = creations.acquire().await.map(SemaphorePermit::forget);
    }
    WatchRequest { request_union: Some(request) }
}

impl Watches {
    /// Must be called for each `created` response. These then arrive in the order of their requests.
    pub fn end_creation(&self) {
        self.creations.add_permits(1);
    }

    /// Stops counting this stream among the heavy streams of the main connection. For a stream without events.
    pub fn release_place(&mut self) {
        self.place = None;
    }

    /// Queues a request. It is lost if the stream has ended.
    pub fn send(&self, request: RequestUnion) {
        let _ = self.requests.send(request);
    }

    /// Queues a request to end a watch.
    pub fn cancel(&self, watch_id: i64) {
        self.send(RequestUnion::CancelRequest(WatchCancelRequest { watch_id }));
    }

    /// Queues a progress request.
    pub fn request_progress(&self) {
        self.send(RequestUnion::ProgressRequest(WatchProgressRequest {}));
    }

    /// The connection of calls at the time when the stream was opened.
    pub fn link_id(&self) -> LinkId {
        LinkId::of(&self.route.link)
    }

    /// Resolves when the member has no leader, and another member has one. A stream that requires a
    /// leader is ended by its member instead.
    pub fn retired(&self) -> impl Future<Output = Status> + use<> {
        let supervisor = self.supervisor.clone();
        async move {
            match supervisor {
                Some(supervisor) => supervisor.retired().await,
                None => std::future::pending().await,
            }
            Status::unavailable("another member has a leader")
        }
    }

    /// Lets the next stream avoid this member, if it has ended this stream because it cannot serve.
    pub fn record_failure(&self, status: &Status) {
        self.route.replace_if_unfit(status);
        if is_quarantined(status) {
            self.client.balancer().leave(&self.route.dialer);
        }
    }
}

/// Whether a watch stream that could not be opened should be tried again.
pub fn is_temporary(status: &Status) -> bool {
    is_connection_lost(status) && !has_no_leader(status)
}
