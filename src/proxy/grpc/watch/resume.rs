//! Decides whether a watch on the cluster can continue after it was created again, for example
//! after a lost connection. Its clients already have their `created` response, and would ignore a
//! second `created` response.

use std::time::Duration;

use bytes::Bytes;
use castd_client::{Client, is_connection_lost};
use castd_proto::etcdserverpb::{RangeRequest, WatchResponse};
use tonic::Status;

/// Attempts to read the revision of the cluster, which may still be electing a leader.
const READ_ATTEMPTS: usize = 10;
const READ_PAUSE: Duration = Duration::from_millis(200);

/// Checks the `created` response of a watch of `key` that has seen the cluster at revision
/// `reached`. Returns the last response for its clients if the watch has to end.
///
/// # Errors
/// When the member has refused the watch, usually because a restart has invalidated the token.
/// After the code `Unavailable`, clients log in and create their watches again.
pub(super) async fn check(
    client: &Client,
    key: &Bytes,
    created: WatchResponse,
    reached: i64,
) -> Result<Option<WatchResponse>, Status> {
    if created.compact_revision != 0 {
        return Ok(Some(WatchResponse { created: false, ..created }));
    }
    if created.canceled {
        let reason = created.cancel_reason;
        return Err(Status::unavailable(format!("the watch cannot be resumed: {reason}")));
    }
    if created.header.unwrap_or_default().revision >= reached {
        return Ok(None);
    }
    // Either this member lags, or the cluster was restored from a backup. After a restore, the
    // watch would miss all events up to `reached`. Clients answer a compaction by reading their
    // keys again.
    let Some(current) = cluster_revision(client, key).await else { return Ok(None) };
    if current >= reached {
        return Ok(None);
    }
    Ok(Some(WatchResponse {
        header: created.header,
        canceled: true,
        compact_revision: current,
        cancel_reason: format!("the cluster went back from revision {reached} to {current}"),
        ..WatchResponse::default()
    }))
}

/// The revision of a linearizable read; `None` if the cluster does not answer the read.
async fn cluster_revision(client: &Client, key: &Bytes) -> Option<i64> {
    // Only a watch accepts the empty key as the lowest key. A range request needs `\0`.
    let key = if key.is_empty() { Bytes::from_static(b"\0") } else { key.clone() };
    let count = RangeRequest { key, count_only: true, ..RangeRequest::default() };
    for _ in 0..READ_ATTEMPTS {
        match client.call(count.clone()).await {
            Err(status) if is_connection_lost(&status) => tokio::time::sleep(READ_PAUSE).await,
            result => return Some(result.ok()?.header?.revision),
        }
    }
    None
}
