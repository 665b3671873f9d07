//! The cluster version: the highest version that all members report, or the target of a downgrade. The
//! leader keeps it up to date.

use std::convert::Infallible;
use std::fmt;
use std::time::Duration;

use castd_actors::auth::Caller;
use castd_actors::{ActorSystem, ClusterState, EtcdVersion};
use castd_proto::etcdserverpb::internal_raft_request::Op;
use castd_proto::etcdserverpb::{ClusterVersionSetRequest, DowngradeInfoSetRequest};

use crate::config::ETCD_VERSION;

/// Interval at which the leader checks the versions of all members.
const CHECK_INTERVAL: Duration = Duration::from_secs(4);

/// The cluster version until all members have reported theirs.
pub(super) const OLDEST: Version = Version { major: 3, minor: 0, patch: 0 };

/// An etcd version, `major.minor.patch`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Version {
    pub major: u32,
    pub minor: u32,
    pub patch: u32,
}

impl Version {
    /// Parses a version; `None` if it is invalid.
    pub fn parse(text: &str) -> Option<Self> {
        let mut parts = text.split('.').map(|part| part.parse().ok());
        let version = Self { major: parts.next()??, minor: parts.next()??, patch: parts.next()?? };
        parts.next().is_none().then_some(version)
    }

    /// The version with patch 0, as in cluster versions.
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

/// Whether this member supports the cluster version.
///
/// # Errors
/// With etcd's text, when the cluster version is newer.
pub(super) fn check_supported(cluster: &ClusterState) -> Result<(), String> {
    let own = Version::parse(ETCD_VERSION);
    let current = cluster.version.as_deref().and_then(Version::parse);
    match current {
        Some(current) if own.is_some_and(|own| own.without_patch() < current) => Err(format!(
            "invalid downgrade; server version is lower than determined cluster version: \
             {ETCD_VERSION} < {current}"
        )),
        _ => Ok(()),
    }
}

/// Updates the cluster version while this member is the leader.
pub(super) async fn update_periodically(actors: &ActorSystem) -> Infallible {
    loop {
        update(actors).await;
        wait_for_next_check(actors).await;
    }
}

/// Changes the cluster version if it has to change. Does nothing on a follower.
pub(super) async fn update(actors: &ActorSystem) {
    if !actors.raft_status().is_leader {
        return;
    }
    let Some(version) = next_version(actors).await else { return };
    let version = Op::ClusterVersionSet(ClusterVersionSetRequest { ver: version.to_string() });
    if let Err(error) = actors.propose(&Caller::internal(), version).await {
        tracing::warn!(%error, "failed to update cluster version");
    }
}

/// Returns when the next check is due, or when this member becomes leader.
async fn wait_for_next_check(actors: &ActorSystem) {
    const STEP: Duration = Duration::from_millis(100);
    let was_leader = actors.raft_status().is_leader;
    let due = tokio::time::Instant::now() + CHECK_INTERVAL;
    while tokio::time::Instant::now() < due {
        actors.observe_cluster_version();
        tokio::time::sleep(STEP).await;
        if actors.raft_status().is_leader && !was_leader {
            return;
        }
    }
}

/// The new cluster version, if it has to change.
async fn next_version(actors: &ActorSystem) -> Option<Version> {
    let reported = reported_versions(actors).await;
    // A new leader may not have applied the last change yet.
    actors.read_index().await.ok()?;
    let view = actors.view();
    let current = view.cluster().version.as_deref().and_then(Version::parse);
    match view.cluster().downgrade.0.map(Version::from) {
        Some(target) => (current > Some(target) && !reported.contains(&None)).then_some(target),
        None => choose_version(current, &reported),
    }
}

/// The versions of all members; `None` for a member that does not answer.
async fn reported_versions(actors: &ActorSystem) -> Vec<Option<Version>> {
    actors.observe_cluster_version();
    let own = actors.held_version().map(Version::from).or_else(|| Version::parse(ETCD_VERSION));
    let others = actors.peer_versions().await.into_iter();
    others.map(|(_, info)| Version::parse(&info?.version)).chain([own]).collect()
}

/// While this member leads, ends a downgrade when all members report its target. An interval of 0
/// disables that.
pub(super) async fn finish_downgrades(actors: &ActorSystem, interval: Duration) {
    while !interval.is_zero() {
        tokio::time::sleep(interval).await;
        let target = actors.view().cluster().downgrade.0.filter(|_| actors.raft_status().is_leader);
        let Some(target) = target.map(Version::from) else { continue };
        let is_target =
            |version: &Option<Version>| version.map(Version::without_patch) == Some(target);
        if !reported_versions(actors).await.iter().all(is_target) {
            continue;
        }
        tracing::info!({ "cluster-version" = %target }, "the cluster has been downgraded");
        let end = Op::DowngradeInfoSet(DowngradeInfoSetRequest::default());
        if let Err(error) = actors.propose(&Caller::internal(), end).await {
            tracing::warn!(%error, "failed to cancel downgrade");
        }
    }
}

/// The new cluster version: that of the oldest member, once all have reported theirs. It is
/// never lowered.
fn choose_version(current: Option<Version>, reported: &[Option<Version>]) -> Option<Version> {
    let all: Option<Vec<Version>> = reported.iter().copied().collect();
    let oldest = all.and_then(|all| all.into_iter().min()).map(Version::without_patch);
    match (current, oldest) {
        (None, oldest) => Some(oldest.unwrap_or(OLDEST)),
        (Some(current), Some(oldest)) if current < oldest => Some(oldest),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn version(text: &str) -> Option<Version> {
        Some(Version::parse(text).unwrap())
    }

    #[test]
    fn cluster_version_is_that_of_oldest_member_once_all_have_reported() {
        let (old, new) = (version("3.6.4"), version("3.7.1"));
        assert_eq!(choose_version(None, &[new, None]), version("3.0.0"));
        assert_eq!(choose_version(None, &[new, old]), version("3.6.0"));
        assert_eq!(choose_version(version("3.0.0"), &[new, None]), None);
        assert_eq!(choose_version(version("3.0.0"), &[new, old]), version("3.6.0"));
        assert_eq!(choose_version(version("3.6.0"), &[new, new]), version("3.7.0"));
        assert_eq!(choose_version(version("3.7.0"), &[new, old]), None);
    }

    #[test]
    fn newer_cluster_version_is_rejected() {
        let cluster = |version: Option<&str>| ClusterState {
            version: version.map(str::to_owned),
            ..ClusterState::default()
        };
        assert_eq!(check_supported(&cluster(None)), Ok(()));
        assert_eq!(check_supported(&cluster(Some("3.7.0"))), Ok(()));
        let error = check_supported(&cluster(Some("3.8.0"))).unwrap_err();
        assert!(error.starts_with("invalid downgrade; server version is lower"), "{error}");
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
