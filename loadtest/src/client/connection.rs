//! An HTTP/2 connection to a member, with its login.

use std::cell::{Cell, RefCell};
use std::rc::{Rc, Weak};
use std::time::Duration;

use bytes::Bytes;
use castd_client::Rpc;
use castd_proto::etcdserverpb::{AuthenticateRequest, AuthenticateResponse};
use h2::client::{ResponseFuture, SendRequest};
use h2::{Ping, SendStream};
use http::header::{CONTENT_TYPE, TE, USER_AGENT};
use http::uri::{Parts, PathAndQuery};
use http::{HeaderMap, HeaderValue, Method, Request, Uri, Version};
use prost::Message;
use tokio::sync::Notify;
use tokio::task::{AbortHandle, spawn_local};
use tonic::Code;

use super::batching::BatchingSocket;
use super::endpoint::{CONNECT_TIMEOUT, Login};
use super::framing::encode;
use super::streams::{RequestStream, ResponseChunks, read_unary};
use super::{CallError, Endpoint};

const AUTHENTICATE: &str = "/etcdserverpb.Auth/Authenticate";
/// The pause after a failed attempt to reconnect doubles within these limits.
const RECONNECT_PAUSE_MIN: Duration = Duration::from_millis(25);
const RECONNECT_PAUSE_MAX: Duration = Duration::from_millis(400);
/// Logins for one call. The first may only take over a token from another connection, which has expired too.
const LOGINS_MAX: u32 = 3;

/// Receive windows and the largest frame, as told to the server.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) struct FlowControl {
    stream_bytes: u32,
    connection_bytes: u32,
    frame_bytes: u32,
}

impl FlowControl {
    /// So large that bulk responses never wait for a window update.
    pub(crate) const UNARY: Self =
        Self { stream_bytes: 16 << 20, connection_bytes: 16 << 20, frame_bytes: 1 << 20 };

    /// For long-lived streams: a server gains nothing from being further ahead, and what is read
    /// is still in the processor's cache.
    pub(crate) const STREAMING: Self =
        Self { stream_bytes: 1 << 20, connection_bytes: 2 << 20, frame_bytes: 32 << 10 };

    /// The windows of Go's gRPC client: 64 KiB for each stream. The connection's window has
    /// room for all `streams` unread and one more, because Go returns the connection's window
    /// whether or not the application reads.
    pub(crate) fn like_go(streams: usize) -> Self {
        const STREAM_BYTES: u32 = 65_535;
        const WINDOW_BYTES_MAX: u32 = (1 << 31) - 1;
        let streams = u32::try_from(streams).unwrap_or(u32::MAX).saturating_add(1);
        let connection_bytes = STREAM_BYTES.saturating_mul(streams).min(WINDOW_BYTES_MAX);
        Self { stream_bytes: STREAM_BYTES, connection_bytes, ..Self::STREAMING }
    }
}

/// A connection that the clients of one thread share. Its tasks run on that thread's local runtime.
#[derive(Debug)]
pub(crate) struct Connection {
    /// Each attempt to reconnect goes to the next endpoint.
    endpoints: Vec<Endpoint>,
    member: Cell<usize>,
    reconnects: bool,
    flow_control: FlowControl,
    login: Login,
    token: RefCell<Option<HeaderValue>>,
    /// `None` while disconnected.
    link: RefCell<Option<Link>>,
    connected: Notify,
}

/// An HTTP/2 session, and the task that drives it.
#[derive(Debug)]
struct Link {
    sender: SendRequest<Bytes>,
    task: AbortHandle,
}

impl Connection {
    /// Connects and logs in. Once the connection is lost, all calls fail.
    pub(crate) async fn open(endpoint: &Endpoint) -> Result<Rc<Self>, CallError> {
        Self::start(vec![endpoint.clone()], FlowControl::UNARY, false).await
    }

    /// Connects to the first endpoint and logs in. A lost connection is replaced in the background.
    pub(crate) async fn open_lasting(
        endpoints: Vec<Endpoint>,
        flow_control: FlowControl,
    ) -> Result<Rc<Self>, CallError> {
        Self::start(endpoints, flow_control, true).await
    }

    async fn start(
        endpoints: Vec<Endpoint>,
        flow_control: FlowControl,
        reconnects: bool,
    ) -> Result<Rc<Self>, CallError> {
        let login = endpoints[0].shared_login.clone().unwrap_or_default();
        let (member, token, link, connected) = Default::default();
        let connection = Rc::new(Self {
            endpoints,
            member,
            reconnects,
            flow_control,
            login,
            token,
            link,
            connected,
        });
        connection.connect(false).await?;
        connection.log_in(None).await?;
        Ok(connection)
    }

    pub(crate) fn endpoint(&self) -> &Endpoint {
        &self.endpoints[self.member.get()]
    }

    pub(crate) fn is_connected(&self) -> bool {
        self.link.borrow().is_some()
    }

    /// Returns at once if the connection does not reconnect.
    pub(super) async fn wait_connected(&self) {
        while self.reconnects && !self.is_connected() {
            self.connected.notified().await;
        }
    }

    /// Closes the socket without an HTTP/2 GOAWAY. All streams on it break.
    pub(crate) fn abort(self: &Rc<Self>) {
        self.disconnect().inspect(|link| link.task.abort());
    }

    /// Logs in again and repeats the call if the member refuses the token.
    pub(crate) async fn call<R: Rpc>(
        self: &Rc<Self>,
        request: &R,
    ) -> Result<R::Response, CallError> {
        let mut logins = 0;
        loop {
            let token = self.token();
            match self.call_once(R::PATH, request).await {
                Err(error)
                    if token.is_some() && error.is_token_rejected() && logins < LOGINS_MAX =>
                {
                    Box::pin(self.log_in(token)).await?;
                    logins += 1;
                }
                result => return result,
            }
        }
    }

    pub(crate) async fn call_once<A: Message + Default>(
        self: &Rc<Self>,
        path: &'static str,
        request: &impl Message,
    ) -> Result<A, CallError> {
        let (response, mut body) = self.send_headers(path)?;
        body.send_data(encode(request), true)?;
        read_unary(response).await
    }

    /// Starts a call with one request and many responses.
    pub(crate) fn request_stream(
        self: &Rc<Self>,
        path: &'static str,
        request: &impl Message,
    ) -> Result<ResponseChunks, CallError> {
        let (response, mut body) = self.send_headers(path)?;
        body.send_data(encode(request), true)?;
        Ok(ResponseChunks::new(response))
    }

    pub(crate) fn open_stream(
        self: &Rc<Self>,
        path: &'static str,
    ) -> Result<(RequestStream, ResponseChunks), CallError> {
        let (response, body) = self.send_headers(path)?;
        Ok((RequestStream::new(body), ResponseChunks::new(response)))
    }

    /// The value of the `token` header. There is none without a user, or if the cluster has no authentication.
    pub(crate) fn token(&self) -> Option<HeaderValue> {
        self.token.borrow().clone()
    }

    /// Gets a token other than `expired`, if the endpoint has a user.
    pub(super) async fn log_in(
        self: &Rc<Self>,
        expired: Option<HeaderValue>,
    ) -> Result<(), CallError> {
        if self.endpoint().user().is_none() {
            return Ok(());
        }
        let mut latest = self.login.lock().await;
        if latest.is_none() || *latest == expired {
            *latest = match self.authenticate().await {
                // Authentication is not enabled.
                Err(error) if error.has_code(Code::FailedPrecondition) => None,
                token => Some(token?),
            };
        }
        self.token.replace(latest.clone());
        Ok(())
    }

    /// Sends the password of the endpoint's user. Returns a new token, without using it.
    pub(crate) async fn authenticate(self: &Rc<Self>) -> Result<HeaderValue, CallError> {
        let request = self.endpoint().user().map(AuthenticateRequest::from).unwrap_or_default();
        let response: AuthenticateResponse = self.call_once(AUTHENTICATE, &request).await?;
        let token = HeaderValue::from_str(&response.token);
        token.map_err(|error| CallError::InvalidResponse(format!("token: {error}")))
    }

    fn send_headers(
        self: &Rc<Self>,
        path: &'static str,
    ) -> Result<(ResponseFuture, SendStream<Bytes>), CallError> {
        // h2 refuses a sender whose last stream still waits for the server's limit of streams.
        let sender = self.link.borrow().as_ref().map(|link| link.sender.clone());
        let started = sender.and_then(|mut it| it.send_request(self.request(path), false).ok());
        started.ok_or_else(|| {
            self.disconnect();
            self.endpoint().not_connected(&"not connected")
        })
    }

    fn request(&self, path: &'static str) -> Request<()> {
        let mut parts = Parts::default();
        parts.scheme = Some(self.endpoint().scheme());
        parts.authority = Some(self.endpoint().authority().clone());
        parts.path_and_query = Some(PathAndQuery::from_static(path));
        let mut headers = HeaderMap::with_capacity(4);
        headers.insert(CONTENT_TYPE, const { HeaderValue::from_static("application/grpc") });
        headers.insert(TE, const { HeaderValue::from_static("trailers") });
        // The load stands for clients with a gRPC library, whose responses may share a frame.
        headers
            .insert(USER_AGENT, const { HeaderValue::from_static("loadtest grpc-go/compatible") });
        if let Some(token) = self.token().filter(|_| path != AUTHENTICATE) {
            headers.insert("token", token);
        }
        let mut request = Request::new(());
        *request.method_mut() = Method::POST;
        *request.uri_mut() = Uri::from_parts(parts).expect("scheme, authority and path are set");
        *request.version_mut() = Version::HTTP_2;
        *request.headers_mut() = headers;
        request
    }

    /// With `is_verified` it waits for the answer to a ping: a proxy accepts connections also while the
    /// member behind it is down.
    async fn connect(self: &Rc<Self>, is_verified: bool) -> Result<(), CallError> {
        let (endpoint, windows) = (self.endpoint(), self.flow_control);
        let (sender, mut session) = h2::client::Builder::new()
            .initial_window_size(windows.stream_bytes)
            .initial_connection_window_size(windows.connection_bytes)
            .max_frame_size(windows.frame_bytes)
            // Each of thousands of streams may have a small frame waiting.
            .data_frame_budget(1 << 30)
            .enable_push(false)
            .handshake(BatchingSocket::new(endpoint.socket("h2").await?, endpoint.traffic.clone()))
            .await
            .map_err(|error| endpoint.not_connected(&error))?;
        if is_verified && let Some(mut pings) = session.ping_pong() {
            let answer = tokio::time::timeout(CONNECT_TIMEOUT, pings.ping(Ping::opaque()));
            tokio::select! {
                biased;
                _ = &mut session => None,
                answer = answer => answer.ok().and_then(Result::ok),
            }
            .ok_or_else(|| endpoint.not_connected(&"no answer to a ping"))?;
        }
        let owner = Rc::downgrade(self);
        let task = spawn_local(async move {
            // The calls on the session fail with its error.
            let _ = session.await;
            let is_own = |link: &Link| link.task.id() == tokio::task::id();
            if let Some(owner) = owner.upgrade()
                && owner.link.borrow().as_ref().is_some_and(is_own)
            {
                owner.disconnect();
            }
        });
        self.link.replace(Some(Link { sender, task: task.abort_handle() }));
        self.connected.notify_waiters();
        Ok(())
    }

    /// Starts no further call on the current session. Its streams go on, as they may after a GOAWAY.
    fn disconnect(self: &Rc<Self>) -> Option<Link> {
        let link = self.link.take()?;
        if self.reconnects {
            spawn_local(reconnect(Rc::downgrade(self)));
        }
        Some(link)
    }
}

async fn reconnect(connection: Weak<Connection>) {
    let mut pause = RECONNECT_PAUSE_MIN;
    while let Some(connection) = connection.upgrade() {
        connection.member.update(|member| (member + 1) % connection.endpoints.len());
        if connection.connect(true).await.is_ok() {
            return;
        }
        tokio::time::sleep(pause).await;
        pause = RECONNECT_PAUSE_MAX.min(2 * pause);
    }
}
