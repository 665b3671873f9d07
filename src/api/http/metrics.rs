//! The page `/metrics`.

use std::io::Write;

use axum::extract::State;
use axum::response::{IntoResponse, Response};
use flate2::Compression;
use flate2::write::GzEncoder;
use http::header::{ACCEPT_ENCODING, CONTENT_ENCODING, CONTENT_TYPE};
use http::{HeaderMap, StatusCode};

use super::HttpServices;
use crate::api::plain::go_error;
use crate::metrics::gather_text;

const FORMAT: &str = "text/plain; version=0.0.4; charset=utf-8";

pub(super) async fn metrics(State(http): State<HttpServices>, request: HeaderMap) -> Response {
    let render = move || gather_text(&http.registry).map(|text| metrics_page(text, &request));
    // Use a blocking thread, because gathering reads files in /proc.
    match tokio::task::spawn_blocking(render).await {
        Ok(Ok(page)) => page,
        Ok(Err(error)) => go_error(StatusCode::INTERNAL_SERVER_ERROR, &error.to_string()),
        Err(error) => go_error(StatusCode::INTERNAL_SERVER_ERROR, &error.to_string()),
    }
}

/// The response with these metrics, compressed if the headers of the request allow it.
pub(crate) fn metrics_page(text: String, request: &HeaderMap) -> Response {
    if !accepts_gzip(request) {
        return ([(CONTENT_TYPE, FORMAT)], text).into_response();
    }
    let mut encoder = GzEncoder::new(Vec::new(), Compression::fast());
    let body = encoder.write_all(text.as_ref()).and_then(|()| encoder.finish());
    let body = body.expect("writing to a vector cannot fail");
    ([(CONTENT_TYPE, FORMAT), (CONTENT_ENCODING, "gzip")], body).into_response()
}

fn accepts_gzip(request: &HeaderMap) -> bool {
    let lists = request.get_all(ACCEPT_ENCODING).iter().filter_map(|value| value.to_str().ok());
    lists.flat_map(|list| list.split(',')).any(|item| {
        let (coding, parameter) = item.split_once(';').unwrap_or((item, "q=1"));
        let weight = parameter.trim().trim_start_matches("q=").parse::<f32>();
        coding.trim() == "gzip" && weight.is_ok_and(|weight| weight > 0.0)
    })
}
