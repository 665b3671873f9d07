//! Tests of sending snapshots between members.

use castd_proto::castdpb::{SnapshotPiece, snapshot_piece};
use castd_proto::etcdserverpb::PutRequest;
use castd_storage::auth::Access;
use castd_storage::mvcc::{Origin, StoreMeta};
use futures_util::stream;
use raft::eraftpb::{Snapshot, SnapshotMetadata};
use tonic::Code;

use super::super::wire::CallMetadata;
use super::relay::Mode;
use super::*;

/// The data of a state machine at log index 50, with `kib` KiB of pseudorandom values.
pub(super) fn state(kib: usize) -> Box<Export> {
    let mut store = Store::default();
    for number in 0..kib {
        let key = Bytes::from(format!("key/{number}"));
        let value = (0..1024).map(|i| ((i * number * 2_654_435_761) >> 7) as u8).collect();
        let put = PutRequest { key, value, ..PutRequest::default() };
        store.put(put, &Access::unrestricted()).unwrap();
    }
    store.finish_batch();
    let members = [A, B].map(|id| (id, MemberInfo { id, ..MemberInfo::default() })).into();
    let cluster = ClusterState { members, ..ClusterState::default() };
    let meta = StoreMeta {
        cluster_id: CLUSTER_ID,
        member_id: A,
        revision: store.revision(),
        compact_revision: store.compact_revision(),
        leases: store.lease_meta(),
        cluster: cluster.clone(),
        origin: Origin::Log,
    };
    let view = store.view(LogIndex::new(50), Term::new(3), Arc::new(cluster));
    Box::new(Export::new(meta, Arc::new(view)))
}

pub(super) fn snapshot(index: u64) -> Message {
    let metadata = Some(SnapshotMetadata { index, term: 2, ..SnapshotMetadata::default() });
    let snapshot = Some(Snapshot { metadata, ..Snapshot::default() });
    Message { snapshot, ..message(MessageType::MsgSnapshot, 0) }
}

/// Waits for the report on the snapshot that member A sent to B. Returns whether it arrived.
pub(super) async fn snapshot_result(a: &mut TestMember) -> bool {
    loop {
        if let RaftInbound::SnapshotSent { to, arrived } = a.next_inbound().await {
            assert_eq!(to, B);
            return arrived;
        }
    }
}

#[actix::test]
async fn snapshot_arrives_complete_and_is_reported_once() {
    let (mut a, mut b, _relay) = pair().await;
    a.source.set(Arc::new(ExportAction::Return(state(2048))));
    // Raft asks for a snapshot at index 40, but the state machine has advanced to index 50.
    a.send(vec![snapshot(40)]);
    let RaftInbound::Snapshot { message, state, hold } = b.next_inbound().await else {
        panic!("not a snapshot")
    };
    assert!(!a.has_inbound(), "there is no report before the install");
    drop(hold);
    assert!(snapshot_result(&mut a).await);
    let metadata = message.get_snapshot().get_metadata();
    assert_eq!((metadata.index, metadata.term), (50, 3));
    assert_eq!(metadata.get_conf_state().voters, [A.get(), B.get()]);
    let (store, meta) = state.into_state();
    assert_eq!((meta.revision, store.revision()), (2049, 2049));
    assert_eq!(a.metric("etcd_network_snapshot_send_success"), 1);
    assert_eq!(b.metric("etcd_network_snapshot_receive_success"), 1);
    assert_eq!(a.metric("etcd_network_snapshot_send_inflights_total"), 0);
    assert!(!a.has_inbound(), "there is a single report");
}

#[actix::test]
async fn snapshot_can_be_sent_again_after_a_broken_connection() {
    let (mut a, mut b, relay) = pair().await;
    a.wait_connected().await;
    a.source.set(Arc::new(ExportAction::Return(state(4096))));
    // Cut the connection early in the transfer. A later cut could go unnoticed: the sender reports
    // success once all its data is in the socket's buffers.
    relay.set(Mode::CutAfter(64 << 10));
    a.send(vec![snapshot(40)]);
    assert!(!snapshot_result(&mut a).await);
    assert_eq!(a.metric("etcd_network_snapshot_send_failures"), 1);
    relay.set(Mode::Open);
    a.send(vec![snapshot(40)]);
    tokio::select! {
        sent = snapshot_result(&mut a) => assert!(sent),
        () = b.discard_inbound() => panic!("the service stopped"),
    }
    assert_eq!(b.metric("etcd_network_snapshot_receive_success"), 1);
}

#[actix::test]
async fn snapshot_without_progress_is_aborted() {
    let snapshot_stall = Duration::from_millis(300);
    let settings_of_a = PeerSettings { snapshot_stall, ..settings(CLUSTER_ID, A) };
    let (mut a, _b, relay) = pair_with(settings_of_a).await;
    a.wait_connected().await;
    a.source.set(Arc::new(ExportAction::Return(state(4096))));
    relay.set(Mode::StallAfter(1 << 20));
    a.send(vec![snapshot(40)]);
    assert!(!snapshot_result(&mut a).await);
}

#[actix::test]
async fn sender_waits_for_a_slow_install_while_connected() {
    // `snapshot_stall` is also the time after which a silent snapshot connection is closed.
    let snapshot_stall = Duration::from_secs(1);
    let settings_of_a = PeerSettings { snapshot_stall, ..settings(CLUSTER_ID, A) };
    let (mut a, mut b, relay) = pair_with(settings_of_a).await;
    a.wait_connected().await;
    a.source.set(Arc::new(ExportAction::Return(state(1))));
    a.send(vec![snapshot(40)]);
    let RaftInbound::Snapshot { hold, .. } = b.next_inbound().await else {
        panic!("not a snapshot")
    };
    let twice_the_stall = tokio::time::sleep(2 * snapshot_stall);
    tokio::select! {
        sent = snapshot_result(&mut a) => panic!("reported {sent} before the install"),
        () = twice_the_stall => {}
    }
    relay.set(Mode::Cut);
    assert!(snapshot_result(&mut a).await, "the snapshot was sent completely");
    assert_eq!(a.metric("etcd_network_snapshot_send_failures"), 1);
    drop(hold);
}

#[actix::test]
async fn snapshot_older_than_requested_is_not_sent() {
    let (mut a, _b, _relay) = pair().await;
    a.source.set(Arc::new(ExportAction::Return(state(1))));
    a.send(vec![snapshot(51)]);
    assert!(!snapshot_result(&mut a).await);
    a.source.set(Arc::new(ExportAction::Fail));
    a.send(vec![snapshot(40)]);
    assert!(!snapshot_result(&mut a).await);
}

#[actix::test]
async fn link_that_panics_is_restarted_and_reports_its_snapshot() {
    let (mut a, mut b, _relay) = pair().await;
    a.wait_connected().await;
    a.source.set(Arc::new(ExportAction::Panic));
    a.send(vec![snapshot(40)]);
    assert!(!snapshot_result(&mut a).await);
    a.wait_connected().await;
    assert_eq!(a.metric("castd_peer_link_restarts_total"), 1);
    a.send(vec![heartbeat(1)]);
    assert_eq!(indexes(&b.receive_messages(1).await), [1]);
}

#[actix::test]
async fn snapshots_that_are_not_sent_are_reported_as_failed() {
    let hour = Duration::from_secs(3600);
    let b = TestMember::start(settings(CLUSTER_ID, B)).await;
    let settings_of_a = PeerSettings { connect_timeout: hour, ..settings(CLUSTER_ID, A) };
    let mut a = TestMember::start(settings_of_a).await;
    a.send(vec![snapshot(40)]);
    assert!(!snapshot_result(&mut a).await);
    // Send four snapshots through a stalled relay. The first gets stuck, the second is queued, and
    // the other two are dropped. The first two fail when the link to B is removed.
    let relay = Relay::start(b.address).await;
    relay.set(Mode::StallAfter(0));
    a.source.set(Arc::new(ExportAction::Return(state(1))));
    a.set_peer(B, relay.address);
    a.send(vec![snapshot(40)]);
    a.send(vec![snapshot(40), snapshot(40), snapshot(40)]);
    let first = snapshot_result(&mut a).await;
    a.set_peer(MemberId::new(77), a.address);
    let rest = [
        snapshot_result(&mut a).await,
        snapshot_result(&mut a).await,
        snapshot_result(&mut a).await,
    ];
    assert_eq!((first, rest), (false, [false; 3]));
    a.flush().await;
    assert!(!a.has_inbound());
}

#[actix::test]
async fn invalid_snapshots_are_refused_and_valid_ones_received_one_at_a_time() {
    let mut b = TestMember::start(settings(CLUSTER_ID, B)).await;
    let metadata = CallMetadata::new(&settings(CLUSTER_ID, A), B, &[]);
    let mut client = b.client().await;
    let piece = |piece| SnapshotPiece { piece: Some(piece) };
    let first = piece(snapshot_piece::Piece::Message(snapshot(40)));
    let junk = piece(snapshot_piece::Piece::State(Bytes::from_static(b"not a state")));

    for (pieces, code) in [
        (vec![], Code::InvalidArgument),
        (vec![junk.clone()], Code::InvalidArgument),
        (vec![first.clone(), first.clone()], Code::InvalidArgument),
        (vec![first.clone(), junk], Code::DataLoss),
        (vec![first.clone()], Code::DataLoss),
    ] {
        let request = metadata.request(stream::iter(pieces));
        assert_eq!(client.send_snapshot(request).await.unwrap_err().code(), code);
    }

    let with_state = |first| -> Vec<_> {
        let pieces = state(4).into_pieces(1000);
        let pieces = pieces.map(|bytes| piece(snapshot_piece::Piece::State(bytes.unwrap())));
        [first].into_iter().chain(pieces).collect()
    };
    // The snapshot is refused because the raft message has index 40, but the state has index 50.
    let request = metadata.request(stream::iter(with_state(first)));
    assert_eq!(client.send_snapshot(request).await.unwrap_err().code(), Code::DataLoss);

    let mut of_the_state = snapshot(40);
    state(4).set_metadata(&mut of_the_state).unwrap();
    let whole = with_state(piece(snapshot_piece::Piece::Message(of_the_state)));
    let send = || {
        let mut client = client.clone();
        let request = metadata.request(stream::iter(whole.clone()));
        tokio::spawn(async move { client.send_snapshot(request).await })
    };
    let calls = [send(), send()];
    let RaftInbound::Snapshot { hold, .. } = b.next_inbound().await else {
        panic!("not a snapshot")
    };
    assert!(!b.has_inbound(), "the second waits for the first");
    drop(hold);
    let RaftInbound::Snapshot { hold, .. } = b.next_inbound().await else {
        panic!("not a snapshot")
    };
    drop(hold);
    for call in calls {
        with_timeout(call).await.unwrap().unwrap();
    }
}

#[actix::test]
async fn snapshot_takes_a_callback_or_http1_when_its_own_connection_is_closed() {
    for (to_b, to_a) in [(Mode::Cut, Mode::Open), (Mode::OnlyHttp1, Mode::Cut)] {
        let (mut a, mut b, _to_b, _to_a) = relayed_pair(to_b, to_a, |_| {}).await;
        a.wait_connected().await;
        a.source.set(Arc::new(ExportAction::Return(state(2048))));
        a.send(vec![snapshot(40)]);
        tokio::select! {
            sent = snapshot_result(&mut a) => assert!(sent),
            () = b.discard_inbound() => panic!("the service stopped"),
        }
        assert_eq!(b.metric("etcd_network_snapshot_receive_success"), 1);
    }
}

#[actix::test]
async fn snapshot_of_a_newer_term_replaces_one_whose_sender_is_silent() {
    let snapshot_stall = Duration::from_secs(3600);
    let mut b = TestMember::start(PeerSettings { snapshot_stall, ..settings(CLUSTER_ID, B) }).await;
    let mut client = b.client().await;
    let old = Message { from: C.get(), term: 2, ..snapshot(40) };
    let first = SnapshotPiece { piece: Some(snapshot_piece::Piece::Message(old)) };
    let metadata = CallMetadata::new(&settings(CLUSTER_ID, C), B, &[]);
    let request = metadata.request(stream::iter([first]).chain(stream::pending()));
    let old_call = tokio::spawn(async move { client.send_snapshot(request).await });
    while b.metric("etcd_network_snapshot_receive_inflights_total") == 0 {
        tokio::task::yield_now().await;
    }
    let a = TestMember::start(settings(CLUSTER_ID, A)).await;
    a.set_peer(B, b.address);
    a.source.set(Arc::new(ExportAction::Return(state(1))));
    a.send(vec![snapshot(40)]);
    assert!(matches!(b.next_inbound().await, RaftInbound::Snapshot { .. }));
    assert_eq!(old_call.await.unwrap().unwrap_err().code(), Code::Aborted);
}
