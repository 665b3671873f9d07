//! Serves the requests of clients. Each request is either handled by the proxy itself or
//! forwarded to a member.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::AtomicI64;

use castd_client::relay::SmallCodec;
use castd_client::{Client, ClientOptions, Rpc};
use castd_common::go::with_go_text;
use castd_proto::etcdserverpb::{
    LeaseGrantRequest, LeaseRevokeRequest, LeaseTimeToLiveRequest, MemberListRequest, WatchRequest,
};
use castd_proto::v3electionpb::election_client::ElectionClient;
use castd_proto::v3electionpb::{
    CampaignRequest, LeaderRequest, LeaderResponse, ProclaimRequest, ResignRequest,
};
use castd_proto::v3lockpb::{LockRequest, UnlockRequest};
use futures_util::future::ready;
use futures_util::{FutureExt, TryStreamExt};
use http::header::CONTENT_TYPE;
use http::{Request, Response};
use http_body_util::{BodyExt, Either};
use hyper::body::Incoming;
use parking_lot::Mutex;
use prost::Message;
use tonic::body::Body;
use tonic::codec::BufferSettings;
use tonic::metadata::GRPC_CONTENT_TYPE;
use tonic::server::Grpc;
use tonic::{Status, Streaming};
use tonic_prost::ProstDecoder;
use tower::{ServiceExt, service_fn};

use super::cache::ReadCache;
use super::caller::Caller;
use super::cluster::Advertised;
use super::metrics::Metrics;
use super::replies::{Call, Replies, Reply};
use super::watch::WatchHub;
use super::wire::Shape;
use super::{lease, pages, watch};
use crate::api::grpc::{
    Kind, Method, WireForm, announce_created_revision, created_revision, decompress, is_grpc,
    receive, timeout, with_deadline,
};
use crate::memory::ProxyPools;
use crate::methods;
use crate::server::{Connection, Handler, HandlerResponse};

/// Limits the request tasks that a connection has spawned, but that have not started yet. Above
/// this limit, the connection yields to other tasks instead of reading more requests. Without the
/// limit, tokio could keep running a flooded connection while its request tasks pile up in other
/// run queues.
const UNSTARTED_REQUESTS_MAX: usize = 512;

/// The first size of a stream's buffer for requests. An idle watch stream keeps this buffer.
const REQUEST_BUFFER_BYTES: usize = 128;

/// The state that the proxy needs to serve requests. All connections share one `Proxy`.
pub(super) struct Proxy {
    pub(super) client: Client,
    /// Its calls wait a few seconds while no member can be reached.
    pub(super) waiting_client: Client,
    /// The endpoints and TLS settings for fetching the members' HTTP pages.
    pub(super) upstream: ClientOptions,
    pub(super) metrics: Arc<Metrics>,
    /// The HTTP routes that serve CPU profiles; `None` without `--enable-pprof`.
    pub(super) profiles: Option<axum::Router>,
    pub(super) pools: Arc<ProxyPools>,
    pub(super) replies: Replies,
    pub(super) cache: Mutex<ReadCache>,
    /// With `--experimental-serializable-ordering`, the highest revision that a read has returned.
    /// While it is 0, the proxy cannot know which revisions its clients saw before it started.
    pub(super) ordered_revision: Option<AtomicI64>,
    pub(super) logs_calls: bool,
    pub(super) watches: Arc<WatchHub>,
    pub(super) advertised: Advertised,
    pub(super) request_bytes_max: usize,
}

impl Handler for Proxy {
    /// Counts the requests whose task has not started yet. Each such request holds a clone.
    type State = Arc<()>;

    /// The maximum size of a request's headers. It is only a quarter of a member's limit, because
    /// HTTP/2's Huffman coding can make headers almost four times as long when the proxy forwards them.
    /// If forwarded headers exceeded the member's limit, the member would close the proxy's connection,
    /// which all clients share.
    const HEADER_LIST_BYTES_MAX: u32 = 256 << 10;

    fn connect(&self, _: Option<SocketAddr>, _: Option<String>) -> Self::State {
        Arc::default()
    }

    fn respond(
        self: &Arc<Self>,
        connection: &Connection<Self::State>,
        request: Request<Incoming>,
    ) -> impl Future<Output = Result<HandlerResponse, Infallible>> + Send + use<> {
        let proxy = Arc::clone(self);
        let unstarted = Arc::clone(&connection.state);
        // Boxed, because the task of a stream would otherwise keep the memory of this future.
        let response = if is_grpc(&request) {
            let wire_form = WireForm::of(&request);
            let response = wire_form.apply(proxy.serve_call(request));
            response.map(|response| response.map(Either::Left)).boxed()
        } else {
            let serve_page = move |request: Request<_>| async move {
                // `map(drop)` discards the request body, which no page needs.
                pages::respond(&proxy, request.map(drop)).await
            };
            let response = connection.transport.serve_http(request, serve_page);
            response.map(|response| response.map(Either::Right)).boxed()
        };
        async move {
            drop(unstarted);
            Ok(response.await)
        }
    }

    fn is_flooded(unstarted: &Self::State) -> bool {
        Arc::strong_count(unstarted) > UNSTARTED_REQUESTS_MAX
    }
}

impl Proxy {
    /// Serves one gRPC call: decompresses the request, and handles it within its deadline.
    async fn serve_call(self: Arc<Self>, request: Request<Incoming>) -> Response<Body> {
        match decompress(request.map(Body::new), self.request_bytes_max, &self.pools.requests) {
            Ok(request) => {
                with_deadline(timeout(request.headers()), Box::pin(self.dispatch(request))).await
            }
            Err(status) => status.into_http(),
        }
    }

    /// Passes a gRPC call to the proxy's handler for its method. Calls without a handler are
    /// forwarded to a member.
    async fn dispatch(self: Arc<Self>, request: Request<Body>) -> Response<Body> {
        let caller = Caller::of(request.headers());
        if self.logs_calls {
            tracing::info!(method = request.uri().path(), "started call");
        }
        let client = || caller.client(&self.client);
        let waiting = || caller.client(&self.waiting_client);
        match Method::find(request.uri().path()) {
            Some(Method::Range) => self.unary(request, |range| self.range(&caller, range)).await,
            Some(Method::Put) => self.unary(request, |put| self.put(&caller, put)).await,
            Some(Method::DeleteRange) => {
                self.unary(request, |delete| self.delete_range(&caller, delete)).await
            }
            Some(Method::Txn) => self.unary(request, |txn| self.txn(&caller, txn)).await,
            Some(Method::LeaseTimeToLive) => {
                let fetch = async |lease: LeaseTimeToLiveRequest| {
                    let call =
                        Call { shape: Shape::TimeToLive, is_write: false, is_piped: lease.keys };
                    self.replies.fetch(&client(), &lease, call).await
                };
                self.unary(request, fetch).await
            }
            Some(Method::MemberList) if !self.advertised.url.is_empty() => {
                let client = self.in_namespace(&client());
                let list = |_: MemberListRequest| self.advertised.members(client).map(encoded);
                self.unary(request, list).await
            }
            Some(Method::Watch) => self.watch(&caller, request),
            Some(Method::LeaseKeepAlive) => {
                let serve = service_fn(|requests: tonic::Request<Streaming<_>>| {
                    let responses = lease::keep_alive(client(), requests.into_inner());
                    ready(Ok(tonic::Response::new(responses.map_err(with_go_text))))
                });
                // tonic's default buffers would take 16 KiB for as long as the stream lives.
                Grpc::new(SmallCodec::default()).streaming(serve, request).await
            }
            Some(Method::RangeStream) if self.ordered_revision.is_some() => {
                Status::unimplemented("castd: RangeStream does not work with ordered reads")
                    .into_http()
            }
            Some(Method::LeaseGrant) => self.relay::<LeaseGrantRequest>(waiting(), request).await,
            Some(Method::LeaseRevoke) => self.relay::<LeaseRevokeRequest>(waiting(), request).await,
            Some(Method::Lock) => self.relay::<LockRequest>(client(), request).await,
            Some(Method::Campaign) => self.relay::<CampaignRequest>(client(), request).await,
            method if self.replies.prefix.is_empty() => {
                self.forward(method, client(), request).await
            }
            Some(Method::Unlock) => self.relay::<UnlockRequest>(client(), request).await,
            Some(Method::Proclaim) => self.relay::<ProclaimRequest>(client(), request).await,
            Some(Method::Resign) => self.relay::<ResignRequest>(client(), request).await,
            Some(Method::Leader) => self.relay::<LeaderRequest>(client(), request).await,
            Some(Method::Observe) => self.observe(client(), request).await,
            Some(method) if is_for_whole_cluster(method) => {
                self.forward(Some(method), client(), request).await
            }
            // Any other method could give access to keys outside the namespace.
            Some(method) => {
                let text = format!("castd: {} does not work with --namespace", method.name());
                Status::unimplemented(text).into_http()
            }
            None => Status::unimplemented(methods::unknown(request.uri().path())).into_http(),
        }
    }

    pub(super) fn in_namespace(&self, client: &Client) -> Client {
        client.with_namespace(self.replies.prefix.namespace.clone())
    }

    fn requests<R: Message + Default + 'static>(&self, body: Body) -> Streaming<R> {
        let decoder = ProstDecoder::new(BufferSettings::new(REQUEST_BUFFER_BYTES, 0));
        Streaming::new_request(decoder, body, None, Some(self.request_bytes_max))
    }

    /// Serves a unary call: decodes the request, and passes it to `handler`.
    async fn unary<R: Message + Default + 'static, F: Future<Output = Result<Reply, Status>>>(
        &self,
        request: Request<Body>,
        handler: impl FnOnce(R) -> F,
    ) -> Response<Body> {
        let (head, mut body) = request.into_parts();
        let method = Method::find(head.uri.path());
        // The request counts until it is answered.
        let (message, _memory) =
            receive(&mut body, method, &self.pools.requests, self.request_bytes_max).await;
        drop(body);
        let answering = async {
            let mut requests = self.requests(Body::new(message));
            let request = requests.message().await?;
            let request = request.ok_or_else(|| Status::internal("Missing request message."))?;
            if requests.message().await?.is_some() {
                return Err(Status::internal("More than one request message."));
            }
            self.replies.body(handler(request).await?)
        };
        answering.await.map_or_else(|status| with_go_text(status).into_http(), grpc_response)
    }

    fn watch(&self, caller: &Caller, request: Request<Body>) -> Response<Body> {
        // Which revision this client expects in the header of a `created` response.
        let created = created_revision(request.headers());
        let requests = self.requests::<WatchRequest>(request.into_body());
        let mut response =
            grpc_response(watch::serve(self.watches.live_stream(caller), created, requests));
        announce_created_revision(created, response.headers_mut());
        response
    }

    /// Decodes a unary request, applies the namespace to it, and sends it with `client`. The client can
    /// retry the request at another member, which [`Self::forward`] cannot do.
    async fn relay<R: Rpc + Default>(
        &self,
        client: Client,
        request: Request<Body>,
    ) -> Response<Body> {
        let client = self.in_namespace(&client);
        self.unary(request, |request: R| client.call(request).map(encoded)).await
    }

    /// Serves `Observe`. Adds the namespace prefix to the election's name, and strips it from the
    /// leader key in each response.
    async fn observe(&self, client: Client, request: Request<Body>) -> Response<Body> {
        let serve = service_fn(|request: tonic::Request<LeaderRequest>| async {
            let namespace = self.replies.prefix.namespace.clone();
            let mut request = request.into_inner();
            namespace.add(&mut request.name);
            let (channel, permit) = client.relay_channel(Some(self.pools.windows_bytes())).await?;
            let leaders =
                ElectionClient::new(channel).observe(client.authenticated(request).await?).await?;
            let strip = move |mut leader: LeaderResponse| {
                let _ = &permit;
                if let Some(kv) = &mut leader.kv {
                    namespace.strip(&mut kv.key);
                }
                leader
            };
            Ok(tonic::Response::new(leaders.into_inner().map_ok(strip)))
        });
        Grpc::new(SmallCodec::default()).server_streaming(serve, request).await
    }

    /// Forwards a request to a member, and its response to the client, without decoding either. A
    /// response that may be long is [piped](super::replies).
    async fn forward(
        &self,
        method: Option<Method>,
        client: Client,
        request: Request<Body>,
    ) -> Response<Body> {
        let is_short =
            method.is_some_and(|it| it.kind() == Kind::Unary && it != Method::LeaseLeases);
        let forwarding = async {
            let windows_bytes = (!is_short).then(|| self.pools.windows_bytes());
            let (channel, permit) = client.relay_channel(windows_bytes).await?;
            let response =
                channel.oneshot(request).await.map_err(|it| Status::from_error(it.into()))?;
            let hold_permit = move |status| {
                let _ = &permit;
                status
            };
            Ok::<_, Status>(response.map(|body| Body::new(body.map_err(hold_permit))))
        };
        forwarding.await.unwrap_or_else(|status| Status::unavailable(status.message()).into_http())
    }
}

/// As in etcd, a namespace does not restrict these methods.
fn is_for_whole_cluster(method: Method) -> bool {
    let service = method.service().trim_start_matches("etcdserverpb.");
    matches!(service, "Auth" | "Cluster" | "Maintenance" | "grpc.health.v1.Health")
        || matches!(method, Method::Compact | Method::LeaseLeases)
}

fn encoded(response: Result<impl Message, Status>) -> Result<Reply, Status> {
    Ok(Reply::Whole(response?.encode_to_vec().into()))
}

fn grpc_response(body: Body) -> Response<Body> {
    let mut response = Response::new(body);
    response.headers_mut().insert(CONTENT_TYPE, GRPC_CONTENT_TYPE);
    response
}
