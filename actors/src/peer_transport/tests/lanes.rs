//! Tests of the urgent lane (heartbeats and elections) and the bulk lane (entries).

use super::relay::Mode;
use super::*;
use crate::messages::peer_transport::PeerMessage;

#[actix::test]
async fn messages_arrive_in_order_in_each_lane() {
    tokio::time::pause();
    let (mut a, mut b, _relay) = pair().await;
    for batch in 0..50 {
        let indexes = batch * 20..batch * 20 + 20;
        a.send(indexes.flat_map(|index| [append(index, 300), heartbeat(index)]).collect());
    }
    a.wait_connected().await;
    let all = b.receive_messages(2000).await;
    let (bulk, urgent): (Vec<Message>, Vec<Message>) =
        all.into_iter().partition(|message| message.msg_type() == MessageType::MsgAppend);
    assert_eq!(indexes(&bulk), (0..1000).collect::<Vec<_>>());
    assert_eq!(indexes(&urgent), (0..1000).collect::<Vec<_>>());
    assert!(bulk.iter().all(|message| *message == append(message.index, 300)));
    let bytes: usize = bulk.iter().chain(&urgent).map(prost::Message::encoded_len).sum();
    assert_eq!(a.metric("etcd_network_peer_sent_bytes_total"), bytes as u64);
    assert_eq!(b.metric("etcd_network_peer_received_bytes_total"), bytes as u64);
    assert_eq!(a.metric("castd_peer_messages_dropped_total"), 0);
    a.flush().await;
    assert!(a.status.get().active_since.contains_key(&B));
    assert_eq!(a.metric("etcd_network_active_peers"), 1);
    assert_eq!(a.metric("etcd_network_known_peers"), 2, "including itself");
}

#[actix::test]
async fn stalled_bulk_lane_does_not_delay_urgent_messages() {
    tokio::time::pause();
    let (a, mut b, relay) = pair().await;
    // The relay passes enough bytes for all heartbeats, but not for the entry.
    relay.set(Mode::StallAfter(64 << 10));
    a.send(vec![append(1, 1 << 20)]);
    for index in 0..100 {
        a.send(vec![heartbeat(index)]);
    }
    let urgent = b.receive_messages(100).await;
    assert!(urgent.iter().all(|message| message.msg_type() == MessageType::MsgHeartbeat));
    relay.set(Mode::Open);
    assert_eq!(b.receive_messages(1).await, [append(1, 1 << 20)]);
}

#[actix::test]
async fn broken_link_drops_messages_and_reconnects() {
    tokio::time::pause();
    let (mut a, mut b, relay) = pair().await;
    a.wait_connected().await;
    a.send(vec![heartbeat(1), append(1, 10)]);
    b.receive_messages(2).await;

    relay.set(Mode::Cut);
    a.wait_disconnected().await;
    a.flush().await;
    assert!(a.status.get().active_since.is_empty());
    assert_eq!(a.metric("etcd_network_disconnected_peers_total"), 1);
    assert!(matches!(a.next_inbound().await, RaftInbound::Unreachable(B)));

    // While the link is broken, entries are dropped instead of queued, because raft retransmits
    // them.
    while a.metric("castd_peer_messages_dropped_total") == 0 {
        a.send(vec![append(2, 10)]);
        tokio::task::yield_now().await;
        a.flush().await;
    }
    relay.set(Mode::Open);
    a.wait_connected().await;
    a.send(vec![heartbeat(3)]);
    let heard = b.receive_messages(1).await;
    assert!(indexes(&heard).iter().all(|index| *index != 1), "nothing is sent twice");
}

#[actix::test]
async fn silent_peer_is_disconnected() {
    tokio::time::pause();
    let keepalive_timeout = Duration::from_millis(400);
    let (mut a, _b, relay) =
        pair_with(PeerSettings { keepalive_timeout, ..settings(CLUSTER_ID, A) }).await;
    a.wait_connected().await;
    relay.set(Mode::StallAfter(0));
    a.wait_disconnected().await;
    relay.set(Mode::Open);
    a.wait_connected().await;
}

#[actix::test]
async fn peer_that_calls_is_reconnected_at_once() {
    tokio::time::pause();
    // A's backoff lasts an hour, so only B's call can make A reconnect in time.
    let hour = Duration::from_secs(3600);
    let settings_of_a =
        PeerSettings { backoff: BackoffLimits { min: hour, max: hour }, ..settings(CLUSTER_ID, A) };
    let (mut a, mut b, relay) = pair_with(settings_of_a).await;
    a.wait_connected().await;
    relay.set(Mode::Cut);
    a.wait_disconnected().await;
    relay.set(Mode::Open);
    b.set_peer(A, a.address);
    a.wait_connected().await;
    b.wait_connected().await;
}

#[actix::test]
async fn full_queue_drops_messages_and_reports_once_per_tick() {
    tokio::time::pause();
    let hour = Duration::from_secs(3600);
    let settings_of_a =
        PeerSettings { tick: hour, connect_timeout: hour, ..settings(CLUSTER_ID, A) };
    let b = TestMember::start(settings(CLUSTER_ID, B)).await;
    let mut a = TestMember::start(settings_of_a).await;
    let relay = Relay::start(b.address).await;
    relay.set(Mode::StallAfter(0));
    a.set_peer(B, relay.address);
    for _ in 0..5 {
        a.send((0..1000).map(heartbeat).collect());
    }
    a.flush().await;
    assert_eq!(a.metric("castd_peer_messages_dropped_total"), 5000 - 4096);
    assert_eq!(a.metric("etcd_network_peer_sent_failures_total"), 5000 - 4096);
    assert!(matches!(a.next_inbound().await, RaftInbound::Unreachable(B)));
    // Losses are reported once per tick, and a tick lasts an hour here, so no second report
    // follows.
    assert!(!a.has_inbound());
}

#[actix::test]
async fn link_follows_the_urls_and_removal_of_its_member() {
    tokio::time::pause();
    let (mut a, mut b, mut relay) = pair().await;
    a.wait_connected().await;
    relay.connections(2).await;
    a.send(vec![Message { to: 77, ..heartbeat(1) }]);
    a.flush().await;
    assert_eq!(a.metric("castd_peer_messages_undeliverable_total"), 1);

    // Give B another URL. Existing connections stay open, and only new connections use the new URL.
    let mut other = Relay::start(b.address).await;
    a.set_peer(B, other.address);
    a.send(vec![heartbeat(2)]);
    assert_eq!(indexes(&b.receive_messages(1).await), [2]);
    relay.connections(2).await;
    relay.set(Mode::Cut);
    relay.connections(0).await;
    other.connections(2).await;
    let without_b = ClusterState { removed: [B].into(), ..ClusterState::default() };
    a.post(PeerMessage::Members(Arc::new(without_b)));
    other.connections(0).await;
    assert!(!a.status.get().active_since.contains_key(&B));
    a.send(vec![heartbeat(3)]);
    a.flush().await;
    assert_eq!(a.metric("castd_peer_messages_undeliverable_total"), 2);
}

#[actix::test]
async fn urls_of_a_member_are_all_tried() {
    let b = TestMember::start(settings(CLUSTER_ID, B)).await;
    let mut a = TestMember::start(settings(CLUSTER_ID, A)).await;
    let gone = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap().local_addr().unwrap();
    let urls = ["https://127.0.0.1:1", &format!("http://{gone}"), &format!("http://{}", b.address)];
    a.set_peer_urls(B, urls.map(str::to_owned).to_vec());
    a.wait_connected().await;
}

#[actix::test]
async fn members_connect_over_a_unix_socket() {
    let mut b = TestMember::start(settings(CLUSTER_ID, B)).await;
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("peers.sock");
    let listener = tokio::net::UnixListener::bind(&path).unwrap();
    let server = tonic::transport::Server::builder().add_service(b.service.server());
    let incoming = tokio_stream::wrappers::UnixListenerStream::new(listener);
    tokio::spawn(server.serve_with_incoming(incoming));
    let a = TestMember::start(settings(CLUSTER_ID, A)).await;
    a.set_peer_urls(B, vec![format!("unix://{}", path.display())]);
    a.send(vec![heartbeat(1)]);
    assert_eq!(indexes(&b.receive_messages(1).await), [1]);
}

#[actix::test]
async fn slow_raft_blocks_its_senders() {
    tokio::time::pause();
    let (a, mut b, _relay) = pair().await;
    // Each message here is so large that it is sent as a batch of its own. Raft's mailbox holds
    // only 64 batches, so 100 messages block the sender.
    for index in 0..100 {
        a.send(vec![append(index, 1 << 20)]);
        a.flush().await;
    }
    let kept = 100 - a.metric("castd_peer_messages_dropped_total");
    let messages = b.receive_messages(kept as usize).await;
    assert!(messages.is_sorted_by_key(|message| message.index));
}
