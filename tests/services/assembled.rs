//! Actors and a server without the start of a member. A test can then choose budgets, and accept
//! clients without a quorum.

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use actix_rt::Arbiter;
use castd::internal::{Endpoint, Listeners, ServerHandle, ServerOptions, ServiceOptions, serve};
use castd_actors::actor_system::data_dir::{InitialState, RealDataDir, open};
use castd_actors::actor_system::{self, ActorSystemConfig, Basics, Running, WatchThreads};
use castd_storage::cluster::{ClusterState, MemberInfo};
use castd_storage::disk::RealDisk;
use castd_storage::wal::{Identity, WalOptions};
use castd_storage::{ClusterId, MemberId};

const MEMBER_ID: u64 = 7;

pub type Node = super::node::Node<Assembled>;

pub struct Assembled {
    pub server: ServerHandle,
    running: Running,
    arbiter: Arbiter,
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
    let identity = Identity { cluster_id: ClusterId::new(1), member_id: MemberId::new(MEMBER_ID) };
    let members = members.into_iter().map(|member| (member.id, member)).collect();
    let bootstrap = ClusterState { members, ..ClusterState::default() };
    let registry = prometheus::Registry::new();
    let wal = WalOptions { segment_bytes: 8 << 20, ..WalOptions::new(dir.join("wal")) };
    let values = Arc::new(castd_storage::block_file::ValueCache::without_metrics(1 << 20));
    let dir = RealDataDir { disk: RealDisk::default(), wal, snap: dir.join("snap"), values };
    let opened = open(&dir, identity, &InitialState::Bootstrap(bootstrap), false).unwrap();
    let config = ActorSystemConfig {
        watch_threads: WatchThreads::Own(std::num::NonZeroUsize::MIN.saturating_add(1)),
        registry: registry.clone(),
        unsent: services.memory.pools().unsent.clone(),
        ..ActorSystemConfig::new(&opened, Basics::default())
    };
    let (actors, running, _) = actor_system::start(opened, &config).unwrap();
    if actors.view().cluster().members.len() == 1 {
        actors.read_index().await.unwrap();
    }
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
    Node::connect(Assembled { server, running, arbiter }, address.to_string()).await
}

impl Node {
    pub async fn stop(self) {
        let Assembled { server, running, arbiter } = self.member;
        server.stop().await;
        running.stop();
        arbiter.stop();
        arbiter.join().unwrap();
    }
}
