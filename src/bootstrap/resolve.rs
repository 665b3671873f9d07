//! Resolves the hosts of URLs, with retries.
//!
//! Retries are needed because container runtimes create a container's DNS record together with the
//! container, so the record may not exist yet when the member starts. Lookups run on other threads,
//! so that the member can handle signals while it waits.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::{Instant, sleep, timeout_at};

use crate::config::{Url, needs_lookup};

/// How often and for how long a failed lookup is repeated.
#[derive(Clone, Copy, Debug)]
pub(super) struct RetryPolicy {
    /// The pause after a failed lookup.
    pub(super) interval: Duration,
    /// The total time for all attempts to look up a host.
    pub(super) timeout: Duration,
}

impl Default for RetryPolicy {
    /// The same interval and timeout as in etcd.
    fn default() -> Self {
        Self { interval: Duration::from_secs(1), timeout: Duration::from_secs(30) }
    }
}

/// The results of looking up several hosts.
#[derive(Debug)]
pub(super) struct Addresses {
    /// For each host, its address, or the error of the last attempt to look it up.
    by_host: BTreeMap<String, Result<IpAddr, String>>,
}

impl Addresses {
    /// Resolves the hosts of the URLs, with retries.
    pub(super) async fn resolve<'a>(urls: impl IntoIterator<Item = &'a Url>) -> Self {
        Self::resolve_with(urls, RetryPolicy::default(), look_up).await
    }

    /// Resolves the hosts of `urls` concurrently by calling `look_up`, with retries as in `policy`.
    async fn resolve_with<'a, F, L>(
        urls: impl IntoIterator<Item = &'a Url>,
        policy: RetryPolicy,
        look_up: F,
    ) -> Self
    where
        F: Fn(String) -> L,
        L: Future<Output = io::Result<IpAddr>>,
    {
        let hosts: BTreeSet<&str> =
            urls.into_iter().filter(|url| needs_lookup(url)).map(Url::host).collect();
        let lookups = hosts.iter().map(|host| resolve_host(host, policy, &look_up));
        let addresses = join_all(lookups).await;
        Self { by_host: hosts.into_iter().map(str::to_owned).zip(addresses).collect() }
    }

    /// Returns the socket address of a URL, or the error of the last attempt to look up the URL's
    /// host.
    pub(super) fn of(&self, url: &Url) -> Result<SocketAddr, String> {
        match self.by_host.get(url.host()) {
            Some(found) => Ok(SocketAddr::new(found.clone()?, url.port().unwrap_or_default())),
            None => Err("the host was not looked up".to_owned()),
        }
    }
}

/// Repeats the lookup of `host` until the lookup succeeds or the policy's timeout has passed.
async fn resolve_host<F, L>(host: &str, policy: RetryPolicy, look_up: &F) -> Result<IpAddr, String>
where
    F: Fn(String) -> L,
    L: Future<Output = io::Result<IpAddr>>,
{
    let RetryPolicy { interval, timeout } = policy;
    let deadline = Instant::now() + timeout;
    let mut last_error = "lookup timed out".to_owned();
    let lookup = async {
        loop {
            match look_up(host.to_owned()).await {
                Ok(address) => return address,
                Err(error) => last_error = error.to_string(),
            }
            tracing::warn!(
                { host, "retry-interval" = ?interval, error = last_error },
                "failed to resolve URL Host"
            );
            sleep(interval).await;
        }
    };
    match timeout_at(deadline, lookup).await {
        Ok(address) => {
            tracing::info!({ host, "resolved-addr" = %address }, "resolved URL Host");
            Ok(address)
        }
        Err(_) => {
            tracing::warn!({ host, error = last_error }, "failed to resolve URL Host; returning");
            Err(last_error)
        }
    }
}

/// Looks up `host` once, and returns the address by which etcd compares peer URLs.
async fn look_up(host: String) -> io::Result<IpAddr> {
    // `decode_zone` unescapes the `%25` in an IPv6 address such as `fe80::1%25eth0`.
    let found = tokio::net::lookup_host((castd_tls::decode_zone(&host), 0)).await?;
    // Go sorts as glibc does, except that private IPv6 addresses come after IPv4 (RFC 6724).
    let is_private_v6 = |ip: &IpAddr| matches!(ip, IpAddr::V6(v6) if v6.is_unique_local());
    let first = found.map(|address| address.ip()).min_by_key(is_private_v6);
    first.ok_or_else(|| io::Error::new(io::ErrorKind::NotFound, "the host has no address"))
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use super::*;

    const FAST: RetryPolicy =
        RetryPolicy { interval: Duration::from_millis(1), timeout: Duration::from_secs(60) };

    fn urls(list: &str) -> Vec<Url> {
        Url::parse_list(list).unwrap()
    }

    #[tokio::test]
    async fn resolver_retries_each_host_until_it_succeeds() {
        let lookups = RefCell::new(Vec::new());
        let look_up = async |host: String| {
            lookups.borrow_mut().push(host.clone());
            let attempts = lookups.borrow().iter().filter(|other| **other == host).count();
            match host.as_str() {
                "late" if attempts < 3 => Err(io::Error::other("no such host")),
                _ => Ok([10, 0, 0, 1].into()),
            }
        };
        let urls = urls("http://late:1,http://late:2,http://soon:3,http://localhost:4");
        let found = Addresses::resolve_with(&urls, FAST, look_up).await;
        let ports: Vec<Option<u16>> =
            urls.iter().map(|url| Some(found.of(url).ok()?.port())).collect();
        // The URL with `localhost` comes third, because `urls` is sorted. Its port is `None`,
        // because `localhost` is never looked up.
        assert_eq!(ports, [Some(1), Some(2), None, Some(3)]);
        assert_eq!(lookups.into_inner(), ["late", "soon", "late", "late"]);
    }

    #[tokio::test]
    async fn resolver_returns_last_error_after_retries() {
        let urls = urls("http://never:1");
        let short = RetryPolicy { timeout: Duration::from_millis(20), ..FAST };
        let unknown = async |_| Err(io::Error::other("no such host"));
        let found = Addresses::resolve_with(&urls, short, unknown).await;
        assert_eq!(found.of(&urls[0]), Err("no such host".to_owned()));
        let silent = async |_| std::future::pending().await;
        let found = Addresses::resolve_with(&urls, short, silent).await;
        assert_eq!(found.of(&urls[0]), Err("lookup timed out".to_owned()));
    }

    #[tokio::test]
    async fn ip_addresses_are_resolved_without_name_server() {
        let urls = urls("http://127.0.0.1:1,http://[::1]:2");
        let found = Addresses::resolve(&urls).await;
        assert_eq!(found.of(&urls[0]), Ok(([127, 0, 0, 1], 1).into()));
        assert_eq!(found.of(&urls[1]), Ok((std::net::Ipv6Addr::LOCALHOST, 2).into()));
    }
}
