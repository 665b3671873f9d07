//! Kills a member, or cuts the power of its disk, repeatedly under load. Acknowledged writes must
//! survive, and transactions must be atomic.

#[path = "../../actors/storage/tests/support/powercut.rs"]
#[allow(dead_code, reason = "shared with tests that use more of it")]
mod powercut;

use std::collections::HashMap;
use std::path::Path;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use castd_proto::etcdserverpb::kv_client::KvClient;
use castd_proto::etcdserverpb::request_op::Request as Op;
use castd_proto::etcdserverpb::{PutRequest, RangeRequest, RequestOp, TxnRequest};
use rand::{RngExt, SeedableRng, rngs::StdRng};
use tonic::transport::Channel;

use crate::support::Member;

/// `.ci/run --full` sets 50 rounds, which interrupt writes, WAL rotation and checkpoints at every stage.
const ROUNDS: u64 = 12;
const WRITERS: u64 = 16;
const DISK_BYTES: u64 = 2 << 30;

/// For each writer, the number and revision of its last acknowledged write.
type Acknowledged = HashMap<u64, (u64, i64)>;

/// Write number `n` of a writer: two keys in one transaction.
fn write_txn(writer: u64, n: u64) -> TxnRequest {
    // Some large values, to cause WAL rotation and checkpoints.
    let padding = if n.is_multiple_of(7) { 16_384 } else { 32 };
    let value = format!("{n}:{}", "x".repeat(padding));
    let put = |side: &str| {
        let key = format!("{side}/{writer}").into();
        let put = PutRequest { key, value: value.clone().into(), ..PutRequest::default() };
        RequestOp { request: Some(Op::RequestPut(put)) }
    };
    TxnRequest { success: vec![put("left"), put("right")], ..TxnRequest::default() }
}

/// Writes until a request fails. Returns the last acknowledged write.
async fn write_until_failure(
    mut kv: KvClient<Channel>,
    writer: u64,
    next: Arc<AtomicU64>,
) -> Option<(u64, i64)> {
    let mut last = None;
    loop {
        let n = next.fetch_add(1, Ordering::Relaxed);
        match kv.txn(write_txn(writer, n)).await {
            Ok(response) => {
                let header = response.into_inner().header.expect("a reply has a header");
                last = Some((n, header.revision));
            }
            Err(_) => return last,
        }
    }
}

/// The write number and mod revision of a key, at a revision (0 is the latest).
async fn read(kv: &mut KvClient<Channel>, key: &str, revision: i64) -> Option<(u64, i64)> {
    let key = key.to_owned().into();
    let request = RangeRequest { key, revision, ..RangeRequest::default() };
    let response = kv.range(request).await.expect("a read is answered").into_inner();
    let kv = response.kvs.into_iter().next()?;
    let text = String::from_utf8(kv.value.to_vec()).expect("we wrote text");
    let number = text.split(':').next().and_then(|n| n.parse().ok()).expect("we wrote a number");
    Some((number, kv.mod_revision))
}

async fn check(member: &Member, acknowledged: &Acknowledged, round: u64) {
    let mut kv = member.kv().await;
    for (writer, (n, revision)) in acknowledged {
        let left = format!("left/{writer}");
        let right = format!("right/{writer}");
        for key in [&left, &right] {
            let then = read(&mut kv, key, *revision).await;
            assert_eq!(then, Some((*n, *revision)), "{key} of round {round}");
        }
        let left = read(&mut kv, &left, 0).await;
        let right = read(&mut kv, &right, 0).await;
        assert_eq!(left, right, "half a transaction of writer {writer} in round {round}");
        assert!(left.is_some_and(|(now, _)| now >= *n), "writer {writer}: older value");
    }
}

/// Starts the member, checks its data, and writes to it until `stop` returns.
async fn run_member(
    dir: &Path,
    acknowledged: &mut Acknowledged,
    next: &Arc<AtomicU64>,
    round: u64,
    stop: impl FnOnce(Member),
) {
    let member = Member::start(dir);
    check(&member, acknowledged, round).await;
    let mut writers = Vec::new();
    for writer in 0..WRITERS {
        let kv = member.kv().await;
        let next = Arc::clone(next);
        writers.push((writer, tokio::spawn(write_until_failure(kv, writer, next))));
    }
    tokio::task::block_in_place(|| stop(member));
    for (writer, task) in writers {
        if let Some(last) = task.await.expect("a writer does not panic") {
            acknowledged.insert(writer, last);
        }
    }
}

fn rounds() -> u64 {
    std::env::var("CASTD_CRASH_ROUNDS").ok().and_then(|n| n.parse().ok()).unwrap_or(ROUNDS)
}

/// Time between start and crash: random, so that crashes hit different operations.
fn random_delay(rng: &mut StdRng) -> Duration {
    Duration::from_millis(rng.random_range(5..400))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn acknowledged_writes_survive_kill() {
    let dir = tempfile::tempdir().unwrap();
    let data = dir.path().join("data");
    let mut rng = StdRng::seed_from_u64(7);
    let next = Arc::new(AtomicU64::new(1));
    let mut acknowledged = Acknowledged::new();
    for round in 0..rounds() {
        let wait = random_delay(&mut rng);
        let stop = |member: Member| {
            std::thread::sleep(wait);
            member.kill();
        };
        run_member(&data, &mut acknowledged, &next, round, stop).await;
    }
    check(&Member::start(&data), &acknowledged, ROUNDS).await;
    assert_eq!(acknowledged.len() as u64, WRITERS, "a writer has no acknowledged write");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root, loop devices and mkfs.ext4"]
async fn acknowledged_writes_survive_power_cut() {
    let mut disk = powercut::Disk::make(DISK_BYTES).unwrap();
    let data = disk.path().join("data");
    let mut rng = StdRng::seed_from_u64(8);
    let next = Arc::new(AtomicU64::new(1));
    let mut acknowledged = Acknowledged::new();
    for round in 0..rounds() {
        let wait = random_delay(&mut rng);
        let stop = |member: Member| {
            std::thread::sleep(wait);
            disk.cut_power().expect("the power can be cut");
            member.kill();
        };
        run_member(&data, &mut acknowledged, &next, round, stop).await;
        disk.power_on().expect("the disk comes back");
    }
    check(&Member::start(&data), &acknowledged, ROUNDS).await;
}
