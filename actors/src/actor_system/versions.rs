//! The version that this member reports to its peers.
//!
//! A leader raises the cluster version to the lowest version that the members report, and then no
//! older etcd can return. So castd reports the highest cluster version since its start, as if it were
//! an etcd of that version. A downgrade thus runs as in etcd: it can be cancelled until a member has
//! restarted, and ends when all members have.

use std::sync::Arc;
use std::time::Duration;

use castd_proto::castdpb::{answer, question};
use futures::future::join_all;
use tokio::time::timeout;

use super::handle::ActorSystem;
use crate::EtcdVersion;

/// Timeout for the versions of one member.
const INFO_TIMEOUT: Duration = Duration::from_secs(3);

impl ActorSystem {
    /// Remembers the current cluster version. Call it only after this member has caught up: the log
    /// before may have had a higher version.
    pub fn observe_cluster_version(&self) {
        let current = self.view().cluster().minor_version();
        if current > *self.highest_version.get() {
            self.highest_version.set(Arc::new(current));
        }
    }

    /// The version to report to peers, if it is lower than this member's.
    pub fn held_version(&self) -> Option<EtcdVersion> {
        let current = self.view().cluster().minor_version()?;
        // A leader that runs etcd 3.5 would follow a member that is still applying entries of 3.4.
        let highest = self.highest_version.get().unwrap_or(EtcdVersion::V3_5);
        Some(current.max(highest)).filter(|held| *held < EtcdVersion::V3_7)
    }

    /// The versions of each other member; `None` for a member that does not answer.
    pub async fn peer_versions(&self) -> Vec<(u64, Option<answer::Info>)> {
        let mut others: Vec<u64> = self.view().cluster().members.keys().copied().collect();
        others.retain(|id| *id != self.identity.member_id);
        join_all(others.into_iter().map(|id| async move { (id, self.ask_versions(id).await) }))
            .await
    }

    async fn ask_versions(&self, member: u64) -> Option<answer::Info> {
        let asking = self.ask_peer(member, question::Question::Info(question::Info {}));
        match timeout(INFO_TIMEOUT, asking).await.ok()?.ok()?.answer? {
            answer::Answer::Info(info) => Some(info),
            _ => None,
        }
    }
}
