//! v2 discovery: the members of a new cluster find each other through a registry in another etcd
//! cluster. It works like v3 discovery, but accesses the registry through the v2 API, under a URL
//! such as `http://10.0.0.1:2379/v2/keys/_etcd/registry/<token>`.

use std::time::Duration;

use bytes::Bytes;
use castd_common::fetch::send;
use castd_proto::mvccpb::KeyValue;
use castd_storage::MemberId;
use castd_tls::{Connector, TlsOptions};
use http::header::CONTENT_TYPE;
use http::{Method, Request, Uri};
use serde::Deserialize;

use super::discovery::{DiscoveryError, Registry};
use crate::config::InitialCluster;

/// Timeout of ordinary requests. It does not apply to the long poll that waits for a change.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(5);
const RETRY_PAUSE: Duration = Duration::from_secs(2);

/// The registry's subdirectory with the key `size`, whose value is the number of members.
const CONFIG: &str = "_config";

// Error codes of the v2 API.
const KEY_NOT_FOUND: u32 = 100;
const KEY_EXISTS: u32 = 105;

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Reply {
    error_code: u32,
    node: Node,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Node {
    key: String,
    value: String,
    nodes: Vec<Self>,
    created_index: i64,
}

/// Registers this member and waits until all members have registered. Returns the members in the
/// format of `--initial-cluster`. Retries forever while the discovery service does not respond.
///
/// # Errors
/// When a URL is invalid, the cluster size is missing or invalid, the cluster is full, or this
/// member's id is already registered. The messages match etcd's.
pub(super) async fn join(
    url: &str,
    member_id: MemberId,
    own: &InitialCluster,
) -> Result<String, String> {
    tracing::info!(url, "bootstrapping cluster using discovery");
    let service = Service::new(url)?;
    let name = member_id.to_string();
    let joining = async {
        service.check(&name).await?;
        service.register(&name, &own.to_string()).await?;
        loop {
            let Listing { registry, size, index } = service.check(&name).await?;
            if registry.members.len() >= size {
                return registry.cluster(size);
            }
            tracing::info!(size, found = registry.members.len(), "waiting for peers");
            service.wait_for_change(index).await;
        }
    };
    joining.await.map_err(|error: DiscoveryError| error.to_string())
}

/// The result of reading the registry.
struct Listing {
    registry: Registry,
    /// The size of the complete cluster.
    size: usize,
    /// The index of the v2 store at which the members were read.
    index: u64,
}

struct Service {
    endpoint: String,
    path: String,
    tls: Option<Connector>,
}

impl Service {
    fn new(url: &str) -> Result<Self, String> {
        let invalid =
            || format!("invalid value {url:?} for --discovery: it must be an http or https URL");
        let uri: Uri = url.parse().map_err(|_| invalid())?;
        let (default_port, tls) = match uri.scheme_str() {
            Some("http") => (80, None),
            Some("https") => (443, Some(Connector::new(&TlsOptions::default())?)),
            _ => return Err(invalid()),
        };
        let host = uri.host().ok_or_else(invalid)?;
        let endpoint = format!("{host}:{}", uri.port_u16().unwrap_or(default_port));
        Ok(Self { endpoint, path: uri.path().trim_end_matches('/').to_owned(), tls })
    }

    /// Reads the registry. Fails if the cluster is already full without this member, whose id is
    /// `own_id`.
    async fn check(&self, own_id: &str) -> Result<Listing, DiscoveryError> {
        let (size_reply, _) = self.request(Method::GET, &format!("/{CONFIG}/size"), "").await;
        if size_reply.error_code == KEY_NOT_FOUND {
            return Err(DiscoveryError::SizeNotFound);
        }
        let size = size_reply.node.value.parse().ok().filter(|size| *size > 0);
        let size = size.ok_or(DiscoveryError::BadSizeKey)?;
        let (members, index) = self.request(Method::GET, "", "").await;
        let mut registry = Registry::default();
        for node in members.node.nodes {
            // The last segment of a key is a member's id, or the name of the configuration
            // directory.
            let name = node.key.rsplit('/').next().unwrap_or_default().to_owned();
            if name != CONFIG {
                let key = name.into();
                let value = node.value.into();
                let create_revision = node.created_index;
                registry.add(&KeyValue { key, value, create_revision, ..KeyValue::default() });
            }
        }
        if registry.can_join(own_id, size) {
            Ok(Listing { registry, size, index })
        } else {
            Err(DiscoveryError::Full)
        }
    }

    /// Creates the registry key `name` with the value `line`. Fails if the key already exists.
    async fn register(&self, name: &str, line: &str) -> Result<(), DiscoveryError> {
        let percent_encode = |byte: u8| match byte {
            b'a'..=b'z' | b'A'..=b'Z' | b'0'..=b'9' => char::from(byte).to_string(),
            byte => format!("%{byte:02X}"),
        };
        let body = format!("value={}", line.bytes().map(percent_encode).collect::<String>());
        let (reply, _) =
            self.request(Method::PUT, &format!("/{name}?prevExist=false"), &body).await;
        match reply.error_code {
            KEY_EXISTS => Err(DiscoveryError::DuplicateId),
            _ => Ok(()),
        }
    }

    /// Waits for the first change of the registry after `index`. May also return without a change,
    /// for example when the connection is lost.
    async fn wait_for_change(&self, index: u64) {
        let query = format!("?recursive=true&wait=true&waitIndex={}", index + 1);
        if let Err(error) = self.request_once(Method::GET, &query, "").await {
            tracing::warn!(error, "lost the connection to the discovery service");
            tokio::time::sleep(RETRY_PAUSE).await;
        }
    }

    /// Sends a request until the service answers it. Returns the reply and its `X-Etcd-Index`.
    async fn request(&self, method: Method, path: &str, body: &str) -> (Reply, u64) {
        loop {
            let request = self.request_once(method.clone(), path, body);
            let error = match tokio::time::timeout(REQUEST_TIMEOUT, request).await {
                Ok(Ok(answer)) => return answer,
                Ok(Err(error)) => error,
                Err(_) => "the request timed out".to_owned(),
            };
            tracing::warn!(error, "retry connecting to discovery service");
            tokio::time::sleep(RETRY_PAUSE).await;
        }
    }

    /// Sends one request, without retries. Returns the reply and its `X-Etcd-Index` header.
    async fn request_once(
        &self,
        method: Method,
        path: &str,
        body: &str,
    ) -> Result<(Reply, u64), String> {
        let request = Request::builder()
            .method(method)
            .uri(format!("{}{path}", self.path))
            .header(CONTENT_TYPE, "application/x-www-form-urlencoded")
            .body(Bytes::from(body.to_owned()).into())
            .map_err(|error| error.to_string())?;
        let response = send(&self.endpoint, request, self.tls.as_ref(), &castd_tls::Direct).await;
        let response = response.map_err(|error| error.to_string())?;
        if response.status().is_server_error() {
            return Err(format!("the service answers with {}", response.status()));
        }
        let header = response.headers().get("x-etcd-index").and_then(|value| value.to_str().ok());
        let index = header.and_then(|text| text.parse().ok()).unwrap_or_default();
        let reply = serde_json::from_slice(response.body()).map_err(|error| error.to_string())?;
        Ok((reply, index))
    }
}
