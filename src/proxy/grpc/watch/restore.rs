//! Notices that the cluster was restored from a backup. A resumed watch would then miss all new
//! events up to its revision.

use std::sync::Arc;

use castd_client::{Client, is_connection_lost};
use castd_proto::Error;
use castd_proto::etcdserverpb::{RangeRequest, StatusRequest, WatchResponse};
use tonic::Status;

use super::history::End;
use super::topic::Topic;

/// Ends the topics that are ahead of the cluster with a compaction error, which makes their clients
/// read their keys again. Returns the others, and the member's revision. Fails if no member answers.
pub(super) async fn end_lost_topics(
    client: &Client,
    mut topics: Vec<Arc<Topic>>,
) -> Result<(Vec<Arc<Topic>>, Option<i64>), Status> {
    let reached = |topic: &Arc<Topic>| topic.history().live_next() - 1;
    let Some(furthest) = topics.iter().max_by_key(|topic| reached(topic)) else {
        return Ok((topics, None));
    };
    // In a watch request, an empty key means the lowest key.
    let key = furthest.request.key.clone().max("\0".into());
    let count = RangeRequest { key, count_only: true, ..RangeRequest::default() };
    let mut header = Default::default();
    // Only a linearizable read tells a restore from a member that lags.
    for serializable in [true, false] {
        let read = client.call(RangeRequest { serializable, ..count.clone() }).await;
        let found = match read {
            // No limit refuses `Status`. A member that lags then counts as restored, which loses no event.
            Err(status) if status.message() == Error::TooManyRequests.to_string() => {
                client.call(StatusRequest {}).await.map(|it| it.header)
            }
            read => read.map(|it| it.header),
        };
        match found {
            Err(status) if is_connection_lost(&status) => return Err(status),
            Ok(Some(found)) if found.revision < reached(furthest) => header = found,
            // If the member denies the read, it will deny the resumed watches too.
            found => return Ok((topics, found.ok().flatten().map(|it| it.revision))),
        }
    }
    for topic in topics.extract_if(.., |topic| reached(topic) > header.revision) {
        topic.history().end(End::of(WatchResponse {
            header: Some(header),
            canceled: true,
            compact_revision: header.revision,
            cancel_reason: format!("the cluster went back to revision {}", header.revision),
            ..WatchResponse::default()
        }));
    }
    Ok((topics, Some(header.revision)))
}
