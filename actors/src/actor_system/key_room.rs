//! Decides whether the keys fill the memory. Every member stores a new key, but only the member that
//! receives the put can refuse it. So that member also respects the limits of the voters.

use smallvec::SmallVec;

use super::ActorSystem;
use crate::cluster::quorum;
use crate::mvcc::View;

impl ActorSystem {
    /// Whether this member refuses puts for lack of memory.
    pub fn has_too_many_keys(&self) -> bool {
        let view = self.view();
        view.key_memory().used_bytes > self.key_room_bytes(&view)
    }

    /// The memory that keys may use. It fits into this member, and into a quorum of the connected
    /// voters. At a replica, it fits into every voter. A voter that names no limit has room.
    pub fn key_room_bytes(&self, view: &View) -> u64 {
        let memory = view.key_memory();
        let own_bytes = self.shared.budgets.get().keys.room_bytes(memory);
        let own_id = self.identity().member_id;
        let peers = self.peers();
        let is_replica = self.is_replica();
        let mut voters = 0;
        let mut rooms = SmallVec::<u64, 8>::new();
        for voter in view.cluster().members.values().filter(|member| !member.is_learner) {
            voters += 1;
            if is_replica || voter.id == own_id || peers.active_since.contains_key(&voter.id) {
                let budget = peers.key_budgets.get(&voter.id);
                rooms.push(budget.map_or(u64::MAX, |budget| budget.room_bytes(memory)));
            }
        }
        rooms.sort_unstable_by(|one, other| other.cmp(one));
        if !is_replica {
            rooms.truncate(quorum(voters));
        }
        rooms.into_iter().fold(own_bytes, u64::min)
    }
}
