//! Checks after the clean-up that the cluster has no alarm, and takes writes.

use castd_proto::etcdserverpb::{AlarmRequest, AlarmType};
use futures_util::future::join_all;

use super::monitor::Monitor;
use super::sandbox::Sandbox;
use crate::client::{CallError, Session};

const FREE_SPACE: &str = "run `etcdctl compact REVISION` with the revision of `etcdctl endpoint status -w fields`, \
    which discards all history; then `etcdctl defrag --cluster` and `etcdctl alarm disarm`";

/// Why other clients cannot write, and what helps.
#[derive(Debug, thiserror::Error)]
pub(super) enum Harm {
    #[error(
        "after the run, member {0:x} has the alarm NOSPACE, and the cluster refuses writes: {FREE_SPACE}"
    )]
    NoSpace(u64),
    #[error(
        "after the run, member {0:x} has the alarm CORRUPT: compare `etcdctl endpoint hashkv --cluster`, replace \
         the member that differs, and run `etcdctl alarm disarm`"
    )]
    Corrupt(u64),
    #[error("after the run, {0} refuses a put ({1}): {FREE_SPACE}")]
    Full(String, CallError),
    #[error(
        "after the run, a put fails ({0}): see `etcdctl endpoint health --cluster`, and the members' logs"
    )]
    NoPut(CallError),
}

/// Each test put writes the marker key of the sandbox.
pub(super) async fn check(
    session: &Session,
    monitor: &Monitor,
    sandbox: &Sandbox,
) -> Result<(), Harm> {
    // One member can refuse puts that the others accept. The verdict names members that do not answer.
    let members = monitor.all().filter(|it| it.is_answering());
    let put = sandbox.marker();
    let puts = join_all(members.map(async |it| (it, it.session.call(&put).await))).await;
    // Without the permission to list alarms, the puts still show them.
    let alarms = session.call_any(&AlarmRequest::default()).await.unwrap_or_default().alarms;
    match alarms.first().map(|it| (it.alarm(), it.member_id)) {
        Some((AlarmType::Nospace, id)) => return Err(Harm::NoSpace(id)),
        Some((AlarmType::Corrupt, id)) => return Err(Harm::Corrupt(id)),
        _ => {}
    }
    let has_written = puts.iter().any(|(_, result)| result.is_ok());
    for (member, result) in puts {
        if let Some(error) = result.err().filter(|it| it.has_code(tonic::Code::ResourceExhausted)) {
            return Err(Harm::Full(member.endpoint.to_string(), error));
        }
    }
    if has_written { Ok(()) } else { session.call_any(&put).await.map(drop).map_err(Harm::NoPut) }
}
