//! The services of a member in this process, called over the network.
#![allow(clippy::unwrap_used, reason = "a test may fail where it likes")]

mod assembled;
mod contests;
mod embedded;
mod examples;
mod leaderless;
mod node;
mod unread;

use std::time::Duration;

use castd::internal::ServiceOptions;
use castd_proto::etcdserverpb::maintenance_client::MaintenanceClient;
use castd_proto::etcdserverpb::request_op::Request as Op;
use castd_proto::etcdserverpb::response_op::Response;
use castd_proto::etcdserverpb::watch_client::WatchClient;
use castd_proto::etcdserverpb::watch_request::RequestUnion;
use castd_proto::etcdserverpb::{
    AlarmRequest, DeleteRangeRequest, DowngradeRequest, MoveLeaderRequest, PutRequest,
    RangeRequest, RangeResponse, RequestOp, ResponseOp, TxnRequest, WatchCreateRequest,
    WatchRequest,
};
use tonic::metadata::MetadataValue;
use tonic::{Code, Request, Status};

use assembled::{own_member, start_in_cluster};
use embedded::single;
use node::{start, start_with};

fn put(key: &str, value: Vec<u8>) -> PutRequest {
    PutRequest { key: key.to_owned().into(), value: value.into(), ..PutRequest::default() }
}

fn all_keys() -> RangeRequest {
    RangeRequest { key: "\0".into(), range_end: "\0".into(), ..RangeRequest::default() }
}

/// The code and text of an error.
fn parts(status: &Status) -> (Code, &str) {
    (status.code(), status.message())
}

#[actix::test]
async fn errors_have_code_and_text_of_etcd() {
    let dir = tempfile::tempdir().unwrap();
    let node = start(dir.path()).await;
    let mut kv = node.kv();
    let error = kv.put(put("", vec![])).await.unwrap_err();
    assert_eq!(parts(&error), (Code::InvalidArgument, "etcdserver: key is not provided"));
    let error = kv.put(put("k", vec![0; 1600 << 10])).await.unwrap_err();
    assert_eq!(parts(&error), (Code::InvalidArgument, "etcdserver: request is too large"));
    let error = kv.put(put("k", vec![0; 3 << 20])).await.unwrap_err();
    // The key's field takes 3 bytes, the value's tag and length 5.
    let text = "grpc: received message larger than max (3145736 vs. 2097152)";
    assert_eq!(parts(&error), (Code::ResourceExhausted, text));
    let mut request = Request::new(put("k", vec![]));
    let version = MetadataValue::try_from(&b"3.\xff"[..]).unwrap();
    request.metadata_mut().insert("client-api-version", version);
    let error = kv.put(request).await.unwrap_err();
    assert_eq!(parts(&error), (Code::InvalidArgument, "etcdserver: invalid client api version"));
    let mut maintenance = MaintenanceClient::new(node.channel.clone());
    let error = maintenance.downgrade(DowngradeRequest::default()).await.unwrap_err();
    let text = "etcdserver: wrong downgrade target version format";
    assert_eq!(parts(&error), (Code::InvalidArgument, text));
    let error = maintenance.move_leader(MoveLeaderRequest { target_id: 99 }).await.unwrap_err();
    assert_eq!(parts(&error), (Code::FailedPrecondition, "etcdserver: bad leader transferee"));
    maintenance.move_leader(MoveLeaderRequest { target_id: node.id().await }).await.unwrap();
    node.stop().await;
}

#[actix::test]
async fn clients_wait_until_they_are_accepted() {
    let dir = tempfile::tempdir().unwrap();
    let node = start_in_cluster(dir.path(), ServiceOptions::default(), [own_member(false)]).await;
    let mut kv = node.kv();
    let mut waiting = std::pin::pin!(async move { kv.put(put("k", vec![])).await });
    let mut request = Request::new(all_keys());
    request.set_timeout(Duration::from_millis(100));
    let mut kv = node.kv();
    let mut health = Box::pin(node.http("GET /health"));
    tokio::select! {
        response = waiting.as_mut() => panic!("accepted too early: {response:?}"),
        page = health.as_mut() => panic!("accepted too early: {page}"),
        response = kv.range(request) => {
            assert_eq!(response.unwrap_err().code(), Code::Cancelled, "timeout of the client");
        }
    }
    node.member.server.accept_clients();
    waiting.await.unwrap();
    let health = health.await;
    assert!(health.ends_with("{\"health\":\"true\",\"reason\":\"\"}"), "{health}");
    assert!(node.http("GET /version").await.starts_with("HTTP/1.1 200 OK\r\n"));
    let found = node.kv().range(all_keys()).await.unwrap().into_inner();
    assert_eq!(found.count, 1);
    node.stop().await;
}

#[actix::test]
async fn unknown_paths_and_methods_are_rejected() {
    let dir = tempfile::tempdir().unwrap();
    let node = start(dir.path()).await;
    for (path, text) in [
        ("/etcdserverpb.KV/Steal", "unknown method Steal for service etcdserverpb.KV"),
        ("/no.Service/Range", "unknown service no.Service"),
    ] {
        let mut client = tonic::client::Grpc::new(node.channel.clone());
        client.ready().await.unwrap();
        let codec = tonic_prost::ProstCodec::<RangeRequest, RangeRequest>::default();
        let path = http::uri::PathAndQuery::from_static(path);
        let response: Result<tonic::Response<RangeRequest>, _> =
            client.unary(Request::new(all_keys()), path, codec).await;
        assert_eq!(parts(&response.unwrap_err()), (Code::Unimplemented, text));
    }
    let response = node.http("GET /nowhere").await;
    assert!(response.starts_with("HTTP/1.1 404 Not Found\r\n"), "{response}");
    assert!(response.ends_with("\r\n\r\n404 page not found\n"), "{response}");
    let response = node.http("POST /livez").await;
    assert!(response.starts_with("HTTP/1.1 405 Method Not Allowed\r\n"), "{response}");
    assert!(response.contains("\r\nAllow: GET\r\n"), "{response}");
    node.stop().await;
}

#[actix::test]
async fn full_store_raises_alarm_and_allows_deletions() {
    let dir = tempfile::tempdir().unwrap();
    let node = start_with(single(dir.path(), &["--quota-backend-bytes=1"])).await;
    let id = node.id().await;
    let mut kv = node.kv();
    for _ in 0..3 {
        let error = kv.put(put("k", vec![])).await.unwrap_err();
        assert_eq!(
            parts(&error),
            (Code::ResourceExhausted, "etcdserver: mvcc: database space exceeded")
        );
    }
    let mut maintenance = MaintenanceClient::new(node.channel.clone());
    let alarms = maintenance.alarm(AlarmRequest::default()).await.unwrap().into_inner().alarms;
    let raised: Vec<(u64, i32)> = alarms.iter().map(|a| (a.member_id, a.alarm)).collect();
    assert_eq!(raised, [(id, 1)]);
    let health = node.http("GET /health").await;
    assert!(health.starts_with("HTTP/1.1 503 Service Unavailable\r\n"), "{health}");
    assert!(
        health.ends_with("\r\n{\"health\":\"false\",\"reason\":\"ALARM NOSPACE\"}\n"),
        "{health}"
    );
    let excluded = node.http("GET /health?exclude=NOSPACE").await;
    assert!(excluded.ends_with("\r\n{\"health\":\"true\",\"reason\":\"\"}"), "{excluded}");
    let ready = node.http("GET /readyz?verbose&exclude=non_learner").await;
    assert!(
        ready.ends_with(
            "\r\n\r\n[+]data_corruption ok\n[+]serializable_read ok\n[+]linearizable_read ok\nok\n"
        ),
        "{ready}"
    );
    kv.delete_range(DeleteRangeRequest { key: "k".into(), ..DeleteRangeRequest::default() })
        .await
        .unwrap();
    kv.range(all_keys()).await.unwrap();
    let metrics = node.http("GET /metrics").await;
    for line in [
        "etcd_server_quota_backend_bytes 1",
        &format!("etcd_debugging_server_alarms{{alarm_type=\"NOSPACE\",server_id=\"{id:x}\"}} 1"),
        "castd_mailbox_capacity{mailbox=\"checkpointer\"} 1",
        "castd_mailbox_refused_total{mailbox=\"wal_writer\"} 0",
        "etcd_server_health_failures 1",
        "etcd_server_health_success 1",
        "grpc_server_handled_total{grpc_code=\"ResourceExhausted\",grpc_method=\"Put\",grpc_service=\"etcdserverpb.KV\",grpc_type=\"unary\"} 3",
        "etcd_server_client_requests_total{client_api_version=\"unknown\",type=\"unary\"} 7",
    ] {
        assert!(metrics.contains(&format!("\n{line}\n")), "no {line} in\n{metrics}");
    }
    node.stop().await;
}

#[actix::test]
async fn long_responses_are_complete() {
    let dir = tempfile::tempdir().unwrap();
    let node = start(dir.path()).await;
    let mut kv = node.kv();
    for hundred in 0..50 {
        let success = (0..100)
            .map(|n| {
                let request = put(&format!("k{hundred:02}{n:02}"), vec![b'v'; 16]);
                RequestOp { request: Some(Op::RequestPut(request)) }
            })
            .collect();
        kv.txn(TxnRequest { success, ..TxnRequest::default() }).await.unwrap();
    }
    let plain = kv.range(RangeRequest { limit: 4096, ..all_keys() }).await.unwrap().into_inner();
    assert_eq!((plain.kvs.len(), plain.more, plain.count), (4096, true, 5000));
    let long = kv.range(all_keys()).await.unwrap().into_inner();
    assert_eq!((long.kvs.len(), long.more, long.count), (5000, false, 5000));
    assert_eq!(long.header, plain.header);
    assert_eq!(long.kvs[..4096], plain.kvs);
    let error = kv.range(RangeRequest { revision: 1000, ..all_keys() }).await.unwrap_err();
    assert_eq!(error.code(), Code::OutOfRange);
    let mut responses = kv.range_stream(all_keys()).await.unwrap().into_inner();
    let mut streamed = Vec::new();
    let mut last = None;
    while let Some(response) = responses.message().await.unwrap() {
        let page = response.range_response.unwrap();
        streamed.extend(page.kvs);
        last = Some((page.header, page.more, page.count));
    }
    assert_eq!(streamed, long.kvs);
    assert_eq!(last, Some((long.header, false, 5000)));
    let limited = RangeRequest { limit: 3000, ..all_keys() };
    let mut responses = kv.range_stream(limited).await.unwrap().into_inner();
    let mut keys = 0;
    while let Some(response) = responses.message().await.unwrap() {
        let page = response.range_response.unwrap();
        keys += page.kvs.len();
        last = Some((page.header, page.more, page.count));
    }
    assert_eq!((keys, last), (3000, Some((long.header, true, 5000))));

    let read = |request| RequestOp { request: Some(Op::RequestRange(request)) };
    let request = TxnRequest { success: vec![read(all_keys())], ..TxnRequest::default() };
    let read_only = kv.txn(request.clone()).await.unwrap().into_inner();
    assert_eq!(read_only.header, long.header);
    let found = range_in(&read_only.responses[0]);
    assert_eq!((found.count, &found.kvs), (5000, &long.kvs));
    let delete = DeleteRangeRequest { key: "k0".into(), range_end: "\0".into(), prev_kv: true };
    let mut writing = request;
    writing.success.push(RequestOp { request: Some(Op::RequestPut(put("a", vec![]))) });
    let written = kv.txn(writing).await.unwrap().into_inner();
    assert_eq!(range_in(&written.responses[0]).kvs, long.kvs);
    let deleted = kv.delete_range(delete).await.unwrap().into_inner();
    assert_eq!((deleted.deleted, deleted.prev_kvs), (5000, long.kvs));
    node.stop().await;
}

fn range_in(op: &ResponseOp) -> &RangeResponse {
    let Some(Response::ResponseRange(found)) = &op.response else { panic!("a range: {op:?}") };
    found
}

#[actix::test]
async fn shutdown_ends_streams() {
    let dir = tempfile::tempdir().unwrap();
    let node = start(dir.path()).await;
    let create = WatchCreateRequest { key: "k".into(), ..WatchCreateRequest::default() };
    let request = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
    // The client ends its requests, but still receives responses.
    let requests = futures_util::stream::iter([request]);
    let mut watch = WatchClient::new(node.channel.clone());
    let mut responses = watch.watch(requests).await.unwrap().into_inner();
    assert!(responses.message().await.unwrap().unwrap().created);
    node.kv().put(put("k", vec![])).await.unwrap();
    assert_eq!(responses.message().await.unwrap().unwrap().events.len(), 1);
    let mut kv = node.kv();
    tokio::time::timeout(Duration::from_secs(60), node.stop()).await.unwrap();
    let error = responses.message().await.unwrap_err();
    assert_eq!(parts(&error), (Code::Unavailable, "etcdserver: server stopped"));
    assert_eq!(kv.put(put("k", vec![])).await.unwrap_err().code(), Code::Unavailable);
}

#[actix::test]
async fn memory_limit_of_the_caller_bounds_the_room_for_keys() {
    let dir = tempfile::tempdir().unwrap();
    let mut config = single(dir.path(), &[]);
    config.memory_limit_bytes = Some(128_000_000);
    let metrics = start_with(config).await.http("GET /metrics").await;
    let room = metrics.lines().find_map(|line| line.strip_prefix("castd_key_memory_max_bytes "));
    assert!((1e6..128e6).contains(&room.unwrap().parse::<f64>().unwrap()), "{room:?}");
}
