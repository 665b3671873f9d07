//! The metadata of a client's request that the proxy passes on.

use castd_client::Client;
use http::HeaderMap;
use http::header::AUTHORIZATION;
use tonic::metadata::AsciiMetadataValue;

use crate::api::grpc::requires_leader;

/// A client's token and its `hasleader` flag. Only equal callers share watches, renewals and cached
/// reads.
#[derive(Clone, PartialEq, Eq, Hash)]
pub(super) struct Caller {
    token: Option<AsciiMetadataValue>,
    needs_leader: bool,
}

impl Caller {
    pub(super) fn of(headers: &HeaderMap) -> Self {
        let token = headers.get("token").or_else(|| headers.get(AUTHORIZATION));
        let token = token.and_then(|value| value.as_bytes().try_into().ok());
        Self { token, needs_leader: requires_leader(headers) }
    }

    /// A client that sends this caller's metadata over the proxy's connection.
    pub(super) fn client(&self, proxy: &Client) -> Client {
        let client = proxy.with_token(self.token.clone());
        if self.needs_leader { client.require_leader() } else { client }
    }
}
