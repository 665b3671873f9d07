//! Versions of etcd that differ in their log entries or files.

use std::fmt;
use std::str::FromStr;

/// A minor version of etcd 3 whose files castd reads and writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct EtcdVersion(u32);

impl EtcdVersion {
    /// The oldest supported version.
    pub const V3_4: Self = Self(4);
    /// The first version that writes member attributes and the cluster version to the raft log as
    /// v3 requests, instead of v2 requests.
    pub const V3_5: Self = Self(5);
    /// The first version that records a storage version (the version of its data's schema).
    pub const V3_6: Self = Self(6);
    /// The newest supported version.
    pub const V3_7: Self = Self(7);

    /// Returns version 3.`minor`, or `None` if castd does not support that version.
    pub fn from_minor(minor: u32) -> Option<Self> {
        let version = Self(minor);
        (Self::V3_4..=Self::V3_7).contains(&version).then_some(version)
    }

    /// The minor number: 5 for etcd 3.5.
    pub fn minor(self) -> u32 {
        self.0
    }

    /// Returns the lower of `self` and `cluster_version`, which is a text such as `3.7.0`. Returns
    /// `self` if `cluster_version` is not a supported version.
    pub fn limit(self, cluster_version: &str) -> Self {
        cluster_version.parse().map_or(self, |version: Self| version.min(self))
    }
}

impl fmt::Display for EtcdVersion {
    /// Formats the version like a cluster version, whose patch number is always 0: `3.5.0`.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "3.{}.0", self.0)
    }
}

/// Error: the string does not name an etcd version that castd supports.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("etcd version {0:?} is not supported; the supported ones are 3.4 to 3.7")]
pub struct UnsupportedVersion(String);

impl FromStr for EtcdVersion {
    type Err = UnsupportedVersion;

    /// Parses a version such as `3.5` or `3.5.21`. The patch number is ignored.
    fn from_str(text: &str) -> Result<Self, UnsupportedVersion> {
        let unsupported = || UnsupportedVersion(text.to_owned());
        let rest = text.strip_prefix("3.").ok_or_else(unsupported)?;
        let minor = rest.split_once('.').map_or(rest, |(minor, _patch)| minor);
        let minor: u32 = minor.parse().map_err(|_| unsupported())?;
        Self::from_minor(minor).ok_or_else(unsupported)
    }
}
