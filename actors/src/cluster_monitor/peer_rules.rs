//! Decides how a member adapts to peers that run etcd: which [`PeerRules`] it proposes. Also
//! warns about configurations in which castd and etcd can diverge.

use std::collections::BTreeSet;

use castd_storage::MemberId;
use castd_storage::auth::AuthState;
use castd_storage::cluster::ClusterState;
use castd_storage::mixed::{Difference, PeerRules, Program};

use crate::messages::peer_transport::PeerStatus;

/// Computes the [`PeerRules`] (the etcd behavior that castd imitates) for the etcd versions of the
/// connected peers. Returns `None` if these rules are already in effect.
pub(super) fn new_peer_rules(
    own_id: MemberId,
    cluster: &ClusterState,
    peers: &PeerStatus,
) -> Option<PeerRules> {
    let mut programs = Vec::new();
    for member in cluster.members.values() {
        if member.id == own_id || !member.is_started() {
            continue;
        }
        // A disconnected peer may have switched between castd and etcd since its last connection,
        // so its program counts as unknown (`None`).
        let is_connected = peers.active_since.contains_key(&member.id);
        let program = if is_connected { peers.programs.get(&member.id).copied() } else { None };
        programs.push(program);
    }
    let current = cluster.peer_rules.0;
    let wanted = current.for_peers(&programs);
    (wanted != current).then_some(wanted)
}

/// Remembers which roles and peers have caused a warning, so that each warning is logged only once.
#[derive(Debug, Default)]
pub(super) struct Warnings {
    /// The auth revision at which `roles` was last computed.
    auth_revision: u64,
    /// The roles for which a permission grant may have a different result in etcd than in castd.
    roles: BTreeSet<String>,
    /// The peers whose etcd release checks fewer permissions in transactions than castd does.
    peers: BTreeSet<MemberId>,
}

impl Warnings {
    /// Logs a warning for each role or peer that could make castd and etcd diverge, unless that
    /// warning was already logged.
    pub(super) fn update(&mut self, cluster: &ClusterState, peers: &PeerStatus) {
        let has_etcd_peer = peers.oldest_etcd().is_some();
        if !has_etcd_peer {
            *self = Self::default();
            return;
        }
        self.warn_about_roles(&cluster.auth);
        self.warn_about_peers(&cluster.auth, peers);
    }

    /// Warns once about each role for which etcd and castd may apply a permission grant
    /// differently.
    fn warn_about_roles(&mut self, auth: &AuthState) {
        if self.auth_revision == auth.revision() {
            return;
        }
        self.auth_revision = auth.revision();
        let roles: BTreeSet<String> = auth.ambiguous_roles().cloned().collect();
        let new_roles = roles.difference(&self.roles);
        for role in new_roles {
            tracing::warn!(
                { "role-name" = role },
                "role has over twelve permissions, and several for one key: if one of these is granted \
                 again through etcd, castd's permissions may differ from etcd's. Revoke it before the \
                 grant, or move it to another role"
            );
        }
        self.roles = roles;
    }

    /// Warns once about each etcd peer that skips permission checks in transactions, if
    /// authentication is enabled.
    fn warn_about_peers(&mut self, auth: &AuthState, peers: &PeerStatus) {
        let already_warned = std::mem::take(&mut self.peers);
        if !auth.is_enabled() {
            return;
        }
        for (id, program) in &peers.programs {
            let Program::Etcd(release) = program else { continue };
            // There is a release to update to only if the peer still has the defect.
            let Some(fixed_release) = release.fix_for(Difference::TxnPermissions) else { continue };
            self.peers.insert(*id);
            if !already_warned.contains(id) {
                tracing::warn!(
                    { "remote-peer-id" = %id, %program, "update-to" = %fixed_release },
                    "authentication is enabled beside a peer that checks fewer permissions in \
                     transactions; its data may diverge"
                );
            }
        }
    }
}
