//! Decides what a member does because some of its peers run etcd: which proposals it refuses, which
//! [`PeerRules`] it proposes, and about which states it warns because the programs can diverge in them.

use std::collections::BTreeSet;

use castd_proto::etcdserverpb::internal_raft_request::Op;

use crate::auth::{AuthState, Caller};
use crate::cluster::ClusterState;
use crate::framework::Error;
use crate::log_entry::introduced_in;
use crate::mixed::{Difference, PeerRules, Program, check_proposal};
use crate::peer_transport::PeerStatus;

/// Checks that all members know an operation, and apply it with the same result as this member.
pub(super) fn check_members_can_apply(
    own_id: u64,
    cluster: &ClusterState,
    peers: &PeerStatus,
    caller: &Caller,
    op: &Op,
) -> Result<(), Error> {
    // A member that does not know an operation in the log ends.
    if introduced_in(op).is_some_and(|version| !cluster.is_at_least(version)) {
        return Err(Error::NotCapable);
    }
    let mut others = cluster.members.keys().filter(|id| **id != own_id);
    others.try_for_each(|id| check_proposal(op, caller, cluster, peers.programs.get(id).copied()))
}

/// The rules for the connected peers, unless they hold already.
pub(super) fn new_peer_rules(
    own_id: u64,
    cluster: &ClusterState,
    peers: &PeerStatus,
) -> Option<PeerRules> {
    let started = cluster.members.values().filter(|member| member.is_started());
    let others = started.map(|member| &member.id).filter(|id| **id != own_id);
    // A peer that is not connected may have changed its program.
    let program = |id| peers.active_since.get(id).and(peers.programs.get(id).copied());
    let current = cluster.peer_rules.0;
    Some(current.for_peers(&Vec::from_iter(others.map(program)))).filter(|new| *new != current)
}

/// The states that were warned about and still exist.
#[derive(Debug, Default)]
pub(super) struct Warnings {
    /// The auth revision at which `roles` were found.
    auth_revision: u64,
    roles: BTreeSet<String>,
    /// The peers that check fewer permissions than castd.
    peers: BTreeSet<u64>,
}

impl Warnings {
    /// Warns about each new state.
    pub(super) fn update(&mut self, cluster: &ClusterState, peers: &PeerStatus) {
        if peers.oldest_etcd().is_none() {
            *self = Self::default();
            return;
        }
        self.warn_about_roles(&cluster.auth);
        self.warn_about_peers(&cluster.auth, peers);
    }

    fn warn_about_roles(&mut self, auth: &AuthState) {
        if std::mem::replace(&mut self.auth_revision, auth.revision()) == auth.revision() {
            return;
        }
        let roles: BTreeSet<String> = auth.ambiguous_roles().cloned().collect();
        for role in roles.difference(&self.roles) {
            tracing::warn!(
                { "role-name" = role },
                "role has over twelve permissions, and several for one key: if one of these is granted \
                 again through etcd, castd's permissions may differ from etcd's. Revoke it before the \
                 grant, or move it to another role"
            );
        }
        self.roles = roles;
    }

    fn warn_about_peers(&mut self, auth: &AuthState, peers: &PeerStatus) {
        let before = std::mem::take(&mut self.peers);
        for (id, program) in peers.programs.iter().filter(|_| auth.is_enabled()) {
            let Program::Etcd(release) = program else { continue };
            let Some(update) = release.fix_for(Difference::TxnPermissions) else { continue };
            self.peers.insert(*id);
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
