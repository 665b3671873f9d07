//! Members without a leader, and learners.

use std::time::Duration;

use castd::internal::ServiceOptions;
use castd_proto::etcdserverpb::lease_client::LeaseClient;
use castd_proto::etcdserverpb::maintenance_client::MaintenanceClient;
use castd_proto::etcdserverpb::watch_client::WatchClient;
use castd_proto::etcdserverpb::watch_request::RequestUnion;
use castd_proto::etcdserverpb::{
    LeaseKeepAliveRequest, MoveLeaderRequest, RangeRequest, StatusRequest, WatchCreateRequest,
    WatchRequest,
};
use futures_util::stream;
use tonic::{Code, Request};

use super::assembled::{Node, absent_member, own_member, start_in_cluster};
use super::embedded::single;
use super::node::start_with;
use super::{all_keys, parts, put};

const NO_LEADER: (Code, &str) = (Code::Unavailable, "etcdserver: no leader");
const LEARNER: (Code, &str) =
    (Code::FailedPrecondition, "etcdserver: rpc not supported for learner");

fn serializable() -> RangeRequest {
    RangeRequest { serializable: true, ..all_keys() }
}

fn requiring_leader<T>(message: T) -> Request<T> {
    let mut request = Request::new(message);
    request.metadata_mut().insert("hasleader", "true".parse().unwrap());
    request
}

fn create_watcher() -> WatchRequest {
    let create = WatchCreateRequest { key: "k".into(), ..WatchCreateRequest::default() };
    WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) }
}

async fn assert_page(node: &Node, path: &str, end: &str) {
    let page = node.http(&format!("GET {path}")).await;
    assert!(page.ends_with(end), "{path}: {page}");
}

#[actix::test]
async fn member_without_leader_serves_local_requests() {
    let dir = tempfile::tempdir().unwrap();
    let members = [own_member(false), absent_member(8), absent_member(9)];
    let node = start_in_cluster(dir.path(), ServiceOptions::default(), members).await;
    node.member.server.accept_clients();
    let mut kv = node.kv();
    assert_eq!(kv.range(serializable()).await.unwrap().into_inner().count, 0);
    assert_eq!(parts(&kv.range(requiring_leader(serializable())).await.unwrap_err()), NO_LEADER);
    assert_eq!(parts(&kv.put(requiring_leader(put("k", vec![]))).await.unwrap_err()), NO_LEADER);

    let mut watch = WatchClient::new(node.channel.clone());
    let error = watch.watch(requiring_leader(stream::iter([create_watcher()]))).await.unwrap_err();
    assert_eq!(parts(&error), NO_LEADER);
    let requests = stream::iter([create_watcher()]);
    let mut watched = watch.watch(requests).await.unwrap().into_inner();
    assert!(watched.message().await.unwrap().unwrap().created, "no leader required");

    let mut maintenance = MaintenanceClient::new(node.channel.clone());
    let error = maintenance.move_leader(MoveLeaderRequest { target_id: 8 }).await.unwrap_err();
    assert_eq!(parts(&error), (Code::FailedPrecondition, "etcdserver: not leader"));
    let status = maintenance.status(StatusRequest {}).await.unwrap().into_inner();
    assert_eq!((status.leader, status.is_learner), (0, false));
    assert_eq!(status.errors, ["etcdserver: no leader"]);

    assert_page(&node, "/health", "\r\n{\"health\":\"false\",\"reason\":\"RAFT NO LEADER\"}\n")
        .await;
    assert_page(&node, "/health?serializable=true", "\r\n{\"health\":\"true\",\"reason\":\"\"}")
        .await;
    assert_page(&node, "/livez", "\r\nok\n").await;
    assert_page(&node, "/readyz?exclude=linearizable_read", "\r\nok\n").await;
    node.stop().await;
}

#[actix::test]
async fn requests_without_leader_time_out_with_errors_of_etcd() {
    let dir = tempfile::tempdir().unwrap();
    let members = [own_member(false), absent_member(8), absent_member(9)];
    let node = start_in_cluster(dir.path(), ServiceOptions::default(), members).await;
    node.member.server.accept_clients();
    let mut writes = node.kv();
    let mut reads = node.kv();
    let mut leases = LeaseClient::new(node.channel.clone());
    let renewal = stream::iter([LeaseKeepAliveRequest { id: 1 }]);
    let renewing = async {
        let mut responses = leases.lease_keep_alive(renewal).await.unwrap().into_inner();
        responses.message().await.unwrap_err()
    };
    let (write, read, renewal, ready) = tokio::join!(
        writes.put(put("k", vec![])),
        reads.range(all_keys()),
        renewing,
        node.http("GET /readyz/linearizable_read"),
    );
    let timeout = (Code::Unavailable, "etcdserver: request timed out");
    let never_proposed = (Code::DeadlineExceeded, "context deadline exceeded");
    assert_eq!(parts(&write.unwrap_err()), never_proposed);
    assert_eq!(parts(&read.unwrap_err()), timeout);
    assert_eq!(parts(&renewal), NO_LEADER);
    let text = "\r\n[-]linearizable_read failed: etcdserver: request timed out\n\n";
    assert!(ready.ends_with(text), "{ready}");
    node.stop().await;
}

#[actix::test]
async fn learner_serves_few_requests() {
    let dir = tempfile::tempdir().unwrap();
    let members = [own_member(true), absent_member(8)];
    let node = start_in_cluster(dir.path(), ServiceOptions::default(), members).await;
    node.member.server.accept_clients();
    // The member learns its role when it applies its first entries.
    let mut maintenance = MaintenanceClient::new(node.channel.clone());
    let applied = async {
        while !maintenance.status(StatusRequest {}).await.unwrap().into_inner().is_learner {}
    };
    tokio::time::timeout(Duration::from_secs(30), applied).await.unwrap();
    let mut kv = node.kv();
    assert_eq!(kv.range(serializable()).await.unwrap().into_inner().count, 0);
    assert_eq!(parts(&kv.range(all_keys()).await.unwrap_err()), LEARNER);
    assert_eq!(parts(&kv.put(put("k", vec![])).await.unwrap_err()), LEARNER);
    assert_eq!(parts(&kv.range_stream(serializable()).await.unwrap_err()), LEARNER);
    let mut watch = WatchClient::new(node.channel.clone());
    assert_eq!(parts(&watch.watch(stream::iter([create_watcher()])).await.unwrap_err()), LEARNER);
    let error = maintenance.move_leader(MoveLeaderRequest { target_id: 8 }).await.unwrap_err();
    assert_eq!(parts(&error), LEARNER);
    let text = "\r\n[-]non_learner failed: not supported for learner\n\n";
    assert_page(&node, "/readyz/non_learner", text).await;
    assert_page(&node, "/livez", "\r\nok\n").await;
    let page = node.http("GET /metrics").await;
    assert!(page.contains("\netcd_server_is_learner 1\n"), "{page}");
    node.stop().await;
}

#[actix::test]
async fn stream_that_requires_leader_stays_open_while_there_is_one() {
    let dir = tempfile::tempdir().unwrap();
    let node =
        start_with(single(dir.path(), &["--heartbeat-interval=10", "--election-timeout=50"])).await;
    let mut watch = WatchClient::new(node.channel.clone());
    let requests = requiring_leader(stream::iter([create_watcher()]));
    let mut responses = watch.watch(requests).await.unwrap().into_inner();
    assert!(responses.message().await.unwrap().unwrap().created);
    node.kv().put(put("k", vec![])).await.unwrap();
    assert_eq!(responses.message().await.unwrap().unwrap().events.len(), 1);
    node.stop().await;
}
