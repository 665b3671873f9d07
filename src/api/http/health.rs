//! `/health`: whether the member is healthy, as JSON.

use axum::extract::{Query, State};
use axum::response::{IntoResponse, Response};
use castd_proto::etcdserverpb::AlarmType;
use castd_storage::MemberId;
use http::header::CONTENT_TYPE;
use http::{Method, StatusCode};
use serde::Serialize;

use super::{HttpServices, Params, TEXT, go_error, reject_other_than_get, values};
use crate::services::kv::check_read;

#[derive(Serialize)]
struct Health<'a> {
    health: &'a str,
    reason: &'a str,
}

/// Serves `/health`. The query parameter `exclude` names alarms to ignore.
pub(super) async fn health(
    State(http): State<HttpServices>,
    method: Method,
    Query(params): Query<Params>,
) -> Response {
    if let Some(response) = reject_other_than_get(&method) {
        return response;
    }
    let excluded = values(&params, "exclude");
    // Only the first value of a repeated parameter counts.
    let serializable = params.iter().find(|(name, _)| name == "serializable");
    let serializable = serializable.is_some_and(|(_, value)| value == "true");
    let result = check(&http, &excluded, serializable).await;
    let metrics = &http.services.metrics.services;
    match result {
        Ok(()) => {
            metrics.health_success.inc();
            ([(CONTENT_TYPE, TEXT)], json("true", "")).into_response()
        }
        Err(reason) => {
            metrics.health_failures.inc();
            let output = json("false", &reason);
            tracing::warn!(%output, "/health error");
            go_error(StatusCode::SERVICE_UNAVAILABLE, &output)
        }
    }
}

/// Checks the member's health. If `serializable` is set, skips the checks that depend on other
/// members or on the end of the startup.
///
/// # Errors
/// The reason why the member is not healthy.
async fn check(
    http: &HttpServices,
    excluded_alarms: &[&str],
    serializable: bool,
) -> Result<(), String> {
    let actors = &http.services.actors;
    let is_starting = !serializable && !*http.services.accepts_clients.borrow();
    for alarm in &actors.view().cluster().alarms {
        let name = AlarmType::try_from(alarm.kind).map_or("UNKNOWN", |kind| kind.as_str_name());
        if !excluded_alarms.contains(&name) {
            return Err(format!("ALARM {name}"));
        }
    }
    // A liveness probe must not restart a member that only refuses puts.
    let no_space = AlarmType::Nospace.as_str_name();
    if !serializable
        && !excluded_alarms.contains(&no_space)
        && actors.member_full_of_keys().is_some()
    {
        return Err(format!("ALARM {no_space}"));
    }
    // A member is quarantined if its data differs from the data of its peers. The serializable
    // check ignores this, because kubeadm uses that check as its liveness probe. A failure would
    // restart the member, and a restart does not repair the data.
    if !serializable && actors.quarantine().withholds_data() {
        return Err("QUARANTINED".to_owned());
    }
    // A restart does not repair a disk either.
    if !serializable && actors.raft_status().is_stalled {
        return Err("DISK STALLED".to_owned());
    }
    // A restart would discard the last copy of the data.
    if !serializable && actors.raft_status().is_directory_lost {
        return Err("DATA DIRECTORY GONE".to_owned());
    }
    if !serializable && actors.raft_status().leader == MemberId::NONE {
        return Err("RAFT NO LEADER".to_owned());
    }
    let result = check_read(&http.services, serializable).await;
    result.map_err(|error| format!("RANGE ERROR:{error}"))?;
    if is_starting { Err("STARTING".to_owned()) } else { Ok(()) }
}

fn json(health: &str, reason: &str) -> String {
    // Serializing strings cannot fail.
    serde_json::to_string(&Health { health, reason }).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn response_is_formatted_as_in_etcd() {
        assert_eq!(json("true", ""), r#"{"health":"true","reason":""}"#);
        assert_eq!(
            json("false", "RAFT NO LEADER"),
            r#"{"health":"false","reason":"RAFT NO LEADER"}"#
        );
    }
}
