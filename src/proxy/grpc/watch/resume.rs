//! Decides whether an upstream watch (the proxy's watch on a member) can resume after the proxy has
//! recreated it, for example after a lost connection. The proxy cannot forward the new `created`
//! response, even if it reports an error: the clients already have one, and would ignore a second.

use std::time::Duration;

use bytes::Bytes;
use castd_client::{Client, is_connection_lost};
use castd_proto::etcdserverpb::{RangeRequest, WatchResponse};
use tonic::Status;

/// How many times to try reading the cluster's revision. Retries are needed because the cluster may
/// still be electing a leader.
const READ_ATTEMPTS: usize = 10;
const READ_PAUSE: Duration = Duration::from_millis(200);

/// Decides whether a watch of `key` can continue after the proxy has created it again. `created` is
/// the new `created` response. `reached` is the highest revision that the watch had seen before.
///
/// Returns `None` if the watch can continue. If the watch has to end, returns the final response to
/// send to its clients.
///
/// # Errors
/// When the member has refused the watch, usually because a restart has invalidated the auth token.
/// The error has the code `Unavailable`, which makes clients log in again and recreate their
/// watches.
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
    // The member's revision is below `reached`. Either this member lags, which is harmless, or the
    // cluster was restored from a backup. A linearizable read tells the two cases apart. After a
    // restore, the watch would miss all new events up to `reached`. So the watch is ended with a
    // compaction error, which makes clients read their keys again.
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

/// Finds the cluster's current revision with a linearizable read. Returns `None` if the read fails.
async fn cluster_revision(client: &Client, key: &Bytes) -> Option<i64> {
    // In a watch request, an empty key means the lowest possible key. A range request must not have
    // an empty key, so use `\0` instead.
    let key = if key.is_empty() { Bytes::from_static(b"\0") } else { key.clone() };
    let count_request = RangeRequest { key, count_only: true, ..RangeRequest::default() };
    for _ in 0..READ_ATTEMPTS {
        match client.call(count_request.clone()).await {
            Err(status) if is_connection_lost(&status) => tokio::time::sleep(READ_PAUSE).await,
            Err(_) => return None,
            Ok(response) => return response.header.map(|header| header.revision),
        }
    }
    None
}
