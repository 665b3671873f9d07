//! Locks and elections in a namespace: their names and keys get its prefix, as other keys do.

use std::sync::Arc;

use bytes::Bytes;
use castd_client::Rpc;
use castd_proto::v3electionpb::{
    CampaignRequest, LeaderKey, LeaderRequest, LeaderResponse, ProclaimRequest, ResignRequest,
};
use castd_proto::v3lockpb::{LockRequest, UnlockRequest};
use futures::TryStreamExt;
use http::{Request, Response};
use tonic::body::Body;
use tonic::server::Grpc;
use tonic_prost::ProstCodec;
use tower::service_fn;

use super::Proxy;
use super::caller::Caller;
use crate::api::grpc::Method;

/// Selects the fields of a message that are keys.
type KeyFields<M> = fn(&mut M) -> Vec<&mut Bytes>;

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
            Method::Lock => {
                let keys: KeyFields<LockRequest> = |lock| vec![&mut lock.name];
                self.translate(caller, request, keys, |held| vec![&mut held.key]).await
            }
            Method::Unlock => {
                let keys: KeyFields<UnlockRequest> = |unlock| vec![&mut unlock.key];
                self.translate(caller, request, keys, |_| Vec::new()).await
            }
            Method::Campaign => {
                let keys: KeyFields<CampaignRequest> = |campaign| vec![&mut campaign.name];
                self.translate(caller, request, keys, |won| leader_keys(&mut won.leader)).await
            }
            Method::Proclaim => {
                let keys: KeyFields<ProclaimRequest> = |proclaim| leader_keys(&mut proclaim.leader);
                self.translate(caller, request, keys, |_| Vec::new()).await
            }
            Method::Resign => {
                let keys: KeyFields<ResignRequest> = |resign| leader_keys(&mut resign.leader);
                self.translate(caller, request, keys, |_| Vec::new()).await
            }
            Method::Leader => {
                let keys: KeyFields<LeaderRequest> = |election| vec![&mut election.name];
                self.translate(caller, request, keys, pair_keys).await
            }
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
            | Method::HealthWatch => self.forward(request).await,
        }
    }

    async fn translate<R: Rpc + Default>(
        self: Arc<Self>,
        caller: Caller,
        request: Request<Body>,
        request_keys: KeyFields<R>,
        response_keys: KeyFields<R::Response>,
    ) -> Response<Body> {
        self.unary(request, move |proxy, mut request: R| async move {
            request_keys(&mut request).into_iter().for_each(|key| proxy.namespace.add(key));
            let mut response = caller.client(&proxy.client).call(request).await?;
            response_keys(&mut response).into_iter().for_each(|key| proxy.namespace.strip(key));
            Ok(response)
        })
        .await
    }

    async fn observe(self: Arc<Self>, caller: Caller, request: Request<Body>) -> Response<Body> {
        let serve = service_fn(move |request: tonic::Request<LeaderRequest>| {
            let (client, namespace) = (caller.client(&self.client), self.namespace.clone());
            async move {
                let mut request = request.into_inner();
                namespace.add(&mut request.name);
                let leaders = client.stream(request).await?.map_ok(move |mut leader| {
                    pair_keys(&mut leader).into_iter().for_each(|key| namespace.strip(key));
                    leader
                });
                Ok(tonic::Response::new(leaders))
            }
        });
        Grpc::new(ProstCodec::default()).server_streaming(serve, request).await
    }
}

fn leader_keys(leader: &mut Option<LeaderKey>) -> Vec<&mut Bytes> {
    leader.iter_mut().flat_map(|leader| [&mut leader.name, &mut leader.key]).collect()
}

fn pair_keys(leader: &mut LeaderResponse) -> Vec<&mut Bytes> {
    leader.kv.iter_mut().map(|kv| &mut kv.key).collect()
}
