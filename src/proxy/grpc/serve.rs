//! Serves the requests of clients. Each request is either handled by the proxy itself or
//! forwarded to a member.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::Arc;

use castd_actors::framework::Pool;
use castd_client::relay::SmallCodec;
use castd_client::{Client, ClientOptions, Namespace, Rpc};
use castd_common::go::with_go_text;
use castd_proto::etcdserverpb::{
    LeaseGrantRequest, LeaseKeepAliveRequest, LeaseRevokeRequest, LeaseTimeToLiveRequest,
    MemberListRequest, WatchRequest,
};
use castd_proto::v3electionpb::CampaignRequest;
use castd_proto::v3lockpb::LockRequest;
use futures_util::future::ready;
use futures_util::{FutureExt, TryFutureExt, TryStreamExt};
use http::header::CONTENT_TYPE;
use http::{Request, Response};
use http_body_util::{BodyExt, Either};
use hyper::body::Incoming;
use prost::Message;
use tonic::body::Body;
use tonic::codec::BufferSettings;
use tonic::metadata::GRPC_CONTENT_TYPE;
use tonic::server::Grpc;
use tonic::transport::Channel;
use tonic::{Status, Streaming};
use tonic_prost::ProstCodec;
use tower::{ServiceExt, service_fn};

use super::budget::Budget;
use super::caller::Caller;
use super::cluster::Advertised;
use super::keys::Keys;
use super::lease::Leases;
use super::metrics::Metrics;
use super::ordering::ReadOrder;
use super::replies::LargeBody;
use super::watch::WatchHub;
use super::{pages, watch};
use crate::api::grpc::{
    Method, WireForm, announce_created_revision, created_revision, decompress, is_grpc, receive,
    timeout, with_deadline, with_go_status,
};
use crate::server::{Connection, Handler, HandlerResponse};
use crate::services::MESSAGE_OVERHEAD_BYTES;

/// Limits the request tasks that a connection has spawned, but that have not started yet. Above
/// this limit, the connection yields to other tasks instead of reading more requests. Without the
/// limit, tokio could keep running a flooded connection while its request tasks pile up in other
/// run queues.
const UNSTARTED_REQUESTS_MAX: usize = 512;

/// The first size of a watch stream's buffer for requests. An idle stream keeps this buffer.
const WATCH_BUFFER_BYTES: usize = 128;

/// The state that the proxy needs to serve requests. All connections share one `Proxy`.
pub(super) struct Proxy {
    pub(super) client: Client,
    /// The endpoints and TLS settings for fetching the members' HTTP pages.
    pub(super) upstream: ClientOptions,
    pub(super) metrics: Arc<Metrics>,
    /// The HTTP routes that serve CPU profiles; `None` without `--enable-pprof`.
    pub(super) profiles: Option<axum::Router>,
    pub(super) budget: Arc<Budget>,
    pub(super) keys: Keys,
    pub(super) order: ReadOrder,
    pub(super) logs_calls: bool,
    pub(super) watches: Arc<WatchHub>,
    pub(super) leases: Arc<Leases>,
    pub(super) namespace: Namespace,
    pub(super) advertised: Advertised,
    pub(super) max_request_bytes: usize,
    /// The memory budget for decompressed requests.
    pub(super) uploads: Pool,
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
        let max_bytes = self.max_request_bytes + MESSAGE_OVERHEAD_BYTES;
        match decompress(request.map(Body::new), max_bytes, &self.uploads) {
            Ok(request) => {
                with_deadline(timeout(request.headers()), Box::pin(self.dispatch(request))).await
            }
            Err(status) => status.into_http(),
        }
    }

    /// Whether `--namespace` is set.
    fn has_namespace(&self) -> bool {
        !self.namespace.is_everything()
    }

    /// Passes a gRPC call to the proxy's handler for its method. Calls without a handler are
    /// forwarded to a member.
    async fn dispatch(self: Arc<Self>, request: Request<Body>) -> Response<Body> {
        let caller = Caller::of(request.headers());
        if self.logs_calls {
            tracing::info!(method = request.uri().path(), "started call");
        }
        match Method::find(request.uri().path()) {
            Some(Method::Range) => self.range(caller, request).await,
            Some(Method::Put) => self.put(caller, request).await,
            Some(Method::DeleteRange) => self.delete_range(caller, request).await,
            Some(Method::Txn) => self.txn(caller, request).await,
            Some(Method::LeaseTimeToLive) => {
                self.relay::<LeaseTimeToLiveRequest>(caller, request).await
            }
            Some(Method::MemberList) => {
                self.unary(request, move |proxy, _: MemberListRequest| async move {
                    proxy.advertised.members(&caller.client(&proxy.client)).await
                })
                .await
            }
            Some(Method::Watch) => self.watch(caller, request),
            Some(Method::LeaseKeepAlive) => {
                let leases = Arc::clone(&self.leases);
                let serve = service_fn(
                    move |requests: tonic::Request<Streaming<LeaseKeepAliveRequest>>| {
                        let requests = requests.into_inner();
                        let responses = Arc::clone(&leases).keep_alive(caller.clone(), requests);
                        ready(Ok(tonic::Response::new(responses.map_err(with_go_text))))
                    },
                );
                // tonic's default buffers would take 16 KiB for as long as the stream lives.
                Grpc::new(SmallCodec::default()).streaming(serve, request).await
            }
            Some(Method::RangeStream) if self.has_namespace() => {
                Status::unimplemented("castd: RangeStream does not work with --namespace")
                    .into_http()
            }
            Some(Method::RangeStream) if self.order.is_enabled => {
                Status::unimplemented("castd: RangeStream does not work with ordered reads")
                    .into_http()
            }
            Some(Method::RangeStream) => self.forward_list(&caller, request).await,
            Some(Method::LeaseGrant) => {
                self.relay_lease::<LeaseGrantRequest>(caller, request).await
            }
            Some(Method::LeaseRevoke) => {
                self.relay_lease::<LeaseRevokeRequest>(caller, request).await
            }
            Some(Method::Lock) => self.relay::<LockRequest>(caller, request).await,
            Some(Method::Campaign) => self.relay::<CampaignRequest>(caller, request).await,
            Some(method) if self.has_namespace() => {
                self.forward_in_namespace(method, caller, request).await
            }
            // The proxy does not know this method, but a newer member might. Forwarding it could
            // give access to keys outside the namespace.
            None if self.has_namespace() => {
                Status::unimplemented(crate::methods::unknown(request.uri().path())).into_http()
            }
            _ => self.forward(&caller, request).await,
        }
    }

    /// Serves a unary call: decodes the request, passes it to `handler`, and encodes the response.
    pub(super) async fn unary<Req, Resp, F>(
        self: Arc<Self>,
        request: Request<Body>,
        handler: impl FnOnce(Arc<Self>, Req) -> F + Send + 'static,
    ) -> Response<Body>
    where
        Req: Message + Default + 'static,
        Resp: Message + Default + 'static,
        F: Future<Output = Result<Resp, Status>> + Send + 'static,
    {
        self.respond_once(request, |proxy, request| {
            handler(proxy, request).map_ok(tonic::Response::new)
        })
        .await
    }

    /// As [`Self::unary`], for a handler whose response may have a [`LargeBody`].
    pub(super) async fn respond_once<Req, Resp, F>(
        self: Arc<Self>,
        request: Request<Body>,
        handler: impl FnOnce(Arc<Self>, Req) -> F + Send + 'static,
    ) -> Response<Body>
    where
        Req: Message + Default + 'static,
        Resp: Message + Default + 'static,
        F: Future<Output = Result<tonic::Response<Resp>, Status>> + Send + 'static,
    {
        let (head, mut body) = request.into_parts();
        let max_bytes = self.max_request_bytes + MESSAGE_OVERHEAD_BYTES;
        // Only decompressed requests share `uploads`, and `body` keeps that share until the answer.
        let own_pool = Pool::new(self.uploads.size());
        let (message, _) =
            receive(&mut body, Method::find(head.uri.path()), &own_pool, max_bytes).await;
        let request = Request::from_parts(head, message);
        let mut grpc = Grpc::new(ProstCodec::<Resp, Req>::default())
            .max_decoding_message_size(max_bytes)
            .max_encoding_message_size(usize::MAX);
        // `service_fn` needs an `FnMut`, but `handler` can be called only once.
        let mut handler = Some(handler);
        let serve = service_fn(move |request: tonic::Request<Req>| {
            let mut responding = None;
            if let Some(handler) = handler.take() {
                responding = Some(handler(Arc::clone(&self), request.into_inner()));
            }
            async move {
                let responding =
                    responding.ok_or_else(|| Status::internal("a call was served twice"))?;
                responding.await
            }
        });
        let mut response = with_go_status(grpc.unary(serve, request).await);
        if let Some(LargeBody(body)) = response.extensions_mut().remove() {
            *response.body_mut() = body.lock().take().unwrap_or_default();
        }
        response
    }

    /// Serves a client's `Watch` stream. The responses arrive already encoded, so this function
    /// builds the HTTP response itself.
    fn watch(&self, caller: Caller, request: Request<Body>) -> Response<Body> {
        let decoder = ProstCodec::<WatchRequest, WatchRequest>::raw_decoder(BufferSettings::new(
            WATCH_BUFFER_BYTES,
            0,
        ));
        let max_bytes = Some(self.max_request_bytes + MESSAGE_OVERHEAD_BYTES);
        // Which revision this client expects in the header of a `created` response.
        let created = created_revision(request.headers());
        let requests = Streaming::new_request(decoder, request.into_body(), None, max_bytes);
        let body = watch::serve(Arc::clone(&self.watches), caller, created, requests);
        let mut response = Response::new(body);
        response.headers_mut().insert(CONTENT_TYPE, GRPC_CONTENT_TYPE);
        announce_created_revision(created, response.headers_mut());
        response
    }

    /// Decodes a unary request, applies the namespace to it, and sends it with the proxy's etcd
    /// client. The client can retry the request at another member, which [`Self::forward`] cannot
    /// do.
    pub(super) async fn relay<R: Rpc + Default>(
        self: Arc<Self>,
        caller: Caller,
        request: Request<Body>,
    ) -> Response<Body> {
        self.unary(request, move |proxy, request: R| async move {
            let client = caller.client(&proxy.client).with_namespace(proxy.namespace.clone());
            client.call(request).await
        })
        .await
    }

    /// Like [`Self::relay`], for a request without keys. It waits while no member can be reached.
    async fn relay_lease<R: Rpc + Default>(
        self: Arc<Self>,
        caller: Caller,
        request: Request<Body>,
    ) -> Response<Body> {
        self.unary(request, move |proxy, request: R| async move {
            let client = caller.client(&proxy.client).wait_for_connection(super::CONNECTION_WAIT);
            client.call(request).await
        })
        .await
    }

    /// Forwards a request to a member, and its response to the client, without decoding either.
    pub(super) async fn forward(&self, caller: &Caller, request: Request<Body>) -> Response<Body> {
        match caller.client(&self.client).member_channel().await {
            Ok(channel) => forward_on(channel, request).await,
            Err(status) => Status::unavailable(status.message()).into_http(),
        }
    }

    /// Forwards a streamed list. A connection for streams has small flow control windows, so the
    /// list of a slow client waits at the member.
    async fn forward_list(&self, caller: &Caller, request: Request<Body>) -> Response<Body> {
        let client = caller.client(&self.client);
        let (channel, permit) = match client.stream_channel(self.budget.windows_bytes).await {
            Ok(reserved) => reserved,
            Err(status) => return Status::unavailable(status.message()).into_http(),
        };
        let hold_permit = move |status| {
            let _ = &permit;
            status
        };
        forward_on(channel, request).await.map(|body| Body::new(body.map_err(hold_permit)))
    }
}

async fn forward_on(channel: Channel, request: Request<Body>) -> Response<Body> {
    channel.oneshot(request).await.unwrap_or_else(|error| {
        let status = Status::from_error(Box::new(error));
        Status::unavailable(status.message()).into_http()
    })
}
