//! Checks a client's write before it is proposed, because peers that run etcd might apply it
//! differently.

use castd_proto::etcdserverpb::TxnRequest;
use castd_proto::etcdserverpb::internal_raft_request::Op;
use castd_storage::Error;
use castd_storage::auth::Caller;
use castd_storage::mixed::{
    Difference, check_members_can_apply, check_permissions, has_nested_txn,
};

use super::handle::Shared;
use crate::messages::proposer::Proposer;

/// Checks whether the etcd peers would apply a write with the same result as castd. The check
/// borrows the handles that it needs, and runs in the task of the client's request.
#[derive(Debug)]
pub(super) struct ProposalCheck<'a> {
    pub(super) shared: &'a Shared,
    pub(super) proposer: &'a Proposer,
}

impl ProposalCheck<'_> {
    /// Checks that all peers apply an operation with the same result as this member.
    pub(super) async fn run(&self, caller: &Caller, op: &Op) -> Result<(), Error> {
        let peers = self.shared.published.peer_status.get();
        // A `Difference` is a known way in which older etcd releases behave differently from castd.
        let any_peer_has = |difference| peers.programs.values().any(|peer| peer.has(difference));
        if let Op::Txn(txn) = op {
            if any_peer_has(Difference::NestedPutWithoutSpace) && has_nested_txn(txn) {
                // Such a peer would apply nested puts despite a NOSPACE alarm. Catch up, so that
                // the checks below see the newest alarms and permissions.
                Box::pin(self.proposer.read_index()).await?;
            }
            if any_peer_has(Difference::TxnPermissions) {
                Box::pin(self.check_txn_permissions(caller, txn)).await?;
            }
        }
        check_members_can_apply(
            self.shared.identity.member_id,
            self.shared.published.view.get().cluster(),
            &peers.programs,
            caller,
            op,
        )
    }

    /// Checks the permissions that older etcd releases skip when they apply a transaction. In
    /// particular, a put with a lease needs write permission for all keys attached to that lease.
    async fn check_txn_permissions(&self, caller: &Caller, txn: &TxnRequest) -> Result<(), Error> {
        let access = self.shared.published.view.get().cluster().auth.access(caller);
        // `check_permissions` checks everything except the leases of puts, and returns their ids.
        let leases = check_permissions(txn, &access)?;
        if leases.is_empty() || access.check_admin().is_ok() {
            return Ok(());
        }
        self.proposer.read_index().await?;
        for id in leases {
            let lease = self.shared.mvcc.lease_keys(id).await?.unwrap_or_default();
            for key in &lease.keys {
                // The empty range end selects this single key.
                access.check_write(key, b"")?;
            }
        }
        Ok(())
    }
}
