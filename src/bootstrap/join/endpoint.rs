//! Calls the cluster's client API on behalf of a joining member.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use castd_client::{Client, ClientOptions, Rpc, connect_error};
use castd_proto::etcdserverpb::{MemberListRequest, MemberListResponse};
use castd_storage::MemberId;
use futures_util::stream::{self, FuturesUnordered};
use futures_util::{FutureExt, StreamExt};
use tokio::time::{sleep, timeout};
use tonic::{Code, Status};

use super::{Failure, JoinError, LOOKUP_TIMEOUT, endpoints};
use crate::config::Config;

/// The delay before each IP address of an endpoint's host is tried separately. The host name is
/// tried first, because a proxy may need the name. But the name's first address may lead to a
/// member without a quorum, such as this member.
const ADDRESSES_DELAY: Duration = Duration::from_millis(500);

/// An etcd client that sends all its calls to a single client URL of the cluster.
pub(super) struct Endpoint {
    client: Client,
    timeout: Duration,
}

impl Endpoint {
    /// Returns the first endpoint that answers a linearizable `MemberList`, and its response. All
    /// endpoints are asked concurrently, because some may accept connections and never answer. If
    /// `member_id` is set, answers of other members are ignored.
    pub(super) async fn first_with_quorum(
        config: &Config,
        member_id: Option<MemberId>,
    ) -> Result<(Self, MemberListResponse), Failure> {
        let options = castd_ctl::client_options(&endpoints(config)?)
            .await
            .map_err(|error| JoinError::Client(error.text))?;
        // Try each endpoint by its host name, and after a delay also by each of the host's IP
        // addresses.
        let by_name = options
            .endpoints
            .iter()
            .map(|url| ClientOptions { endpoints: vec![url.clone()], ..options.clone() });
        let by_address: FuturesUnordered<_> =
            options.endpoints.iter().map(|url| options_per_address(url, &options)).collect();
        let candidates = stream::iter(by_name).chain(by_address.flat_map(stream::iter));
        let mut listings = candidates
            .map(|candidate| Self::list(config, candidate).boxed_local())
            .buffer_unordered(usize::MAX);
        let mut reasons: Vec<String> = Vec::new();
        while let Some(listing) = listings.next().await {
            match listing {
                Ok((endpoint, list)) => {
                    let answering_id =
                        list.header.as_ref().map(|header| MemberId::new(header.member_id));
                    if member_id.is_none() || member_id == answering_id {
                        return Ok((endpoint, list));
                    }
                }
                Err(failure @ Failure::Final(_)) => return Err(failure),
                Err(reason) => reasons.push(reason.to_string()),
            }
        }
        Err(Failure::NoList(reasons))
    }

    /// Requests the member list from the single endpoint in `options`.
    async fn list(
        config: &Config,
        options: ClientOptions,
    ) -> Result<(Self, MemberListResponse), Failure> {
        // There is only one endpoint, so `concat` returns its URL.
        let url = options.endpoints.concat();
        let client = Client::new(options).map_err(JoinError::Client)?.require_leader();
        let endpoint = Self { client, timeout: config.request_timeout() };
        match endpoint.call(MemberListRequest { linearizable: true }).await {
            Ok(list) => Ok((endpoint, list)),
            Err(source) => Err(Failure::Endpoint { url, source }),
        }
    }

    /// Sends `request` to this endpoint, and fails if the response does not arrive within the
    /// timeout.
    pub(super) async fn call<R: Rpc>(&self, request: R) -> Result<R::Response, CallError> {
        let response = timeout(self.timeout, self.client.call(request)).await;
        let response =
            response.unwrap_or_else(|_| Err(Status::deadline_exceeded("no response in time")));
        response.map_err(|status| CallError(Box::new(status)))
    }
}

/// Waits for [`ADDRESSES_DELAY`], resolves the host name in `url`, and returns client options for
/// each IP address. Returns no options if the lookup fails, because the attempt with the host name
/// already reports that error.
async fn options_per_address(url: &str, options: &ClientOptions) -> Vec<ClientOptions> {
    let without_scheme = url.split_once("://").map_or(url, |(_scheme, rest)| rest);
    let authority = without_scheme.trim_end_matches('/');
    // A Unix socket or an IP address needs no lookup.
    if url.starts_with("unix") || authority.parse::<SocketAddr>().is_ok() {
        return Vec::new();
    }
    sleep(ADDRESSES_DELAY).await;
    let Ok(Ok(addresses)) = timeout(LOOKUP_TIMEOUT, castd_tls::look_up(authority)).await else {
        return Vec::new();
    };
    let host = authority.rsplit_once(':').map_or(authority, |(host, _port)| host);
    // The server's certificate is still verified against the host name.
    let tls = options.tls.as_ref().map(|tls| Arc::new(tls.for_host(host)));
    let with_address = |address: SocketAddr| ClientOptions {
        endpoints: vec![url.replacen(authority, &address.to_string(), 1)],
        tls: tls.clone(),
        ..options.clone()
    };
    addresses.into_iter().map(with_address).collect()
}

#[derive(Debug, thiserror::Error)]
#[error("{}", describe(.0))]
pub(super) struct CallError(Box<Status>);

/// Formats the error of a call, with a hint if the caller lacks the role `root`.
fn describe(status: &Status) -> String {
    let text = match connect_error(status) {
        Some(error) => error.to_string(),
        None => status.message().to_owned(),
    };
    let needs_root =
        status.code() == Code::PermissionDenied || text.ends_with("user name is empty");
    if needs_root {
        text + " (ETCDCTL_USER or ETCDCTL_CERT must name a user with the role root)"
    } else {
        text
    }
}
