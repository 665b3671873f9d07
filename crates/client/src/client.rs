//! The client, and its calls with the messages of etcd's API.

use std::sync::Arc;
use std::time::Duration;

use castd_proto::etcdserverpb::MemberListRequest;
use castd_tcp::{Dial, Direct};
use http::uri::PathAndQuery;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};
use tonic::metadata::AsciiMetadataValue;
use tonic::transport::Channel;
use tonic::{Request, Status, Streaming};
use tonic_prost::ProstCodec;

use crate::balancer::{Balancer, Policy};
use crate::login::Login;
use crate::retry::{DEFAULT_TIMEOUT, RETRY_PAUSE};
use crate::route::{Metadata, Route};
use crate::rpc::CallKind;
use crate::status::{
    excessive_size, has_no_leader, is_unprocessed, mark_in_doubt, unavailable_if_lost,
};
use crate::{ClientOptions, Error, Namespace, Rpc, StreamRpc, connect_error, is_connection_lost};

/// How often a request is sent again after it has had no effect. Once is not enough: the new connection may
/// be closing too, and etcd forgets a new token in a restart.
const RESENDS_MAX: usize = 3;

/// A client. Clones share the connections and the token.
///
/// ```no_run
/// # async fn example() -> castd_client::Result<()> {
/// let client = castd_client::Client::builder(["127.0.0.1:2379"]).connect().await?;
/// client.put("greeting", "hello").await?;
/// # Ok(()) }
/// ```
#[derive(Clone, Debug)]
pub struct Client {
    /// Replaced when the endpoints change.
    balancer: Arc<Mutex<Arc<Balancer>>>,
    pub(crate) login: Arc<Login>,
    pub(crate) needs_leader: bool,
    pub(crate) namespace: Namespace,
    pub(crate) timeout: Duration,
    /// How long `call` waits while no endpoint can be reached.
    connection_wait: Duration,
    max_request_bytes: usize,
}

impl Client {
    /// Connects with the first request, and tries the endpoints in their order.
    ///
    /// # Errors
    /// When there is no endpoint, or one is invalid; with its name.
    pub fn new(options: ClientOptions) -> Result<Self, String> {
        Self::with_dial(options, Arc::new(Direct))
    }

    /// Like [`Self::new`], but `dial` opens the TCP connections.
    ///
    /// # Errors
    /// As [`Self::new`].
    pub fn with_dial(options: ClientOptions, dial: Arc<dyn Dial>) -> Result<Self, String> {
        Self::with_policy(options, Policy::InOrder, dial)
    }

    pub(crate) fn with_policy(
        options: ClientOptions,
        policy: Policy,
        dial: Arc<dyn Dial>,
    ) -> Result<Self, String> {
        let token = options.token.as_deref().map(str::parse).transpose();
        let token = token.map_err(|_| "the token is invalid")?;
        Ok(Self {
            login: Arc::new(Login::new(options.credentials.clone(), token)),
            needs_leader: false,
            namespace: Namespace::default(),
            timeout: DEFAULT_TIMEOUT,
            connection_wait: Duration::ZERO,
            max_request_bytes: options.max_request_bytes,
            balancer: Arc::new(Mutex::new(Arc::new(Balancer::new(options, policy, dial)?))),
        })
    }

    /// A client that shares the connections, but sends this token, or none.
    pub fn with_token(&self, token: Option<AsciiMetadataValue>) -> Self {
        Self { login: Arc::new(Login::new(None, token)), ..self.clone() }
    }

    /// A client that shares the connections, but has another [timeout](crate::ClientBuilder::timeout).
    #[must_use]
    pub fn with_timeout(&self, timeout: Duration) -> Self {
        Self { timeout, ..self.clone() }
    }

    /// A client that shares the connections, but has another [namespace](crate::ClientBuilder::namespace).
    #[must_use]
    pub fn with_namespace(&self, namespace: impl Into<Namespace>) -> Self {
        Self { namespace: namespace.into(), ..self.clone() }
    }

    /// A client that shares the connections, but whose [`call`](Self::call) and [`watch`](Self::watch)
    /// fail while no member has a leader. Otherwise requests wait, and watches are silent.
    #[must_use]
    pub fn require_leader(&self) -> Self {
        Self { needs_leader: true, ..self.clone() }
    }

    /// A client that shares the connections, but whose [`call`](Self::call) waits up to `limit` while no
    /// endpoint can be reached.
    #[must_use]
    pub fn wait_for_connection(&self, limit: Duration) -> Self {
        Self { connection_wait: limit, ..self.clone() }
    }

    /// Replaces the endpoints by the client URLs of the voting members. Open streams keep their connection.
    /// A client that was given only TLS endpoints [leaves out](ClientOptions::for_learned_urls) URLs without TLS.
    ///
    /// # Errors
    /// That of the server or the connection, or when a URL is invalid or none is left. The endpoints then stay.
    pub async fn sync_endpoints(&self) -> Result<(), Status> {
        let members = self.call(MemberListRequest { linearizable: true }).await?.members;
        let voters = members.into_iter().filter(|member| !member.is_learner);
        let urls: Vec<String> = voters.flat_map(|member| member.client_urls).collect();
        let mut balancer = self.balancer.lock();
        let learned = balancer.given.for_learned_urls(&urls);
        let endpoints =
            learned.map_err(|error| Status::failed_precondition(error.to_string()))?.endpoints;
        if endpoints != balancer.options.endpoints {
            let other = balancer.with_endpoints(endpoints).map_err(Status::failed_precondition)?;
            *balancer = Arc::new(other);
        }
        Ok(())
    }

    /// For the generated clients in [`proto`](crate::proto), which know no namespace. After a lost
    /// connection, the channel connects to any endpoint that answers, even if its member has no leader.
    /// While all endpoints back off, for up to two seconds, its requests fail at once.
    pub fn channel(&self) -> Channel {
        self.balancer().roaming_channel()
    }

    /// As [`channel`](Self::channel), but bound to the endpoint that calls use. Ask again for each request: the
    /// client checks that endpoint's member in the background, and moves on if it has failed or has no leader.
    ///
    /// # Errors
    /// When none of several endpoints can be reached.
    pub async fn member_channel(&self) -> Result<Channel, Status> {
        let balancer = self.balancer();
        if balancer.endpoint_count() == 1 {
            let dialer = balancer.current();
            if dialer.endpoint.backoff.is_active() {
                // The error can be ignored: a request on the channel then fails with it.
                let _ = dialer.reach().await;
            }
            let route = dialer.route(Metadata::default());
            route.start_probe();
            return Ok(route.link.channel.clone());
        }
        let channel = balancer.reach_any().await?.link().channel.clone();
        let client = self.clone();
        tokio::spawn(async move { client.on_healthy_member(CallKind::Sticky, Route::probe).await });
        Ok(channel)
    }

    /// A request with the user's token, for the generated clients. Logs in first if there is none yet.
    ///
    /// # Errors
    /// That of the login.
    pub async fn authenticated<T>(&self, message: T) -> Result<Request<T>, Status> {
        let mut request = self.metadata().await?.request(message);
        if let Some(token) = request.metadata_mut().get_mut("token") {
            token.set_sensitive(true);
        }
        Ok(request)
    }

    /// Sends any request of etcd's API, and returns its response. It has no timeout.
    ///
    /// It repeats a read once after a lost connection. It never repeats a write that may have been applied,
    /// except a `MemberPromote` that timed out without a leader. A `Lock` or a `Campaign` goes on at another
    /// member when its own member loses the leader, and may lose its place in the queue then.
    ///
    /// ```no_run
    /// # async fn example(client: castd_client::Client) -> castd_client::Result<()> {
    /// use castd_client::proto::etcdserverpb::CompactionRequest;
    ///
    /// client.call(CompactionRequest { revision: 1000, physical: false }).await?;
    /// # Ok(()) }
    /// ```
    ///
    /// # Errors
    /// That of the server or the connection. After a lost connection, a write may have been carried
    /// out. Convert the status into an [`Error`] to [ask for that](Error::may_have_been_applied).
    pub async fn call<R: Rpc>(&self, message: R) -> Result<R::Response, Status> {
        let kind = message.kind();
        self.repeat(kind, || self.call_once(kind, self.needs_leader, message.clone())).await
    }

    /// Makes the attempts of [`Self::call`].
    pub(crate) async fn repeat<T, F: Future<Output = Result<T, Status>>>(
        &self,
        kind: CallKind,
        attempt: impl Fn() -> F,
    ) -> Result<T, Status> {
        let waits_for_leader = kind == CallKind::Wait && !self.needs_leader;
        let started = Instant::now();
        let mut may_repeat = kind.is_repeatable();
        loop {
            let status = match attempt().await {
                Ok(response) => return Ok(response),
                Err(status) => status,
            };
            let waits_for_connection =
                connect_error(&status).is_some() && started.elapsed() < self.connection_wait;
            if waits_for_connection || waits_for_leader && has_no_leader(&status) {
                sleep(RETRY_PAUSE).await;
            } else if may_repeat && is_connection_lost(&status) {
                may_repeat = false;
            } else if !kind.is_repeatable() && Error::from(status.clone()).leaves_doubt() {
                return Err(mark_in_doubt(status));
            } else {
                return Err(status);
            }
        }
    }

    /// Sends a request in the namespace to the first member that accepts it.
    pub(crate) async fn call_once<R: Rpc>(
        &self,
        kind: CallKind,
        needs_leader: bool,
        mut message: R,
    ) -> Result<R::Response, Status> {
        let has_namespace = !self.namespace.is_everything();
        if has_namespace {
            message.add_namespace(&self.namespace);
        }
        let request = |route: Route| route.unary(message.clone());
        let mut response =
            self.send_once(kind, needs_leader, message.encoded_len(), request).await?;
        if has_namespace {
            R::strip_namespace(&mut response, &self.namespace);
        }
        Ok(response)
    }

    /// Runs `request`, whose message has `size_bytes`, at the first member that accepts it.
    pub(crate) async fn send_once<T, F: Future<Output = Result<T, Status>>>(
        &self,
        kind: CallKind,
        needs_leader: bool,
        size_bytes: usize,
        request: impl Fn(Route) -> F,
    ) -> Result<T, Status> {
        let limit = self.max_request_bytes;
        if size_bytes > limit {
            let text = format!("trying to send message larger than max ({size_bytes} vs. {limit})");
            return Err(Status::resource_exhausted(text));
        }
        self.send_as_user(kind, needs_leader, request).await.map_err(|status| {
            // A proxy has the same error for a request and for a response that is too large.
            let is_response = excessive_size(&status).is_some_and(|size| size != size_bytes);
            if is_response && kind == CallKind::Write {
                mark_in_doubt(status)
            } else {
                unavailable_if_lost(status)
            }
        })
    }

    /// Sends a request and returns the stream of its responses.
    ///
    /// # Errors
    /// That of the server or the connection. A client with a namespace refuses requests with keys.
    pub async fn stream<R: StreamRpc>(&self, message: R) -> Result<Streaming<R::Response>, Status> {
        if R::HAS_KEYS && !self.namespace.is_everything() {
            return Err(Status::unimplemented(format!("{} ignores the namespace", R::PATH)));
        }
        let open = |route: Route| {
            let request = route.metadata.request(message.clone());
            async move {
                let codec = ProstCodec::<R, R::Response>::default();
                let path = PathAndQuery::from_static(R::PATH);
                route.grpc().await?.server_streaming(request, path, codec).await
            }
        };
        Ok(self.on_healthy_member(CallKind::Stream, open).await?.into_inner())
    }

    pub(crate) fn balancer(&self) -> Arc<Balancer> {
        Arc::clone(&self.balancer.lock())
    }

    /// Runs `request` at the first member that accepts it.
    pub(crate) fn on_healthy_member<T, F: Future<Output = Result<T, Status>>>(
        &self,
        kind: CallKind,
        request: impl Fn(Route) -> F,
    ) -> impl Future<Output = Result<T, Status>> {
        self.send_as_user(kind, self.needs_leader, request)
    }

    /// Sends the request again if its token was rejected, or its connection was closing.
    async fn send_as_user<T, F: Future<Output = Result<T, Status>>>(
        &self,
        kind: CallKind,
        needs_leader: bool,
        request: impl Fn(Route) -> F,
    ) -> Result<T, Status> {
        let balancer = self.balancer();
        let mut resends = 0;
        loop {
            let mut metadata = self.metadata().await?;
            metadata.needs_leader = needs_leader;
            let status = match balancer.send(kind, &metadata, &request).await {
                Ok(response) => return Ok(response),
                Err(status) => status,
            };
            let may_succeed =
                self.login.forget_if_rejected(&metadata, &status) || is_unprocessed(&status);
            if !may_succeed || resends == RESENDS_MAX {
                return Err(status);
            }
            resends += 1;
        }
    }
}
