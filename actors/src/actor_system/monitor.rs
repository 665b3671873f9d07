//! The methods of [`ActorSystem`] that concern ClusterMonitor: versions, hashes and the quarantine.

use castd_proto::castdpb::answer;
use castd_storage::mvcc::HashKv;
use castd_storage::{Error, EtcdVersion, MemberId};

use super::ActorSystem;
use crate::messages::cluster_monitor::{MonitorMessage, MonitorStatus, Quarantine};

impl ActorSystem {
    /// Runs the checks that must pass before this member serves clients, and starts the periodic
    /// checks. Call this method only once, after this member has applied everything that was
    /// committed before its start. If the initial corruption check (`checks_hashes`) fails, the
    /// member gets an exit, and this method does not return.
    pub async fn begin_checks(&self, checks_hashes: bool) {
        // Fails only when the member stops.
        let _ = self.shared.to.cluster_monitor.send(MonitorMessage::Begin { checks_hashes }).await;
        self.wait_for_monitor(|status| status.is_admitted).await;
    }

    /// Asks each peer for the versions that it reports. The result is `None` for a peer that does
    /// not answer.
    ///
    /// # Errors
    /// [`Error::Stopped`].
    pub async fn peer_versions(&self) -> Result<Vec<(MemberId, Option<answer::Info>)>, Error> {
        self.shared.to.cluster_monitor.ask(MonitorMessage::PeerVersions).await
    }

    /// The etcd version that this member reports to its peers, if that version is lower than its
    /// real version. For the reason, see [`MonitorStatus::held_version`].
    pub fn held_version(&self) -> Option<EtcdVersion> {
        self.shared.published.monitor_status.get().held_version(self.view().cluster())
    }

    /// The hash of the key-value history that was computed for the compaction at `revision`.
    /// Returns `None` if there is no such hash: only the hashes of the last few compactions are
    /// kept.
    pub fn compaction_hash(&self, revision: i64) -> Option<HashKv> {
        self.shared.published.hashes.of_compaction(revision)
    }

    /// This member's quarantine state. A quarantined member serves no keys, because its data
    /// differs from the majority's data.
    pub fn quarantine(&self) -> Quarantine {
        self.shared.published.monitor_status.get().quarantine
    }

    /// Resolves when this member is quarantined.
    pub fn wait_for_quarantine(&self) -> impl Future<Output = ()> + use<> {
        self.wait_for_monitor(|status| status.quarantine.withholds_data())
    }

    /// Resolves when ClusterMonitor's status satisfies `is_reached`.
    fn wait_for_monitor(
        &self,
        is_reached: fn(&MonitorStatus) -> bool,
    ) -> impl Future<Output = ()> + use<> {
        let status = self.shared.published.monitor_status.clone();
        async move {
            // `wait_for` cannot fail, because `status` keeps the channel open.
            let _ = status.subscribe().wait_for(|current| is_reached(current)).await;
        }
    }
}
