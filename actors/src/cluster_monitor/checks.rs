//! Runs ClusterMonitor's checks. Each check asks the peers, passes their answers to a pure function
//! that evaluates them, and proposes the resulting change.

use std::time::Duration;

use castd_proto::etcdserverpb::alarm_request::AlarmAction;
use castd_proto::etcdserverpb::internal_raft_request::Op;
use castd_proto::etcdserverpb::{
    AlarmRequest, AlarmType, ClusterVersionSetRequest, DowngradeInfoSetRequest,
};
use castd_storage::auth::Caller;
use castd_storage::cluster_version::Version;
use castd_storage::mixed::check_members_can_apply;
use castd_storage::{Error, MemberId};

use super::corruption::{Comparison, compare_compaction, difference};
use super::peer_rules::new_peer_rules;
use super::peers::Peers;
use super::revisions::Revisions;
use super::versions::{is_downgraded, next_version};
use crate::framework::Published;
use crate::messages::cluster_monitor::MonitorStatus;
use crate::messages::compactor::{NEWEST_REVISION, StoreHashes};
use crate::messages::peer_transport::PeerStatus;
use crate::messages::proposer::Proposer;

/// The handles that a check needs. This struct has no state of its own, so each check can run in
/// the background on a clone, while the actor keeps handling messages.
#[derive(Clone, Debug)]
pub(super) struct Checks {
    pub(super) peers: Peers,
    pub(super) hashes: StoreHashes,
    pub(super) proposer: Proposer,
    pub(super) peer_status: Published<PeerStatus>,
    pub(super) status: Published<MonitorStatus>,
    /// The etcd version that this castd implements.
    pub(super) own_version: Option<Version>,
}

impl Checks {
    /// Asks all members for their versions, and proposes a new cluster version if one is needed.
    /// Call this only on the leader.
    pub(super) async fn update_cluster_version(&self) {
        let reported = self.reported_versions().await;
        // Catch up first, because a new leader may not have applied the last change of the cluster
        // version yet.
        let Ok(()) = self.proposer.read_index().await else { return };
        let Some(version) = next_version(self.peers.view.get().cluster(), &reported) else {
            return;
        };
        let request = ClusterVersionSetRequest { ver: version.to_string() };
        if let Err(error) = self.propose(Op::ClusterVersionSet(request)).await {
            tracing::warn!(%error, "failed to update cluster version");
        }
    }

    /// Ends a downgrade when all members report the target version. Call this only on the leader.
    pub(super) async fn finish_downgrade(&self) {
        let Some(target) = self.peers.view.get().cluster().downgrade.0 else { return };
        if !is_downgraded(target, &self.reported_versions().await) {
            return;
        }
        tracing::info!({ "cluster-version" = %target }, "the cluster has been downgraded");
        // The default request has `enabled: false`, which ends the downgrade.
        let end_downgrade = Op::DowngradeInfoSet(DowngradeInfoSetRequest::default());
        if let Err(error) = self.propose(end_downgrade).await {
            tracing::warn!(%error, "failed to cancel downgrade");
        }
    }

    /// The versions of all members; `None` for a member that does not answer.
    async fn reported_versions(&self) -> Vec<Option<Version>> {
        // This member may report a lower version than its real one; see `held_version`.
        let held_version = self.status.get().held_version(self.peers.view.get().cluster());
        let own = held_version.map(Version::from).or(self.own_version);
        let mut versions = Vec::new();
        // The next check asks again.
        let is_final = |_| true;
        for (_, info) in self.peers.ask_versions(is_final).await {
            versions.push(info.and_then(|info| Version::parse(&info.version)));
        }
        versions.push(own);
        versions
    }

    /// Proposes new `PeerRules` (the etcd behavior that castd imitates) if the current rules do not
    /// match the etcd versions of the connected peers.
    pub(super) async fn update_peer_rules(&self) {
        let own_id = self.peers.own_id;
        let peers = self.peer_status.get();
        let Some(rules) = new_peer_rules(own_id, self.peers.view.get().cluster(), &peers) else {
            return;
        };
        if let Err(error) = self.propose(rules.to_op()).await {
            tracing::warn!(%error, "failed to set the rules for members that run etcd");
        }
    }

    /// Compares the hashes of all members at this member's newest revision, and raises the CORRUPT
    /// alarm for the first peer that differs. Call this only on the leader.
    pub(super) async fn compare_newest_hashes(&self, timeout: Duration) -> Result<(), Error> {
        let own = self.hashes.up_to(NEWEST_REVISION).await?;
        let answers = self.peers.ask_hashes(&self.peers.ids(), own.hash_revision, timeout).await;
        // Read after the answers have arrived, so that no healthy peer can be ahead.
        let newest = self.newest_revisions().await?;
        for (id, answer) in &answers {
            if let Ok(answer) = answer
                && let Some(reason) = difference(&own, newest, answer)
            {
                tracing::warn!({ "remote-peer-id" = %id }, "{reason}");
                self.raise_corrupt_alarm(*id).await?;
                break;
            }
        }
        tracing::info!({ "number-of-peers" = answers.len() }, "finished peer corruption check");
        Ok(())
    }

    /// Compares the members' hashes for each compaction after `checked_revision`, newest first.
    /// Call this only on the leader.
    ///
    /// If all members have the same hash, the check ends. If the hashes differ, the check raises
    /// the CORRUPT alarm for the differing members, and ends. If a member has no hash and the
    /// others agree, the check goes on to the next older compaction.
    ///
    /// Returns the revision of the compaction for which all members have the same hash, or
    /// `checked_revision` if the check found none.
    pub(super) async fn compare_compactions(
        &self,
        checked_revision: i64,
        timeout: Duration,
    ) -> Result<i64, Error> {
        let hashes = self.hashes.compactions.get();
        for own in hashes.iter().rev() {
            let revision = own.hash_revision;
            if revision <= checked_revision {
                break;
            }
            let answers = self.peers.ask_hashes(&self.peers.ids(), revision, timeout).await;
            match compare_compaction(self.peers.own_id, own, &answers) {
                Comparison::Incomplete => tracing::warn!(
                    revision,
                    "skipped revision in compaction hash check; was not able to check all peers"
                ),
                Comparison::Equal => {
                    tracing::info!(revision, "successfully checked hash on whole cluster");
                    return Ok(revision);
                }
                Comparison::Corrupt(members) => {
                    tracing::error!(
                        { revision, members = format!("{members:x?}") },
                        "Detected compaction hash mismatch"
                    );
                    for member in members {
                        self.raise_corrupt_alarm(member).await?;
                    }
                    break;
                }
            }
        }
        Ok(checked_revision)
    }

    /// Catches up with the leader through a read index, and returns this member's revision and
    /// compact revision. If a peer reported a higher value before this call, that peer must have
    /// diverged.
    pub(super) async fn newest_revisions(&self) -> Result<Revisions, Error> {
        self.proposer.read_index().await?;
        let view = self.peers.view.get();
        Ok(Revisions { revision: view.revision(), compact_revision: view.compact_revision() })
    }

    async fn raise_corrupt_alarm(&self, member_id: MemberId) -> Result<(), Error> {
        let action = AlarmAction::Activate as i32;
        let alarm = AlarmType::Corrupt as i32;
        self.propose(Op::Alarm(AlarmRequest { action, member_id: member_id.get(), alarm })).await
    }

    /// Proposes an operation on this member's own behalf, if all members can apply it.
    async fn propose(&self, op: Op) -> Result<(), Error> {
        let caller = Caller::internal();
        let peers = self.peer_status.get();
        let own_id = self.peers.own_id;
        check_members_can_apply(
            own_id,
            self.peers.view.get().cluster(),
            &peers.programs,
            &caller,
            &op,
        )?;
        self.proposer.propose(&caller, op).await.map(drop)
    }
}
