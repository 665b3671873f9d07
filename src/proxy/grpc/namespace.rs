//! Decides how each gRPC method is served when the proxy runs with `--namespace`.

use std::sync::Arc;

use castd_proto::v3electionpb::{LeaderRequest, ProclaimRequest, ResignRequest};
use castd_proto::v3lockpb::UnlockRequest;
use futures_util::TryStreamExt;
use http::{Request, Response};
use tonic::body::Body;
use tonic::server::Grpc;
use tonic_prost::ProstCodec;
use tower::service_fn;

use super::Proxy;
use super::caller::Caller;
use crate::api::grpc::Method;

impl Proxy {
    /// Serves a request when `--namespace` is set and the proxy has no handler of its own for the
    /// method. Without a namespace, such a request would be forwarded unchanged.
    ///
    /// The `match` deliberately has no catch-all arm. A newly added method therefore causes a
    /// compile error until someone decides how the namespace applies to its keys.
    pub(super) async fn forward_in_namespace(
        self: Arc<Self>,
        method: Method,
        caller: Caller,
        request: Request<Body>,
    ) -> Response<Body> {
        match method {
            Method::Unlock => self.relay::<UnlockRequest>(caller, request).await,
            Method::Proclaim => self.relay::<ProclaimRequest>(caller, request).await,
            Method::Resign => self.relay::<ResignRequest>(caller, request).await,
            Method::Leader => self.relay::<LeaderRequest>(caller, request).await,
            Method::Observe => self.observe(caller, request).await,
            // The response to `Activity` would reveal keys outside the namespace.
            Method::Activity => {
                tonic::Status::unimplemented("Activity is not served with --namespace").into_http()
            }
            // These methods should never get here, because the proxy has its own handlers for them.
            // Forwarding them unchanged would give access to keys outside the namespace.
            Method::Put
            | Method::Range
            | Method::RangeStream
            | Method::Txn
            | Method::DeleteRange
            | Method::Watch
            | Method::LeaseGrant
            | Method::LeaseRevoke
            | Method::LeaseKeepAlive
            | Method::LeaseTimeToLive
            | Method::Lock
            | Method::Campaign
            | Method::MemberList => {
                tonic::Status::internal(format!("castd: {} is not forwarded", method.name()))
                    .into_http()
            }
            // These methods apply to the whole cluster. As in etcd, the namespace does not restrict
            // them.
            Method::Compact
            | Method::LeaseLeases
            | Method::MemberAdd
            | Method::MemberRemove
            | Method::MemberUpdate
            | Method::MemberPromote
            | Method::Alarm
            | Method::Status
            | Method::Defragment
            | Method::Hash
            | Method::HashKv
            | Method::Snapshot
            | Method::MoveLeader
            | Method::Downgrade
            | Method::AuthEnable
            | Method::AuthDisable
            | Method::AuthStatus
            | Method::Authenticate
            | Method::UserAdd
            | Method::UserGet
            | Method::UserList
            | Method::UserDelete
            | Method::UserChangePassword
            | Method::UserGrantRole
            | Method::UserRevokeRole
            | Method::RoleAdd
            | Method::RoleGet
            | Method::RoleList
            | Method::RoleDelete
            | Method::RoleGrantPermission
            | Method::RoleRevokePermission
            | Method::HealthCheck
            | Method::HealthList
            | Method::HealthWatch => self.forward(&caller, request).await,
        }
    }

    /// Serves `Observe`. Adds the namespace prefix to the election's name, and strips it from the
    /// leader key in each response.
    async fn observe(self: Arc<Self>, caller: Caller, request: Request<Body>) -> Response<Body> {
        let serve = service_fn(move |request: tonic::Request<LeaderRequest>| {
            let client = caller.client(&self.client);
            let namespace = self.namespace.clone();
            async move {
                let mut request = request.into_inner();
                namespace.add(&mut request.name);
                let leaders = client.stream(request).await?.map_ok(move |mut leader| {
                    if let Some(kv) = &mut leader.kv {
                        namespace.strip(&mut kv.key);
                    }
                    leader
                });
                Ok(tonic::Response::new(leaders))
            }
        });
        Grpc::new(ProstCodec::default()).server_streaming(serve, request).await
    }
}
