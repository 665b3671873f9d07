//! The methods of [`ActorSystem`] that concern ClusterMonitor: versions, hashes and the quarantine.

use castd_proto::castdpb::answer;
use castd_storage::mvcc::HashKv;
use castd_storage::{Error, EtcdVersion, MemberId};

use crate::actor_system::ActorSystem;
use crate::messages::cluster_monitor::{
    Admission, InitialCheckError, MonitorMessage, MonitorStatus, Quarantine,
};

impl ActorSystem {
    /// Runs the checks that must pass before this member serves clients, and starts the periodic
    /// checks. Call this method only once, after this member has applied everything that was
    /// committed before its start.
    ///
    /// # Errors
    /// [`InitialCheckError::Inconsistent`] if the initial corruption check is requested
    /// (`checks_hashes`) and finds that this member's data differs from the majority's data;
    /// [`Error::Stopped`].
    pub async fn begin_checks(&self, checks_hashes: bool) -> Result<(), InitialCheckError> {
        let begin = MonitorMessage::Begin { checks_hashes };
        self.shared.cluster_monitor.send(begin).await.map_err(Error::from)?;
        tokio::select! {
            biased;
            error = self.wait_for_failed_check() => Err(error),
            () = self.wait_for_monitor(|status| status.admission == Admission::Granted) => Ok(()),
        }
    }

    /// Resolves when the initial corruption check fails. That can happen even after
    /// [`Self::begin_checks`] has returned `Ok`: the check continues until a majority of the voters
    /// have the same hash.
    pub async fn wait_for_failed_check(&self) -> InitialCheckError {
        self.wait_for_monitor(|status| status.admission == Admission::Refused).await;
        InitialCheckError::Inconsistent { member_id: self.shared.identity.member_id }
    }

    /// Asks each peer for the versions that it reports. The result is `None` for a peer that does
    /// not answer.
    ///
    /// # Errors
    /// [`Error::Stopped`].
    pub async fn peer_versions(&self) -> Result<Vec<(MemberId, Option<answer::Info>)>, Error> {
        self.shared.cluster_monitor.ask(MonitorMessage::PeerVersions).await
    }

    /// The etcd version that this member reports to its peers, if that version is lower than its
    /// real version. For the reason, see [`MonitorStatus::held_version`].
    pub fn held_version(&self) -> Option<EtcdVersion> {
        self.shared.monitor_status.get().held_version(self.view().cluster())
    }

    /// The hash of the key-value history that was computed for the compaction at `revision`.
    /// Returns `None` if there is no such hash: only the hashes of the last few compactions are
    /// kept.
    pub fn compaction_hash(&self, revision: i64) -> Option<HashKv> {
        self.shared.hashes.of_compaction(revision)
    }

    /// This member's quarantine state. A quarantined member serves no keys, because its data
    /// differs from the majority's data.
    pub fn quarantine(&self) -> Quarantine {
        self.shared.monitor_status.get().quarantine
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
        let status = self.shared.monitor_status.clone();
        async move {
            // `wait_for` cannot fail, because `status` keeps the channel open.
            let _ = status.subscribe().wait_for(|current| is_reached(current)).await;
        }
    }
}
