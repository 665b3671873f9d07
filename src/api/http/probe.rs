//! `/livez` and `/readyz`: named health checks. Each check also has a path of its own.

use axum::Router;
use axum::extract::{Query, State};
use axum::response::{IntoResponse, Response};
use axum::routing::any;
use castd_actors::messages::cluster_monitor::Quarantine;
use castd_proto::etcdserverpb::AlarmType;
use castd_storage::Error;
use http::header::{CONTENT_TYPE, X_CONTENT_TYPE_OPTIONS};
use http::{HeaderValue, Method, StatusCode};

use super::{HttpServices, Params, TEXT, go_error, reject_other_than_get, values};
use crate::services::kv::check_read;
use crate::services::maintenance::DISK_STALLED;

/// A health check.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Check {
    DataCorruption,
    SerializableRead,
    LinearizableRead,
    NonLearner,
}

impl Check {
    fn name(self) -> &'static str {
        match self {
            Self::DataCorruption => "data_corruption",
            Self::SerializableRead => "serializable_read",
            Self::LinearizableRead => "linearizable_read",
            Self::NonLearner => "non_learner",
        }
    }

    /// Runs the check.
    ///
    /// # Errors
    /// The reason why the check failed.
    async fn run(self, http: &HttpServices) -> Result<(), String> {
        let services = &http.services;
        match self {
            Self::DataCorruption if services.actors.raft_status().is_directory_lost => {
                Err(Error::DirectoryLost.to_string())
            }
            Self::DataCorruption => {
                let view = services.actors.view();
                let corrupt = AlarmType::Corrupt as i32;
                let mut alarms = view.cluster().alarms.iter();
                if alarms.any(|alarm| alarm.kind == corrupt) {
                    return Err("alarm activated: CORRUPT".to_owned());
                }
                match services.actors.quarantine() {
                    Quarantine::Active => {
                        Err("data differs from that of a majority of the members".to_owned())
                    }
                    Quarantine::Undecided => {
                        Err("data differs from that of a peer, and no majority has decided"
                            .to_owned())
                    }
                    Quarantine::None | Quarantine::Lifted => Ok(()),
                }
            }
            Self::SerializableRead => {
                check_read(services, true).await.map_err(|error| error.to_string())
            }
            // In etcd, this read fails on a stalled disk. In castd, it can still succeed.
            Self::LinearizableRead if services.actors.raft_status().is_stalled => {
                Err(DISK_STALLED.to_owned())
            }
            Self::LinearizableRead => {
                check_read(services, false).await.map_err(|error| error.to_string())
            }
            Self::NonLearner if services.actors.refuses_as_learner() => {
                Err("not supported for learner".to_owned())
            }
            Self::NonLearner => Ok(()),
        }
    }
}

/// A health endpoint (`/livez` or `/readyz`), and the checks that it runs.
#[derive(Clone, Copy)]
struct Endpoint {
    name: &'static str,
    checks: &'static [Check],
}

const LIVEZ: Endpoint = Endpoint { name: "livez", checks: &[Check::SerializableRead] };
const READYZ: Endpoint = Endpoint {
    name: "readyz",
    checks: &[
        Check::DataCorruption,
        Check::SerializableRead,
        Check::LinearizableRead,
        Check::NonLearner,
    ],
};

/// Adds `/livez` and `/readyz` to `router`, and a path for each single check, such as
/// `/readyz/data_corruption`.
pub(super) fn routes(mut router: Router<HttpServices>) -> Router<HttpServices> {
    for endpoint in [LIVEZ, READYZ] {
        router = router.route(&format!("/{}", endpoint.name), handler(endpoint, None));
        for check in endpoint.checks {
            let path = format!("/{}/{}", endpoint.name, check.name());
            router = router.route(&path, handler(endpoint, Some(*check)));
        }
    }
    router
}

/// Returns a handler that runs the checks of `endpoint`. If `only` is given, the handler runs just
/// that check. Otherwise it runs all checks that are not named in the query parameter `exclude`.
fn handler(endpoint: Endpoint, only: Option<Check>) -> axum::routing::MethodRouter<HttpServices> {
    any(
        move |State(http): State<HttpServices>, method: Method, Query(params): Query<Params>| async move {
            if let Some(response) = reject_other_than_get(&method) {
                return response;
            }
            let excluded = if only.is_none() { values(&params, "exclude") } else { Vec::new() };
            let verbose = params.iter().any(|(name, _)| name == "verbose");
            // Read `accepts_clients` before running the checks. It is set only after the corruption
            // check at startup. So if it is already set, the checks below are sure to see the
            // result of that corruption check.
            let is_starting =
                endpoint.name == READYZ.name && !*http.services.accepts_clients.borrow();
            let mut results = Vec::new();
            for check in endpoint.checks {
                let is_selected = only.is_none_or(|only| only == *check);
                if is_selected && !excluded.contains(&check.name()) {
                    let result = check.run(&http).await;
                    let metrics = &http.services.metrics.services;
                    metrics.record_health_check(endpoint.name, check.name(), result.is_ok());
                    results.push((check.name(), result));
                }
            }
            if is_starting && results.iter().all(|(_, result)| result.is_ok()) {
                results.push(("startup", Err("clients are not accepted yet".to_owned())));
            }
            report(endpoint.name, &results, verbose)
        },
    )
}

/// Builds the response. If a check failed, the response is a 503 that lists all results. Otherwise
/// it is `ok`, preceded by the results if `verbose` is set.
fn report(endpoint: &str, results: &[(&str, Result<(), String>)], verbose: bool) -> Response {
    let lines: String = results.iter().map(|(name, result)| line(name, result)).collect();
    if results.iter().any(|(_, result)| result.is_err()) {
        tracing::error!(endpoint, reason = %lines, "Health check error");
        return go_error(StatusCode::SERVICE_UNAVAILABLE, &lines);
    }
    let text = if verbose { lines + "ok\n" } else { "ok\n".to_owned() };
    let nosniff = HeaderValue::from_static("nosniff");
    ([(CONTENT_TYPE, TEXT), (X_CONTENT_TYPE_OPTIONS, nosniff)], text).into_response()
}

/// Formats the result of one check as a line of the response.
fn line(name: &str, result: &Result<(), String>) -> String {
    match result {
        Ok(()) => format!("[+]{name} ok\n"),
        Err(reason) => format!("[-]{name} failed: {reason}\n"),
    }
}

#[cfg(test)]
mod tests {
    use http_body_util::BodyExt;

    use super::*;

    async fn text(response: Response) -> String {
        let body = response.into_body().collect().await.unwrap();
        String::from_utf8(body.to_bytes().to_vec()).unwrap()
    }

    #[tokio::test]
    async fn report_is_formatted_as_in_etcd() {
        let good = [("serializable_read", Ok(())), ("non_learner", Ok(()))];
        let plain = report("readyz", &good, false);
        assert_eq!(plain.status(), StatusCode::OK);
        assert_eq!(plain.headers()[CONTENT_TYPE], "text/plain; charset=utf-8");
        assert_eq!(text(plain).await, "ok\n");
        assert_eq!(
            text(report("readyz", &good, true)).await,
            "[+]serializable_read ok\n[+]non_learner ok\nok\n"
        );
        let bad = [
            ("linearizable_read", Err("etcdserver: no leader".to_owned())),
            ("non_learner", Ok(())),
        ];
        let failed = report("readyz", &bad, false);
        assert_eq!(failed.status(), StatusCode::SERVICE_UNAVAILABLE);
        assert_eq!(
            text(failed).await,
            "[-]linearizable_read failed: etcdserver: no leader\n[+]non_learner ok\n\n"
        );
    }
}
