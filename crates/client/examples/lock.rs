//! Holds a lock while it writes. Only the holder's write is accepted, even if the lock was lost meanwhile.

use castd_client::proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use castd_client::proto::etcdserverpb::request_op::Request;
use castd_client::proto::etcdserverpb::{
    Compare, LeaseGrantRequest, PutRequest, RequestOp, TxnRequest,
};
use castd_client::proto::v3lockpb::{LockRequest, UnlockRequest};
use castd_client::{Client, ClientOptions};

#[tokio::main(flavor = "current_thread")]
async fn main() -> Result<(), Box<dyn std::error::Error>> {
    let client = Client::new(ClientOptions::default())?;

    // It owns all keys below `jobs/`. The lock is lost when the lease ends: 10 seconds after the last renewal.
    let lease =
        client.call(LeaseGrantRequest { ttl: 10, ..LeaseGrantRequest::default() }).await?.id;
    let mut keep_alive = client.keep_alive(lease);
    tokio::spawn(async move { while let Ok(Some(_)) = keep_alive.next().await {} });
    let lock = client.call(LockRequest { name: "jobs".into(), lease }).await?.key;

    let holds_lock = Compare {
        key: lock.clone(),
        target: CompareTarget::Create.into(),
        result: CompareResult::Greater.into(),
        target_union: Some(TargetUnion::CreateRevision(0)),
        ..Compare::default()
    };
    let (key, value) = ("last-job".into(), "done".into());
    let put = RequestOp {
        request: Some(Request::RequestPut(PutRequest { key, value, ..PutRequest::default() })),
    };
    let txn = TxnRequest { compare: vec![holds_lock], success: vec![put], failure: Vec::new() };
    println!("written: {}", client.call(txn).await?.succeeded);

    client.call(UnlockRequest { key: lock }).await?;
    Ok(())
}
