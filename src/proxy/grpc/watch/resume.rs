//! Decides whether a watch of the cluster can go on after it was created again, as after a lost
//! connection. Its clients have their `created` response already, and ignore a second one.

use std::time::Duration;

use bytes::Bytes;
use castd_client::{Client, is_connection_lost};
use castd_proto::etcdserverpb::{RangeRequest, WatchResponse};
use tonic::Status;

/// Attempts to read the revision of the cluster, which may still be electing a leader.
const READ_ATTEMPTS: usize = 10;
const READ_PAUSE: Duration = Duration::from_millis(200);

/// Checks the `created` response of a watch of `key` that has seen the cluster at revision `reached`.
/// Returns the last response for its clients if the watch has to end.
///
/// # Errors
/// When the member has refused the watch, usually because a restart has ended the token. After the code
/// `Unavailable`, clients log in and create their watches again.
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
    // Either this member lags, or the cluster was restored from a backup. Then the watch would miss all
    // events up to `reached`. Clients answer a compaction by reading their keys again.
    let current = cluster_revision(client, key).await.filter(|current| *current < reached);
    Ok(current.map(|current| WatchResponse {
        header: created.header,
        canceled: true,
        compact_revision: current,
        cancel_reason: format!("the cluster went back from revision {reached} to {current}"),
        ..WatchResponse::default()
    }))
}

/// The revision of a linearizable read; `None` if the cluster does not answer one.
async fn cluster_revision(client: &Client, key: &Bytes) -> Option<i64> {
    // Only watches accept the empty key for the lowest one.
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
