//! A client of castd, etcd, and any other server with etcd's v3 API.
//!
//! ```no_run
//! use castd_client::proto::etcdserverpb::{PutRequest, RangeRequest, WatchCreateRequest};
//! use castd_client::{Client, ClientOptions};
//!
//! # #[tokio::main(flavor = "current_thread")]
//! # async fn main() -> Result<(), Box<dyn std::error::Error>> {
//! let client = Client::new(ClientOptions {
//!     endpoints: vec!["127.0.0.1:2379".to_owned()],
//!     ..ClientOptions::default()
//! })?;
//! let (key, value) = ("greeting".into(), "hello".into());
//! client.call(PutRequest { key, value, ..PutRequest::default() }).await?;
//!
//! let key = "greeting".into();
//! let found = client.call(RangeRequest { key, ..RangeRequest::default() }).await?;
//! println!("{:?}", found.kvs);
//!
//! let key = "greeting".into();
//! let mut watcher = client.watch(WatchCreateRequest { key, ..WatchCreateRequest::default() });
//! loop {
//!     println!("{:?}", watcher.next().await?.events);
//! }
//! # }
//! ```
//!
//! [`Client::call`] takes any request of etcd's API and returns its response. The client connects to
//! the next endpoint when one fails, is slow, is quarantined or has no leader, logs in again when its token has expired, and
//! repeats reads after a lost connection. It never repeats a write that may have been applied, except
//! a `MemberPromote` that timed out without a leader. [`Watcher`] and [`KeepAlive`]
//! continue on another endpoint.

#![forbid(unsafe_code)]

mod channels;
mod credentials;
mod endpoint;
mod lease;
mod namespace;
mod rpc;
pub mod srv;
mod watch;

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use castd_proto::etcdserverpb::auth_client::AuthClient;
use castd_proto::etcdserverpb::{AuthenticateRequest, MemberListRequest, WatchCreateRequest};
use castd_tls::Connector;
use http::uri::PathAndQuery;
use tokio::sync::Mutex;
use tokio::time::timeout;
use tonic::client::Grpc;
use tonic::metadata::AsciiMetadataValue;
use tonic::transport::Channel;
use tonic::{Code, Request, Status, Streaming};
use tonic_prost::ProstCodec;

/// The messages of etcd's API.
pub use castd_proto as proto;
/// For [`ClientOptions::tls`].
pub use castd_tls as tls;
pub use credentials::Credentials;
pub use endpoint::ConnectError;
pub use lease::KeepAlive;
pub use namespace::Namespace;
pub use rpc::{Rpc, StreamRpc};
pub use watch::Watcher;

use channels::{Channels, Departure};

/// After these errors a request is repeated at the next endpoint.
const NO_LEADER: &str = "etcdserver: no leader";
const IS_LEARNER: &str = "etcdserver: rpc not supported for learner";
/// The start of the errors of a member that serves no keys.
const QUARANTINED: &str = "castd: this member is quarantined";

/// When a request has had no response for this long, further requests go to the next endpoint.
const PATIENCE: Duration = Duration::from_secs(1);
/// The same for a request whose caller gives up.
const CANCEL_PATIENCE: Duration = Duration::from_millis(250);
/// Pause between attempts to connect, for [`Client::wait_for_connection`].
const CONNECT_PAUSE: Duration = Duration::from_millis(100);

/// How to connect, and as whom.
#[derive(Clone, Debug)]
pub struct ClientOptions {
    /// `host:port` with or without `http://` or `https://`, or the path of a socket after
    /// `unix:` or `unixs:`, with or without `//`.
    pub endpoints: Vec<String>,
    /// Connects to `https` and `unixs` endpoints, and to those without a scheme.
    pub tls: Option<Arc<Connector>>,
    /// The user; without one, requests have no token.
    pub credentials: Option<Credentials>,
    /// A token for all requests, instead of `credentials`.
    pub token: Option<String>,
    /// Timeout for connecting to one endpoint. Zero selects the default.
    pub connect_timeout: Duration,
    /// Interval of HTTP/2 pings, raised to 10 seconds if it is shorter. Zero disables them.
    pub keepalive_interval: Duration,
    /// How long a ping may take. Zero selects the default.
    pub keepalive_timeout: Duration,
    /// Also ping while no request is open. etcd closes such connections, castd does not.
    pub keepalive_while_idle: bool,
    /// Larger requests fail without being sent.
    pub max_request_bytes: usize,
    /// Larger responses are an error.
    pub max_response_bytes: usize,
}

impl Default for ClientOptions {
    fn default() -> Self {
        Self {
            endpoints: vec!["127.0.0.1:2379".to_owned()],
            tls: None,
            credentials: None,
            token: None,
            connect_timeout: Duration::from_secs(2),
            keepalive_interval: Duration::from_secs(10),
            keepalive_timeout: Duration::from_secs(6),
            keepalive_while_idle: false,
            max_request_bytes: usize::MAX,
            max_response_bytes: usize::MAX,
        }
    }
}

/// A client. Clones share the connection and the token.
#[derive(Clone, Debug)]
pub struct Client {
    channels: Arc<parking_lot::Mutex<Channels>>,
    credentials: Option<Credentials>,
    token: Arc<Mutex<Token>>,
    needs_leader: bool,
    /// How long a call waits while no endpoint can be reached.
    connection_wait: Duration,
    max_request_bytes: usize,
    max_response_bytes: usize,
}

/// What proves to the server who the user is.
#[derive(Debug)]
enum Token {
    /// The next request logs in.
    Missing,
    Valid(AsciiMetadataValue),
    /// There is no user, or the server has no users.
    NotNeeded,
}

impl Client {
    /// Connects with the first request.
    ///
    /// # Errors
    /// When there is no endpoint, or one is invalid; with its name.
    pub fn new(options: ClientOptions) -> Result<Self, String> {
        let channels = Arc::new(parking_lot::Mutex::new(Channels::new(options.clone())?));
        let token = match options.token {
            Some(token) => Token::Valid(token.parse().map_err(|_| "the token is invalid")?),
            None => Token::Missing,
        };
        let token = Arc::new(Mutex::new(token));
        Ok(Self {
            channels,
            credentials: options.credentials,
            token,
            needs_leader: false,
            connection_wait: Duration::ZERO,
            max_request_bytes: options.max_request_bytes,
            max_response_bytes: options.max_response_bytes,
        })
    }

    /// A client that shares the connection, but sends this token, or none.
    pub fn with_token(&self, token: Option<AsciiMetadataValue>) -> Self {
        let token = token.map_or(Token::NotNeeded, Token::Valid);
        Self { credentials: None, token: Arc::new(Mutex::new(token)), ..self.clone() }
    }

    /// A client that shares the connection, but whose requests and watches fail while their member has
    /// no leader. Otherwise requests wait, and watches are silent.
    #[must_use]
    pub fn require_leader(&self) -> Self {
        Self { needs_leader: true, ..self.clone() }
    }

    /// A client that shares the connection, but whose calls wait up to `limit` while no endpoint can be reached.
    #[must_use]
    pub fn wait_for_connection(&self, limit: Duration) -> Self {
        Self { connection_wait: limit, ..self.clone() }
    }

    /// Replaces the endpoints by the client URLs of the voting members. Open streams keep their connection.
    ///
    /// # Errors
    /// That of the server or the connection, or when a URL is invalid.
    pub async fn sync_endpoints(&self) -> Result<(), Status> {
        let members = self.call(MemberListRequest { linearizable: true }).await?.members;
        let voters = members.into_iter().filter(|member| !member.is_learner);
        let endpoints: Vec<String> = voters.flat_map(|member| member.client_urls).collect();
        let mut channels = self.channels.lock();
        if endpoints != channels.options.endpoints {
            let options = ClientOptions { endpoints, ..channels.options.clone() };
            *channels = Channels::new(options).map_err(Status::failed_precondition)?;
        }
        Ok(())
    }

    /// For the generated clients in [`proto`].
    pub fn channel(&self) -> Channel {
        self.channels.lock().channel()
    }

    /// Sends a request and returns its response.
    ///
    /// # Errors
    /// That of the server or the connection. After a lost connection, a write may have been carried
    /// out.
    pub async fn call<R: Rpc>(&self, message: R) -> Result<R::Response, Status> {
        let attempt = || self.on_healthy_member(|client| client.call_once(message.clone()));
        let started = tokio::time::Instant::now();
        let mut result = attempt().await;
        while result.as_ref().is_err_and(|status| connect_error(status).is_some())
            && started.elapsed() < self.connection_wait
        {
            tokio::time::sleep(CONNECT_PAUSE).await;
            result = attempt().await;
        }
        match &result {
            Err(status)
                if self.forget_token(status).await
                    || (R::IS_READ && is_connection_lost(status)) =>
            {
                attempt().await
            }
            _ => result,
        }
    }

    /// Tries the endpoints in turn, skipping learners, quarantined members and members without a leader. If
    /// all are skipped, sends the request to a voting member, where it waits for an election.
    async fn on_healthy_member<T, F: Future<Output = Result<T, Status>>>(
        &self,
        request: impl Fn(Self) -> F,
    ) -> Result<T, Status> {
        let endpoints = self.channels.lock().options.endpoints.len();
        if endpoints == 1 {
            return request(self.clone()).await;
        }
        let mut voter = None;
        for _ in 0..endpoints {
            let position = self.position();
            match self.leave_if_slow(position, request(self.require_leader())).await {
                Err(status) if status.message() == NO_LEADER => voter = voter.or(Some(position)),
                Err(status) if status.message() == IS_LEARNER || is_quarantined(&status) => {}
                result => return result,
            }
            self.channels.lock().leave(position);
        }
        if let Some(position) = voter {
            self.channels.lock().select(position);
        }
        request(self.clone()).await
    }

    /// Waits for a request to the endpoint at `position`. Its member may have fallen silent.
    async fn leave_if_slow<T>(&self, position: usize, request: impl Future<Output = T>) -> T {
        let mut request = std::pin::pin!(request);
        if let Ok(result) = timeout(CANCEL_PATIENCE, &mut request).await {
            return result;
        }
        // If the caller gives up from here on, the dropped guard leaves the endpoint.
        let departure = Departure::new(&self.channels, position);
        if let Ok(result) = timeout(PATIENCE - CANCEL_PATIENCE, &mut request).await {
            departure.cancel();
            return result;
        }
        drop(departure);
        request.await
    }

    /// Forgets the token if the server has rejected it. Then the next request logs in again.
    async fn forget_token(&self, status: &Status) -> bool {
        // Once authentication is enabled, a request without a token counts as that of its certificate.
        let lacks_login = status.code() == Code::PermissionDenied
            && matches!(*self.token.lock().await, Token::NotNeeded);
        let is_rejected = self.credentials.is_some() && (lacks_login || is_token_rejected(status));
        if is_rejected {
            *self.token.lock().await = Token::Missing;
        }
        is_rejected
    }

    async fn call_once<R: Rpc>(self, message: R) -> Result<R::Response, Status> {
        let (size_bytes, limit) = (message.encoded_len(), self.max_request_bytes);
        if size_bytes > limit {
            let text = format!("trying to send message larger than max ({size_bytes} vs. {limit})");
            return Err(Status::resource_exhausted(text));
        }
        let request = self.authenticated(message).await?;
        let codec = ProstCodec::<R, R::Response>::default();
        let path = PathAndQuery::from_static(R::PATH);
        let response = self.grpc().await?.unary(request, path, codec).await;
        let code = response.as_ref().map_or_else(Status::code, |_| Code::Ok);
        tracing::debug!(method = R::PATH, size_bytes, ?code, "request finished");
        Ok(response.map_err(unavailable_if_lost)?.into_inner())
    }

    /// Sends a request and returns the stream of its responses.
    ///
    /// # Errors
    /// That of the server or the connection.
    pub async fn stream<R: StreamRpc>(&self, message: R) -> Result<Streaming<R::Response>, Status> {
        let mut result = self.stream_once(message.clone()).await;
        let endpoints = self.channels.lock().options.endpoints.len();
        for _ in 1..endpoints {
            if result.as_ref().is_err_and(is_quarantined) {
                result = self.stream_once(message.clone()).await;
            }
        }
        match &result {
            Err(status) if self.forget_token(status).await => self.stream_once(message).await,
            _ => result,
        }
    }

    async fn stream_once<R: StreamRpc>(
        &self,
        message: R,
    ) -> Result<Streaming<R::Response>, Status> {
        let request = self.authenticated(message).await?;
        let codec = ProstCodec::<R, R::Response>::default();
        let path = PathAndQuery::from_static(R::PATH);
        let position = self.position();
        let response = self.grpc().await?.server_streaming(request, path, codec).await;
        Ok(response.inspect_err(|status| self.leave_if_quarantined(position, status))?.into_inner())
    }

    /// The position of the endpoint for new requests.
    fn position(&self) -> usize {
        self.channels.lock().current
    }

    /// `status` is an error from the endpoint at `position`.
    fn leave_if_quarantined(&self, position: usize, status: &Status) {
        if is_quarantined(status) {
            self.channels.lock().leave(position);
        }
    }

    async fn grpc(&self) -> Result<Grpc<Channel>, Status> {
        let mut grpc = Grpc::new(self.channel()).max_decoding_message_size(self.max_response_bytes);
        grpc.ready().await.map_err(|error| Status::unavailable(error.to_string()))?;
        Ok(grpc)
    }

    /// Watches keys. It is created by the first call of [`Watcher::next`].
    pub fn watch(&self, request: WatchCreateRequest) -> Watcher {
        Watcher::new(self.clone(), request)
    }

    /// Keeps a lease alive.
    pub fn keep_alive(&self, id: i64) -> KeepAlive {
        KeepAlive::new(self.clone(), id)
    }

    /// A request with the user's token, for the generated clients. Logs in first if there is none yet.
    ///
    /// # Errors
    /// That of the login.
    pub async fn authenticated<T>(&self, message: T) -> Result<Request<T>, Status> {
        let mut request = self.request(message);
        // Other requests wait for a login that is in progress.
        let mut token = self.token.lock().await;
        if let Token::Missing = *token {
            *token = self.log_in().await?;
        }
        if let Token::Valid(token) = &*token {
            request.metadata_mut().insert("token", token.clone());
        }
        Ok(request)
    }

    fn request<T>(&self, message: T) -> Request<T> {
        let mut request = Request::new(message);
        if self.needs_leader {
            request.metadata_mut().insert("hasleader", AsciiMetadataValue::from_static("true"));
        }
        request
    }

    async fn log_in(&self) -> Result<Token, Status> {
        let Some(credentials) = &self.credentials else { return Ok(Token::NotNeeded) };
        let attempt = |client: Self| {
            let login = client.request::<AuthenticateRequest>(credentials.into());
            async move { AuthClient::new(client.channel()).authenticate(login).await }
        };
        match Box::pin(self.on_healthy_member(attempt)).await {
            Ok(response) => {
                let invalid = |_| Status::internal("the server has returned an invalid token");
                Ok(Token::Valid(response.into_inner().token.parse().map_err(invalid)?))
            }
            Err(status) if status.message() == "etcdserver: authentication is not enabled" => {
                Ok(Token::NotNeeded)
            }
            Err(status) => Err(status),
        }
    }
}

/// The end of the range of all keys with this prefix, for `range_end`.
pub fn prefix_end(prefix: &[u8]) -> Bytes {
    let mut end = prefix.to_vec();
    while let Some(last) = end.pop() {
        if last < u8::MAX {
            end.push(last + 1);
            return end.into();
        }
    }
    // There is no key after all those with this prefix.
    Bytes::from_static(b"\0")
}

/// The reason if a request was not sent, because no endpoint could be reached.
pub fn connect_error(status: &Status) -> Option<&ConnectError> {
    let mut source = std::error::Error::source(status);
    while let Some(error) = source {
        if let Some(error) = error.downcast_ref() {
            return Some(error);
        }
        source = error.source();
    }
    None
}

fn is_quarantined(status: &Status) -> bool {
    status.message().starts_with(QUARANTINED)
}

/// Whether a new login may help.
fn is_token_rejected(status: &Status) -> bool {
    // Also the texts after authentication was enabled, or users have changed. Watches have only a text.
    status.code() == Code::Unauthenticated
        || ["invalid auth token", "user name is empty", "revision of auth store is old"]
            .iter()
            .any(|text| status.message().ends_with(text))
}

/// Whether the connection, or the server behind it, has gone.
pub fn is_connection_lost(status: &Status) -> bool {
    // tonic reports broken streams as `Unknown` or `Internal`, with their cause.
    status.code() == Code::Unavailable || std::error::Error::source(status).is_some()
}

/// Gives errors of a broken connection the code that clients expect for it.
fn unavailable_if_lost(status: Status) -> Status {
    match is_connection_lost(&status) && connect_error(&status).is_none() {
        true if status.code() != Code::Unavailable => {
            Status::unavailable(format!("the connection was lost: {}", status.message()))
        }
        _ => status,
    }
}

#[cfg(test)]
#[test]
fn prefix_ends_before_the_next_one() {
    for (prefix, end) in [("a/", "a0"), ("", "\0")] {
        assert_eq!(prefix_end(prefix.as_bytes()), end);
    }
    assert_eq!(prefix_end(b"a\xff\xff"), "b");
    assert_eq!(prefix_end(b"\xff"), "\0");
}
