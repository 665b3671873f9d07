//! The Diagnostics service, which `castctl top` and `castctl limit` call.

use std::sync::Arc;

use bytes::Bytes;
use castd_actors::messages::watch_hub::LaggingWatchers;
use castd_proto::castdpb::{
    ActivityRequest, ActivityResponse, LaggingStream, LimitsRequest, LimitsResponse,
};
use castd_storage::summary::Summary;
use castd_storage::{Code, KeyRange};

use super::read_threads::Cost;
use super::{Call, ServiceError, ServiceResult};
use crate::diagnostics::{holdings, stored_by_prefix};
use crate::metrics::gather_text;

/// Reports the member's current activity. If the request asks for them, also reports the member's
/// metrics, and the amount of stored data per key prefix.
pub(crate) async fn activity(
    call: Call,
    request: ActivityRequest,
) -> ServiceResult<ActivityResponse> {
    let services = Arc::clone(&call.services);
    let lagging = services.actors.lagging_watchers().await?;
    // The clients with the most watchers and leases.
    let holdings = holdings(&services.actors).await?;
    let report = move || {
        let mut response = services.observer.diagnostics.report();
        response.holdings = holdings;
        response.lagging = lagging.into_iter().map(lagging_stream).collect();
        if request.metrics {
            response.metrics = gather_text(&services.registry).map_err(internal)?;
        }
        Ok::<_, ServiceError>(response)
    };
    // Build the report on tokio's blocking pool. On a thread that serves reads, the report would
    // queue behind the slow requests that it is meant to list.
    let mut response = tokio::task::spawn_blocking(report).await.map_err(internal)??;
    if request.stored {
        let actors = call.services.actors.clone();
        let count = move |_| stored_by_prefix(&actors.view());
        response.stored = call.services.read_threads.run(Cost::Report, count).await?;
    }
    Ok(response.into())
}

pub(crate) async fn limits(call: Call, _request: LimitsRequest) -> ServiceResult<LimitsResponse> {
    let actors = &call.services.actors;
    let response = LimitsResponse {
        member_id: actors.identity().member_id.get(),
        members: actors.view().cluster().members.len() as u64,
        revision: call.services.options.limits.revision(),
    };
    Ok(response.into())
}

fn internal(error: impl std::error::Error) -> ServiceError {
    ServiceError::new(Code::Internal, format!("castd: {error}"))
}

/// Converts the lagging watchers of one watch stream to the protobuf message for the report.
fn lagging_stream(lagging: LaggingWatchers) -> LaggingStream {
    let (key, range_end) = match lagging.range {
        KeyRange::Single(key) => (key, Bytes::new()),
        KeyRange::Between(key, end) => (key, end),
        KeyRange::From(key) => (key, Bytes::from_static(b"\0")),
    };
    LaggingStream {
        client: lagging.client.to_string(),
        range: Summary { key, range_end, ..Summary::default() }.to_string(),
        watchers: lagging.watchers as u64,
        revisions: lagging.revisions,
        seconds: lagging.age.as_secs_f64(),
        blocked: lagging.is_blocked,
    }
}
