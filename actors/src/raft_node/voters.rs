//! The voters of raft's configuration, and their order in an election.

use castd_storage::MemberId;
use raft::Raft;

use super::log_store::LogStore;

/// Whether this member is a voter, and no other member is.
pub(super) fn is_only_voter(raft: &Raft<LogStore>) -> bool {
    raft.promotable() && raft.prs().is_singleton()
}

/// After the followers lose `leader`, they campaign one after another. Returns the position of the
/// voter `id` in that order, where 0 campaigns first. The voters are ordered by id, and the order
/// rotates with each term.
pub(super) fn rank(raft: &Raft<LogStore>, id: MemberId, leader: MemberId) -> usize {
    let mut others = voters(raft);
    others.retain(|other| *other != leader);
    others.sort_unstable();
    let position = others.iter().position(|other| *other == id).unwrap_or(0) as u64;
    let count = others.len().max(1) as u64;
    ((position + raft.term) % count) as usize
}

pub(super) fn voters(raft: &Raft<LogStore>) -> Vec<MemberId> {
    raft.prs().conf().to_conf_state().voters.into_iter().map(MemberId::new).collect()
}
