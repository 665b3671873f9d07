//! Tests all actors of a member on a real disk, through [`ActorSystem`].

use std::num::NonZeroUsize;
use std::path::Path;
use std::sync::Arc;

use castd_actors::actor_system::data_dir::{InitialState, RealDataDir, open};
use castd_actors::actor_system::{
    ActorSystem, ActorSystemConfig, Basics, Running, WatchThreads, start,
};
use castd_actors::messages::watch_hub::{Chunk, StreamRequest};
use castd_actors::mvcc::CheckpointPolicy;
use castd_proto::etcdserverpb::alarm_request::AlarmAction;
use castd_proto::etcdserverpb::internal_raft_request::Op;
use castd_proto::etcdserverpb::{
    AlarmRequest, AlarmType, CompactionRequest, DeleteRangeRequest, LeaseGrantRequest, PutRequest,
    RangeRequest, WatchCreateRequest, WatchResponse,
};
use castd_storage::auth::{Access, Caller};
use castd_storage::block_file::{MayWait, NoWait, ValueCache};
use castd_storage::cluster::{Alarm, ClusterState, MemberInfo};
use castd_storage::disk::RealDisk;
use castd_storage::mvcc::Outcome;
use castd_storage::quota::Quota;
use castd_storage::wal::{Identity, WalOptions};
use castd_storage::{ClusterId, Error, MemberId};
use tokio::sync::mpsc;

#[expect(clippy::disallowed_methods, reason = "the store is small")]
const WAIT: MayWait = MayWait::on_this_thread();

const MEMBER: MemberId = MemberId::new(7);

const NO_CHECKPOINTS: CheckpointPolicy =
    CheckpointPolicy { log_bytes: u64::MAX, entries: u64::MAX, save_interval: None };
const MANY_CHECKPOINTS: CheckpointPolicy =
    CheckpointPolicy { log_bytes: u64::MAX, entries: 20, save_interval: None };

fn start_member(dir: &Path, checkpoint_policy: CheckpointPolicy) -> (ActorSystem, Running) {
    start_with(dir, checkpoint_policy, Quota::default())
}

fn start_with(
    dir: &Path,
    checkpoint_policy: CheckpointPolicy,
    quota: Quota,
) -> (ActorSystem, Running) {
    let identity = Identity { cluster_id: ClusterId::new(1), member_id: MEMBER };
    let member = MemberInfo { id: MEMBER, name: "m".to_owned(), ..MemberInfo::default() };
    let bootstrap = ClusterState { members: [(MEMBER, member)].into(), ..ClusterState::default() };
    let wal = WalOptions { segment_bytes: 1 << 20, ..WalOptions::new(dir.join("wal")) };
    let values = Arc::new(ValueCache::without_metrics(1 << 20));
    let dir = RealDataDir { disk: RealDisk::default(), wal, snap: dir.join("snap"), values };
    let opened = open(&dir, identity, &InitialState::Bootstrap(bootstrap), false)
        .expect("the directory is usable");
    let mut config = ActorSystemConfig::new(&opened, Basics { quota, ..Basics::default() });
    config.mvcc.checkpoint_policy = checkpoint_policy;
    config.watch_threads = WatchThreads::Own(NonZeroUsize::MIN.saturating_add(1));
    let (actors, running, _) = start(opened, &config).expect("the actors start");
    (actors, running)
}

/// Stops the member, so that its directory can be opened again.
fn stop(running: Running) {
    running.stop().stop();
}

fn put(key: &str, value: &str) -> Op {
    let key = key.to_owned().into();
    let value = value.to_owned().into();
    Op::Put(PutRequest { key, value, ..PutRequest::default() })
}

fn all_keys() -> RangeRequest {
    RangeRequest { key: "\0".into(), range_end: "\0".into(), ..RangeRequest::default() }
}

fn pairs(actors: &ActorSystem) -> Vec<(String, String, i64)> {
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    let response = actors
        .view()
        .range(&all_keys(), &Access::unrestricted(), NoWait)
        .expect("the newest revision is not compacted");
    response.kvs.iter().map(|kv| (text(&kv.key), text(&kv.value), kv.mod_revision)).collect()
}

/// Waits until a leader is elected, and then proposes `op`. Returns the resulting revision.
async fn write(actors: &ActorSystem, op: Op) -> i64 {
    actors.read_index().await.expect("the only member leads");
    actors.propose(&Caller::default(), op).await.expect("the only member applies it").revision
}

#[actix::test]
async fn restart_restores_writes_from_log() {
    let dir = tempfile::tempdir().unwrap();
    let (actors, running) = start_member(dir.path(), NO_CHECKPOINTS);
    assert_eq!(write(&actors, put("a", "1")).await, 2);
    assert_eq!(write(&actors, put("b", "2")).await, 3);
    assert_eq!(write(&actors, put("a", "3")).await, 4);
    let delete = DeleteRangeRequest { key: "b".into(), ..DeleteRangeRequest::default() };
    assert_eq!(write(&actors, Op::DeleteRange(delete)).await, 5);
    let before = pairs(&actors);
    let hash = actors.view().hash_kv(0, WAIT).unwrap();
    stop(running);

    let (actors, running) = start_member(dir.path(), NO_CHECKPOINTS);
    actors.read_index().await.expect("the only member leads");
    assert_eq!(pairs(&actors), before);
    assert_eq!(actors.view().hash_kv(0, WAIT).unwrap(), hash);
    assert_eq!(write(&actors, put("c", "4")).await, 6);
    stop(running);
}

#[actix::test]
async fn restart_restores_state_from_checkpoints() {
    let dir = tempfile::tempdir().unwrap();
    let mut expected = Vec::new();
    for run in 0..4 {
        let (actors, running) = start_member(dir.path(), MANY_CHECKPOINTS);
        actors.read_index().await.expect("the only member leads");
        assert_eq!(pairs(&actors), expected, "at the start of run {run}");
        for n in 0..60 {
            write(&actors, put(&format!("k{}", n % 7), &format!("{run}/{n}"))).await;
            if n % 5 == 0 {
                let key = format!("k{}", n % 3).into();
                let delete = DeleteRangeRequest { key, ..DeleteRangeRequest::default() };
                write(&actors, Op::DeleteRange(delete)).await;
            }
        }
        let revision = actors.view().revision() - 3;
        let compaction = CompactionRequest { revision, physical: true };
        write(&actors, Op::Compaction(compaction)).await;
        expected = pairs(&actors);
        stop(running);
    }
}

/// The next responses of a watch stream.
async fn next_responses(chunks: &mut mpsc::Receiver<Box<Chunk>>) -> Vec<WatchResponse> {
    let chunk = chunks.recv().await.expect("the stream is open");
    chunk.decode().expect("whole responses")
}

#[actix::test]
async fn watcher_receives_past_and_new_events() {
    let dir = tempfile::tempdir().unwrap();
    let (actors, running) = start_member(dir.path(), NO_CHECKPOINTS);
    write(&actors, put("k", "1")).await;
    let (handle, mut responses) = actors.watch().await.unwrap();
    let request = WatchCreateRequest { key: "k".into(), start_revision: 2, ..Default::default() };
    assert!(
        handle
            .ask(vec![StreamRequest::Create(request, Access::unrestricted(), Default::default())])
            .await
    );
    write(&actors, put("k", "2")).await;
    write(&actors, put("other", "x")).await;
    write(&actors, put("k", "3")).await;
    let mut created = Vec::new();
    let mut seen = Vec::new();
    while seen.len() < 3 {
        let responses = next_responses(&mut responses).await;
        created.extend(responses.iter().map(|response| response.created));
        let events = responses.into_iter().flat_map(|response| response.events);
        seen.extend(events.filter_map(|event| event.kv));
    }
    assert!(created[0] && created[1..].iter().all(|created| !created), "only the first one");
    let seen: Vec<(i64, &[u8])> =
        seen.iter().map(|kv| (kv.mod_revision, kv.value.as_ref())).collect();
    assert_eq!(seen, [(2, b"1".as_ref()), (3, b"2"), (5, b"3")]);
    drop(handle);
    assert!(responses.recv().await.is_none(), "the stream ends with its handle");
    stop(running);
}

#[actix::test]
async fn expired_lease_deletes_its_keys() {
    let dir = tempfile::tempdir().unwrap();
    let (actors, running) = start_member(dir.path(), NO_CHECKPOINTS);
    let grant = LeaseGrantRequest { id: 9, ttl: 1 };
    write(&actors, Op::LeaseGrant(grant)).await;
    let twice = actors.propose(&Caller::default(), Op::LeaseGrant(grant)).await;
    assert_eq!(twice.unwrap_err(), Error::LeaseExists);
    let attached = PutRequest { key: "k".into(), lease: 9, ..PutRequest::default() };
    write(&actors, Op::Put(attached)).await;
    let info = actors
        .lease_manager()
        .lease_time_to_live(9, true, &Access::unrestricted())
        .await
        .unwrap()
        .unwrap();
    assert_eq!((info.granted_ttl_s, info.keys), (2, vec!["k".into()]), "raised to the minimum");

    let (handle, mut responses) = actors.watch().await.unwrap();
    let create = WatchCreateRequest { key: "k".into(), ..Default::default() };
    handle
        .ask(vec![StreamRequest::Create(create, Access::unrestricted(), Default::default())])
        .await;
    let deleted = loop {
        let mut events =
            next_responses(&mut responses).await.into_iter().flat_map(|response| response.events);
        if let Some(event) = events.next() {
            break event;
        }
    };
    assert_eq!(deleted.kv.unwrap().mod_revision, 3);
    assert_eq!(
        actors.lease_manager().lease_keep_alive(9, &Access::unrestricted()).await,
        Ok(0),
        "the lease is revoked"
    );
    stop(running);
}

#[actix::test]
async fn put_returns_previous_value() {
    let dir = tempfile::tempdir().unwrap();
    let (actors, running) = start_member(dir.path(), NO_CHECKPOINTS);
    write(&actors, put("k", "old")).await;
    let request =
        PutRequest { key: "k".into(), value: "new".into(), prev_kv: true, ..Default::default() };
    let applied = actors.propose(&Caller::default(), Op::Put(request)).await.unwrap();
    let Outcome::Put(response) = applied.outcome else { panic!("{applied:?}") };
    assert_eq!(response.prev_kv.unwrap().value.as_ref(), b"old");
    stop(running);
}

#[actix::test]
async fn canceled_requests_do_not_fill_mvcc_mailbox() {
    let dir = tempfile::tempdir().unwrap();
    let (actors, running) = start_member(dir.path(), NO_CHECKPOINTS);
    write(&actors, put("k", "1")).await;
    for _ in 0..5000 {
        // Poll the request once and drop it, as happens when a client's short deadline expires.
        let _ = futures_util::poll!(std::pin::pin!(actors.defragment()));
    }
    assert_eq!(write(&actors, put("k", "2")).await, 3);
    stop(running);
}

/// Proposes puts until a put fails because the quota is exceeded. A client's put is normally
/// checked against the quota before it is proposed. These puts skip that check, like writes that
/// come from other members.
async fn fill(actors: &ActorSystem) {
    let value = "v".repeat(500);
    let refused = loop {
        let before = actors.view().revision();
        if let Err(error) = actors.propose(&Caller::default(), put("k", &value)).await {
            assert_eq!(
                actors.view().revision(),
                before + 1,
                "the write above the quota is applied"
            );
            break error;
        }
    };
    assert_eq!(refused, Error::NoSpace);
}

fn has_alarm(actors: &ActorSystem) -> bool {
    actors
        .view()
        .cluster()
        .alarms
        .contains(&Alarm { kind: AlarmType::Nospace as i32, member_id: MEMBER })
}

async fn wait_for_alarm(actors: &ActorSystem) {
    while !has_alarm(actors) {
        actors.read_index().await.expect("the only member leads");
    }
}

async fn disarm(actors: &ActorSystem) {
    let action = AlarmAction::Deactivate as i32;
    let alarm = AlarmType::Nospace as i32;
    write(actors, Op::Alarm(AlarmRequest { action, member_id: MEMBER.get(), alarm })).await;
    assert!(!has_alarm(actors));
}

#[actix::test]
async fn applied_write_above_quota_raises_alarm_again_after_disarm_but_not_in_replay() {
    let dir = tempfile::tempdir().unwrap();
    let quota = Quota { max_bytes: Some(2000), ..Quota::default() };
    let (actors, running) = start_with(dir.path(), NO_CHECKPOINTS, quota);
    actors.read_index().await.expect("the only member leads");
    for _ in 0..2 {
        fill(&actors).await;
        wait_for_alarm(&actors).await;
        let revision = actors.view().revision();
        assert_eq!(
            actors.propose(&Caller::default(), put("k", "v")).await.unwrap_err(),
            Error::NoSpace
        );
        assert_eq!(actors.view().revision(), revision, "the alarm refuses the write");
        disarm(&actors).await;
    }
    stop(running);

    let (actors, running) = start_with(dir.path(), NO_CHECKPOINTS, quota);
    for _ in 0..10 {
        actors.read_index().await.expect("the only member leads");
    }
    assert!(!has_alarm(&actors), "replayed entries raise no alarm");
    fill(&actors).await;
    wait_for_alarm(&actors).await;
    stop(running);
}
