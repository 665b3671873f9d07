//! Measures the throughput and CPU cost of puts on a single member. The clients call the actors
//! directly, without gRPC:
//! `cargo run --release -p castd-actors --example pipeline -- DIR PUTS CLIENTS`.

use std::num::NonZeroUsize;
use std::sync::Arc;
use std::time::{Duration, Instant};

use castd_actors::actor_system::{
    ActorSystemConfig, InitialState, MembershipRules, WatchThreads, open, start,
};
use castd_actors::auth::Caller;
use castd_actors::cluster::{ClusterState, MemberInfo};
use castd_actors::compactor::{AutoCompaction, ScrubPace};
use castd_actors::mvcc::CheckpointPolicy;
use castd_actors::quota::Quota;
use castd_actors::wal_writer::{Identity, WalOptions};
use castd_actors::{ActorSystem, ClusterId, MemberId};
use castd_proto::etcdserverpb::PutRequest;
use castd_proto::etcdserverpb::internal_raft_request::Op;

fn main() {
    let mut args = std::env::args().skip(1);
    let dir = args.next().expect("a directory");
    let puts: u64 = args.next().and_then(|n| n.parse().ok()).unwrap_or(100_000);
    let clients: u64 = args.next().and_then(|n| n.parse().ok()).unwrap_or(256);
    actix::System::new().block_on(run(std::path::Path::new(&dir), puts, clients));
}

/// Starts a cluster of one member in `dir`, sends `puts` puts in total from `clients` concurrent
/// clients, and prints the throughput and the CPU cost.
async fn run(dir: &std::path::Path, puts: u64, clients: u64) {
    let member_id = MemberId::new(7);
    let member = MemberInfo { id: member_id, ..MemberInfo::default() };
    let cluster = ClusterState { members: [(member_id, member)].into(), ..ClusterState::default() };
    let identity = Identity { cluster_id: ClusterId::new(1), member_id };
    let wal = WalOptions::new(dir.join("wal"));
    let value_cache = Arc::new(castd_actors::block_file::ValueCache::without_metrics(1 << 20));
    let initial_state = InitialState::Bootstrap(cluster);
    let force_new_cluster = false;
    let opened =
        open(wal, &dir.join("snap"), value_cache, identity, &initial_state, force_new_cluster)
            .expect("the directory is usable");
    let (actors, running) = start(opened, &config()).expect("the actors start");
    actors.read_index().await.expect("the only voter leads");

    let cpu_before = cpu_time();
    let started = Instant::now();
    let puts_per_client = puts / clients;
    let tasks: Vec<_> = (0..clients)
        .map(|client| actix::spawn(client_loop(actors.clone(), client, puts_per_client)))
        .collect();
    for task in tasks {
        task.await.expect("a client does not panic");
    }

    let cpu = cpu_time() - cpu_before;
    let elapsed = started.elapsed();
    let done = puts_per_client * clients;
    println!(
        "{done} puts, {:.0} per second, {:.1} us of CPU each",
        done as f64 / elapsed.as_secs_f64(),
        cpu.as_secs_f64() * 1e6 / done as f64
    );
    running.stop();
}

async fn client_loop(actors: ActorSystem, client: u64, puts: u64) {
    for n in 0..puts {
        let put_number = client * puts + n;
        // Multiplying by a large odd constant scatters consecutive numbers over the key space.
        let key = put_number.wrapping_mul(0x9e37_79b9_7f4a_7c15).to_be_bytes();
        let request = PutRequest {
            key: key.to_vec().into(),
            value: vec![b'v'; 256].into(),
            ..PutRequest::default()
        };
        actors.propose(&Caller::default(), Op::Put(request)).await.expect("a put is applied");
    }
}

fn config() -> ActorSystemConfig {
    ActorSystemConfig {
        heartbeat: Duration::from_millis(100),
        election: Duration::from_secs(1),
        pre_vote: true,
        serves_as_learner: false,
        campaign_at_once: true,
        rules: MembershipRules::default(),
        quota: Quota::default(),
        slow_apply: Duration::from_millis(100),
        snapshot_count: 10_000,
        catchup_entries: 5000,
        budgets: Default::default(),
        checkpoint_policy: CheckpointPolicy { log_bytes: 64 << 20, entries: 500_000 },
        compaction: AutoCompaction::Off,
        scrub: ScrubPace { records: 1000, pause: Duration::from_millis(10) },
        hash_compactions: false,
        monitor: Default::default(),
        watch_threads: WatchThreads::Own(const { NonZeroUsize::new(2).unwrap() }),
        watch_progress: Duration::from_secs(600),
        watch_response_bytes_max: usize::MAX,
        watch_fragment_bytes: 2 << 20,
        peers: Default::default(),
        lease_checkpoints: true,
        token_ttl: Duration::from_secs(300),
        version: "3.7.1".to_owned(),
        registry: prometheus::Registry::new(),
        fatal: Arc::new(|actor, reason| panic!("{actor}: {reason}")),
    }
}

/// The CPU time that all threads of this process have used.
fn cpu_time() -> Duration {
    let usage = rustix::time::clock_gettime(rustix::time::ClockId::ProcessCPUTime);
    Duration::new(usage.tv_sec.unsigned_abs(), u32::try_from(usage.tv_nsec).unwrap_or(0))
}
