//! Checks a client's write before it is proposed, because peers that run etcd might apply it differently.

use castd_proto::etcdserverpb::TxnRequest;
use castd_proto::etcdserverpb::internal_raft_request::Op;

use super::handle::ActorSystem;
use crate::auth::Caller;
use crate::cluster_monitor::check_members_can_apply;
use crate::mixed::{Difference, check_permissions, has_nested_txn};
use crate::shared::Error;

impl ActorSystem {
    /// Checks that all peers apply an operation with the same result as this member.
    pub(super) async fn check_peers_can_apply(
        &self,
        caller: &Caller,
        op: &Op,
    ) -> Result<(), Error> {
        let peers = self.peers();
        let any_has = |difference| peers.programs.values().any(|peer| peer.has(difference));
        if let Op::Txn(txn) = op {
            if any_has(Difference::NestedPutWithoutSpace) && has_nested_txn(txn) {
                // The checks need the newest alarms and permissions.
                Box::pin(self.read_index()).await?;
            }
            if any_has(Difference::TxnPermissions) {
                Box::pin(self.check_txn_permissions(caller, txn)).await?;
            }
        }
        check_members_can_apply(self.identity.member_id, self.view().cluster(), &peers, caller, op)
    }

    async fn check_txn_permissions(&self, caller: &Caller, txn: &TxnRequest) -> Result<(), Error> {
        let access = self.view().cluster().auth.access(caller);
        let leases = check_permissions(txn, &access)?;
        if leases.is_empty() || access.check_admin().is_ok() {
            return Ok(());
        }
        self.read_index().await?;
        for id in leases {
            let keys = self.lease_keys(id).await?.unwrap_or_default().keys;
            keys.iter().try_for_each(|key| access.check_write(key, b""))?;
        }
        Ok(())
    }
}
