//! Tests of links on network paths that block HTTP/2 or large packets.

use castd_proto::castdpb::{answer, question};
use castd_storage::mixed::Program;

use super::relay::Mode;
use super::*;

/// Waits until both of the member's lanes (its connections for urgent and for bulk messages) have
/// reported that they use the protocol `wanted`.
async fn wait_for_protocol(member: &mut TestMember, wanted: Protocol) {
    let mut lanes = std::collections::BTreeSet::new();
    while lanes.len() < 2 {
        let is_wanted = |notice: &Notice| matches!(notice, Notice::LaneChanged { protocol, .. } if *protocol == Some(wanted));
        if let Notice::LaneChanged { lane, .. } = member.wait_for_notice(is_wanted).await {
            lanes.insert(lane);
        }
    }
    member.flush().await;
}

async fn wait_for_activity(member: &TestMember, peer: MemberId, is_active: bool) {
    let mut status = member.status.subscribe();
    let has_activity = status.wait_for(|it| it.active_since.contains_key(&peer) == is_active);
    with_timeout(has_activity).await.unwrap();
}

#[actix::test]
async fn castd_members_use_etcd_protocol_until_http2_gets_through() {
    tokio::time::pause();
    for to_a_mode in [Mode::OnlyHttp1, Mode::Cut] {
        let (mut a, mut b, to_b, to_a) = relayed_pair(Mode::OnlyHttp1, to_a_mode, |_| {}).await;
        wait_for_protocol(&mut a, Protocol::Http1).await;
        wait_for_activity(&b, A, true).await;
        deliver(&a, &mut b, append(1, 2 << 20)).await;
        deliver(&b, &mut a, Message { from: B.get(), to: A.get(), ..append(2, 100_000) }).await;
        assert_eq!(a.status.get().programs[&B], Program::Castd);
        assert_eq!(b.status.get().programs[&A], Program::Castd);

        let kept = answer::Answer::KeepAlive(answer::KeepAlive { ttl_s: vec![30, -1] });
        b.answer.set(Arc::new(Ok(Answer { answer: Some(kept.clone()) })));
        let batch = question::KeepAlive { ids: vec![5, 6], accepts_partial: true };
        let question = Question { question: Some(question::Question::KeepAlive(batch)) };
        assert_eq!(a.ask(B, question).await.unwrap().answer, Some(kept));

        let active_since = a.status.get().active_since[&B];
        to_a.set(Mode::Open);
        to_b.set(Mode::Open);
        wait_for_protocol(&mut a, Protocol::Grpc).await;
        deliver(&a, &mut b, append(3, 10)).await;
        assert_eq!(a.status.get().active_since[&B], active_since);
    }
}

#[actix::test]
async fn ids_are_checked_in_etcds_protocol_too() {
    tokio::time::pause();
    let (mut a, _b, relay) = pair_with(settings(OTHER_CLUSTER_ID, A)).await;
    relay.set(Mode::OnlyHttp1);
    let notice = a.wait_for_notice(|notice| matches!(notice, Notice::Refused { .. })).await;
    assert_eq!(notice, Notice::Refused { peer: B, refusal: Refusal::ClusterMismatch });
}

#[actix::test]
async fn silent_url_and_wrong_member_delay_no_other_url() {
    tokio::time::pause();
    let hour = Duration::from_secs(3600);
    let mut a =
        TestMember::start(PeerSettings { connect_timeout: hour, ..settings(CLUSTER_ID, A) }).await;
    let mut b = TestMember::start(settings(CLUSTER_ID, B)).await;
    let other = TestMember::start(settings(CLUSTER_ID, C)).await;
    let (silent, _unserved) = listen();
    let addresses = [silent, other.address, b.address];
    a.set_peer_urls(B, addresses.map(|address| format!("http://{address}")).to_vec());
    a.wait_connected().await;
    deliver(&a, &mut b, append(1, 10)).await;
}

fn impatient(settings: &mut PeerSettings) {
    settings.etcd.read_timeout = Duration::from_secs(2);
}

#[actix::test]
async fn link_is_down_until_large_parcels_pass() {
    tokio::time::pause();
    let (a, mut b, to_b, _to_a) = relayed_pair(Mode::Open, Mode::Open, impatient).await;
    deliver(&a, &mut b, heartbeat(1)).await;
    to_b.set(Mode::StallAtLargeRead);
    deliver(&a, &mut b, append(1, 10)).await;
    a.send(vec![append(2, 100_000)]);
    wait_for_activity(&a, B, false).await;

    // The link is down, so the heartbeat is dropped. The vote request is still delivered, because
    // its term is higher than the term of the earlier messages.
    let vote = Message { term: 4, ..message(MessageType::MsgRequestPreVote, 9) };
    a.send(vec![heartbeat(3), vote.clone()]);
    let mut received = Vec::new();
    while !received.contains(&vote) {
        received.extend(b.receive_messages(1).await);
    }
    assert!(!received.contains(&heartbeat(3)));

    to_b.set(Mode::Open);
    wait_for_activity(&a, B, true).await;
    deliver(&a, &mut b, append(5, 100_000)).await;
}

#[actix::test]
async fn stuck_link_carries_the_small_entries_of_the_next_term() {
    tokio::time::pause();
    let (a, mut b, to_b, _to_a) = relayed_pair(Mode::Open, Mode::Open, impatient).await;
    to_b.set(Mode::StallAtLargeRead);
    deliver(&a, &mut b, append(1, 10)).await;
    a.send(vec![append(2, 100_000)]);
    wait_for_activity(&a, B, false).await;
    deliver(&a, &mut b, Message { term: 4, ..append(3, 10) }).await;
    wait_for_activity(&a, B, true).await;
}

#[actix::test]
async fn follower_whose_proposals_are_stuck_hears_its_leader_and_recovers() {
    tokio::time::pause();
    let (mut a, mut b, to_b, _to_a) = relayed_pair(Mode::Open, Mode::Open, impatient).await;
    let proposal = |index, bytes| Message {
        msg_type: MessageType::MsgPropose.into(),
        term: 0,
        ..append(index, bytes)
    };
    to_b.set(Mode::StallAtLargeRead);
    deliver(&a, &mut b, proposal(1, 10)).await;
    a.send(vec![proposal(2, 100_000)]);
    wait_for_activity(&a, B, false).await;
    b.send(vec![Message { from: B.get(), to: A.get(), term: 0, ..heartbeat(3) }]);
    assert_eq!(indexes(&a.receive_messages(1).await), [3]);
    deliver(&a, &mut b, proposal(4, 10)).await;
}

#[actix::test]
async fn error_page_over_http2_fails_the_dial() {
    tokio::time::pause();
    let (page_address, page) = listen();
    let unavailable = || async { (http::StatusCode::SERVICE_UNAVAILABLE, "<html></html>") };
    tokio::spawn(serve_routes(page, axum::Router::new().fallback(unavailable)));
    let mut a = TestMember::start(settings(CLUSTER_ID, A)).await;
    a.set_peer(B, page_address);
    let is_result =
        |it: &Notice| matches!(it, Notice::Connected { .. } | Notice::DialFailed { .. });
    assert!(matches!(a.wait_for_notice(is_result).await, Notice::DialFailed { .. }));
}
