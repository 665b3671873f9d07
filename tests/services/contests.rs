//! Clients that wait for a lock or an election, where castd does better than etcd.

use castd_proto::etcdserverpb::lease_client::LeaseClient;
use castd_proto::etcdserverpb::{LeaseGrantRequest, LeaseRevokeRequest};
use castd_proto::v3electionpb::CampaignRequest;
use castd_proto::v3electionpb::election_client::ElectionClient;
use castd_proto::v3lockpb::lock_client::LockClient;
use castd_proto::v3lockpb::{LockRequest, UnlockRequest};
use tonic::{Code, Status};

use super::node::{Node, start};
use super::{all_keys, parts};

/// Waits for the same name with a lock and a candidate. Each has its own lease.
async fn wait_twice(node: &Node) -> [tokio::task::JoinHandle<Status>; 2] {
    let mut lock = LockClient::new(node.channel.clone());
    let mut election = ElectionClient::new(node.channel.clone());
    lock.lock(LockRequest { name: "job".into(), lease: 0 }).await.unwrap();
    for id in [1, 2] {
        let grant = LeaseGrantRequest { id, ttl: 60 };
        LeaseClient::new(node.channel.clone()).lease_grant(grant).await.unwrap();
    }
    let locking = tokio::spawn(async move {
        let request = LockRequest { name: "job".into(), lease: 1 };
        lock.lock(request).await.unwrap_err()
    });
    let campaigning = tokio::spawn(async move {
        let request = CampaignRequest { name: "job".into(), lease: 2, ..Default::default() };
        election.campaign(request).await.unwrap_err()
    });
    while node.kv().range(all_keys()).await.unwrap().into_inner().count < 3 {}
    [locking, campaigning]
}

#[actix::test]
async fn client_that_waits_learns_that_its_lease_has_ended() {
    let dir = tempfile::tempdir().unwrap();
    let node = start(dir.path()).await;
    let texts = ["mutex: session is expired", "election: session is expired"];
    for (id, (waiting, text)) in (1..).zip(wait_twice(&node).await.into_iter().zip(texts)) {
        let mut leases = LeaseClient::new(node.channel.clone());
        leases.lease_revoke(LeaseRevokeRequest { id }).await.unwrap();
        assert_eq!(parts(&waiting.await.unwrap()), (Code::Unknown, text));
    }
    node.stop().await;
}

#[actix::test]
async fn client_that_calls_again_keeps_its_place() {
    let dir = tempfile::tempdir().unwrap();
    let node = start(dir.path()).await;
    let [first, candidate] = wait_twice(&node).await;
    let request = LockRequest { name: "job".into(), lease: 1 };
    let mut locks = LockClient::new(node.channel.clone());
    let mut again = locks.clone();
    let waiting = tokio::spawn(async move { again.lock(request).await });
    let keys = async || node.kv().range(all_keys()).await.unwrap().into_inner().kvs;
    while keys().await.iter().all(|kv| kv.version == 1) {}
    // The first call ends late, as after a lost connection, and must not delete the key of the second.
    first.abort();
    candidate.abort();
    while keys().await.len() == 3 {}
    let holder = keys().await.into_iter().min_by_key(|kv| kv.create_revision).unwrap();
    locks.unlock(UnlockRequest { key: holder.key }).await.unwrap();
    assert_eq!(waiting.await.unwrap().unwrap().into_inner().key, "job/1");
    assert_eq!(keys().await.len(), 1);
    node.stop().await;
}

#[actix::test]
async fn clients_that_wait_do_not_delay_a_shutdown() {
    let dir = tempfile::tempdir().unwrap();
    let node = start(dir.path()).await;
    let waiting = wait_twice(&node).await;
    node.stop().await;
    for waiting in waiting {
        let stopped = (Code::Unavailable, "etcdserver: server stopped");
        assert_eq!(parts(&waiting.await.unwrap()), stopped);
    }
}
