//! Decides the cluster version: the lowest version that the members report, or the target of a
//! downgrade.

use castd_storage::EtcdVersion;
use castd_storage::cluster::ClusterState;
use castd_storage::cluster_version::Version;

/// The new cluster version, if it has to change. `reported` has the version of each member, or
/// `None` for a member that does not answer.
pub(super) fn next_version(
    cluster: &ClusterState,
    reported: &[Option<Version>],
) -> Option<Version> {
    let current = cluster.version.as_deref().and_then(Version::parse);
    let downgrade_target: Option<EtcdVersion> = cluster.downgrade.0;
    let Some(target) = downgrade_target.map(Version::from) else {
        return choose_version(current, reported);
    };
    // During a downgrade, the cluster version drops to the target once all members have answered.
    let is_above_target = current.is_some_and(|current| current > target);
    let have_all_answered = !reported.contains(&None);
    (is_above_target && have_all_answered).then_some(target)
}

/// Whether all members report the `target` version of a downgrade.
pub(super) fn is_downgraded(target: EtcdVersion, reported: &[Option<Version>]) -> bool {
    let target = Version::from(target);
    reported.iter().all(|version| version.map(Version::without_patch) == Some(target))
}

/// The new cluster version when no downgrade is in progress; `None` if the version stays. Once all
/// members have reported, the cluster version rises to the lowest reported version. It is never
/// lowered.
fn choose_version(current: Option<Version>, reported: &[Option<Version>]) -> Option<Version> {
    // `None` if any member has not answered.
    let all_versions: Option<Vec<Version>> = reported.iter().copied().collect();
    let lowest = all_versions.and_then(|versions| versions.into_iter().min());
    let lowest = lowest.map(Version::without_patch);
    let Some(current) = current else {
        // The cluster has no version yet, so it gets one even if a member has not answered.
        return Some(lowest.unwrap_or(Version::OLDEST));
    };
    lowest.filter(|lowest| *lowest > current)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn version(text: &str) -> Option<Version> {
        Some(Version::parse(text).unwrap())
    }

    #[test]
    fn cluster_version_follows_oldest_member_once_all_have_reported() {
        let old = version("3.6.4");
        let new = version("3.7.1");
        assert_eq!(choose_version(None, &[new, None]), version("3.0.0"));
        assert_eq!(choose_version(None, &[new, old]), version("3.6.0"));
        assert_eq!(choose_version(version("3.0.0"), &[new, None]), None);
        assert_eq!(choose_version(version("3.0.0"), &[new, old]), version("3.6.0"));
        assert_eq!(choose_version(version("3.6.0"), &[new, new]), version("3.7.0"));
        assert_eq!(choose_version(version("3.7.0"), &[new, old]), None);
    }

    #[test]
    fn downgrade_lowers_cluster_version_once_all_members_answer() {
        let mut cluster = ClusterState { version: Some("3.7.0".into()), ..<_>::default() };
        cluster.downgrade.0 = Some(EtcdVersion::V3_6);
        let old = version("3.6.4");
        let new = version("3.7.1");
        assert_eq!(next_version(&cluster, &[new, None]), None);
        assert_eq!(next_version(&cluster, &[new, new]), version("3.6.0"));
        assert!(!is_downgraded(EtcdVersion::V3_6, &[old, new]));
        assert!(!is_downgraded(EtcdVersion::V3_6, &[old, None]));
        assert!(is_downgraded(EtcdVersion::V3_6, &[old, old]));
    }

    #[test]
    fn version_requires_three_numbers() {
        assert_eq!(version("3.10.2").unwrap().to_string(), "3.10.2");
        assert!(version("3.10.2") > version("3.9.9"));
        for text in ["3.7", "3.7.x", "not_decided", "3.7.0.1", ""] {
            assert_eq!(Version::parse(text), None, "{text}");
        }
    }
}
