//! Tests of the state machines: expiry, the queue of keep-alives, and both in a cluster.

mod cluster;
mod expiry;
mod keep_alives;

use super::*;
use crate::mvcc::{LeaseChange, LeaseMeta};
use crate::{MemberId, Term};

fn granted(id: i64, ttl_s: i64) -> LeaseChange {
    LeaseChange::Granted { id, ttl_s }
}

fn revoked(id: i64) -> LeaseChange {
    LeaseChange::Revoked { id, keys: 1 }
}

/// A leader of term 1.
fn leader() -> LeaseCore {
    let mut core = LeaseCore::new(settings_without_pauses(), [], 0);
    core.set_leader_term(Some(Term::new(1)), 0);
    core
}

/// Settings for tests that advance the clock in large steps.
fn settings_without_pauses() -> LeaseSettings {
    LeaseSettings { stall_ms: u64::MAX, ..LeaseSettings::default() }
}
