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

/// Selects the fields of a message that are keys.
type KeyFields<M> = fn(&mut M) -> Vec<&mut Bytes>;

impl Proxy {
    pub(super) async fn lock(
        self: Arc<Self>,
        caller: Caller,
        request: Request<Body>,
    ) -> Response<Body> {
        let keys: KeyFields<LockRequest> = |lock| vec![&mut lock.name];
        self.translate(caller, request, keys, |held| vec![&mut held.key]).await
    }

    pub(super) async fn unlock(
        self: Arc<Self>,
        caller: Caller,
        request: Request<Body>,
    ) -> Response<Body> {
        let keys: KeyFields<UnlockRequest> = |unlock| vec![&mut unlock.key];
        self.translate(caller, request, keys, |_| Vec::new()).await
    }

    pub(super) async fn campaign(
        self: Arc<Self>,
        caller: Caller,
        request: Request<Body>,
    ) -> Response<Body> {
        let keys: KeyFields<CampaignRequest> = |campaign| vec![&mut campaign.name];
        self.translate(caller, request, keys, |won| leader_keys(&mut won.leader)).await
    }

    pub(super) async fn proclaim(
        self: Arc<Self>,
        caller: Caller,
        request: Request<Body>,
    ) -> Response<Body> {
        let keys: KeyFields<ProclaimRequest> = |proclaim| leader_keys(&mut proclaim.leader);
        self.translate(caller, request, keys, |_| Vec::new()).await
    }

    pub(super) async fn resign(
        self: Arc<Self>,
        caller: Caller,
        request: Request<Body>,
    ) -> Response<Body> {
        let keys: KeyFields<ResignRequest> = |resign| leader_keys(&mut resign.leader);
        self.translate(caller, request, keys, |_| Vec::new()).await
    }

    pub(super) async fn leader(
        self: Arc<Self>,
        caller: Caller,
        request: Request<Body>,
    ) -> Response<Body> {
        let keys: KeyFields<LeaderRequest> = |election| vec![&mut election.name];
        self.translate(caller, request, keys, pair_keys).await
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

    pub(super) async fn observe(
        self: Arc<Self>,
        caller: Caller,
        request: Request<Body>,
    ) -> Response<Body> {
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
