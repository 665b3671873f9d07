//! The handle's methods for versions, hashes and the quarantine, which ClusterMonitor owns.

use castd_proto::castdpb::answer;
use tokio::sync::oneshot;

use super::handle::ActorSystem;
use crate::EtcdVersion;
use crate::cluster_monitor::{InitialCheckError, MonitorMessage};
use crate::mvcc::HashKv;
use crate::shared::Error;

impl ActorSystem {
    /// Runs the checks that must precede the first client, and begins the periodic checks. Call it once,
    /// when this member has applied everything that was committed before its start.
    ///
    /// # Errors
    /// With `checks_hashes`, when this member's store differs from a peer's; [`Error::Stopped`].
    pub async fn begin_checks(&self, checks_hashes: bool) -> Result<(), InitialCheckError> {
        self.ask_monitor(|done| MonitorMessage::Begin { checks_hashes, done }).await?
    }

    /// The versions of each other member; `None` for a member that does not answer.
    ///
    /// # Errors
    /// [`Error::Stopped`].
    pub async fn peer_versions(&self) -> Result<Vec<(u64, Option<answer::Info>)>, Error> {
        self.ask_monitor(MonitorMessage::PeerVersions).await
    }

    /// See [`MonitorStatus::held_version`](crate::cluster_monitor::MonitorStatus::held_version).
    pub fn held_version(&self) -> Option<EtcdVersion> {
        self.monitor_status.get().held_version(self.view().cluster())
    }

    /// The hash of the history before the compaction at `revision`, if that is one of the last compactions.
    pub fn compaction_hash(&self, revision: i64) -> Option<HashKv> {
        self.hashes.of_compaction(revision)
    }

    /// Whether this member must serve no keys.
    pub fn is_quarantined(&self) -> bool {
        self.monitor_status.get().is_quarantined
    }

    /// Resolves when this member is quarantined.
    pub fn wait_for_quarantine(&self) -> impl Future<Output = ()> + use<> {
        let status = self.monitor_status.clone();
        // Cannot fail: `status` keeps the channel open.
        async move { drop(status.subscribe().wait_for(|status| status.is_quarantined).await) }
    }

    async fn ask_monitor<T>(
        &self,
        message: impl FnOnce(oneshot::Sender<T>) -> MonitorMessage,
    ) -> Result<T, Error> {
        let (reply, answer) = oneshot::channel();
        self.cluster_monitor.send(message(reply)).await?;
        answer.await.map_err(|_| Error::Stopped)
    }
}
