//! The gRPC metadata that the proxy copies from a client's request to its own requests to members.

use castd_client::Client;
use http::HeaderMap;
use http::header::AUTHORIZATION;
use tonic::metadata::AsciiMetadataValue;

use crate::api::grpc::requires_leader;

/// A client's auth token, and whether the client requires a leader (etcd's `hasleader` metadata).
/// Two clients share watches and cached reads only if both values are equal.
#[derive(Clone, PartialEq, Eq, Hash)]
pub(crate) struct Caller {
    token: Option<AsciiMetadataValue>,
    needs_leader: bool,
}

impl Caller {
    /// Reads the caller's metadata from the headers of a request.
    pub(super) fn of(headers: &HeaderMap) -> Self {
        let token = headers.get("token").or_else(|| headers.get(AUTHORIZATION));
        let token = token.and_then(|value| value.as_bytes().try_into().ok());
        Self { token, needs_leader: requires_leader(headers) }
    }

    /// Returns a copy of the proxy's etcd client that adds this caller's metadata to each request.
    /// The copy uses the proxy's existing connection.
    pub(super) fn client(&self, proxy_client: &Client) -> Client {
        let client = proxy_client.with_token(self.token.clone());
        if self.needs_leader { client.require_leader() } else { client }
    }
}
