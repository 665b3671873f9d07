//! Answers `MemberList` with the addresses of the proxies instead of the real members. Clients that
//! update their endpoints from the member list then keep connecting through a proxy.

use std::time::Duration;

use castd_client::{Bytes, Client, KeyValue, is_connection_lost, prefix_end};
use castd_proto::etcdserverpb::{
    LeaseGrantRequest, Member, MemberListResponse, PutRequest, RangeRequest, RangeResponse,
};
use futures_util::future::OptionFuture;
use tonic::Status;

const RETRY_PAUSE: Duration = Duration::from_secs(1);

/// The address that this proxy advertises to clients, and the settings for registering that address
/// in the cluster.
pub(super) struct Advertised {
    /// This proxy's address for clients. If it is empty, the real members are listed.
    pub(super) url: String,
    /// The key prefix under which all proxies register their addresses; empty if they do not
    /// register.
    pub(super) prefix: String,
    /// The TTL, in seconds, of the lease under which this proxy's address is registered.
    pub(super) ttl: i64,
}

impl Advertised {
    /// Builds the response to `MemberList`, which lists each registered proxy as a member. If the caller
    /// finds none, it lists this proxy: a client that follows an empty list would lose all its endpoints.
    pub(super) async fn members(&self, client: Client) -> Result<MemberListResponse, Status> {
        let key = Bytes::from(format!("{}/", self.prefix));
        let address_offset = key.len();
        let request = RangeRequest { range_end: prefix_end(&key), key, ..RangeRequest::default() };
        let reading = (!self.prefix.is_empty()).then(|| client.call(request));
        let found = match OptionFuture::from(reading).await {
            Some(Ok(registered)) => registered,
            Some(Err(status)) if is_connection_lost(&status) => return Err(status),
            Some(Err(_)) | None => RangeResponse::default(),
        };
        let url = |kv: &KeyValue| String::from_utf8_lossy(&kv.key[address_offset..]).into_owned();
        let mut urls = Vec::from_iter(found.kvs.iter().map(url));
        if urls.is_empty() {
            urls.push(self.url.clone());
        }
        let member = |url| Member { name: hostname(), client_urls: vec![url], ..Member::default() };
        let members = urls.into_iter().map(member).collect();
        Ok(MemberListResponse { header: found.header, members })
    }

    /// Keeps this proxy's address registered in the cluster, and registers it again after a
    /// failure. Does nothing if `prefix` is empty. Never returns.
    pub(super) async fn register(&self, client: Client) {
        if self.prefix.is_empty() {
            return std::future::pending().await;
        }
        loop {
            if let Err(status) = self.register_once(&client).await {
                tracing::warn!(error = status.message(), "cannot register this proxy");
            }
            tokio::time::sleep(RETRY_PAUSE).await;
        }
    }

    /// Writes this proxy's address to a key with a lease, in the same format as etcd's proxy. Then
    /// keeps the lease alive, and returns when the lease has expired or cannot be renewed.
    async fn register_once(&self, client: &Client) -> Result<(), Status> {
        let lease = client.call(LeaseGrantRequest { ttl: self.ttl, id: 0 }).await?.id;
        // `Op` 0 means that the address is added. `Metadata` is JSON inside a string.
        let metadata = serde_json::json!({ "name": hostname() }).to_string();
        let value = serde_json::json!({ "Op": 0, "Addr": self.url, "Metadata": metadata });
        let key = format!("{}/{}", self.prefix, self.url).into();
        let value = value.to_string().into();
        client.call(PutRequest { key, value, lease, ..PutRequest::default() }).await?;
        tracing::info!(prefix = self.prefix, address = self.url, "registered this proxy");
        let mut renewals = client.keep_alive(lease);
        // The loop ends when the lease has expired.
        while renewals.next().await?.is_some() {}
        Ok(())
    }
}

/// Periodically replaces the client's endpoints by the client URLs of the cluster's current
/// members. Does nothing if `interval` is zero. Never returns.
pub(super) async fn sync_endpoints(client: &Client, interval: Duration) {
    if interval.is_zero() {
        return std::future::pending().await;
    }
    loop {
        tokio::time::sleep(interval).await;
        if let Err(status) = client.sync_endpoints().await {
            tracing::warn!(error = status.message(), "cannot update the endpoints");
        }
    }
}

fn hostname() -> String {
    rustix::system::uname().nodename().to_string_lossy().into_owned()
}
