//! `/debug/pprof/`: the CPU profile, at the path of Go's profiler.

use std::time::Duration;

use axum::Router;
use axum::extract::Query;
use axum::response::{IntoResponse, Response};
use axum::routing::any;
use http::StatusCode;
use http::header::{CONTENT_DISPOSITION, CONTENT_TYPE};

use super::{Params, TEXT, go_error, values};
use crate::diagnostics::profile::cpu_profile;
use crate::memory::MemoryMonitor;

/// The duration of a profile if the request has no `seconds` parameter. The same default as in Go.
const SECONDS_DEFAULT: u64 = 30;

/// The longest allowed profile. A limit is needed because the profiler keeps its samples in a
/// temporary file, which grows with the duration.
const SECONDS_MAX: u64 = 600;

const ONLY_CPU: &str = "castd serves only the CPU profile: /debug/pprof/profile?seconds=30";

/// Builds the routes under `/debug/pprof/`. Only the CPU profile is available.
pub(crate) fn routes<S: Clone + Send + Sync + 'static>(memory: MemoryMonitor) -> Router<S> {
    let index = || async { ([(CONTENT_TYPE, TEXT)], format!("{ONLY_CPU}\n")) };
    Router::new()
        .route("/debug/pprof/", any(index))
        .route("/debug/pprof/profile", any(move |query| profile(query, memory.free_bytes())))
        .route("/debug/pprof/{other}", any(|| async { error(StatusCode::NOT_FOUND, ONLY_CPU) }))
}

/// Records a CPU profile for the duration in the query parameter `seconds`, and returns it as a
/// file download.
async fn profile(Query(params): Query<Params>, free_bytes: u64) -> Response {
    let seconds = match values(&params, "seconds").first().map(|text| text.parse::<u64>()) {
        None | Some(Ok(0)) => SECONDS_DEFAULT,
        Some(Ok(seconds)) if seconds <= SECONDS_MAX => seconds,
        Some(_) => {
            let text = format!("seconds must be a whole number from 1 to {SECONDS_MAX}");
            return error(StatusCode::BAD_REQUEST, &text);
        }
    };
    match cpu_profile(Duration::from_secs(seconds), free_bytes).await {
        Ok(profile) => {
            let headers = [
                (CONTENT_TYPE, "application/octet-stream"),
                (CONTENT_DISPOSITION, "attachment; filename=\"profile\""),
            ];
            (headers, profile).into_response()
        }
        Err(cause) => {
            let text = format!("Could not enable CPU profiling: {cause}");
            error(StatusCode::INTERNAL_SERVER_ERROR, &text)
        }
    }
}

/// An error response with the header `x-go-pprof`, which makes `go tool pprof` show `text` to its
/// user.
fn error(status: StatusCode, text: &str) -> Response {
    ([("x-go-pprof", "1")], go_error(status, text)).into_response()
}
