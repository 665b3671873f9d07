//! What clients can learn about members and do to them, besides sending requests.

use std::rc::Rc;
use std::sync::Arc;

use castd_actors::messages::watch_hub::{StreamRequest, WatchStreamHandle};
use castd_storage::mvcc::View;
use rand::RngExt;

use super::World;
use super::processes::Termination;
use crate::request::TaskOutput;
use crate::time::{MS, Nanos, SECOND};

/// The longest TTL of a lease.
const LEASE_TTL_MAX: Nanos = 10 * SECOND;

impl World {
    /// Whether clients receive what the member sends.
    pub(crate) fn is_reachable(&self, id: u64) -> bool {
        self.members.get(&id).is_some_and(|member| !member.paused)
            && !self.network.clients_isolated.contains(&id)
    }

    pub(crate) fn random_active_member(&mut self) -> Option<u64> {
        let members = self.active_members();
        (!members.is_empty()).then(|| members[self.rng.random_range(0..members.len())])
    }

    /// Sends requests on an open watch stream.
    pub(crate) fn send_to_stream(
        &mut self,
        id: u64,
        incarnation: u16,
        handle: &Rc<WatchStreamHandle>,
        requests: Vec<StreamRequest>,
    ) {
        let handle = Rc::clone(handle);
        if let Some(process) = self.process_mut(id, incarnation) {
            process.tasks.push(async move {
                // Ignore a closed stream: its reader notices it.
                handle.ask(requests).await;
                TaskOutput::None
            });
        }
        self.wake(id);
    }

    /// How much earlier than its TTL a lease may expire, as clocks drift and jump.
    pub(crate) fn lease_tolerance(&self) -> Nanos {
        let jumped_ms = self.members.values().map(|member| member.clock.lease_jump_ms).max();
        let drift = self.fault_profile.drift_ppm.unsigned_abs() * LEASE_TTL_MAX / 1_000_000;
        jumped_ms.unwrap_or(0) * MS + 2 * drift + 5 * MS
    }

    /// The member that leads in the highest term, as far as it knows itself.
    pub(crate) fn leader(&self) -> Option<u64> {
        let leaders = self.members.iter().filter_map(|(id, member)| {
            let status = member.process.as_ref()?.actors.raft_status();
            status.is_leader.then_some((status.term, *id))
        });
        leaders.max().map(|(_, id)| id)
    }

    /// Destroys a member's disk. The member never starts again.
    pub(crate) fn lose_disk(&mut self, id: u64) {
        self.trace.record(self.now, || format!("== m{id} loses its disk"));
        self.monitor.count("disk lost");
        self.terminate(id, Termination::PowerCut);
        if let Some(member) = self.members.get_mut(&id) {
            member.removed = true;
        }
    }

    /// The state with the highest applied index.
    pub(crate) fn latest_view(&self) -> Option<Arc<View>> {
        let processes = self.members.values().filter_map(|member| member.process.as_ref());
        processes.map(|process| process.actors.view()).max_by_key(|view| view.applied_index())
    }

    /// The clients that are not idle as text, for error messages.
    pub(crate) fn describe_clients(&self) -> String {
        let busy = self.clients.iter().enumerate().filter_map(|(number, client)| {
            let client = client.as_ref().filter(|client| !client.is_idle(self))?;
            Some(format!("\n    client {number}: {}", client.describe()))
        });
        busy.collect()
    }
}
