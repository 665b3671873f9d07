//! What a member does because some of its peers run etcd: it checks proposals, keeps the
//! [`PeerRules`] up to date, and warns about states in which the programs can diverge.

use std::collections::BTreeSet;
use std::convert::Infallible;
use std::time::Duration;

use castd_proto::etcdserverpb::TxnRequest;
use castd_proto::etcdserverpb::internal_raft_request::Op;
use tokio::time::timeout;

use super::handle::ActorSystem;
use crate::auth::Caller;
use crate::mixed::{
    Difference, PeerRules, Program, check_permissions, check_proposal, has_nested_txn,
};
use crate::shared::Error;

/// How often the applied state is checked. Subscribing to the view would wake the task for every write.
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// The states that were warned about and still exist.
#[derive(Debug, Default)]
struct Warnings {
    /// The auth revision at which `roles` were found.
    auth_revision: u64,
    roles: BTreeSet<String>,
    /// The peers that check fewer permissions than castd.
    peers: BTreeSet<u64>,
}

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
        let view = self.view();
        let mut others = view.cluster().members.keys().filter(|id| **id != self.identity.member_id);
        others.try_for_each(|id| {
            check_proposal(op, caller, view.cluster(), peers.programs.get(id).copied())
        })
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

    /// Proposes the rules for the connected peers, unless they hold already.
    pub async fn update_peer_rules(&self) {
        let Some(rules) = self.new_peer_rules() else { return };
        if let Err(error) = self.propose(&Caller::internal(), rules.to_op()).await {
            tracing::warn!(%error, "failed to set the rules for members that run etcd");
        }
    }

    fn new_peer_rules(&self) -> Option<PeerRules> {
        let (view, peers) = (self.view(), self.peers());
        let started = view.cluster().members.values().filter(|member| member.is_started());
        let others = started.map(|member| &member.id).filter(|id| **id != self.identity.member_id);
        // A peer that is not connected may have changed its program.
        let program = |id| peers.active_since.get(id).and(peers.programs.get(id).copied());
        let current = view.cluster().peer_rules.0;
        Some(current.for_peers(&Vec::from_iter(others.map(program)))).filter(|new| *new != current)
    }

    /// Repeats [`Self::update_peer_rules`] and the warnings. Is idle in a cluster without etcd.
    pub async fn follow_etcd_peers(&self) -> Infallible {
        let (mut peers, mut warnings) = (self.peer_status.subscribe(), Warnings::default());
        loop {
            let has_etcd = peers.borrow_and_update().oldest_etcd().is_some();
            self.update_peer_rules().await;
            if has_etcd {
                self.warn_about_roles(&mut warnings);
                self.warn_about_auth(&mut warnings);
            }
            // Waiting cannot fail: `self` keeps the channel open.
            if has_etcd || self.view().cluster().peer_rules.0.is_beside_3_5 {
                let _ = timeout(POLL_INTERVAL, peers.changed()).await;
            } else {
                warnings = Warnings::default();
                let _ = peers.changed().await;
            }
        }
    }

    fn warn_about_roles(&self, warned: &mut Warnings) {
        let view = self.view();
        let auth = &view.cluster().auth;
        if std::mem::replace(&mut warned.auth_revision, auth.revision()) == auth.revision() {
            return;
        }
        let roles: BTreeSet<String> = auth.ambiguous_roles().cloned().collect();
        for role in roles.difference(&warned.roles) {
            tracing::warn!(
                { "role-name" = role },
                "role has over twelve permissions, and several for one key: if one of these is granted \
                 again through etcd, castd's permissions may differ from etcd's. Revoke it before the \
                 grant, or move it to another role"
            );
        }
        warned.roles = roles;
    }

    fn warn_about_auth(&self, warned: &mut Warnings) {
        let is_enabled = self.view().cluster().auth.is_enabled();
        let before = std::mem::take(&mut warned.peers);
        for (id, program) in self.peers().programs.iter().filter(|_| is_enabled) {
            let Program::Etcd(release) = program else { continue };
            let Some(update) = release.fix_for(Difference::TxnPermissions) else { continue };
            warned.peers.insert(*id);
            if !before.contains(id) {
                tracing::warn!(
                    { "remote-peer-id" = format!("{id:x}"), %program, "update-to" = %update },
                    "authentication is enabled beside a peer that checks fewer permissions in \
                     transactions; its data may diverge"
                );
            }
        }
    }
}
