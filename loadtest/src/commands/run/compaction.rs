//! The compactions of `--compact`.

use std::time::Duration;

use bytes::Bytes;
use castd_proto::etcdserverpb::{CompactionRequest, RangeRequest};
use tonic::Code;

use crate::client::{CallError, Session};

/// Fails unless the user may compact. It changes nothing: the revision lies in the future.
pub(super) async fn check_permission(session: &Session) -> Result<(), CallError> {
    compact(session, i64::MAX).await
}

/// Discards all history. The user must be allowed to read `key`.
pub(super) async fn compact_all(session: &Session, key: Bytes) -> Result<(), CallError> {
    compact(session, revision(session, key).await?).await
}

/// Keeps one interval of history, as Kubernetes does. Returns only if the cluster refuses.
pub(crate) async fn compact_every(
    session: &Session,
    interval: Duration,
    key: Bytes,
) -> Result<!, CallError> {
    loop {
        let revision = revision(session, key.clone()).await;
        tokio::time::sleep(interval).await;
        if let Ok(revision) = revision
            && let Err(error) = compact(session, revision).await
            && !error.is_unavailable()
        {
            return Err(error);
        }
    }
}

async fn revision(session: &Session, key: Bytes) -> Result<i64, CallError> {
    let response = session.call_any(&RangeRequest { key, ..RangeRequest::default() }).await?;
    Ok(response.header.map_or(0, |header| header.revision))
}

async fn compact(session: &Session, revision: i64) -> Result<(), CallError> {
    match session.call_any(&CompactionRequest { revision, physical: false }).await {
        // Out of range: another client has compacted further, or the revision lies in the future.
        Err(error) if !error.has_code(Code::OutOfRange) => Err(error),
        _ => Ok(()),
    }
}
