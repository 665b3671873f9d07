//! The part of `castd check` that compares etcd's keys and history with the memory for them.

use castd_actors::etcd::estimate_key_memory;

use super::plan::Plan;
use crate::cli::human_bytes;
use crate::config::Config;

/// Reading etcd's database can fail while etcd writes it.
const READ_ATTEMPTS: usize = 3;

/// Why the keys may not fit.
#[derive(Debug, thiserror::Error)]
pub(super) enum MemoryProblem {
    #[error(
        "{0}: castd would refuse puts, or be killed at its start. Compact, or raise the memory limit"
    )]
    TooMuch(String),
    #[error("not estimated; try again when etcd is idle or stopped: {0}")]
    Unknown(#[from] castd_actors::etcd::EtcdError),
}

pub(super) fn check_memory(config: &Config, plan: &Plan) -> Result<String, MemoryProblem> {
    let estimate = || estimate_key_memory(&config.snap_dir().join("db"));
    let memory = (1..READ_ATTEMPTS).fold(estimate(), |last, _| last.or_else(|_| estimate()))?;
    let room = plan.services.keys.room_bytes(memory);
    let limit = plan.resources.memory_bytes.map_or("none".to_owned(), human_bytes);
    let text = format!(
        "keys and history need about {}, and may take {} if castd has the memory limit of this check ({limit})",
        human_bytes(memory.used_bytes),
        human_bytes(room)
    );
    if memory.used_bytes > room { Err(MemoryProblem::TooMuch(text)) } else { Ok(text) }
}
