//! Ends all faults, and checks that the cluster has recovered.

use std::fmt::Write;

use castd_storage::MemberId;

use super::World;
use super::events::Event;
use crate::member::ActorKind;

impl World {
    /// Ends all faults.
    pub(crate) fn end_faults(&mut self) {
        self.trace.record(self.now, || "== all faults end".to_owned());
        self.faults_ended_at = Some(self.now);
        self.end_voter_crash();
        // The end of an earlier fault must not end a later fault.
        self.queue.retain(|next| !matches!(next.event, Event::Fault(_) | Event::Start { .. }));
        self.sync_times.clear();
        self.checkpoint_sync_times.clear();
        self.network.narrow_links.clear();
        self.network.cut.clear();
        self.network.refused.clear();
        self.network.clients_isolated.clear();
        self.fault_profile = self.fault_profile.healed();
        let ids: Vec<u64> = self.members.keys().copied().collect();
        for id in ids {
            let Some(member) = self.members.get_mut(&id) else { continue };
            member.stalled_until = 0;
            member.is_store_hung = false;
            member.disk_slowdown = 1;
            member.slow_actor = (ActorKind::RaftNode, 1);
            member.full = false;
            member.disk.lift_limit();
            member.disk.set_loss(None);
            // Ends injected disk failures; the process goes on.
            member.disk.kill();
            if let Some(process) = &mut member.process {
                // Turns that were delayed by a fault are scheduled anew.
                process.scheduled.clear();
            }
            if member.process.is_none() && !member.removed {
                self.schedule(0, Event::Start { member: id });
            }
            self.resume(id);
        }
    }

    /// Tells all clients to start nothing new.
    pub(crate) fn stop_clients(&mut self) {
        self.clients.iter_mut().flatten().for_each(|client| client.stop());
    }

    /// Whether all clients are idle, and all members have a leader and the same applied index.
    pub(crate) fn is_recovered(&self) -> bool {
        if !self.clients.iter().flatten().all(|client| client.is_idle(self)) {
            return false;
        }
        let mut applied = None;
        for (id, member) in &self.members {
            if member.removed || !self.is_member(*id) {
                continue;
            }
            let Some(process) = &member.process else { return false };
            let raft = process.actors.raft_status();
            let view = process.actors.view();
            let is_equal = *applied.get_or_insert(view.applied_index()) == view.applied_index();
            if raft.leader == MemberId::NONE || raft.committed != view.applied_index() || !is_equal
            {
                return false;
            }
        }
        true
    }

    /// Whether the member list with the highest applied index has this member.
    fn is_member(&self, id: u64) -> bool {
        self.latest_view()
            .is_none_or(|view| view.cluster().members.contains_key(&MemberId::new(id)))
    }

    pub(crate) fn check_final_state(&mut self) {
        self.check_raft_members();
        let stopped =
            self.members.iter().filter(|(id, member)| member.removed && self.is_member(**id));
        let stopped: Vec<u64> = stopped.map(|(id, _)| *id).collect();
        if !stopped.is_empty() {
            let text = format!("{stopped:?} have stopped but were not removed");
            self.monitor.report("only removed members stop", text);
        }
        let ids: Vec<u64> = self.members.keys().copied().collect();
        for id in ids {
            self.take_fingerprint(id);
        }
    }

    /// Compares raft's configuration with the member list.
    fn check_raft_members(&mut self) {
        let mut wrong = Vec::new();
        for (id, member) in &self.members {
            // A removed member may not know of its removal yet.
            let Some(process) = member.process.as_ref().filter(|_| self.is_member(*id)) else {
                continue;
            };
            let raft = process.actors.raft_status();
            let view = process.actors.view();
            let members = &view.cluster().members;
            let learners = members.values().filter(|member| member.is_learner).count() as u64;
            let listed = (members.len() as u64 - learners, learners);
            if (raft.voters, raft.learners) != listed {
                let counted = (raft.voters, raft.learners);
                wrong.push(format!(
                    "m{id}: raft has {counted:?}, the list {listed:?} voters and learners"
                ));
            }
        }
        for text in wrong {
            self.monitor.report("raft's configuration matches the members", text);
        }
    }

    /// The state of all members as text, for error messages.
    pub(crate) fn describe(&self) -> String {
        let mut text = String::new();
        for (id, member) in &self.members {
            let _ = match &member.process {
                None => write!(text, "\n    m{id}: down, removed: {}", member.removed),
                Some(process) => {
                    let raft = process.actors.raft_status();
                    let view = process.actors.view();
                    write!(
                        text,
                        "\n    m{id}: incarnation {}, {raft:?}, applied {} revision {}",
                        process.incarnation,
                        view.applied_index(),
                        view.revision()
                    )
                }
            };
        }
        text
    }
}
