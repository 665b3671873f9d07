//! How each method behaves with `--namespace`.

use std::sync::Arc;

use http::{Request, Response};
use tonic::body::Body;

use super::Proxy;
use super::caller::Caller;
use crate::api::grpc::Method;

impl Proxy {
    /// Serves the methods that the proxy would forward unchanged without `--namespace`. The match has no
    /// catch-all arm, so that a new method does not compile until its keys are taken care of.
    pub(super) async fn forward_in_namespace(
        self: Arc<Self>,
        method: Method,
        caller: Caller,
        request: Request<Body>,
    ) -> Response<Body> {
        match method {
            Method::Lock => self.lock(caller, request).await,
            Method::Unlock => self.unlock(caller, request).await,
            Method::Campaign => self.campaign(caller, request).await,
            Method::Proclaim => self.proclaim(caller, request).await,
            Method::Resign => self.resign(caller, request).await,
            Method::Leader => self.leader(caller, request).await,
            Method::Observe => self.observe(caller, request).await,
            // The report names keys outside the namespace.
            Method::Activity => {
                tonic::Status::unimplemented("Activity is not served with --namespace").into_http()
            }
            // The proxy has its own handlers for these methods. Forwarded, they would leave the namespace.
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
            | Method::MemberList => {
                tonic::Status::internal(format!("castd: {} is not forwarded", method.name()))
                    .into_http()
            }
            // As in etcd, these methods concern the whole cluster, also through a proxy with a namespace.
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
            | Method::HealthWatch => self.forward(request).await,
        }
    }
}
