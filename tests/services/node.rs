//! A member in this process, and clients for it.

use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use actix_rt::Arbiter;
use bytes::Bytes;
use castd::server::{Endpoint, Listeners, ServerHandle, ServerOptions, serve};
use castd::services::ServiceOptions;
use castd_actors::actor_system::{
    self, ActorSystem, ActorSystemConfig, InitialState, Running, WatchThreads, open,
};
use castd_actors::cluster::{ClusterState, MemberInfo};
use castd_actors::quota::Quota;
use castd_actors::wal_writer::{Identity, WalOptions};
use castd_actors::{ClusterId, MemberId};
use castd_proto::etcdserverpb::kv_client::KvClient;
use h2::client::SendRequest;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tonic::transport::Channel;

pub const MEMBER_ID: u64 = 7;

/// A member in this process.
pub struct Node {
    pub server: ServerHandle,
    running: Running,
    arbiter: Arbiter,
    address: SocketAddr,
    pub channel: Channel,
    actors: ActorSystem,
}

/// Starts a cluster of one member.
pub async fn start(dir: &Path, services: ServiceOptions) -> Node {
    let node = start_without_clients(dir, services).await;
    node.server.accept_clients();
    node
}

/// Starts a cluster of one member with a space quota.
pub async fn start_with_quota(dir: &Path, max_bytes: u64) -> Node {
    let quota = Quota { max_bytes: Some(max_bytes), ..Quota::default() };
    let node = start_configured(dir, ServiceOptions::default(), [own_member(false)], quota).await;
    node.actors.read_index().await.unwrap();
    node.server.accept_clients();
    node
}

/// Starts a cluster of one member that does not accept clients yet.
pub async fn start_without_clients(dir: &Path, services: ServiceOptions) -> Node {
    let node = start_in_cluster(dir, services, [own_member(false)]).await;
    node.actors.read_index().await.unwrap();
    node
}

/// The member of this process.
pub fn own_member(is_learner: bool) -> MemberInfo {
    MemberInfo {
        id: MemberId::new(MEMBER_ID),
        name: "m".to_owned(),
        is_learner,
        ..MemberInfo::default()
    }
}

/// A member that never starts.
pub fn absent_member(id: u64) -> MemberInfo {
    let peer_urls = vec!["http://127.0.0.1:1".to_owned()];
    MemberInfo {
        id: MemberId::new(id),
        name: format!("absent{id}"),
        peer_urls,
        ..MemberInfo::default()
    }
}

/// Starts a member of a cluster that does not accept clients yet.
pub async fn start_in_cluster(
    dir: &Path,
    services: ServiceOptions,
    members: impl IntoIterator<Item = MemberInfo>,
) -> Node {
    start_configured(dir, services, members, Quota::default()).await
}

async fn start_configured(
    dir: &Path,
    services: ServiceOptions,
    members: impl IntoIterator<Item = MemberInfo>,
    quota: Quota,
) -> Node {
    let identity = Identity { cluster_id: ClusterId::new(1), member_id: MemberId::new(MEMBER_ID) };
    let members = members.into_iter().map(|member| (member.id, member)).collect();
    let bootstrap = ClusterState { members, ..ClusterState::default() };
    let registry = prometheus::Registry::new();
    let config = ActorSystemConfig {
        quota,
        watch_threads: WatchThreads::Own(std::num::NonZeroUsize::MIN.saturating_add(1)),
        registry: registry.clone(),
        ..ActorSystemConfig::for_tests()
    };
    let wal = WalOptions { segment_bytes: 8 << 20, ..WalOptions::new(dir.join("wal")) };
    let values = Arc::new(castd_actors::block_file::ValueCache::without_metrics(1 << 20));
    let opened =
        open(wal, &dir.join("snap"), values, identity, &InitialState::Bootstrap(bootstrap), false)
            .unwrap();
    let (actors, running) = actor_system::start(opened, &config).unwrap();
    let options = ServerOptions {
        services,
        client: vec![Endpoint::Tcp(([127, 0, 0, 1], 0).into())],
        // A stop that waits for a stream never ends.
        drain: Duration::from_secs(3600),
        ..ServerOptions::default()
    };
    let listeners = Listeners::bind(&options).unwrap();
    let (_, address) = listeners.addresses()[0];
    let arbiter = Arbiter::new();
    let server = serve(listeners, &actors, &registry, &options, &[arbiter.handle()]).unwrap();
    let endpoint = tonic::transport::Endpoint::from_shared(format!("http://{address}")).unwrap();
    let channel = endpoint.connect().await.unwrap();
    Node { server, running, arbiter, address, channel, actors }
}

impl Node {
    pub fn kv(&self) -> KvClient<Channel> {
        KvClient::new(self.channel.clone()).max_decoding_message_size(usize::MAX)
    }

    /// A new HTTP/2 connection. Responses are received only as far as the test reads them.
    pub async fn http2(&self) -> SendRequest<Bytes> {
        let stream = tokio::net::TcpStream::connect(self.address).await.unwrap();
        let (client, connection) = h2::client::handshake(stream).await.unwrap();
        tokio::spawn(connection);
        client
    }

    /// Sends an HTTP/1 request, such as `GET /health`, and returns the response.
    pub async fn http(&self, request: &str) -> String {
        let mut stream = tokio::net::TcpStream::connect(self.address).await.unwrap();
        let request = format!("{request} HTTP/1.1\r\nhost: x\r\nconnection: close\r\n\r\n");
        stream.write_all(request.as_bytes()).await.unwrap();
        let mut response = String::new();
        stream.read_to_string(&mut response).await.unwrap();
        response
    }

    pub async fn stop(self) {
        self.server.stop().await;
        self.running.stop();
        self.arbiter.stop();
        self.arbiter.join().unwrap();
    }
}
