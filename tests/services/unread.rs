//! Clients that do not read their responses.

use bytes::Bytes;
use castd::internal::ServiceOptions;
use castd_proto::etcdserverpb::request_op::Request as Op;
use castd_proto::etcdserverpb::{RequestOp, TxnRequest};
use h2::client::{ResponseFuture, SendRequest};
use prost::Message;

use super::assembled::{own_member, start_in_cluster};
use super::{all_keys, put};

const TXNS: usize = 50;
const TXN_PUTS: usize = 100;

/// Requests all keys.
fn full_read(client: &mut SendRequest<Bytes>) -> ResponseFuture {
    let request = http::Request::post("http://castd/etcdserverpb.KV/Range")
        .header("content-type", "application/grpc")
        .body(())
        .unwrap();
    let (response, mut body) = client.send_request(request, false).unwrap();
    let message = all_keys().encode_to_vec();
    let length = (message.len() as u32).to_be_bytes();
    body.send_data([&[0][..], &length, &message].concat().into(), true).unwrap();
    response
}

#[actix::test]
async fn unread_responses_do_not_block_other_clients() {
    let dir = tempfile::tempdir().unwrap();
    let options = ServiceOptions::default();
    options.memory.pools().pieces.resize(512 << 10);
    options.memory.pools().unsent.0.resize(512 << 10);
    options.memory.pools().requests.resize(3 << 20);
    let node = start_in_cluster(dir.path(), options, [own_member(false)]).await;
    node.member.server.accept_clients();
    let mut kv = node.kv();
    // 40 MB: far more than the budget.
    for txn in 0..TXNS {
        let success = (0..TXN_PUTS)
            .map(|n| {
                let request = put(&format!("k{txn:02}{n:02}"), vec![b'v'; 8 << 10]);
                RequestOp { request: Some(Op::RequestPut(request)) }
            })
            .collect();
        kv.txn(TxnRequest { success, ..TxnRequest::default() }).await.unwrap();
    }
    let mut client = node.http2().await;
    let mut unread = Vec::new();
    for _ in 0..8 {
        unread.push(full_read(&mut client).await.unwrap());
    }
    let found = kv.range(all_keys()).await.unwrap().into_inner();
    assert_eq!(found.kvs.len(), TXNS * TXN_PUTS);
    // Cancels the calls.
    drop(unread);
    node.stop().await;
}
