//! The releases of etcd, and how older releases differ from castd.

use std::fmt;

use crate::EtcdVersion;

/// Three etcd releases, given by their patch numbers: `[x, y, z]` means 3.5.x, 3.6.y and 3.7.z.
type Patches = [u32; 3];

/// The oldest patch releases of etcd 3.5, 3.6 and 3.7 that castd supports as peers. For these and
/// all later releases, [`Difference`] lists every difference from the newest releases.
const FIRST_SUPPORTED: Patches = [15, 4, 0];

/// A case in which older patch releases of etcd behave differently from castd and from the newest
/// etcd releases.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Difference {
    /// For a put in a transaction, older releases skip two permission checks: reading the key for
    /// `prev_kv`, and writing the keys attached to the put's lease. Before 3.5.28 and 3.6.9 they
    /// also skip all permission checks in nested transactions.
    TxnPermissions,
    /// Older releases clear a learner's `is_learner` flag when the learner is updated.
    LearnerUpdate,
    /// Under a NOSPACE alarm, older releases apply a transaction whose puts are all in nested
    /// transactions.
    NestedPutWithoutSpace,
    /// Older releases refuse to add a member while a voter is down.
    AdditionNeedsAllVoters,
}

impl Difference {
    /// The first patch releases of etcd 3.5, 3.6 and 3.7 that no longer have this difference.
    fn fixed_in(self) -> Patches {
        match self {
            Self::TxnPermissions | Self::AdditionNeedsAllVoters => [30, 11, 0],
            Self::LearnerUpdate => [31, 12, 0],
            Self::NestedPutWithoutSpace => [33, 14, 1],
        }
    }
}

/// A release of etcd that can be in one cluster with castd.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EtcdRelease {
    /// The version without the patch number, such as 3.6.
    pub version: EtcdVersion,
    patch: u32,
}

impl EtcdRelease {
    /// Parses a release such as `3.6.14`. Returns `None` if the text is invalid, or if that minor
    /// version cannot be in one cluster with castd.
    pub fn parse(text: &str) -> Option<Self> {
        let version: EtcdVersion = text.parse().ok()?;
        if version < EtcdVersion::V3_5 {
            return None;
        }
        // The patch number is the third part, and may be followed by a suffix such as `-rc.1`.
        let patch_text = text.split(['.', '-', '+']).nth(2)?;
        let patch = patch_text.parse().ok()?;
        Some(Self { version, patch })
    }

    /// If this release is too old for castd, returns the oldest supported release of the same minor
    /// version. Otherwise returns `None`.
    pub fn required_update(self) -> Option<Self> {
        self.newer_release_in(FIRST_SUPPORTED)
    }

    /// Returns the first release of the same minor version that fixes `difference`. Returns `None`
    /// if this release already has the fix.
    pub fn fix_for(self, difference: Difference) -> Option<Self> {
        self.newer_release_in(difference.fixed_in())
    }

    /// Picks from `patches` the release with the same minor version as `self`. Returns that release
    /// if it is newer than `self`, and otherwise `None`.
    fn newer_release_in(self, patches: Patches) -> Option<Self> {
        let minors_since_3_5 = self.version.minor() - EtcdVersion::V3_5.minor();
        let patch = patches[minors_since_3_5 as usize];
        (self.patch < patch).then_some(Self { patch, ..self })
    }
}

impl fmt::Display for EtcdRelease {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "3.{}.{}", self.version.minor(), self.patch)
    }
}

/// The program that a member runs.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Program {
    /// Any version of castd.
    Castd,
    /// etcd, in the given release.
    Etcd(EtcdRelease),
}

impl Program {
    /// The minor version, if the program is etcd.
    pub fn etcd_version(self) -> Option<EtcdVersion> {
        match self {
            Self::Castd => None,
            Self::Etcd(release) => Some(release.version),
        }
    }

    /// Whether the program is an etcd release that lacks the fix for `difference`.
    pub fn has(self, difference: Difference) -> bool {
        matches!(self, Self::Etcd(release) if release.fix_for(difference).is_some())
    }
}

impl fmt::Display for Program {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Castd => f.write_str("castd"),
            Self::Etcd(release) => write!(f, "etcd {release}"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn release_before_the_first_supported_needs_an_update() {
        let update = |text| EtcdRelease::parse(text).unwrap().required_update();
        assert_eq!(update("3.5.14"), EtcdRelease::parse("3.5.15"));
        assert_eq!(update("3.6.0-rc.1"), EtcdRelease::parse("3.6.4"));
        assert_eq!(["3.5.15", "3.6.4", "3.7.0"].map(update), [None; 3]);
        assert_eq!(["3.4.45", "3.8.0", "3.6", ""].map(EtcdRelease::parse), [None; 4]);
    }

    #[test]
    fn release_with_the_fix_has_no_difference() {
        let fix = |text| EtcdRelease::parse(text).unwrap().fix_for(Difference::LearnerUpdate);
        assert_eq!(fix("3.5.30"), EtcdRelease::parse("3.5.31"));
        assert_eq!(["3.5.31", "3.6.12", "3.7.0"].map(fix), [None; 3]);
    }
}
