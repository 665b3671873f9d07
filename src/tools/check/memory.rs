//! The part of `castd check` that tests whether etcd's keys and history fit into castd's memory.

use std::fmt;

use castd_common::cli::human_bytes;
use castd_storage::mvcc::KeyMemory;

use crate::resources::plan::Plan;

/// Compares the memory that the keys and their history need with castd's memory budget for them.
#[derive(Debug)]
pub(super) struct KeyRoom {
    needed_bytes: u64,
    allowed_bytes: u64,
    limit_bytes: Option<u64>,
}

impl fmt::Display for KeyRoom {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(
            f,
            "keys and history need about {}, and may take {} if castd has the memory limit of this check ({})",
            human_bytes(self.needed_bytes),
            human_bytes(self.allowed_bytes),
            self.limit_bytes.map_or("none".to_owned(), human_bytes)
        )
    }
}

/// The keys and their history need more memory than castd would allow them.
#[derive(Debug, thiserror::Error)]
#[error(
    "{0}: castd would refuse puts, or be killed at its start. Compact, or raise the memory limit"
)]
pub(super) struct TooManyKeys(KeyRoom);

/// Checks that the keys and their history, which need `memory`, fit into their budget in `plan`.
pub(super) fn check_memory(memory: KeyMemory, plan: &Plan) -> Result<KeyRoom, TooManyKeys> {
    let room = KeyRoom {
        needed_bytes: memory.used_bytes,
        allowed_bytes: plan.actors.keys.room_bytes(memory),
        limit_bytes: plan.resources.memory_bytes,
    };
    if room.needed_bytes > room.allowed_bytes { Err(TooManyKeys(room)) } else { Ok(room) }
}
