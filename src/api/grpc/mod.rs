//! etcd's gRPC API on tonic: an adapter between HTTP/2 requests and the
//! [`services`](crate::services).
//!
//! Owns: request metadata, the codec, status codes, and the metrics of calls. Receives: HTTP/2
//! requests from the connections. Never does: decide what a request means.
//!
//! tonic's generated servers are not used. Instead, `serve` finds the handler by the request's
//! path, and calls tonic with castd's codec. The generated servers would repeat this routing for
//! each service, and would cost an extra allocation for each call.

mod codec;
mod deadline;
mod decoded_size;
mod framed;
mod gzip;
mod handler;
mod health;
mod message_frames;
mod metadata;
mod recorder;
mod response_stream;
mod status;
mod upload;
mod wire;

pub use crate::methods::{Kind, Method};
pub(crate) use deadline::{deadline_exceeded, with_deadline};
#[cfg(test)]
pub(crate) use framed::begin_fan_out;
pub(crate) use framed::{end_fan_out, is_fanning_out};
pub(crate) use gzip::decompress;
pub(crate) use metadata::{
    announce_created_revision, created_revision, parse_timeout, requires_leader, timeout,
};
pub(crate) use upload::receive;
pub(crate) use wire::{WireBody, WireForm};

use std::convert::Infallible;
use std::sync::Arc;

use bytes::Bytes;
use castd_actors::messages::watch_hub::Chunk;
use castd_proto::etcdserverpb::RangeRequest;
use castd_storage::Code;
use futures_util::future::BoxFuture;
use futures_util::{FutureExt, StreamExt};
use http::{Request, Response, Version, header};
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::StdError;

use crate::methods;
use crate::services::{
    Call, Requests, Responses, ServiceError, Services, activity, auth, cluster, election, kv,
    lease, lock, maintenance, range_stream, snapshot, version, watch,
};
use framed::framed_stream;
use handler::{bidi_stream, server_stream, unary};

/// The future of a gRPC response. It is boxed for two reasons: hyper moves the future several
/// times, and an unboxed future would occupy memory in hyper's task for as long as a stream is
/// open.
pub(crate) type ResponseFuture = BoxFuture<'static, Result<Response<Body>, Infallible>>;

/// Whether this is a gRPC request, judging by its HTTP version and content type.
pub(crate) fn is_grpc<B>(request: &Request<B>) -> bool {
    let content_type = request.headers().get(header::CONTENT_TYPE);
    request.version() == Version::HTTP_2
        && content_type.is_some_and(|value| value.as_bytes().starts_with(b"application/grpc"))
}

/// Serves a gRPC request. Dropping the future cancels the call.
pub(crate) fn serve<B>(services: Arc<Services>, request: Request<B>) -> ResponseFuture
where
    B: http_body::Body<Data = Bytes> + Unpin + Send + 'static,
    B::Error: Into<StdError> + Send,
{
    let Some(method) = Method::find(request.uri().path()) else {
        let text = methods::unknown(request.uri().path());
        return boxed(std::future::ready(Status::unimplemented(text).into_http()));
    };
    if needs_deadline(method) || gzip::is_compressed(request.headers()) {
        return boxed(serve_wrapped(services, method, request.map(Body::new)));
    }
    // The most frequent methods bypass `serve_other`, to allocate less memory: its future must be
    // large enough for any method.
    match method {
        Method::Put => boxed(unary(services, method, request, kv::put)),
        Method::Range => boxed(unary(services, method, request, kv::range)),
        Method::Txn => boxed(unary(services, method, request, kv::txn)),
        _ => boxed(serve_other(services, method, request.map(Body::new))),
    }
}

fn boxed(call: impl Future<Output = Response<Body>> + Send + 'static) -> ResponseFuture {
    Box::pin(call.map(Ok))
}

/// Whether the server must enforce the client's timeout, because calls of this method can take a
/// long time. All other methods wait only for raft, which has its own timeout.
fn needs_deadline(method: Method) -> bool {
    use Method::{Authenticate, Campaign, Compact, Defragment, Hash, HashKv, Lock};
    method.kind() != Kind::Unary
        || matches!(method, Lock | Campaign | Authenticate | Compact | Defragment | Hash | HashKv)
}

/// Serves a call that needs decompression or a deadline.
async fn serve_wrapped(
    services: Arc<Services>,
    method: Method,
    request: Request<Body>,
) -> Response<Body> {
    let timeout = if needs_deadline(method) { timeout(request.headers()) } else { None };
    let max_bytes = services.options.max_message_bytes();
    match decompress(request, max_bytes, &services.pools().requests) {
        Ok(request) => {
            with_deadline(timeout, Box::pin(serve_other(services, method, request))).await
        }
        Err(status) => status.into_http(),
    }
}

/// Calls the handler of `method`. Serves any method, including the frequent methods for which
/// `serve` has a shortcut.
async fn serve_other(
    services: Arc<Services>,
    method: Method,
    request: Request<Body>,
) -> Response<Body> {
    match method {
        Method::Put => unary(services, method, request, kv::put).await,
        Method::Range => unary(services, method, request, kv::range).await,
        Method::Txn => unary(services, method, request, kv::txn).await,
        Method::DeleteRange => unary(services, method, request, kv::delete_range).await,
        Method::Compact => unary(services, method, request, kv::compact).await,
        Method::RangeStream => framed_stream(services, method, request, range).await,
        Method::Watch => {
            let created = created_revision(request.headers());
            let mut response = framed_stream(services, method, request, watch::watch).await;
            announce_created_revision(created, response.headers_mut());
            response
        }
        Method::LeaseGrant => unary(services, method, request, lease::grant).await,
        Method::LeaseRevoke => unary(services, method, request, lease::revoke).await,
        Method::LeaseKeepAlive => bidi_stream(services, method, request, lease::keep_alive).await,
        Method::LeaseTimeToLive => unary(services, method, request, lease::time_to_live).await,
        Method::LeaseLeases => unary(services, method, request, lease::leases).await,
        Method::MemberList => unary(services, method, request, cluster::member_list).await,
        Method::MemberAdd => unary(services, method, request, cluster::member_add).await,
        Method::MemberRemove => unary(services, method, request, cluster::member_remove).await,
        Method::MemberUpdate => unary(services, method, request, cluster::member_update).await,
        Method::MemberPromote => unary(services, method, request, cluster::member_promote).await,
        Method::Alarm => unary(services, method, request, maintenance::alarm).await,
        Method::Status => unary(services, method, request, maintenance::status).await,
        Method::Defragment => unary(services, method, request, maintenance::defragment).await,
        Method::Hash => unary(services, method, request, maintenance::hash).await,
        Method::HashKv => unary(services, method, request, maintenance::hash_kv).await,
        Method::MoveLeader => unary(services, method, request, maintenance::move_leader).await,
        Method::AuthStatus => unary(services, method, request, auth::status).await,
        Method::Authenticate => unary(services, method, request, auth::authenticate).await,
        Method::AuthEnable => unary(services, method, request, auth::enable).await,
        Method::AuthDisable => unary(services, method, request, auth::disable).await,
        Method::UserAdd => unary(services, method, request, auth::user_add).await,
        Method::UserGet => unary(services, method, request, auth::user_get).await,
        Method::UserList => unary(services, method, request, auth::user_list).await,
        Method::UserDelete => unary(services, method, request, auth::user_delete).await,
        Method::UserChangePassword => {
            unary(services, method, request, auth::user_change_password).await
        }
        Method::UserGrantRole => unary(services, method, request, auth::user_grant_role).await,
        Method::UserRevokeRole => unary(services, method, request, auth::user_revoke_role).await,
        Method::RoleAdd => unary(services, method, request, auth::role_add).await,
        Method::RoleGet => unary(services, method, request, auth::role_get).await,
        Method::RoleList => unary(services, method, request, auth::role_list).await,
        Method::RoleDelete => unary(services, method, request, auth::role_delete).await,
        Method::RoleGrantPermission => {
            unary(services, method, request, auth::role_grant_permission).await
        }
        Method::RoleRevokePermission => {
            unary(services, method, request, auth::role_revoke_permission).await
        }
        Method::Lock => unary(services, method, request, lock::lock).await,
        Method::Unlock => unary(services, method, request, lock::unlock).await,
        Method::Campaign => unary(services, method, request, election::campaign).await,
        Method::Proclaim => unary(services, method, request, election::proclaim).await,
        Method::Leader => unary(services, method, request, election::leader).await,
        Method::Observe => server_stream(services, method, request, election::observe).await,
        Method::Resign => unary(services, method, request, election::resign).await,
        Method::HealthCheck => unary(services, method, request, health::check).await,
        Method::HealthList => unary(services, method, request, health::list).await,
        Method::HealthWatch => server_stream(services, method, request, health::watch).await,
        Method::Snapshot => server_stream(services, method, request, snapshot::snapshot).await,
        Method::Downgrade => unary(services, method, request, version::downgrade).await,
        Method::Activity => unary(services, method, request, activity::activity).await,
        Method::Limits => unary(services, method, request, activity::limits).await,
    }
}

/// Handles `RangeStream`, whose responses are already encoded, like watch responses. It is
/// therefore served by `framed_stream`, which always passes a stream of requests. `RangeStream` has
/// only one request, so this handler reads just the first.
async fn range(
    call: Call,
    mut requests: Requests<RangeRequest>,
) -> Result<Responses<Chunk>, ServiceError> {
    let missing = || ServiceError::new(Code::Internal, "Missing request message.");
    let request = requests.next().await.ok_or_else(missing)??;
    range_stream::range_stream(call, request).await
}
