//! Simulated clients. They wait for responses, time out, and retry at other members.

mod guest;
mod history_reader;
mod kv;
mod lease_holder;
mod lock;
mod maintenance;
mod membership;
mod steady;
mod watcher;

use castd_check::Recording;
pub(crate) use guest::GuestClient;
pub(crate) use history_reader::HistoryReader;
pub(crate) use kv::KvClient;
pub(crate) use lease_holder::{EXPIRY_DELAY_MAX, LeaseHolder};
pub(crate) use lock::LockClient;
pub(crate) use maintenance::MaintenanceClient;
pub(crate) use membership::MembershipClient;
pub(crate) use steady::{ABANDONED_LEASE, RENEWAL, SteadyClient};
pub(crate) use watcher::Watcher;

use crate::request::{CallId, Failure, Reply};
use crate::world::World;

/// A client of the cluster. `number` is its own number in the world.
pub(crate) trait Client {
    /// Continues with what it has planned.
    fn on_wake(&mut self, world: &mut World, number: usize);

    /// Handles the response to a request.
    fn on_response(
        &mut self,
        world: &mut World,
        number: usize,
        call: CallId,
        outcome: Result<Reply, Failure>,
    );

    /// Makes it start nothing new.
    fn stop(&mut self);

    /// Whether it waits for nothing.
    fn is_idle(&self, world: &World) -> bool;

    /// Its state as text, for error messages.
    fn describe(&self) -> String;

    /// Adds everything it has observed.
    fn record_into(&mut self, recording: &mut Recording);
}

fn lease_id(number: usize, lease: u32) -> i64 {
    (i64::try_from(number).unwrap_or(0) + 1) << 32 | i64::from(lease)
}
