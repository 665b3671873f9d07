//! Whether this member may bootstrap or join a cluster. Never touches the data directory.

use super::model::{Config, Discovery};
use super::url::{self, Url};
use std::net::SocketAddr;

impl Config {
    /// The URLs that [`Self::check_bootstrap`] resolves: none when the advertised URLs equal this
    /// member's URLs in the initial cluster.
    pub(crate) fn urls_to_resolve(&self) -> Vec<&Url> {
        match self.own_urls() {
            Ok(own) if own != self.advertise_peer_urls => {
                own.iter().chain(&self.advertise_peer_urls).collect()
            }
            _ => Vec::new(),
        }
    }

    /// Whether this member may bootstrap a cluster. Only for a data directory without a WAL.
    /// `resolve` must know the [`Self::urls_to_resolve`]. Fails with etcd's texts.
    pub(crate) fn check_bootstrap(&self, resolve: &ResolveUrl<'_>) -> Result<(), String> {
        let own = self.own_urls()?;
        if let Err(reason) = check_same_urls(&self.advertise_peer_urls, own, resolve) {
            return Err(self.mismatch(own, &reason));
        }
        self.initial_cluster.check_unique_urls("initial cluster")
    }

    /// Whether this member may join a cluster. Unlike in `check_bootstrap`, the member's URLs in
    /// the initial cluster may differ from its advertised URLs: the cluster stored them when the
    /// member was added.
    pub fn check_join(&self) -> Result<(), String> {
        self.own_urls()?;
        self.initial_cluster.check_unique_urls("initial cluster")?;
        if matches!(self.discovery, Discovery::V2 { .. } | Discovery::V3(_)) {
            let text = "discovery URL should not be set when joining existing initial cluster";
            return Err(text.to_owned());
        }
        Ok(())
    }

    /// This member's URLs in the initial cluster.
    fn own_urls(&self) -> Result<&[Url], String> {
        let own = self.initial_cluster.members().get(&self.name).map(Vec::as_slice);
        own.ok_or_else(|| {
            format!(
                "couldn't find local name {} in the initial cluster configuration",
                castd_common::go::quote(&self.name)
            )
        })
    }

    /// The error text for advertised URLs that differ from this member's URLs in the initial
    /// cluster.
    fn mismatch(&self, own: &[Url], reason: &str) -> String {
        let advertised = url::join(&self.advertise_peer_urls);
        let name = &self.name;
        let pairs = |urls: &[&Url]| {
            urls.iter().map(|url| format!("{name}={url}")).collect::<Vec<_>>().join(",")
        };
        let all: Vec<&Url> = self.advertise_peer_urls.iter().collect();
        let missing: Vec<&Url> =
            own.iter().filter(|url| !self.advertise_peer_urls.contains(url)).collect();
        if !missing.is_empty() {
            return format!(
                "--initial-cluster has {} but missing from \
                 --initial-advertise-peer-urls={advertised} ({reason})",
                pairs(&missing)
            );
        }
        let missing: Vec<&str> = self
            .advertise_peer_urls
            .iter()
            .filter(|url| !own.contains(url))
            .map(Url::as_str)
            .collect();
        if !missing.is_empty() {
            return format!(
                "--initial-advertise-peer-urls has {} but missing from --initial-cluster={}",
                missing.join(","),
                pairs(&all)
            );
        }
        format!(
            "failed to resolve {advertised} to match --initial-cluster={} ({reason})",
            pairs(&all)
        )
    }
}

/// Resolves a URL to an address, or fails with the resolver's error.
pub(crate) type ResolveUrl<'a> = dyn Fn(&Url) -> Result<SocketAddr, String> + 'a;

/// Whether a URL has a host to resolve. `localhost` needs none.
pub(crate) fn needs_lookup(url: &Url) -> bool {
    !url.scheme().is_unix() && url.host() != "localhost"
}

/// Whether two sorted lists have the same URLs, as text or after resolving their hosts. Fails
/// with etcd's text.
pub(crate) fn check_same_urls(
    a: &[Url],
    b: &[Url],
    resolve: &ResolveUrl<'_>,
) -> Result<(), String> {
    if a.len() != b.len() {
        return Err(format!("len({}) != len({})", quoted_list(a), quoted_list(b)));
    }
    if a == b {
        return Ok(());
    }
    let resolved = |url: &Url| -> Result<String, String> {
        if !needs_lookup(url) {
            return Ok(url.to_string());
        }
        let address = resolve(url).map_err(|e| {
            format!("failed to resolve {} ({e})", castd_common::go::quote(url.as_str()))
        })?;
        Ok(format!("{}://{address}", url.scheme().as_str()))
    };
    let all_resolved = |urls: &[Url]| -> Result<Vec<String>, String> {
        let mut urls = urls.iter().map(resolved).collect::<Result<Vec<_>, _>>()?;
        urls.sort();
        Ok(urls)
    };
    for (x, y) in all_resolved(a)?.iter().zip(all_resolved(b)?) {
        if *x != y {
            return Err(format!("resolved urls: {x:?} != {y:?}"));
        }
    }
    Ok(())
}

/// Prints a list like Go's `%q`.
fn quoted_list(urls: &[Url]) -> String {
    let quoted: Vec<String> =
        urls.iter().map(|url| castd_common::go::quote(url.as_str())).collect();
    format!("[{}]", quoted.join(" "))
}
