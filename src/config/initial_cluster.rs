//! `--initial-cluster`: the initial members of a cluster.

use super::url::Url;
use std::collections::{BTreeMap, BTreeSet};
use std::fmt;

/// The members named by `--initial-cluster`, each with its peer URLs.
#[derive(Debug, Clone, PartialEq, Eq, Default)]
pub struct InitialCluster {
    members: BTreeMap<String, Vec<Url>>,
}

impl InitialCluster {
    /// Parses `name=url,name=url,...`. A member with several URLs is named several times.
    ///
    /// # Errors
    /// When a URL is invalid. The message matches etcd's.
    pub fn parse(text: &str) -> Result<Self, String> {
        let mut members: BTreeMap<String, Vec<Url>> = BTreeMap::new();
        for part in text.split(',').filter(|part| !part.is_empty()) {
            let (name, url) = part.split_once('=').unwrap_or((part, ""));
            let url =
                Url::parse(url).map_err(|e| format!("error setting up initial cluster: {e}"))?;
            members.entry(name.to_owned()).or_default().push(url);
        }
        for urls in members.values_mut() {
            urls.sort();
        }
        Ok(Self { members })
    }

    /// A cluster of one member.
    pub fn single(name: &str, urls: &[Url]) -> Self {
        let mut urls = urls.to_vec();
        urls.sort();
        Self { members: [(name.to_owned(), urls)].into() }
    }

    /// Fails if a URL appears twice. The error message begins with `kind`, such as
    /// `initial cluster`.
    pub fn check_unique_urls(&self, kind: &str) -> Result<(), String> {
        let all_urls = || self.members.values().flatten();
        let distinct: BTreeSet<&Url> = all_urls().collect();
        if distinct.len() < all_urls().count() {
            return Err(format!("{kind} {self} has duplicate url"));
        }
        Ok(())
    }

    /// Maps each member's name to its sorted peer URLs.
    pub fn members(&self) -> &BTreeMap<String, Vec<Url>> {
        &self.members
    }
}

impl fmt::Display for InitialCluster {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut pairs: Vec<String> = Vec::new();
        for (name, urls) in &self.members {
            for url in urls {
                pairs.push(format!("{name}={url}"));
            }
        }
        pairs.sort();
        f.write_str(&pairs.join(","))
    }
}
