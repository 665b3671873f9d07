//! Routes each request that a member receives to its service.

use std::convert::Infallible;
use std::net::SocketAddr;
use std::sync::Arc;

use axum::Router;
use castd_actors::messages::reply::Withdrawal;
use futures_util::{FutureExt, TryFutureExt};
use http::{Request, Response, Version};
use http_body_util::Either;
use hyper::body::Incoming;
use prometheus::Registry;
use tonic::body::Body;
use tonic::service::Routes;
use tower::ServiceExt;

use super::half_close::RequestBody;
use super::unread_body::DrainedBody;
use super::{Handler, HandlerResponse, Role, ServerOptions};
use crate::api::grpc::{self, ResponseFuture, WireForm};
use crate::api::http::{ClientHttp, HttpServices};
use crate::services::Services;

type Connection = super::Connection<Arc<Services>>;

/// The services that all connections on one thread share.
pub(super) struct MemberRoutes {
    services: Arc<Services>,
    client_http: ClientHttp,
    metrics_http: Router,
    peer_http: Router,
    peer_grpc: Routes,
}

impl MemberRoutes {
    pub(super) fn new(services: Services, registry: &Registry, options: &ServerOptions) -> Self {
        let services = Arc::new(services);
        let http = HttpServices::new(Arc::clone(&services), registry.clone());
        Self {
            client_http: http.client(options.http.clone()),
            metrics_http: http.metrics_routes(),
            peer_http: http.peer_routes(),
            peer_grpc: services.actors.peer_grpc_routes(),
            services,
        }
    }
}

impl Handler for MemberRoutes {
    type State = Arc<Services>;

    fn connect(&self, remote: Option<SocketAddr>, common_name: Option<String>) -> Self::State {
        Arc::new(self.services.for_connection(remote, common_name))
    }

    /// Answers one request. A client's gRPC call is served here, and any other request goes to
    /// [`respond_to_other`].
    fn respond(
        self: &Arc<Self>,
        connection: &Connection,
        request: Request<Incoming>,
    ) -> impl Future<Output = Result<HandlerResponse, Infallible>> + Send + use<> {
        if connection.role.serves_grpc() && grpc::is_grpc(&request) {
            let wire_form = WireForm::of(&request);
            let response = grpc::serve(Arc::clone(&connection.state), request);
            // The error type is `Infallible`, so this only removes the `Result`.
            let response = response.unwrap_or_else(|never| match never {});
            let response = wire_form.apply(response);
            return response.map(|response| Ok(response.map(Either::Left))).left_future();
        }
        let response = respond_to_other(self, connection, request);
        response.map_ok(|response| response.map(Either::Right)).right_future()
    }
}

/// Answers a request that is not a client's gRPC call.
fn respond_to_other(
    context: &Arc<MemberRoutes>,
    connection: &Connection,
    request: Request<Incoming>,
) -> ResponseFuture {
    if connection.role == Role::Peer && grpc::is_grpc(&request) {
        let response = context.peer_grpc.clone().oneshot(request);
        return Box::pin(response.map_ok(|response| response.map(Body::new)));
    }
    let context = Arc::clone(context);
    let owned_connection = connection.clone();
    let respond = move |request| respond_http(context, owned_connection, request);
    Box::pin(connection.transport.serve_http(request, respond).map(Ok))
}

/// Answers a plain HTTP request, using the routes for the connection's role.
async fn respond_http(
    context: Arc<MemberRoutes>,
    connection: Connection,
    mut request: Request<RequestBody<DrainedBody>>,
) -> Response<Body> {
    let router = match connection.role {
        Role::Client | Role::HttpOnly => {
            request.extensions_mut().insert(connection.websocket);
            let Connection { state: services, is_encrypted, .. } = connection;
            return respond_to_client(&context.client_http, services, is_encrypted, request).await;
        }
        Role::Metrics => &context.metrics_http,
        Role::Peer => &context.peer_http,
        Role::GrpcOnly => return crate::api::http::not_found().map(Body::new),
    };
    let Ok(response) = router.clone().oneshot(request.map(axum::body::Body::new)).await;
    response.map(Body::new)
}

/// Answers a client's HTTP request.
///
/// An HTTP/1 client may [close its half of the connection](super::half_close) while a request that
/// changes data is pending. If the member then has no leader, the request's proposal is withdrawn,
/// because the client may have disconnected and repeated the request at another member.
async fn respond_to_client(
    http: &ClientHttp,
    mut services: Arc<Services>,
    is_encrypted: bool,
    request: Request<RequestBody<DrainedBody>>,
) -> Response<Body> {
    let withdrawal = Withdrawal::default();
    let may_be_withdrawn = request.version() != Version::HTTP_2 && !request.method().is_safe();
    let original_actors = if may_be_withdrawn {
        // Give this request its own copy of `services`, so that `withdrawal` applies only to this
        // request's proposals. Keep the original actor handle, to watch for the loss of the leader.
        let withdrawable = services.actors.clone().with_withdrawal(withdrawal.clone());
        let request_services = Arc::make_mut(&mut services);
        Some(std::mem::replace(&mut request_services.actors, withdrawable))
    } else {
        None
    };
    let client_half_closed = request.body().hidden_end();
    let withdrawing = async {
        if let Some(actors) = &original_actors {
            client_half_closed.await;
            actors.wait_until_leaderless().await;
            withdrawal.withdraw();
        }
        std::future::pending::<!>().await
    };
    tokio::select! {
        biased;
        never = withdrawing => never,
        response = http.serve(services, is_encrypted, request) => response,
    }
}
