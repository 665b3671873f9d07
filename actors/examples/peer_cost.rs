//! Measures PeerTransport between two members in one process, over loopback:
//! `cargo run --release -p castd-actors --example peer_cost -- BATCHES ENTRIES WINDOW`.
//!
//! The leader sends BATCHES appends with ENTRIES entries of 300 bytes each. The follower
//! acknowledges each append, and up to WINDOW appends are unacknowledged at a time.

use std::sync::Arc;
use std::time::{Duration, Instant};

use actix::Actor;
use bytes::Bytes;
use castd_actors::cluster::{ClusterState, MemberInfo};
use castd_actors::framework::{
    Driver, Inbox, Mailbox, MailboxRegistry, Published, Publisher, Runtime,
};
use castd_actors::mvcc::Store;
use castd_actors::peer_transport::{
    PeerEdges, PeerMessage, PeerMetrics, PeerService, PeerSettings, PeerStatus, PeerTransport,
    QuestionHandler, ServiceEdges, SnapshotSource,
};
use castd_actors::raft_node::RaftInbound;
use castd_actors::snapshot::Export;
use castd_actors::{ClusterId, Error, Identity, LogIndex, MemberId, Term};
use castd_proto::castdpb::{Answer, Question};
use futures::StreamExt;
use futures::future::BoxFuture;
use prometheus::Registry;
use raft::eraftpb::{Entry, Message, MessageType};
use tokio::net::TcpListener;
use tokio_stream::wrappers::TcpListenerStream;

/// A stub that refuses all requests for snapshots and all non-raft requests from peers. This
/// example needs neither.
struct Refuse;

impl SnapshotSource for Refuse {
    fn export(&self) -> BoxFuture<'_, Result<Export, Error>> {
        Box::pin(std::future::ready(Err(Error::Stopped)))
    }
}

impl QuestionHandler for Refuse {
    fn answer(&self, _: MemberId, _: Question) -> BoxFuture<'_, Result<Answer, Error>> {
        Box::pin(std::future::ready(Err(Error::Stopped)))
    }
}

const LEADER: MemberId = MemberId::new(1);
const FOLLOWER: MemberId = MemberId::new(2);

struct Member {
    transport: Mailbox<PeerMessage>,
    inbound: Inbox<RaftInbound>,
    url: String,
}

/// Starts a member's PeerTransport, and its peer service on a free loopback port.
async fn member(member_id: MemberId) -> Member {
    let registry = MailboxRegistry::default();
    let (raft, inbound) = registry.mailbox("raft_inbound", 256);
    let (transport, messages) = registry.mailbox("peer_transport", 1024);
    let identity = Identity { cluster_id: ClusterId::new(1), member_id };
    let heartbeat = Duration::from_millis(100);
    let election_timeout = 10 * heartbeat;
    let settings = PeerSettings::new(identity, "3.7.0", heartbeat, election_timeout);
    let known_callers = Publisher::new(Default::default());
    let metrics =
        PeerMetrics::new(&Registry::new(), known_callers.reader()).expect("the names are free");
    let empty_view = || Store::default().view(LogIndex::new(1), Term::new(1), Arc::default());

    let edges = PeerEdges {
        raft: raft.clone(),
        transport: transport.clone(),
        status: Publisher::new(PeerStatus::default()),
        known_callers,
        view: Published::new(empty_view()),
        snapshots: Arc::new(Refuse),
    };
    let actor = PeerTransport::new(settings.clone(), edges, messages, metrics.clone());
    Driver::new(actor, &Runtime::default()).start();

    let service_edges = ServiceEdges {
        raft,
        transport: transport.clone(),
        view: Published::new(empty_view()),
        status: Published::new(PeerStatus::default()),
        questions: Arc::new(Refuse),
    };
    let service = PeerService::new(settings, service_edges, metrics);
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port is free");
    let url = format!("http://{}", listener.local_addr().expect("it is bound"));
    let server = tonic::transport::Server::builder()
        .initial_stream_window_size(2 << 20)
        .initial_connection_window_size(8 << 20)
        .add_service(service.server());
    tokio::spawn(server.serve_with_incoming(TcpListenerStream::new(listener)));
    Member { transport, inbound, url }
}

/// A raft message from the member `from` to the other member.
fn message(kind: MessageType, from: u64, index: u64) -> Message {
    let to = if from == LEADER.get() { FOLLOWER.get() } else { LEADER.get() };
    Message { msg_type: kind.into(), from, to, index, term: 3, ..Message::default() }
}

async fn send(to: &Mailbox<PeerMessage>, message: Message) {
    to.send(PeerMessage::Send(vec![message])).await.expect("the transport runs");
}

/// Acknowledges each append that the follower receives.
async fn follow(mut follower: Member) {
    while let Some(batch) = follower.inbound.next().await {
        for inbound in batch {
            let RaftInbound::Step(messages) = inbound else { continue };
            for append in messages {
                let answer = message(MessageType::MsgAppendResponse, FOLLOWER.get(), append.index);
                send(&follower.transport, answer).await;
            }
        }
    }
}

/// Sends `batches` appends with `entries` entries each from the leader to the follower, and prints
/// the throughput and the CPU cost. At most `window` appends are unacknowledged at a time.
async fn run(batches: u64, entries: u64, window: u64) {
    let mut leader = member(LEADER).await;
    let follower = member(FOLLOWER).await;
    let urls = [(LEADER, leader.url.clone()), (FOLLOWER, follower.url.clone())];
    let member_entry =
        |(id, url)| (id, MemberInfo { id, peer_urls: vec![url], ..MemberInfo::default() });
    let cluster =
        ClusterState { members: urls.map(member_entry).into(), ..ClusterState::default() };
    for side in [&leader, &follower] {
        let members = PeerMessage::Members(Arc::new(cluster.clone()));
        side.transport.send(members).await.expect("the transport runs");
    }
    actix::spawn(follow(follower));
    let entry = Entry { term: 3, data: Bytes::from(vec![7; 300]), ..Entry::default() };

    let cpu_before = cpu_time();
    let started = Instant::now();
    let mut sent = 0;
    let mut acknowledged = 0;
    while acknowledged < batches {
        while sent < batches && sent < acknowledged + window {
            let mut append = message(MessageType::MsgAppend, LEADER.get(), sent);
            append.entries = vec![entry.clone(); usize::try_from(entries).unwrap_or(1)];
            send(&leader.transport, append).await;
            sent += 1;
        }
        for inbound in leader.inbound.next().await.expect("the service runs") {
            if let RaftInbound::Step(messages) = inbound {
                acknowledged += messages.len() as u64;
            }
        }
    }

    let cpu = cpu_time() - cpu_before;
    let elapsed = started.elapsed();
    println!(
        "{batches} appends of {entries} entries and their acknowledgements: {:.0} appends per \
         second, {:.1} us of CPU per append, {:.2} us per entry",
        batches as f64 / elapsed.as_secs_f64(),
        cpu.as_secs_f64() * 1e6 / batches as f64,
        cpu.as_secs_f64() * 1e6 / (batches * entries) as f64
    );
}

/// The CPU time that all threads of this process have used.
fn cpu_time() -> Duration {
    let now = rustix::time::clock_gettime(rustix::time::ClockId::ProcessCPUTime);
    let seconds = u64::try_from(now.tv_sec).unwrap_or(0);
    let nanoseconds = u32::try_from(now.tv_nsec).unwrap_or(0);
    Duration::new(seconds, nanoseconds)
}

fn main() {
    let mut args = std::env::args().skip(1).map(|arg| arg.parse().expect("a number"));
    let batches = args.next().unwrap_or(50_000);
    let entries = args.next().unwrap_or(8);
    let window = args.next().unwrap_or(64);
    actix::System::new().block_on(run(batches, entries, window));
}
