//! The Maintenance service.

use std::time::Instant;

use castd_proto::etcdserverpb::alarm_request::AlarmAction;
use castd_proto::etcdserverpb::internal_raft_request::Op;
use castd_proto::etcdserverpb::{
    AlarmRequest, AlarmResponse, AlarmType, DefragmentRequest, DefragmentResponse, DowngradeInfo,
    HashKvRequest, HashKvResponse, HashRequest, HashResponse, MoveLeaderRequest,
    MoveLeaderResponse, StatusRequest, StatusResponse,
};
use castd_storage::cluster_version::storage_version;
use castd_storage::mvcc::Outcome;
use castd_storage::pinned::DirFault;
use castd_storage::{Code, Error, MemberId};

use super::kv::unexpected_outcome;
use super::read_threads::Cost;
use super::{Call, ServiceError, ServiceResult};
use crate::metrics::RequestKind;

pub(crate) async fn alarm(call: Call, request: AlarmRequest) -> ServiceResult<AlarmResponse> {
    // Every member applies the request, so unknown values must not be replicated.
    if AlarmAction::try_from(request.action).is_err() {
        return Err(ServiceError::new(Code::InvalidArgument, "castd: unknown alarm action"));
    }
    if AlarmType::try_from(request.alarm).is_err() {
        return Err(ServiceError::new(Code::InvalidArgument, "castd: unknown alarm type"));
    }
    if request.action() != AlarmAction::Get {
        call.require_admin().await?;
    }
    let applied = call.propose(RequestKind::Alarm, Op::Alarm(request)).await?;
    let Outcome::Alarm(mut response) = applied.outcome else { return Err(unexpected_outcome()) };
    response.header = call.header(applied.revision, applied.term);
    Ok(response.into())
}

/// How the status and `/readyz` report a stalled disk.
pub(crate) const DISK_STALLED: &str = "the disk is stalled";

pub(crate) async fn status(call: Call, _request: StatusRequest) -> ServiceResult<StatusResponse> {
    let actors = &call.services.actors;
    let view = actors.view();
    let raft = actors.raft_status();
    let mut errors = Vec::new();
    if raft.leader == MemberId::NONE {
        errors.push(Error::NoLeader.to_string());
    }
    if raft.is_directory_lost {
        errors.push(Error::DirectoryLost.to_string());
    }
    if raft.is_stalled {
        errors.push(DISK_STALLED.to_owned());
    }
    if let Some(error) = actors.quarantine().error() {
        errors.push(error.to_string());
    }
    let alarm_text = |member_id: MemberId, kind: i32| {
        let name = AlarmType::try_from(kind).map_or("UNKNOWN", |kind| kind.as_str_name());
        format!("memberID:{} alarm:{name} ", member_id.get())
    };
    for alarm in &view.cluster().alarms {
        errors.push(alarm_text(alarm.member_id, alarm.kind));
    }
    if let Some(member_id) = actors.member_full_of_keys() {
        // Monitors of etcd look for the alarm's text. The second text says that no alarm is raised.
        errors.push(alarm_text(member_id, AlarmType::Nospace.into()));
        errors.push(Error::KeysExceedMemory.to_string());
    }
    let downgrade_target = view.cluster().downgrade.0;
    let downgrade_info = match downgrade_target {
        Some(target) => DowngradeInfo { enabled: true, target_version: target.to_string() },
        None => DowngradeInfo::default(),
    };
    let options = &call.services.options;
    let db_sizes = view.reported_db_sizes();
    let cluster_version = view.cluster().version.as_deref();
    let response = StatusResponse {
        header: call.header(view.revision(), view.applied_term()),
        version: options.version.clone(),
        db_size: signed(db_sizes.total_bytes),
        leader: raft.leader.get(),
        // The raft status can be older than the view. `max` ensures that the reported commit index
        // is never below the applied index.
        raft_index: raft.committed.max(view.applied_index()).get(),
        raft_term: view.applied_term().get(),
        raft_applied_index: view.applied_index().get(),
        errors,
        db_size_in_use: signed(db_sizes.in_use_bytes),
        is_learner: actors.is_learner(),
        storage_version: storage_version(cluster_version).unwrap_or_default().to_owned(),
        db_size_quota: actors.quota().signed_bytes(),
        downgrade_info: Some(downgrade_info),
    };
    Ok(response.into())
}

fn signed(bytes: u64) -> i64 {
    i64::try_from(bytes).unwrap_or(i64::MAX)
}

pub(crate) async fn defragment(
    call: Call,
    _request: DefragmentRequest,
) -> ServiceResult<DefragmentResponse> {
    if let Some(DirFault::Forbidden(dir)) = call.services.actors.dir_fault().await {
        let text = format!("castd: cannot defragment: {dir}");
        return Err(ServiceError::new(Code::FailedPrecondition, text));
    }
    tracing::info!("starting defragment");
    call.services.actors.defragment().await?;
    tracing::info!("finished defragment");
    // As in etcd, the response has no header.
    Ok(DefragmentResponse::default().into())
}

pub(crate) async fn hash(call: Call, _request: HashRequest) -> ServiceResult<HashResponse> {
    let view = call.services.actors.view();
    let header = call.header(view.revision(), view.applied_term());
    let started = Instant::now();
    let hash = call.services.read_threads.run(Cost::Scan, move |wait| view.hash(wait)).await?;
    let hash = hash.map_err(|damage| call.services.damaged(damage))?;
    let metrics = &call.services.metrics.services;
    metrics.hash_seconds.observe(started.elapsed().as_secs_f64());
    Ok(HashResponse { header, hash }.into())
}

pub(crate) async fn hash_kv(call: Call, request: HashKvRequest) -> ServiceResult<HashKvResponse> {
    let actors = &call.services.actors;
    let view = actors.view();
    let started = Instant::now();
    let threads = &call.services.read_threads;
    let term = view.applied_term();
    // The hashes of the last few compactions are stored. For any other revision, compute the hash.
    let found = match actors.compaction_hash(request.revision) {
        Some(found) => found,
        None => {
            let hashing = move |wait| view.hash_kv(request.revision, wait);
            let hashed = threads.run(Cost::Scan, hashing).await?;
            hashed.map_err(|error| call.services.read_failed(error))?
        }
    };
    let metrics = &call.services.metrics.services;
    metrics.hash_revision_seconds.observe(started.elapsed().as_secs_f64());
    let response = HashKvResponse {
        header: call.header(found.revision, term),
        hash: found.hash,
        compact_revision: found.compact_revision,
        hash_revision: found.hash_revision,
    };
    Ok(response.into())
}

pub(crate) async fn move_leader(
    call: Call,
    request: MoveLeaderRequest,
) -> ServiceResult<MoveLeaderResponse> {
    let actors = &call.services.actors;
    let member_id = actors.identity().member_id;
    if actors.raft_status().leader != member_id {
        return Err(Error::NotLeader.into());
    }
    let view = actors.view();
    match view.cluster().members.get(&MemberId::new(request.target_id)) {
        None => Err(Error::BadLeaderTransferee.into()),
        Some(member) if member.is_learner => Err(Error::BadLeaderTransferee.into()),
        // The target is this member, which already leads. As in etcd, the response has no header.
        Some(member) if member.id == member_id => Ok(MoveLeaderResponse::default().into()),
        Some(member) => match call.with_timeout(actors.raft().transfer_leader(member.id)).await {
            Ok(()) => Ok(MoveLeaderResponse::default().into()),
            Err(Error::Timeout) => Err(Error::TimeoutLeaderTransfer.into()),
            Err(error) => Err(error.into()),
        },
    }
}
