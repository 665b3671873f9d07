//! v3 discovery: the members of a new cluster find each other through a registry in another
//! etcd cluster.
//!
//! The registry is the keys under `/_etcd/registry/<token>`. The operator sets the key
//! `_config/size` to the number of members. Each member writes `name=url,...` to its own key under
//! `members/`. The first `size` members to register form the cluster.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use castd_client::{Client, ClientOptions, prefix_end};
use castd_common::go::parse_int;
use castd_proto::etcdserverpb::{PutRequest, RangeRequest, RangeResponse, WatchCreateRequest};
use castd_proto::mvccpb::KeyValue;
use castd_proto::mvccpb::event::EventType;
use castd_storage::MemberId;
use castd_tls::{Connector, LoadError};
use tonic::Status;

use crate::config::{DiscoveryService, InitialCluster};

/// Number of failed attempts after which the backoff no longer doubles.
const MAX_DOUBLINGS: u32 = 8;

/// Why discovery has failed. The messages match etcd's.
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
    Tls(LoadError),
    #[error("discovery: {0}")]
    Service(Box<Status>),
}

impl From<Status> for DiscoveryError {
    fn from(status: Status) -> Self {
        Self::Service(Box::new(status))
    }
}

/// Registers this member and waits until all members have registered. Returns the members in the
/// format of `--initial-cluster`. Retries forever while the discovery service does not respond.
///
/// # Errors
/// When the client cannot be created, the cluster size is missing or invalid, the cluster is full,
/// or a registered URL is invalid. The messages match etcd's.
pub(super) async fn join(
    service: &DiscoveryService,
    member_id: MemberId,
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
    /// The members, in the order in which they registered.
    pub(super) members: Vec<Registration>,
}

/// A member's key in the registry. Registrations are ordered by their create revision.
#[derive(Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Registration {
    create_revision: i64,
    key: String,
    /// The key's value: `name=url,...`.
    line: String,
}

/// The result of reading the registry.
struct Listing {
    registry: Registry,
    /// The size of the complete cluster.
    size: usize,
    /// The revision at which the members were read.
    revision: i64,
}

impl Registry {
    /// Adds the member that the registry entry `kv` describes. Ignores the entry if its value is
    /// invalid, or if its key was already added.
    pub(super) fn add(&mut self, kv: &KeyValue) {
        let key = String::from_utf8_lossy(&kv.key).trim().to_owned();
        let line = String::from_utf8_lossy(&kv.value).trim().to_owned();
        if !line.contains('=') {
            tracing::warn!(key, line, "invalid peer info returned from discovery service");
            return;
        }
        if self.members.iter().any(|member| member.key == key) {
            tracing::warn!(key, line, "found duplicate peer from discovery service");
            return;
        }
        tracing::info!(key, line, "found peer from discovery service");
        self.members.push(Registration { create_revision: kv.create_revision, key, line });
        self.members.sort();
    }

    /// Whether a cluster of `size` members has room for the member with this key. Only the first
    /// `size` members to register are admitted. A member that has not registered yet is assumed to
    /// register next.
    pub(super) fn can_join(&self, key: &str, size: usize) -> bool {
        let position = self.members.iter().position(|member| member.key == key);
        position.unwrap_or(self.members.len()) < size
    }

    /// Formats the first `size` members as a value for `--initial-cluster`.
    pub(super) fn cluster(&self, size: usize) -> Result<String, DiscoveryError> {
        let lines: Vec<&str> =
            self.members.iter().take(size).map(|member| member.line.as_str()).collect();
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
    /// Number of consecutive failed requests, which determines the backoff.
    failures: u32,
}

impl<'a> DiscoveryClient<'a> {
    fn new(service: &'a DiscoveryService, member_id: MemberId) -> Result<Self, DiscoveryError> {
        let tls = service.tls.as_ref().map(Connector::load).transpose();
        let tls = tls.map_err(DiscoveryError::Tls)?;
        let client = Client::new(ClientOptions {
            endpoints: service.endpoints.clone(),
            tls: tls.map(Arc::new),
            credentials: service.credentials.clone(),
            connect_timeout: service.dial_timeout,
            keepalive_interval: service.keepalive_time,
            keepalive_timeout: service.keepalive_timeout,
            ..ClientOptions::default()
        });
        let client = client.map_err(DiscoveryError::Client)?;
        let prefix = format!("/_etcd/registry/{}", service.token);
        let own_key = format!("{prefix}/members/{member_id}");
        Ok(Self { service, client, prefix, own_key, failures: 0 })
    }

    /// Registers this member with the value `line`, waits for the other members, and returns the
    /// cluster in the format of `--initial-cluster`.
    async fn join(&mut self, line: &str) -> Result<String, DiscoveryError> {
        // Do not register in a cluster that is already full.
        self.check().await?;
        self.register(line).await;
        let Listing { mut registry, size, revision } = self.check().await?;
        if registry.members.len() < size {
            self.wait_for_others(&mut registry, size, revision).await;
        }
        registry.cluster(size)
    }

    /// Reads the registry, with retries. Fails if other members have already filled the cluster.
    async fn check(&mut self) -> Result<Listing, DiscoveryError> {
        loop {
            match self.fetch_registry().await {
                Ok(listing) => {
                    self.failures = 0;
                    if !listing.registry.can_join(&self.own_key, listing.size) {
                        return Err(DiscoveryError::Full);
                    }
                    return Ok(listing);
                }
                Err(DiscoveryError::Service(status)) => {
                    self.back_off("cluster status check", &status).await;
                }
                Err(error) => return Err(error),
            }
        }
    }

    /// Reads the cluster size and the registered members from the discovery service.
    async fn fetch_registry(&mut self) -> Result<Listing, DiscoveryError> {
        let size_response = self.range(format!("{}/_config/size", self.prefix), false).await?;
        let size_key = size_response.kvs.first().ok_or(DiscoveryError::SizeNotFound)?;
        let size = parse_size(&size_key.value).ok_or(DiscoveryError::BadSizeKey)?;
        let members = self.range(format!("{}/members", self.prefix), true).await?;
        let mut registry = Registry::default();
        for kv in &members.kvs {
            registry.add(kv);
        }
        let revision = members.header.map_or(0, |header| header.revision);
        Ok(Listing { registry, size, revision })
    }

    /// Writes this member's `name=url,...` line to the registry, and retries until the write
    /// succeeds.
    async fn register(&mut self, line: &str) {
        while let Err(status) = self.put(line).await {
            self.back_off("register member itself", &status).await;
        }
        self.failures = 0;
        tracing::info!(key = self.own_key, line, "register member itself successfully");
    }

    /// Watches the registry until it has `size` members.
    async fn wait_for_others(&mut self, registry: &mut Registry, size: usize, revision: i64) {
        let mut next_revision = revision + 1;
        while registry.members.len() < size {
            let found = registry.members.len();
            tracing::info!(size, found, "waiting for peers from discovery service");
            if let Err(status) = self.watch_members(registry, size, &mut next_revision).await {
                self.back_off("watch for peers", &status).await;
            }
        }
        tracing::info!(size, "found all needed peers from discovery service");
    }

    /// Adds new registrations to `registry` until it has `size` members. Advances `next_revision`,
    /// so that the caller can resume the watch after an error.
    async fn watch_members(
        &mut self,
        registry: &mut Registry,
        size: usize,
        next_revision: &mut i64,
    ) -> Result<(), Status> {
        let prefix = format!("{}/members", self.prefix);
        let mut watcher = self.client.watch(WatchCreateRequest {
            range_end: prefix_end(prefix.as_bytes()),
            key: prefix.into(),
            start_revision: *next_revision,
            ..WatchCreateRequest::default()
        });
        while registry.members.len() < size {
            let response = watcher.next().await?;
            if response.canceled {
                return Err(Status::unavailable(response.cancel_reason));
            }
            for event in &response.events {
                if event.r#type() == EventType::Put
                    && let Some(kv) = &event.kv
                {
                    registry.add(kv);
                }
            }
            if let Some(header) = response.header {
                *next_revision = (*next_revision).max(header.revision + 1);
            }
            self.failures = 0;
        }
        Ok(())
    }

    /// Reads `key` or, if `is_prefix` is set, all keys that start with `key`.
    async fn range(&mut self, key: String, is_prefix: bool) -> Result<RangeResponse, Status> {
        let range_end = if is_prefix { prefix_end(key.as_bytes()) } else { Bytes::new() };
        let range = RangeRequest { key: key.into(), range_end, ..RangeRequest::default() };
        with_timeout(self.service, self.client.call(range)).await
    }

    /// Writes `line`, which has the form `name=url,...`, to this member's key in the registry.
    async fn put(&mut self, line: &str) -> Result<(), Status> {
        let key = self.own_key.clone().into();
        let value = line.to_owned().into();
        let put = PutRequest { key, value, ..PutRequest::default() };
        with_timeout(self.service, self.client.call(put)).await.map(|_| ())
    }

    /// Logs that `step` has failed, and sleeps. The pause doubles with each consecutive failure, up
    /// to a maximum.
    async fn back_off(&mut self, step: &str, status: &Status) {
        self.failures += 1;
        let doublings = self.failures.min(MAX_DOUBLINGS);
        let pause = Duration::from_secs(1 << doublings);
        tracing::warn!(
            { reason = step, backoff = ?pause, error = status.message() },
            "retry connecting to discovery service"
        );
        tokio::time::sleep(pause).await;
    }
}

/// Parses the cluster size, which must be positive.
fn parse_size(value: &[u8]) -> Option<usize> {
    let text = std::str::from_utf8(value).ok()?;
    let size = usize::try_from(parse_int(text).ok()?).ok()?;
    (size > 0).then_some(size)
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
