//! A connection to a member, with its login. It has as many sockets as its streams need.

use std::cell::{Cell, RefCell};
use std::rc::{Rc, Weak};
use std::time::Duration;

use castd_client::Rpc;
use castd_proto::etcdserverpb::{AuthenticateRequest, AuthenticateResponse};
use http::header::{CONTENT_TYPE, TE, USER_AGENT};
use http::uri::{Parts, PathAndQuery};
use http::{HeaderMap, HeaderValue, Method, Request, Uri, Version};
use prost::Message;
use tokio::sync::{Mutex, Notify};
use tokio::task::{self, spawn_local};

use super::endpoint::Login;
use super::link::Link;
use super::streams::{RequestStream, ResponseChunks};
use super::{CallError, Endpoint, FlowControl};

const AUTHENTICATE: &str = "/etcdserverpb.Auth/Authenticate";
/// The pause after a failed attempt to reconnect doubles within these limits.
const RECONNECT_PAUSE_MIN: Duration = Duration::from_millis(25);
const RECONNECT_PAUSE_MAX: Duration = Duration::from_millis(400);
/// Logins for one call. The first may only take over a token from another connection, which has expired too.
const LOGINS_MAX: u32 = 3;
/// Attempts of a call that the server does not begin. Many calls may compete for the requests
/// that a proxy allows on each socket.
const ATTEMPTS_MAX: u32 = 100;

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
    /// There are several if the server limits the streams, and none after it has retired a link.
    links: RefCell<Vec<Link>>,
    /// Held while a call adds a link, so that other calls wait for that link.
    adding: Mutex<()>,
    /// Whether the last link has broken. Calls fail at once then.
    is_lost: Cell<bool>,
    connected: Notify,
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
        let connection = Rc::new(Self {
            endpoints,
            member: Cell::default(),
            reconnects,
            flow_control,
            login,
            token: RefCell::default(),
            links: RefCell::default(),
            adding: Mutex::default(),
            is_lost: Cell::default(),
            connected: Notify::new(),
        });
        connection.connect().await?;
        connection.log_in(None).await?;
        Ok(connection)
    }

    pub(crate) fn endpoint(&self) -> &Endpoint {
        &self.endpoints[self.member.get()]
    }

    pub(crate) fn is_connected(&self) -> bool {
        !self.is_lost.get()
    }

    /// Returns at once if the connection does not reconnect.
    pub(super) async fn wait_connected(&self) {
        while self.reconnects && !self.is_connected() {
            self.connected.notified().await;
        }
    }

    /// Closes the sockets without an HTTP/2 GOAWAY. All streams on them break.
    pub(crate) fn abort(self: &Rc<Self>) {
        self.links.take().iter().for_each(|link| link.task.abort());
        self.disconnect();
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

    /// Repeats the call only if the server has not begun it, as etcd's client does.
    pub(crate) async fn call_once<A: Message + Default>(
        self: &Rc<Self>,
        path: &'static str,
        request: &impl Message,
    ) -> Result<A, CallError> {
        let mut attempts = 1;
        loop {
            match self.request_stream(path, request).await?.unary().await {
                Err(CallError::Unprocessed(_)) if attempts < ATTEMPTS_MAX => attempts += 1,
                result => return result,
            }
        }
    }

    /// Starts a call with one request.
    pub(crate) async fn request_stream(
        self: &Rc<Self>,
        path: &'static str,
        request: &impl Message,
    ) -> Result<ResponseChunks, CallError> {
        let (requests, responses) = self.open_stream(path).await?;
        requests.send_last(request)?;
        Ok(responses)
    }

    pub(crate) async fn open_stream(
        self: &Rc<Self>,
        path: &'static str,
    ) -> Result<(RequestStream, ResponseChunks), CallError> {
        for _ in 0..ATTEMPTS_MAX {
            if self.is_lost.get() {
                break;
            }
            let started = {
                let links = self.links.borrow();
                let link = links.iter().find(|link| link.has_room());
                link.map(|link| link.start(self.request(path)).map_err(|_| link.task.id()))
            };
            match started {
                Some(Ok(stream)) => return Ok(stream),
                Some(Err(link)) => self.remove_link(link),
                None => Box::pin(self.add_link()).await?,
            }
        }
        Err(self.endpoint().not_connected(&"not connected"))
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
                Err(error) if error.is_auth_disabled() => None,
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

    async fn connect(self: &Rc<Self>) -> Result<(), CallError> {
        let owner = Rc::downgrade(self);
        let on_end = move || {
            if let Some(owner) = owner.upgrade() {
                owner.remove_link(task::id());
            }
        };
        let link = Link::open(self.endpoint(), self.flow_control, self.reconnects, on_end).await?;
        self.links.borrow_mut().push(link);
        self.is_lost.set(false);
        self.connected.notify_waiters();
        Ok(())
    }

    /// Opens a further link, unless another call has done so meanwhile.
    async fn add_link(self: &Rc<Self>) -> Result<(), CallError> {
        let _adding = self.adding.lock().await;
        if self.is_lost.get() || self.links.borrow().iter().any(Link::has_room) {
            return Ok(());
        }
        if let Some(full) = self.links.borrow().first() {
            self.endpoint().traffic.record_stream_limit(full.streams_max());
        }
        let connected = self.connect().await;
        if connected.is_err() && self.links.borrow().is_empty() {
            self.disconnect();
        }
        connected
    }

    /// Starts no further call on the link with this task. Its streams go on after a GOAWAY.
    fn remove_link(self: &Rc<Self>, task: task::Id) {
        let removed = self.links.borrow_mut().extract_if(.., |link| link.task.id() == task).next();
        if removed.is_some_and(|link| !link.is_retired()) && self.links.borrow().is_empty() {
            self.disconnect();
        }
    }

    fn disconnect(self: &Rc<Self>) {
        if !self.is_lost.replace(true) && self.reconnects {
            spawn_local(reconnect(Rc::downgrade(self)));
        }
    }
}

async fn reconnect(connection: Weak<Connection>) {
    let mut pause = RECONNECT_PAUSE_MIN;
    while let Some(connection) = connection.upgrade() {
        connection.member.update(|member| (member + 1) % connection.endpoints.len());
        if connection.connect().await.is_ok() {
            return;
        }
        tokio::time::sleep(pause).await;
        pause = RECONNECT_PAUSE_MAX.min(2 * pause);
    }
}
