//! Tests of links that are blocked in one or both directions.

use castd_proto::castdpb::question;

use super::relay::Mode;
use super::*;

/// Starts members A and B, each behind a relay. Returns A, B, the relay to B, and the relay to A.
/// The relay to B is cut, so only B can dial.
async fn one_way_pair() -> (TestMember, TestMember, Relay, Relay) {
    relayed_pair(Mode::Cut, Mode::Open, |_| {}).await
}

fn is_connected(notice: &Notice, dialled: bool) -> bool {
    matches!(notice, Notice::Connected { is_dialled, .. } if *is_dialled == dialled)
}

#[actix::test]
async fn member_that_cannot_dial_uses_callbacks_until_it_can() {
    tokio::time::pause();
    let (mut a, mut b, mut to_b, mut to_a) = one_way_pair().await;
    a.wait_for_notice(|notice| is_connected(notice, false)).await;
    deliver(&a, &mut b, heartbeat(1)).await;
    deliver(&a, &mut b, append(2, 100_000)).await;
    let info = Question { question: Some(question::Question::Info(question::Info {})) };
    assert!(a.ask(B, info).await.is_ok());
    let active_since = a.status.get().active_since[&B];

    to_b.set(Mode::Open);
    a.wait_for_notice(|notice| is_connected(notice, true)).await;
    to_b.connections(2).await;
    to_a.connections(2).await;
    deliver(&a, &mut b, append(3, 10)).await;
    assert_eq!(a.status.get().active_since[&B], active_since, "it was connected all the time");
}

/// Waits for three more failed connection attempts of A. Returns whether A has told raft that B is
/// gone (that B's process has probably exited).
async fn is_reported_gone(a: &mut TestMember) -> bool {
    while a.notices.try_recv().is_ok() {}
    for _ in 0..3 {
        a.wait_for_notice(|notice| matches!(notice, Notice::DialFailed { .. })).await;
    }
    a.flush().await;
    let reports = std::iter::from_fn(|| a.inbound.next().now_or_never().flatten()).flatten();
    reports.filter(|report| matches!(report, RaftInbound::Gone { peer: B, .. })).count() > 0
}

#[actix::test]
async fn peer_is_gone_when_both_directions_are_closed() {
    tokio::time::pause();
    let (mut a, _b, to_b, to_a) = one_way_pair().await;
    to_b.set(Mode::Open);
    a.wait_for_notice(|notice| is_connected(notice, true)).await;
    while a.inbound.next().now_or_never().is_some() {}
    to_a.set(Mode::Cut);
    to_b.set(Mode::Cut);
    while !matches!(a.next_inbound().await, RaftInbound::Gone { peer: B, .. }) {}
}

#[actix::test]
async fn peer_that_has_always_refused_is_not_gone_after_a_reset() {
    tokio::time::pause();
    let (mut a, mut b, _to_b, to_a) = one_way_pair().await;
    a.wait_for_notice(|notice| is_connected(notice, false)).await;
    // Before B first connected, A reported that B had exited. Discard those old reports.
    is_reported_gone(&mut a).await;
    to_a.set(Mode::Cut);
    assert!(!is_reported_gone(&mut a).await);
    to_a.set(Mode::Open);
    deliver(&a, &mut b, append(1, 10)).await;
}

#[actix::test]
async fn lane_dials_again_while_it_waits_for_a_callback() {
    tokio::time::pause();
    let hour = Duration::from_secs(3600);
    let (mut a, mut b, to_b) =
        pair_with(PeerSettings { connect_timeout: hour, ..settings(CLUSTER_ID, A) }).await;
    let to_a = Relay::start(a.address).await;
    b.address = to_b.address;
    b.set_peer(A, to_a.address);
    a.wait_connected().await;
    b.wait_connected().await;
    // A will ask B to open a connection to A (a callback). The relay stalls that connection, so A
    // keeps waiting for it.
    to_a.set(Mode::StallAfter(0));
    to_b.set(Mode::Cut);
    a.wait_for_notice(|notice| matches!(notice, Notice::DialFailed { .. })).await;
    to_b.set(Mode::Open);
    a.wait_for_notice(|notice| is_connected(notice, true)).await;
}

#[actix::test]
async fn callback_is_refused_without_the_ids_of_the_cluster() {
    tokio::time::pause();
    let a = TestMember::start(settings(CLUSTER_ID, A)).await;
    let stranger = settings(OTHER_CLUSTER_ID, B);
    let mut request =
        http::Request::get(wire::CALLBACK_PATH).body(axum::body::Body::empty()).unwrap();
    let metadata = wire::CallMetadata::new(&stranger, A, &[]).request(());
    *request.headers_mut() = metadata.into_parts().0.into_headers();
    let mut connection = stranger.connect_http(&format!("http://{}", a.address)).await.unwrap();
    assert_eq!(connection.fetch(request).await.unwrap().body(), "cluster ID mismatch");
}

#[actix::test]
async fn changes_of_a_connection_wait_for_room_in_the_mailbox_of_raft() {
    tokio::time::pause();
    let (mut a, _b, to_b, to_a) = relayed_pair(Mode::Cut, Mode::Cut, |_| {}).await;
    while a.raft.try_send(RaftInbound::Step(Vec::new())).is_ok() {}
    to_b.set(Mode::Open);
    to_a.set(Mode::Open);
    a.wait_connected().await;
    a.flush().await;
    a.inbound.try_take().unwrap();
    // Under a flood of raft messages, the mailbox is full again at once.
    while a.raft.try_send(RaftInbound::Step(Vec::new())).is_ok() {}
    a.flush().await;
    let batch = a.inbound.try_take().unwrap();
    assert!(batch.iter().any(|event| matches!(event, RaftInbound::Connected(B))));
}
