//! Decides whether the keys fill the memory. Every member stores a new key, but only the member that
//! receives the put can refuse it. So that member also respects the limits of the voters.

use castd_storage::MemberId;
use castd_storage::cluster::quorum;
use castd_storage::mvcc::View;
use smallvec::SmallVec;

use super::ActorSystem;

/// The memory that keys may use.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct KeyRoom {
    /// Puts are refused above this size.
    pub bytes: u64,
    /// The member whose limit that is.
    pub member_id: MemberId,
}

impl ActorSystem {
    /// The member for whose lack of memory this member refuses puts, if any.
    pub fn member_full_of_keys(&self) -> Option<MemberId> {
        let view = self.view();
        let room = self.key_room(&view);
        (view.key_memory().used_bytes > room.bytes).then_some(room.member_id)
    }

    /// The keys must fit into this member, and into a quorum of the connected voters. At a replica,
    /// they must fit into every voter. A voter that names no limit has room.
    pub fn key_room(&self, view: &View) -> KeyRoom {
        let memory = view.key_memory();
        let own_id = self.identity().member_id;
        let own = KeyRoom {
            bytes: self.shared.basics.budgets.get().keys.room_bytes(memory),
            member_id: own_id,
        };
        let peers = self.peers();
        let is_replica = self.is_replica();
        let mut voters = 0;
        let mut rooms = SmallVec::<KeyRoom, 8>::new();
        for voter in view.cluster().members.values().filter(|member| !member.is_learner) {
            voters += 1;
            if is_replica || voter.id == own_id || peers.active_since.contains_key(&voter.id) {
                let budget = peers.key_budgets.get(&voter.id);
                let bytes = budget.map_or(u64::MAX, |budget| budget.room_bytes(memory));
                rooms.push(KeyRoom { bytes, member_id: voter.id });
            }
        }
        rooms.sort_unstable_by(|one, other| other.cmp(one));
        if !is_replica {
            rooms.truncate(quorum(voters));
        }
        rooms.pop().filter(|smallest| smallest.bytes < own.bytes).unwrap_or(own)
    }
}
