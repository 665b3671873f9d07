//! Checks before the first write what a run and its clean-up rely on. The monitor checks the free resources.

use castd_proto::etcdserverpb::{RangeRequest, ResponseHeader};
use futures_util::future::try_join_all;
use tonic::Code;

use super::{CALL_TIMEOUT, Settings, compaction};
use crate::client::{CallError, Endpoint, Scrape, Session};
use crate::error::LoadError;

/// Returns the endpoints for the run. All clients of an endpoint share one login, which is made here.
pub(super) async fn check(settings: &Settings) -> Result<Vec<Endpoint>, LoadError> {
    let checks = settings.endpoints.iter().map(|endpoint| check_member(endpoint, &settings.prefix));
    let (endpoints, headers): (Vec<Endpoint>, Vec<ResponseHeader>) =
        try_join_all(checks).await?.into_iter().unzip();
    if let Some(other) = headers.iter().position(|it| it.cluster_id != headers[0].cluster_id) {
        let first = &endpoints[0];
        let other = &endpoints[other];
        return Err(LoadError::Usage(format!(
            "{first} and {other} belong to different clusters: give --endpoints the members of one"
        )));
    }
    for (metrics, (header, endpoint)) in
        settings.metrics_urls.iter().zip(headers.iter().zip(&endpoints).cycle())
    {
        if Scrape::of(metrics).await.is_some_and(|scrape| scrape.is_foreign_to(header.member_id)) {
            return Err(LoadError::Usage(format!(
                "{metrics} in --metrics-urls belongs to another cluster than {endpoint}"
            )));
        }
    }
    if settings.compacts {
        let action = "cannot compact: --compact needs a --user with the role root";
        let checked =
            compaction::check_permission(&Session::new(&endpoints, 0, CALL_TIMEOUT)).await;
        checked.map_err(|source| LoadError::Call { action, source })?;
    }
    Ok(endpoints)
}

/// A member that answers a linearizable read has a quorum, and is no learner. Returns also the ids in its response.
async fn check_member(
    endpoint: &Endpoint,
    prefix: &str,
) -> Result<(Endpoint, ResponseHeader), LoadError> {
    let endpoint = endpoint.clone().with_shared_login();
    let session = Session::new(std::slice::from_ref(&endpoint), 0, CALL_TIMEOUT);
    let read =
        RangeRequest { key: prefix.to_owned().into(), count_only: true, ..Default::default() };
    let checked = async { Ok((session.connect().await?.token(), session.call(&read).await?)) };
    let (token, response) = checked.await.map_err(|error: CallError| {
        let help = match error {
            _ if error.has_code(Code::PermissionDenied) => {
                "choose a --prefix that the user may read and write"
            }
            _ if error.has_code(Code::InvalidArgument) => "see --user and --password",
            _ if error.is_from_learner() => "leave learners out of --endpoints",
            _ => "every member in --endpoints has to serve; for TLS, use https:// and see --cacert and --cert",
        };
        LoadError::server(&endpoint.to_string(), format!("cannot read: {error}; {help}"))
    })?;
    // Without authentication, each new connection would try to log in again.
    let endpoint = if token.is_some() { endpoint } else { endpoint.without_user() };
    Ok((endpoint, response.header.unwrap_or_default()))
}
