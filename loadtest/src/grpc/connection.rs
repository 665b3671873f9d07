//! An HTTP/2 connection to a server that can be reconnected.

use std::cell::{Cell, RefCell};
use std::fmt;
use std::rc::Rc;
use std::str::FromStr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use castd_client::{Client, ClientOptions, Credentials};
use castd_proto::etcdserverpb::{AuthenticateRequest, AuthenticateResponse};
use castd_tls::{Connector, Socket};
use h2::client::SendRequest;
use http::HeaderValue;
use http::uri::{Authority, Scheme};
use tokio::sync::{Mutex, Notify};
use tokio::task::AbortHandle;
use tonic::{Code, Status};

use super::batching::BatchingSocket;
use super::{CallError, GrpcClient, methods};

/// Pause after a failed attempt to reconnect.
const RECONNECT_PAUSE: Duration = Duration::from_millis(100);
const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// The latest token. It is locked during a login, so that others wait for its result.
type Login = Arc<Mutex<Option<HeaderValue>>>;

/// How clients connect, and as whom.
#[derive(Debug, Clone, Default)]
pub(crate) struct Security {
    /// For `https` endpoints.
    pub(crate) tls: Option<Arc<Connector>>,
    /// Connections without a user have no token.
    pub(crate) user: Option<Credentials>,
}

/// A server's address: `host:port`, with or without `http://` or `https://`.
#[derive(Debug, Clone)]
pub(crate) struct Endpoint {
    authority: Authority,
    has_tls: bool,
    security: Security,
    /// Without it each connection logs in.
    shared_login: Option<Login>,
}

impl Endpoint {
    /// Host and port, for the `:authority` header.
    pub(crate) fn authority(&self) -> &Authority {
        &self.authority
    }

    pub(crate) fn scheme(&self) -> Scheme {
        if self.has_tls { Scheme::HTTPS } else { Scheme::HTTP }
    }

    pub(crate) fn user(&self) -> Option<&Credentials> {
        self.security.user.as_ref()
    }

    pub(crate) fn has_tls(&self) -> bool {
        self.has_tls
    }

    /// A client for calls that are not measured.
    pub(crate) fn client(&self) -> Result<Client, Status> {
        let options = ClientOptions {
            endpoints: vec![self.to_string()],
            tls: self.security.tls.clone(),
            credentials: self.security.user.clone(),
            ..ClientOptions::default()
        };
        Client::new(options).map_err(Status::invalid_argument)
    }

    /// The same endpoint for connections that do not log in.
    pub(crate) fn without_user(mut self) -> Self {
        self.security.user = None;
        self
    }

    /// All connections use one token: a server needs about 0.1 s to check a password.
    pub(crate) fn with_shared_login(self) -> Self {
        Self { shared_login: Some(Login::default()), ..self }
    }

    /// Opens a socket. `protocol` is offered in the TLS handshake.
    pub(crate) async fn socket(&self, protocol: &str) -> Result<Socket, CallError> {
        let failed = |error: &dyn fmt::Display| CallError::Connection(format!("{self}: {error}"));
        let tls = match (self.has_tls, self.security.tls.as_deref()) {
            (true, None) => return Err(failed(&"no TLS settings")),
            (true, tls) => tls,
            (false, _) => None,
        };
        let socket = castd_tls::connect(self.authority.as_str(), protocol, tls);
        tokio::time::timeout(CONNECT_TIMEOUT, socket)
            .await
            .map_err(|_| failed(&"timeout"))?
            .map_err(|error| failed(&error))
    }

    pub(crate) fn with_security(self, security: &Security) -> Self {
        Self { security: security.clone(), ..self }
    }
}

impl fmt::Display for Endpoint {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}://{}", self.scheme(), self.authority)
    }
}

impl FromStr for Endpoint {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let (has_tls, address) = match text.strip_prefix("https://") {
            Some(address) => (true, address),
            None => (false, text.strip_prefix("http://").unwrap_or(text)),
        };
        let address = address.trim_end_matches('/');
        let authority: Authority =
            address.parse().map_err(|error| format!("not host:port: {address:?}: {error}"))?;
        match authority.port_u16() {
            Some(_) => {
                Ok(Self { authority, has_tls, security: Security::default(), shared_login: None })
            }
            None => Err(format!("no port in {address:?}")),
        }
    }
}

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

/// A connection that the clients of one thread share.
#[derive(Debug)]
pub(crate) struct Connection {
    endpoint: Endpoint,
    /// The token of the endpoint's user, since the first login.
    token: RefCell<Option<HeaderValue>>,
    login: Login,
    flow_control: FlowControl,
    /// The task that drives the HTTP/2 session.
    session: RefCell<Option<AbortHandle>>,
    /// `None` while disconnected.
    sender: RefCell<Option<SendRequest<Bytes>>>,
    /// Incremented when the session breaks: senders of an older generation are useless.
    generation: Cell<u64>,
    is_connecting: Cell<bool>,
    /// Notified after each attempt to reconnect.
    attempted: Notify,
}

impl Connection {
    /// Connects with windows for unary calls. The session's task runs on the calling thread's
    /// local runtime.
    pub(crate) async fn open(endpoint: Endpoint) -> Result<Rc<Self>, CallError> {
        Self::open_with(endpoint, FlowControl::UNARY).await
    }

    pub(crate) async fn open_with(
        endpoint: Endpoint,
        flow_control: FlowControl,
    ) -> Result<Rc<Self>, CallError> {
        let (sender, session) = connect(&endpoint, flow_control).await?;
        let connection = Rc::new(Self {
            login: endpoint.shared_login.clone().unwrap_or_default(),
            endpoint,
            token: RefCell::default(),
            flow_control,
            session: RefCell::new(Some(session)),
            sender: RefCell::new(Some(sender)),
            generation: Cell::new(1),
            is_connecting: Cell::new(false),
            attempted: Notify::new(),
        });
        connection.log_in(None).await?;
        Ok(connection)
    }

    /// Gets a token other than `expired`, if the endpoint has a user.
    pub(crate) async fn log_in(
        self: &Rc<Self>,
        expired: Option<HeaderValue>,
    ) -> Result<(), CallError> {
        let Some(user) = self.endpoint.user() else { return Ok(()) };
        let mut latest = self.login.lock().await;
        if latest.is_none() || *latest == expired {
            *latest = match login(self, user).await {
                // Authentication is not enabled.
                Err(error) if error.has_code(Code::FailedPrecondition) => None,
                token => Some(token?),
            };
        }
        self.token.replace(latest.clone());
        Ok(())
    }

    /// The value of the `token` header.
    pub(crate) fn token(&self) -> Option<HeaderValue> {
        self.token.borrow().clone()
    }

    pub(crate) fn endpoint(&self) -> &Endpoint {
        &self.endpoint
    }

    /// A sender for one client, and the generation it belongs to.
    pub(super) fn sender(&self) -> Option<(u64, SendRequest<Bytes>)> {
        self.sender.borrow().clone().map(|sender| (self.generation.get(), sender))
    }

    pub(crate) fn generation(&self) -> u64 {
        self.generation.get()
    }

    /// Called by a client that found the session of `generation` broken.
    pub(super) fn mark_broken(&self, generation: u64) {
        if self.generation.get() == generation {
            self.generation.set(generation + 1);
            *self.sender.borrow_mut() = None;
        }
    }

    /// Closes the socket without an HTTP/2 GOAWAY. All streams on it break.
    pub(crate) fn abort(&self) {
        if let Some(session) = self.session.borrow_mut().take() {
            session.abort();
        }
        self.mark_broken(self.generation.get());
    }

    /// Tries once to reconnect; concurrent callers wait for the same attempt. Returns after a
    /// pause when the attempt fails, so that a client's loop cannot spin.
    pub(super) async fn reconnect(&self) {
        if self.sender.borrow().is_some() {
            return;
        }
        if self.is_connecting.get() {
            return self.attempted.notified().await;
        }
        self.is_connecting.set(true);
        match connect(&self.endpoint, self.flow_control).await {
            Ok((sender, session)) => {
                *self.sender.borrow_mut() = Some(sender);
                *self.session.borrow_mut() = Some(session);
            }
            Err(_) => tokio::time::sleep(RECONNECT_PAUSE).await,
        }
        self.is_connecting.set(false);
        self.attempted.notify_waiters();
    }
}

async fn login(connection: &Rc<Connection>, user: &Credentials) -> Result<HeaderValue, CallError> {
    let mut grpc = GrpcClient::new(connection);
    let method = grpc.method(methods::AUTHENTICATE);
    let response: AuthenticateResponse =
        grpc.unary_once(&method, &AuthenticateRequest::from(user)).await?;
    let token = HeaderValue::from_str(&response.token);
    token.map_err(|error| CallError::InvalidResponse(format!("token: {error}")))
}

/// Opens the socket and the HTTP/2 session, and starts the session's task.
async fn connect(
    endpoint: &Endpoint,
    flow_control: FlowControl,
) -> Result<(SendRequest<Bytes>, AbortHandle), CallError> {
    let failed = |error: &dyn fmt::Display| CallError::Connection(format!("{endpoint}: {error}"));
    let socket = endpoint.socket("h2").await?;
    let (sender, session) = h2::client::Builder::new()
        .initial_window_size(flow_control.stream_bytes)
        .initial_connection_window_size(flow_control.connection_bytes)
        .max_frame_size(flow_control.frame_bytes)
        .enable_push(false)
        .handshake(BatchingSocket::new(socket))
        .await
        .map_err(|error| failed(&error))?;
    // Calls on a broken session fail with its error, so it can be ignored here.
    let session = tokio::task::spawn_local(async move { drop(session.await) });
    Ok((sender, session.abort_handle()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn endpoint_accepts_common_forms() {
        for (text, expected) in [
            ("127.0.0.1:2379", "http://127.0.0.1:2379"),
            ("http://127.0.0.1:2379/", "http://127.0.0.1:2379"),
            ("https://127.0.0.1:2379/", "https://127.0.0.1:2379"),
        ] {
            assert_eq!(text.parse::<Endpoint>().unwrap().to_string(), expected);
        }
        assert!("http://[::1]:2379".parse::<Endpoint>().is_ok());
    }

    #[test]
    fn endpoint_needs_port() {
        for text in ["127.0.0.1", "", "http://", "a b:1", "host:99999"] {
            assert!(text.parse::<Endpoint>().is_err(), "{text:?}");
        }
    }
}
