//! Versions in the form in which members report them, and in which the cluster stores them.

use std::fmt;

use crate::EtcdVersion;

/// An etcd version, `major.minor.patch`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct Version {
    major: u32,
    minor: u32,
    patch: u32,
}

impl Version {
    /// The cluster version of a new cluster, until all members have reported their versions.
    pub const OLDEST: Self = Self { major: 3, minor: 0, patch: 0 };

    /// Parses a version; `None` if it is invalid.
    pub fn parse(text: &str) -> Option<Self> {
        let mut parts = text.split('.');
        let major = parts.next()?.parse::<u32>().ok()?;
        let minor = parts.next()?.parse::<u32>().ok()?;
        let patch = parts.next()?.parse::<u32>().ok()?;
        if parts.next().is_some() {
            return None;
        }
        Some(Self { major, minor, patch })
    }

    /// This version with its patch number set to 0. Cluster versions always have this form.
    pub fn without_patch(self) -> Self {
        Self { patch: 0, ..self }
    }
}

impl From<EtcdVersion> for Version {
    fn from(version: EtcdVersion) -> Self {
        Self { major: 3, minor: version.minor(), patch: 0 }
    }
}

impl fmt::Display for Version {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}.{}.{}", self.major, self.minor, self.patch)
    }
}

/// The storage version that this member reports, which equals the `cluster` version. `None` while
/// the cluster version is unset or still [`Version::OLDEST`], that is, until all members have
/// reported their versions.
pub fn storage_version(cluster: Option<&str>) -> Option<&str> {
    cluster.filter(|text| Version::parse(text) != Some(Version::OLDEST))
}
