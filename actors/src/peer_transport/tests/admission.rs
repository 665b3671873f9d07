//! Tests that a member accepts valid calls and messages from its peers, and refuses the others.

use castd_proto::castdpb::Parcel;
use raft::eraftpb::Snapshot;
use tonic::{Code, Request};

use super::super::wire::CallMetadata;
use super::*;
use crate::messages::peer_transport::PeerMessage;

#[actix::test]
async fn calls_from_another_cluster_are_refused() {
    tokio::time::pause();
    let (mut a, mut b, _relay) = pair_with(settings(OTHER_CLUSTER_ID, A)).await;
    a.send(vec![heartbeat(1), append(1, 10)]);
    let notice = a.wait_for_notice(|notice| matches!(notice, Notice::Refused { .. })).await;
    assert_eq!(notice, Notice::Refused { peer: B, refusal: Refusal::ClusterMismatch });
    let notice = b.wait_for_notice(|notice| matches!(notice, Notice::CallRefused { .. })).await;
    let refusal = Refusal::ClusterMismatch;
    assert_eq!(notice, Notice::CallRefused { from: A, cluster_id: OTHER_CLUSTER_ID, refusal });
    assert!(!b.has_inbound(), "raft does not receive anything");
    a.flush().await;
    assert!(a.status.get().active_since.is_empty() && !a.status.get().removed);
}

#[actix::test]
async fn calls_for_another_member_are_refused() {
    tokio::time::pause();
    let b = TestMember::start(settings(CLUSTER_ID, B)).await;
    let mut a = TestMember::start(settings(CLUSTER_ID, A)).await;
    a.set_peer(C, b.address);
    let notice = a.wait_for_notice(|notice| matches!(notice, Notice::Refused { .. })).await;
    assert_eq!(notice, Notice::Refused { peer: C, refusal: Refusal::MemberMismatch });
}

#[actix::test]
async fn calls_from_another_major_version_are_refused() {
    tokio::time::pause();
    let version = "4.0.0".to_owned();
    let (mut a, _b, _relay) = pair_with(PeerSettings { version, ..settings(CLUSTER_ID, A) }).await;
    let notice = a.wait_for_notice(|notice| matches!(notice, Notice::Refused { .. })).await;
    assert_eq!(notice, Notice::Refused { peer: B, refusal: Refusal::IncompatibleVersion });
}

fn without_a() -> Arc<View> {
    let cluster = ClusterState { removed: [A].into(), ..ClusterState::default() };
    Arc::new(Store::default().view(LogIndex::new(2), Term::new(1), Arc::new(cluster)))
}

#[actix::test]
async fn removed_member_is_refused_on_its_open_stream() {
    tokio::time::pause();
    let (mut a, mut b, _relay) = pair().await;
    a.wait_connected().await;
    a.send(vec![heartbeat(1)]);
    b.receive_messages(1).await;
    assert!(!a.status.get().removed);
    // B learns that A was removed, and refuses the next message on A's open stream.
    b.view.set(without_a());
    a.send(vec![heartbeat(2)]);
    let notice = a.wait_for_notice(|notice| matches!(notice, Notice::Refused { .. })).await;
    assert_eq!(notice, Notice::Refused { peer: B, refusal: Refusal::Removed });
    a.flush().await;
    assert!(a.status.get().removed);
    assert!(!b.has_inbound(), "raft does not receive the message");
}

/// The last message to a removed member tells it that its removal is committed, so that message
/// must not be lost when the link stops.
#[actix::test]
async fn messages_sent_before_a_removal_still_arrive() {
    tokio::time::pause();
    let (mut a, mut b, _relay) = pair().await;
    a.wait_connected().await;
    a.send(vec![append(1, 10)]);
    let members = [(A, MemberInfo { id: A, ..MemberInfo::default() })].into();
    let cluster = ClusterState { members, removed: [B].into(), ..ClusterState::default() };
    a.post(PeerMessage::Members(Arc::new(cluster)));
    assert_eq!(indexes(&b.receive_messages(1).await), [1]);
    a.flush().await;
    assert!(a.status.get().active_since.is_empty(), "a removed member is not active");
}

#[actix::test]
async fn removed_member_is_refused_when_it_connects() {
    tokio::time::pause();
    let b = TestMember::start(settings(CLUSTER_ID, B)).await;
    b.view.set(without_a());
    let mut a = TestMember::start(settings(CLUSTER_ID, A)).await;
    a.set_peer(B, b.address);
    a.wait_for_notice(|notice| matches!(notice, Notice::Refused { .. })).await;
    a.flush().await;
    assert!(a.status.get().removed);
}

/// A leader may have joined the cluster while this member was down. This member does not know that
/// leader yet, but must be able to respond to it.
#[actix::test]
async fn unknown_caller_gets_a_link() {
    tokio::time::pause();
    let mut a = TestMember::start(settings(CLUSTER_ID, A)).await;
    let mut b = TestMember::start(settings(CLUSTER_ID, B)).await;
    b.set_peer(MemberId::new(9), b.address);
    a.set_peer(B, b.address);
    b.wait_for_notice(|notice| matches!(notice, Notice::Connected { peer: A, .. })).await;
    b.flush().await;
    b.send(vec![Message { from: B.get(), to: A.get(), ..heartbeat(7) }]);
    assert_eq!(indexes(&a.receive_messages(1).await), [7]);

    // When this member learns that the caller was removed from the cluster, it drops the link to
    // the caller.
    let cluster = ClusterState { removed: [A].into(), ..ClusterState::default() };
    b.post(PeerMessage::Members(Arc::new(cluster)));
    b.flush().await;
    assert!(!b.status.get().active_since.contains_key(&A));
}

/// Any process that knows the cluster id can call and claim any URLs. Such callers must not keep
/// the real leader from getting a link.
#[actix::test]
async fn leader_gets_a_link_despite_many_unknown_callers() {
    tokio::time::pause();
    let a = TestMember::start(settings(CLUSTER_ID, A)).await;
    let mut b = TestMember::start(settings(CLUSTER_ID, B)).await;
    b.set_peer(MemberId::new(9), b.address);
    let mut client = b.client().await;
    for id in (100..120).map(MemberId::new) {
        let metadata =
            CallMetadata::new(&settings(CLUSTER_ID, id), B, &["http://127.0.0.1:1".to_owned()]);
        client.ask(metadata.request(Question::default())).await.unwrap();
        b.wait_for_notice(
            |notice| matches!(notice, Notice::IncomingCall { from, .. } if *from == id),
        )
        .await;
    }
    a.set_peer(B, b.address);
    b.wait_for_notice(|notice| matches!(notice, Notice::Connected { peer: A, .. })).await;
}

#[actix::test]
async fn invalid_messages_of_a_caller_are_dropped() {
    tokio::time::pause();
    let mut b = TestMember::start(settings(CLUSTER_ID, B)).await;
    let snapshot = Some(Snapshot::default());
    let parcel = Parcel {
        messages: vec![
            Message { from: 9, ..heartbeat(1) },
            Message { to: 9, ..heartbeat(2) },
            message(MessageType::MsgHup, 3),
            message(MessageType::MsgUnreachable, 4),
            Message { snapshot, ..message(MessageType::MsgSnapshot, 5) },
            message(MessageType::MsgTransferLeader, 6),
            heartbeat(7),
        ],
        probe: 5,
        ..Parcel::default()
    };
    let metadata = CallMetadata::new(&settings(CLUSTER_ID, A), B, &[]);
    let request = metadata.request(futures_util::stream::iter([parcel]));
    let mut answers = b.client().await.deliver(request).await.unwrap().into_inner();
    let answer = with_timeout(answers.message()).await.unwrap();
    assert_eq!(answer.map(|delivered| delivered.probe), Some(5));
    assert_eq!(with_timeout(answers.message()).await.unwrap(), None);
    assert_eq!(indexes(&b.receive_messages(1).await), [7]);
    assert_eq!(b.metric("etcd_network_peer_received_failures_total"), 6);
}

#[actix::test]
async fn calls_without_a_member_id_are_refused() {
    tokio::time::pause();
    let b = TestMember::start(settings(CLUSTER_ID, B)).await;
    let refused = b.client().await.ask(Request::new(Question::default())).await.unwrap_err();
    assert_eq!(refused.code(), Code::FailedPrecondition);
    assert_eq!(Refusal::of(&refused), Some(Refusal::MissingMemberId));
}
