//! The members that clients see: the proxies themselves, so that clients keep using them.

use std::time::Duration;

use castd_client::{Client, prefix_end};
use castd_proto::etcdserverpb::{
    LeaseGrantRequest, Member, MemberListResponse, PutRequest, RangeRequest,
};
use tonic::Status;

const RETRY_PAUSE: Duration = Duration::from_secs(1);

/// How this proxy presents itself.
#[derive(Clone)]
pub(super) struct Advertised {
    /// This proxy's address for clients.
    pub(super) url: String,
    /// The key prefix under which all proxies register their addresses; empty if they do not
    /// register.
    pub(super) prefix: String,
    pub(super) ttl: i64,
}

impl Advertised {
    /// The proxies, as members of the cluster.
    pub(super) async fn members(&self, client: &Client) -> Result<MemberListResponse, Status> {
        let member =
            |url: String| Member { name: hostname(), client_urls: vec![url], ..Member::default() };
        if self.prefix.is_empty() {
            let members = vec![member(self.url.clone())];
            return Ok(MemberListResponse { members, ..MemberListResponse::default() });
        }
        let prefix = format!("{}/", self.prefix);
        let found = client.call(RangeRequest {
            range_end: prefix_end(prefix.as_bytes()),
            key: prefix.clone().into(),
            ..RangeRequest::default()
        });
        let found = found.await?;
        let urls = found.kvs.iter().map(|kv| String::from_utf8_lossy(&kv.key[prefix.len()..]));
        let members = urls.map(|url| member(url.into_owned())).collect();
        Ok(MemberListResponse { header: found.header, members })
    }

    /// Keeps this proxy registered, if it has a prefix.
    pub(super) async fn register(self, client: Client) {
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

    /// Registers this proxy, in etcd's format, and renews the registration's lease until it
    /// expires.
    async fn register_once(&self, client: &Client) -> Result<(), Status> {
        let lease = client.call(LeaseGrantRequest { ttl: self.ttl, id: 0 }).await?.id;
        let metadata = serde_json::json!({ "name": hostname() }).to_string();
        let value = serde_json::json!({ "Op": 0, "Addr": self.url, "Metadata": metadata });
        let key = format!("{}/{}", self.prefix, self.url).into();
        let value = value.to_string().into();
        client.call(PutRequest { key, value, lease, ..PutRequest::default() }).await?;
        tracing::info!(prefix = self.prefix, address = self.url, "registered this proxy");
        let mut renewals = client.keep_alive(lease);
        while renewals.next().await?.is_some() {}
        Ok(())
    }
}

/// Follows changes of the cluster's members, unless `interval` is zero.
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
