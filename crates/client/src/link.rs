//! The connection to one endpoint, and what is known about its member.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock, Weak};
use std::time::Duration;

use castd_proto::etcdserverpb::MemberListRequest;
use futures_util::FutureExt;
use futures_util::future::{BoxFuture, Shared};
use http::uri::PathAndQuery;
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tokio_util::io::InspectReader;
use tonic::client::Grpc;
use tonic::metadata::AsciiMetadataValue;
use tonic::transport::Channel;
use tonic::{Code, Request, Status};
use tower::service_fn;

use crate::codec::UnaryCodec;
use crate::endpoint::{Endpoint, HTTP2, Socket};
use crate::status::{NO_API, is_connection_lost, is_for_another_member};
use crate::{ClientOptions, ConnectError, Rpc};

/// The most bytes of responses that wait to be read: as many as HTTP/2 allows. Each stream has a limit of
/// its own, so that watches that are not read do not stop other requests.
const CONNECTION_WINDOW: u32 = i32::MAX as u32;

/// etcd closes the connections of clients that ping much more often. Go clients have the same minimum.
const KEEPALIVE_INTERVAL_MIN: Duration = Duration::from_secs(10);

/// A member counts as silent if it sends nothing for this long after a probe.
const PROBE_TIMEOUT: Duration = Duration::from_secs(2);
/// The shortest time between two probes of one member.
const PROBE_INTERVAL: Duration = Duration::from_millis(500);

/// Servers and proxies often allow only 100 or 128 streams on a connection, and calls need some of them.
const WATCHES_MAX: usize = 64;

/// When the member has last sent a byte on a socket. The socket owns this value.
type ReceivedAt = Mutex<Instant>;

type Check = Shared<BoxFuture<'static, Result<(), ConnectError>>>;

/// A channel that connects when it is used, and only to one endpoint.
#[derive(Debug)]
pub(crate) struct Link {
    pub(crate) endpoint: Arc<Endpoint>,
    pub(crate) channel: Channel,
    settings: Arc<tonic::transport::Endpoint>,
    max_response_bytes: usize,
    /// Has a permit for each further watch.
    watches: Arc<Semaphore>,
    /// Another connection to the endpoint, for the watches that this one has no room for.
    overflow: OnceLock<Arc<Link>>,
    /// Belongs to the channel's newest socket, and is gone once that is closed.
    received_at: Arc<Mutex<Weak<ReceivedAt>>>,
    /// The newest check of the endpoint. Concurrent requests wait for the same check.
    check: Mutex<Option<Check>>,
    next_probe_at: Mutex<Instant>,
    /// The member has passed its last probe, and has not failed since.
    has_passed_probe: AtomicBool,
}

impl Link {
    pub(crate) fn new(endpoint: Endpoint, options: &ClientOptions) -> Result<Self, String> {
        let settings = Arc::new(channel_settings(&endpoint, options)?);
        Ok(Self::with_settings(Arc::new(endpoint), settings, options.max_response_bytes))
    }

    fn with_settings(
        endpoint: Arc<Endpoint>,
        settings: Arc<tonic::transport::Endpoint>,
        max_response_bytes: usize,
    ) -> Self {
        let received_at = Arc::default();
        let connector = service_fn({
            let endpoint = Arc::clone(&endpoint);
            let received_at = Arc::clone(&received_at);
            move |_| connect(Arc::clone(&endpoint), Arc::clone(&received_at))
        });
        Self {
            channel: settings.connect_with_connector_lazy(connector),
            endpoint,
            settings,
            max_response_bytes,
            watches: Arc::new(Semaphore::new(WATCHES_MAX)),
            overflow: OnceLock::new(),
            received_at,
            check: Mutex::default(),
            next_probe_at: Mutex::new(Instant::now()),
            has_passed_probe: AtomicBool::new(false),
        }
    }

    /// A link to the same endpoint that has room for a watch, and the permit for that watch.
    pub(crate) fn reserve_watch(self: &Arc<Self>) -> (Arc<Self>, OwnedSemaphorePermit) {
        let mut link = self;
        loop {
            if let Ok(permit) = Arc::clone(&link.watches).try_acquire_owned() {
                return (Arc::clone(link), permit);
            }
            link = link.overflow.get_or_init(|| {
                let endpoint = Arc::clone(&self.endpoint);
                let settings = Arc::clone(&self.settings);
                Arc::new(Self::with_settings(endpoint, settings, self.max_response_bytes))
            });
        }
    }

    pub(crate) fn is_connected(&self) -> bool {
        self.received_at.lock().strong_count() > 0
    }

    fn received_at(&self) -> Option<Instant> {
        Some(*self.received_at.lock().upgrade()?.lock())
    }

    /// Succeeds if the channel is connected, or if a server answers at the endpoint.
    pub(crate) async fn reach(&self) -> Result<(), ConnectError> {
        if self.is_connected() { Ok(()) } else { self.join_or_start_check().await }
    }

    fn join_or_start_check(&self) -> Check {
        let mut newest = self.check.lock();
        if let Some(running) = &*newest
            && running.peek().is_none()
        {
            return running.clone();
        }
        let endpoint = Arc::clone(&self.endpoint);
        let check = async move { endpoint.check().await }.boxed().shared();
        // On a slow network, the check may take longer than each request waits.
        tokio::spawn(check.clone());
        newest.insert(check).clone()
    }

    /// Whether round-robin may use this member.
    pub(crate) fn is_in_rotation(&self) -> bool {
        self.has_passed_probe.load(Ordering::Relaxed) && self.is_connected()
    }

    pub(crate) fn leave_rotation(&self) {
        self.has_passed_probe.store(false, Ordering::Relaxed);
    }
}

async fn connect(
    endpoint: Arc<Endpoint>,
    newest: Arc<Mutex<Weak<ReceivedAt>>>,
) -> Result<TokioIo<impl Socket>, ConnectError> {
    let socket = endpoint.connect(HTTP2).await?;
    let received_at = Arc::new(Mutex::new(Instant::now()));
    *newest.lock() = Arc::downgrade(&received_at);
    let record = move |_: &[u8]| *received_at.lock() = Instant::now();
    Ok(TokioIo::new(InspectReader::new(socket, record)))
}

/// The settings of a channel to `endpoint`.
pub(crate) fn channel_settings(
    endpoint: &Endpoint,
    options: &ClientOptions,
) -> Result<tonic::transport::Endpoint, String> {
    let scheme = if endpoint.tls.is_some() { "https" } else { "http" };
    let host = endpoint.authority();
    let settings = Channel::from_shared(format!("{scheme}://{host}"))
        .map_err(|error| format!("endpoint {host}: {error}"))?
        // A late response to a canceled call counts as an error, and 1,024 would end all streams.
        .http2_max_local_error_reset_streams(None)
        .initial_connection_window_size(CONNECTION_WINDOW);
    if options.keepalive_interval.is_zero() {
        return Ok(settings);
    }
    Ok(settings
        .http2_keep_alive_interval(options.keepalive_interval.max(KEEPALIVE_INTERVAL_MIN))
        .keep_alive_timeout(options.keepalive_timeout)
        .keep_alive_while_idle(options.keepalive_while_idle))
}

/// What a request sends beside its message.
#[derive(Clone, Debug)]
pub(crate) struct Metadata {
    pub(crate) token: Option<AsciiMetadataValue>,
    pub(crate) needs_leader: bool,
}

impl Metadata {
    pub(crate) fn with_leader(&self) -> Self {
        Self { token: self.token.clone(), needs_leader: true }
    }

    pub(crate) fn request<T>(&self, message: T) -> Request<T> {
        let mut request = Request::new(message);
        if self.needs_leader {
            request.metadata_mut().insert("hasleader", AsciiMetadataValue::from_static("true"));
        }
        if let Some(token) = &self.token {
            request.metadata_mut().insert("token", token.clone());
        }
        request
    }
}

/// The member and the metadata for one attempt of a request.
#[derive(Clone, Debug)]
pub(crate) struct Route {
    pub(crate) link: Arc<Link>,
    pub(crate) metadata: Metadata,
}

impl Route {
    pub(crate) async fn grpc(&self) -> Result<Grpc<Channel>, Status> {
        let grpc = Grpc::new(self.link.channel.clone());
        let mut grpc = grpc.max_decoding_message_size(self.link.max_response_bytes);
        grpc.ready().await.map_err(|error| Status::unavailable(error.to_string()))?;
        Ok(grpc)
    }

    pub(crate) async fn unary<R: Rpc>(self, message: R) -> Result<R::Response, Status> {
        let size_bytes = message.encoded_len();
        let codec = UnaryCodec::<R>::default();
        let path = PathAndQuery::from_static(R::PATH);
        let response = self.grpc().await?.unary(self.metadata.request(message), path, codec).await;
        let code = response.as_ref().map_or_else(Status::code, |_| Code::Ok);
        tracing::debug!(method = R::PATH, size_bytes, ?code, "request finished");
        match response {
            Err(status) if code == Code::Unimplemented && status.message().is_empty() => {
                Err(Status::unimplemented(format!("{} {NO_API}", self.link.endpoint.address)))
            }
            response => Ok(response?.into_inner()),
        }
    }

    /// Sends a request that a member answers alone. A refused token is an answer too.
    pub(crate) async fn probe(self) -> Result<(), Status> {
        match self.unary(MemberListRequest { linearizable: false }).await {
            Err(status) if is_connection_lost(&status) || is_for_another_member(&status) => {
                Err(status)
            }
            _ => Ok(()),
        }
    }

    /// Probes the member in the background, unless it was probed a moment ago.
    pub(crate) fn start_probe(&self) {
        let now = Instant::now();
        let mut next_probe_at = self.link.next_probe_at.lock();
        if now < *next_probe_at {
            return;
        }
        *next_probe_at = now + PROBE_INTERVAL;
        let link = Arc::clone(&self.link);
        let probe = Self { link: Arc::clone(&link), metadata: self.metadata.with_leader() }.probe();
        tokio::spawn(async move {
            let has_passed = matches!(timeout(PROBE_TIMEOUT, probe).await, Ok(Ok(())));
            link.has_passed_probe.store(has_passed, Ordering::Relaxed);
        });
    }

    /// Resolves when the member has sent nothing for `quiet`, and then nothing after a probe. HTTP/2 pings
    /// take longer than most leases live, and a proxy may answer them.
    pub(crate) async fn wait_for_silence(&self, quiet: Duration) -> Status {
        let mut heard_at = Instant::now();
        loop {
            sleep_until(heard_at + quiet).await;
            if self.link.received_at() <= Some(heard_at) {
                self.start_probe();
                sleep(PROBE_TIMEOUT).await;
            }
            match self.link.received_at() {
                Some(received_at) if received_at > heard_at => heard_at = received_at,
                _ => break,
            }
        }
        Status::unavailable(format!("{} does not answer", self.link.endpoint.address))
    }
}
