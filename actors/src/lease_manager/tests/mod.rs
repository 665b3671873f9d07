//! Tests of `LeaseCore` and `KeepAliveQueue`: each on its own, and both together in a simulated
//! cluster.

mod cluster;
mod expiry;
mod keep_alives;

use castd_storage::mvcc::{LeaseChange, LeaseMeta};
use castd_storage::{MemberId, Term};

use super::keep_alives::{Action, Arrival, Effects, KeepAliveQueue, Role};
use super::*;

fn granted(id: i64, ttl_s: i64) -> LeaseChange {
    LeaseChange::Granted { id, ttl_s }
}

fn revoked(id: i64) -> LeaseChange {
    LeaseChange::Revoked { id, keys: 1 }
}

/// Creates the `LeaseCore` of a leader in term 1, without leases.
fn leader() -> LeaseCore {
    let mut core = LeaseCore::new(settings_without_pauses(), [], 0);
    core.set_leader_term(Some(Term::new(1)), 0);
    core
}

/// Settings in which a jump of the clock never counts as a pause of the process. For tests that
/// advance the clock in large steps.
fn settings_without_pauses() -> LeaseSettings {
    LeaseSettings { stall_ms: u64::MAX, ..LeaseSettings::default() }
}
