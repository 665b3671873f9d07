//! Checks whether the configuration allows this member to bootstrap or join a cluster. Never
//! touches the data directory.

use super::model::{Config, Discovery};
use super::url::{self, Url};
use std::net::SocketAddr;

impl Config {
    /// Returns the URLs that the caller must resolve for [`Self::check_bootstrap`]. The list is
    /// empty if the advertised peer URLs equal this member's URLs in the initial cluster.
    pub(crate) fn urls_to_resolve(&self) -> Vec<&Url> {
        match self.own_urls() {
            Ok(own) if own != self.advertise_peer_urls => {
                own.iter().chain(&self.advertise_peer_urls).collect()
            }
            _ => Vec::new(),
        }
    }

    /// Checks that this member may bootstrap a cluster. Call it only if the member has no WAL.
    /// `resolve` must be able to resolve the URLs from [`Self::urls_to_resolve`].
    ///
    /// # Errors
    /// When this member is missing from the initial cluster, when its URLs there differ from its
    /// advertised peer URLs, or when the initial cluster contains a URL twice. The messages match
    /// etcd's.
    pub(crate) fn check_bootstrap(&self, resolve: &ResolveUrl<'_>) -> Result<(), String> {
        let own = self.own_urls()?;
        if let Err(reason) = check_same_urls(&self.advertise_peer_urls, own, resolve) {
            return Err(self.url_mismatch_message(own, &reason));
        }
        self.initial_cluster.check_unique_urls("initial cluster")
    }

    /// Checks that this member may join an existing cluster.
    ///
    /// Unlike `check_bootstrap`, this check allows the member's URLs in the initial cluster to
    /// differ from its advertised URLs. The cluster already stored the member's URLs when the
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

    /// Builds the error message for a mismatch between the advertised peer URLs and `cluster_urls`,
    /// which are this member's URLs in `--initial-cluster`.
    fn url_mismatch_message(&self, cluster_urls: &[Url], reason: &str) -> String {
        let advertised = url::join(&self.advertise_peer_urls);
        let name = &self.name;
        let as_initial_cluster = |urls: &[&Url]| {
            urls.iter().map(|url| format!("{name}={url}")).collect::<Vec<_>>().join(",")
        };
        let advertised_urls: Vec<&Url> = self.advertise_peer_urls.iter().collect();
        let not_advertised: Vec<&Url> =
            cluster_urls.iter().filter(|url| !self.advertise_peer_urls.contains(url)).collect();
        if !not_advertised.is_empty() {
            return format!(
                "--initial-cluster has {} but missing from \
                 --initial-advertise-peer-urls={advertised} ({reason})",
                as_initial_cluster(&not_advertised)
            );
        }
        let not_in_cluster: Vec<&str> = self
            .advertise_peer_urls
            .iter()
            .filter(|url| !cluster_urls.contains(url))
            .map(Url::as_str)
            .collect();
        if !not_in_cluster.is_empty() {
            return format!(
                "--initial-advertise-peer-urls has {} but missing from --initial-cluster={}",
                not_in_cluster.join(","),
                as_initial_cluster(&advertised_urls)
            );
        }
        format!(
            "failed to resolve {advertised} to match --initial-cluster={} ({reason})",
            as_initial_cluster(&advertised_urls)
        )
    }
}

/// Resolves a URL to an address, or fails with the resolver's error.
pub(crate) type ResolveUrl<'a> = dyn Fn(&Url) -> Result<SocketAddr, String> + 'a;

/// Whether the host of `url` must be resolved. Unix sockets and `localhost` are not resolved.
pub(crate) fn needs_lookup(url: &Url) -> bool {
    !url.scheme().is_unix() && url.host() != "localhost"
}

/// Checks that two sorted lists contain the same URLs, either as text or after resolving their
/// hosts.
///
/// # Errors
/// When the lists differ, or a host cannot be resolved. The messages match etcd's.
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
    let resolve_one = |url: &Url| -> Result<String, String> {
        if !needs_lookup(url) {
            return Ok(url.to_string());
        }
        let address = resolve(url).map_err(|e| {
            format!("failed to resolve {} ({e})", castd_common::go::quote(url.as_str()))
        })?;
        Ok(format!("{}://{address}", url.scheme().as_str()))
    };
    let resolve_and_sort = |urls: &[Url]| -> Result<Vec<String>, String> {
        let mut urls = urls.iter().map(resolve_one).collect::<Result<Vec<_>, _>>()?;
        urls.sort();
        Ok(urls)
    };
    let resolved_a = resolve_and_sort(a)?;
    let resolved_b = resolve_and_sort(b)?;
    for (url_a, url_b) in resolved_a.iter().zip(&resolved_b) {
        if url_a != url_b {
            return Err(format!("resolved urls: {url_a:?} != {url_b:?}"));
        }
    }
    Ok(())
}

/// Formats URLs as Go's `%q` formats a list of strings: `["a" "b"]`.
fn quoted_list(urls: &[Url]) -> String {
    let quoted: Vec<String> =
        urls.iter().map(|url| castd_common::go::quote(url.as_str())).collect();
    format!("[{}]", quoted.join(" "))
}
