//! Clusters of castd processes: bootstrap, membership changes, limits, and shutdown.
#![allow(clippy::unwrap_used, reason = "a test may fail where it likes")]

mod cluster;
mod docs;
mod limits;
mod stop;

use castd_launcher::ServerProcess;
use castd_proto::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use castd_proto::etcdserverpb::kv_client::KvClient;
use castd_proto::etcdserverpb::request_op::Request;
use castd_proto::etcdserverpb::{Compare, PutRequest, RangeRequest, RequestOp, TxnRequest};

use cluster::{TestCluster, start_members};

#[tokio::test(flavor = "multi_thread")]
async fn member_without_data_or_membership_does_not_start() {
    let cluster = TestCluster::new(3);
    let mut all = start_members(&cluster, &[0, 1]);
    // A member that lost its data has forgotten its votes.
    drop(all.remove(1));
    let empty = cluster.dir.path().join("empty");
    let (log, status) = cluster.start_with_data(1, &[0, 1], &empty, &[]).wait_for_exit();
    assert!(log.contains("has already been bootstrapped"), "{log}");
    assert_eq!(status.code(), Some(1));
    let existing = ["--initial-cluster-state", "existing"];
    let (log, status) = cluster.start(2, &[0, 1, 2], &existing).wait_for_exit();
    assert!(log.contains("member count is unequal"), "{log}");
    assert_eq!(status.code(), Some(1));
}

#[tokio::test(flavor = "multi_thread")]
async fn member_without_data_does_not_start_while_others_restart() {
    let cluster = TestCluster::new(3);
    drop(start_members(&cluster, &[0, 1, 2]));
    std::fs::remove_dir_all(cluster.dir.path().join("m2")).unwrap();
    let mut others = [0, 1].map(|n| cluster.start(n, &[0, 1, 2], &[]));
    for member in &cluster.members[..2] {
        let address = member.peer_url.trim_start_matches("http://");
        while tokio::net::TcpStream::connect(address).await.is_err() {
            tokio::task::yield_now().await;
        }
    }
    // The others listen, but may not have read their data yet.
    let (log, status) = cluster.start(2, &[0, 1, 2], &[]).wait_for_exit();
    assert!(log.contains("has already been bootstrapped"), "{log}");
    assert_eq!(status.code(), Some(1));
    others.iter_mut().for_each(ServerProcess::wait_until_ready);
}

/// Changes five bytes so that their checksum stays the same: adds the polynomial of CRC32C.
fn damage_silently(bytes: &mut [u8]) {
    let polynomial = (0x82f6_3b78_u64 << 1) | 1;
    for (byte, change) in bytes.iter_mut().zip(polynomial.to_le_bytes()) {
        *byte ^= change;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn corrupt_check_stops_only_member_with_different_store() {
    let cluster = TestCluster::new(3);
    let all = start_members(&cluster, &[0, 1, 2]);
    let put = |value: &'static str| PutRequest {
        key: "k".into(),
        value: value.into(),
        ..PutRequest::default()
    };
    let mut client = KvClient::new(cluster.channel(0).await);
    client.put(put("n")).await.unwrap();
    // The damage is in the compared value, so that the member takes the other branch. The hash of
    // the store has the same polynomial as the checksum: a damaged key or value does not change it.
    let value = b"much-too-long-to-be-there-by-chance";
    let compare = Compare {
        result: CompareResult::Greater.into(),
        target: CompareTarget::Value.into(),
        key: "k".into(),
        target_union: Some(TargetUnion::Value(value[..].into())),
        ..Compare::default()
    };
    let branch = |value| vec![RequestOp { request: Some(Request::RequestPut(put(value))) }];
    let success = branch("greater");
    let failure = branch("less");
    let txn = TxnRequest { compare: vec![compare], success, failure };
    assert!(client.txn(txn).await.unwrap().into_inner().succeeded);
    // A linearizable read: the member has written the entry then.
    let range = RangeRequest { key: "k".into(), ..RangeRequest::default() };
    KvClient::new(cluster.channel(2).await).range(range).await.unwrap();
    drop(all);
    let wal = std::fs::read_dir(cluster.dir.path().join("m2/member/wal")).unwrap();
    let mut damaged = 0;
    for path in wal.map(|file| file.unwrap().path()) {
        let mut bytes = std::fs::read(&path).unwrap();
        if let Some(at) = bytes.windows(value.len()).position(|found| found == value) {
            damage_silently(&mut bytes[at..]);
            std::fs::write(&path, bytes).unwrap();
            damaged += 1;
        }
    }
    assert_eq!(damaged, 1);

    // With the check, members that start together do not wait for each other.
    let check = ["--feature-gates=InitialCorruptCheck=true"];
    let mut others = [0, 1].map(|n| cluster.start(n, &[0, 1, 2], &check));
    others.iter_mut().for_each(ServerProcess::wait_until_ready);
    let (log, status) = cluster.start(2, &[0, 1, 2], &check).wait_for_exit();
    assert!(log.contains("found data inconsistency with peers"), "{log}");
    assert_eq!(status.code(), Some(1));
    cluster.start(2, &[0, 1, 2], &[]).wait_until_ready();
}

#[test]
fn port_in_use_is_reported_before_data_is_written() {
    let cluster = TestCluster::new(1);
    let _running = start_members(&cluster, &[0]);
    let elsewhere = cluster.dir.path().join("elsewhere");
    for data in [&elsewhere, &cluster.dir.path().join("m0")] {
        let (log, status) = cluster.start_with_data(0, &[0], data, &[]).wait_for_exit();
        let address = cluster.members[0].client_url.trim_start_matches("http://");
        let text = format!("listen tcp {address}: bind: address already in use");
        assert!(log.contains(&text), "{log}");
        assert_eq!(status.code(), Some(1));
    }
    assert!(!elsewhere.try_exists().unwrap());
}
