//! v3 discovery: the members of a new cluster find each other through a registry in another
//! etcd cluster.
//!
//! The registry is below `/_etcd/registry/<token>`. The operator sets `_config/size`, the number
//! of members. Each member writes `name=url,...` below `members/`. The first `size` members form
//! the cluster.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use castd_client::{Client, ClientOptions, prefix_end};
use castd_common::go::parse_int;
use castd_proto::etcdserverpb::{PutRequest, RangeRequest, RangeResponse, WatchCreateRequest};
use castd_proto::mvccpb::KeyValue;
use castd_proto::mvccpb::event::EventType;
use castd_tls::Connector;
use tonic::Status;

use crate::config::{DiscoveryService, InitialCluster};

/// Number of failed attempts after which the backoff no longer doubles.
const MAX_DOUBLINGS: u32 = 8;

/// Discovery errors, with etcd's texts.
#[derive(Debug, thiserror::Error)]
pub(super) enum DiscoveryError {
    #[error("discovery: invalid peer URL")]
    InvalidUrl,
    #[error("discovery: size key is bad")]
    BadSizeKey,
    #[error("discovery: size key not found")]
    SizeNotFound,
    #[error("discovery: cluster is full")]
    Full,
    #[error("discovery: found duplicate id")]
    DuplicateId,
    #[error("discovery: {0}")]
    Client(String),
    #[error("discovery: {0}")]
    Service(Box<Status>),
}

impl From<Status> for DiscoveryError {
    fn from(status: Status) -> Self {
        Self::Service(Box::new(status))
    }
}

/// Registers this member and waits until the cluster is complete. Returns its members in the
/// format of `--initial-cluster`. Retries forever while the service does not respond.
///
/// # Errors
/// With etcd's texts.
pub(super) async fn join(
    service: &DiscoveryService,
    member_id: u64,
    own: &InitialCluster,
) -> Result<String, String> {
    tracing::info!(?service, "Bootstrapping cluster using v3 discovery.");
    let mut client = DiscoveryClient::new(service, member_id).map_err(|error| error.to_string())?;
    let found = client.join(&own.to_string()).await;
    match &found {
        Ok(cluster) => tracing::info!(cluster, "discovery joined cluster successfully"),
        Err(error) => tracing::error!(%error, "discovery failed to join cluster"),
    }
    found.map_err(|error| error.to_string())
}

/// The registered members.
#[derive(Debug, Default, PartialEq, Eq)]
pub(super) struct Registry {
    /// Create revision, key and `name=url,...`, in this order.
    pub(super) members: Vec<(i64, String, String)>,
}

impl Registry {
    /// Adds a member, unless its value is invalid or its key is known.
    pub(super) fn add(&mut self, kv: &KeyValue) {
        let key = String::from_utf8_lossy(&kv.key).trim().to_owned();
        let line = String::from_utf8_lossy(&kv.value).trim().to_owned();
        if !line.contains('=') {
            tracing::warn!(key, line, "invalid peer info returned from discovery service");
            return;
        }
        if self.members.iter().any(|(_, known, _)| *known == key) {
            tracing::warn!(key, line, "found duplicate peer from discovery service");
            return;
        }
        tracing::info!(key, line, "found peer from discovery service");
        self.members.push((kv.create_revision, key, line));
        self.members.sort();
    }

    /// Whether the member with this key is, or would be, among the first `size`.
    pub(super) fn can_join(&self, key: &str, size: usize) -> bool {
        self.members.iter().position(|(_, known, _)| known == key).unwrap_or(self.members.len())
            < size
    }

    /// The first `size` members.
    pub(super) fn cluster(&self, size: usize) -> Result<String, DiscoveryError> {
        let lines: Vec<&str> =
            self.members.iter().take(size).map(|(_, _, line)| line.as_str()).collect();
        let cluster = lines.join(",");
        InitialCluster::parse(&cluster).map_err(|_| DiscoveryError::InvalidUrl)?;
        Ok(cluster)
    }
}

/// A client of the discovery service.
struct DiscoveryClient<'a> {
    service: &'a DiscoveryService,
    client: Client,
    prefix: String,
    own_key: String,
    attempts: u32,
}

impl<'a> DiscoveryClient<'a> {
    fn new(service: &'a DiscoveryService, member_id: u64) -> Result<Self, DiscoveryError> {
        let tls = service.tls.as_ref().map(Connector::new).transpose();
        let client = Client::new(ClientOptions {
            endpoints: service.endpoints.clone(),
            tls: tls.map_err(DiscoveryError::Client)?.map(Arc::new),
            credentials: service.credentials.clone(),
            connect_timeout: service.dial_timeout,
            keepalive_interval: service.keepalive_time,
            keepalive_timeout: service.keepalive_timeout,
            ..ClientOptions::default()
        });
        let client = client.map_err(DiscoveryError::Client)?;
        let prefix = format!("/_etcd/registry/{}", service.token);
        let own_key = format!("{prefix}/members/{member_id:x}");
        Ok(Self { service, client, prefix, own_key, attempts: 0 })
    }

    async fn join(&mut self, line: &str) -> Result<String, DiscoveryError> {
        self.check().await?;
        self.register(line).await;
        let (mut registry, size, revision) = self.check().await?;
        if registry.members.len() < size {
            self.wait_for_others(&mut registry, size, revision).await;
        }
        registry.cluster(size)
    }

    /// The registered members, the cluster size, and the revision of the registry.
    async fn check(&mut self) -> Result<(Registry, usize, i64), DiscoveryError> {
        loop {
            match self.fetch_registry().await {
                Ok((registry, size, revision)) => {
                    self.attempts = 0;
                    if !registry.can_join(&self.own_key, size) {
                        return Err(DiscoveryError::Full);
                    }
                    return Ok((registry, size, revision));
                }
                Err(DiscoveryError::Service(status)) => {
                    self.back_off("cluster status check", &status).await;
                }
                Err(error) => return Err(error),
            }
        }
    }

    async fn fetch_registry(&mut self) -> Result<(Registry, usize, i64), DiscoveryError> {
        let size = self.range(format!("{}/_config/size", self.prefix), false).await?;
        let size = size.kvs.first().ok_or(DiscoveryError::SizeNotFound)?;
        let size = std::str::from_utf8(&size.value).ok().and_then(|text| parse_int(text).ok());
        let size = size.and_then(|size| usize::try_from(size).ok()).filter(|size| *size > 0);
        let size = size.ok_or(DiscoveryError::BadSizeKey)?;
        let members = self.range(format!("{}/members", self.prefix), true).await?;
        let mut registry = Registry::default();
        members.kvs.iter().for_each(|kv| registry.add(kv));
        Ok((registry, size, members.header.map_or(0, |header| header.revision)))
    }

    async fn register(&mut self, line: &str) {
        while let Err(status) = self.put(line).await {
            self.back_off("register member itself", &status).await;
        }
        self.attempts = 0;
        tracing::info!(key = self.own_key, line, "register member itself successfully");
    }

    /// Watches the registry until it has `size` members.
    async fn wait_for_others(&mut self, registry: &mut Registry, size: usize, revision: i64) {
        let mut next = revision + 1;
        while registry.members.len() < size {
            let found = registry.members.len();
            tracing::info!(size, found, "waiting for peers from discovery service");
            if let Err(status) = self.watch_members(registry, size, &mut next).await {
                self.back_off("watch for peers", &status).await;
            }
        }
        tracing::info!(size, "found all needed peers from discovery service");
    }

    async fn watch_members(
        &mut self,
        registry: &mut Registry,
        size: usize,
        next: &mut i64,
    ) -> Result<(), Status> {
        let prefix = format!("{}/members", self.prefix);
        let mut watcher = self.client.watch(WatchCreateRequest {
            range_end: prefix_end(prefix.as_bytes()),
            key: prefix.into(),
            start_revision: *next,
            ..WatchCreateRequest::default()
        });
        while registry.members.len() < size {
            let response = watcher.next().await?;
            if response.canceled {
                return Err(Status::unavailable(response.cancel_reason));
            }
            let puts = response.events.iter().filter(|event| event.r#type() == EventType::Put);
            puts.filter_map(|event| event.kv.as_ref()).for_each(|kv| registry.add(kv));
            *next = response.header.map_or(*next, |header| header.revision + 1).max(*next);
            self.attempts = 0;
        }
        Ok(())
    }

    async fn range(&mut self, key: String, is_prefix: bool) -> Result<RangeResponse, Status> {
        let range_end = if is_prefix { prefix_end(key.as_bytes()) } else { Bytes::new() };
        let range = RangeRequest { key: key.into(), range_end, ..RangeRequest::default() };
        with_timeout(self.service, self.client.call(range)).await
    }

    async fn put(&mut self, line: &str) -> Result<(), Status> {
        let key = self.own_key.clone().into();
        let value = line.to_owned().into();
        let put = PutRequest { key, value, ..PutRequest::default() };
        with_timeout(self.service, self.client.call(put)).await.map(|_| ())
    }

    async fn back_off(&mut self, step: &str, status: &Status) {
        self.attempts += 1;
        let pause = Duration::from_secs(1 << self.attempts.min(MAX_DOUBLINGS));
        tracing::warn!(
            { reason = step, backoff = ?pause, error = status.message() },
            "retry connecting to discovery service"
        );
        tokio::time::sleep(pause).await;
    }
}

async fn with_timeout<T>(
    service: &DiscoveryService,
    call: impl Future<Output = Result<T, Status>>,
) -> Result<T, Status> {
    tokio::time::timeout(service.request_timeout, call)
        .await
        .unwrap_or_else(|_| Err(Status::deadline_exceeded("context deadline exceeded")))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn kv(revision: i64, key: &str, value: &str) -> KeyValue {
        KeyValue {
            key: key.to_owned().into(),
            value: value.to_owned().into(),
            create_revision: revision,
            ..KeyValue::default()
        }
    }

    #[test]
    fn cluster_consists_of_first_registered_members() {
        let mut registry = Registry::default();
        registry.add(&kv(9, "/m/c", "c=http://c:1"));
        registry.add(&kv(7, "/m/a", "a=http://a:1,a=http://a:2"));
        registry.add(&kv(8, "/m/b", " b=http://b:1\n"));
        registry.add(&kv(10, "/m/a", "a=http://other:1"));
        registry.add(&kv(11, "/m/d", "nonsense"));
        assert_eq!(registry.cluster(2).unwrap(), "a=http://a:1,a=http://a:2,b=http://b:1");
        assert!(registry.can_join("/m/b", 2) && !registry.can_join("/m/c", 2));
        assert!(registry.can_join("/m/new", 4) && !registry.can_join("/m/new", 3));
    }

    #[test]
    fn cluster_with_invalid_url_is_rejected() {
        let mut registry = Registry::default();
        registry.add(&kv(1, "/m/a", "a=nowhere"));
        let error = registry.cluster(1).unwrap_err();
        assert_eq!(error.to_string(), "discovery: invalid peer URL");
    }
}
