//! Applies faults to the world.

use castd_actors::actor_system::data_dir::sim;
use castd_actors::raft_node::LogStore;
use castd_storage::sim::{DirLoss, SimDisk};
use raft::Storage;
use rand::RngExt;

use super::World;
use super::events::Event;
use super::processes::Termination;
use crate::fault::Fault;
use crate::member::{ActorKind, Member};
use crate::panics;
use crate::time::Nanos;

impl World {
    pub(crate) fn apply_fault(&mut self, fault: Fault) {
        self.trace.record(self.now, || format!("== {fault:?}"));
        match fault {
            Fault::Cut(directions) => {
                self.monitor.count("network cut");
                self.network.cut.add(&directions);
            }
            Fault::Heal(directions) => self.network.cut.remove(&directions),
            Fault::IsolateClients(id) => {
                self.monitor.count("clients isolated");
                self.network.clients_isolated.insert(id);
            }
            Fault::ReconnectClients(id) => {
                self.network.clients_isolated.remove(&id);
            }
            Fault::Kill { member, downtime } => {
                self.terminate_for(member, Termination::Kill, "process killed", downtime);
            }
            Fault::PowerCut { member, downtime } => {
                self.terminate_for(member, Termination::PowerCut, "power cut", downtime);
            }
            Fault::Pause(id) => self.pause(id),
            Fault::Resume(id) => self.resume(id),
            Fault::StallDisk { member, duration } => {
                let until = self.now + duration;
                self.change(member, "disk stalled", |member| member.stalled_until = until);
            }
            Fault::HangStore(id) => {
                self.change(id, "store hung", |member| member.is_store_hung = true);
            }
            Fault::SlowDisk { member, factor: 1 } => {
                if let Some(member) = self.members.get_mut(&member) {
                    member.disk_slowdown = 1;
                }
            }
            Fault::SlowDisk { member, factor } => {
                self.change(member, "disk slow", |member| member.disk_slowdown = factor);
            }
            Fault::FillDisk { member, free_bytes } => self.change(member, "disk full", |member| {
                member.full = true;
                member.disk.limit_bytes(free_bytes);
            }),
            Fault::FreeDisk(id) => {
                if let Some(member) = self.members.get_mut(&id) {
                    member.full = false;
                    member.disk.lift_limit();
                }
            }
            Fault::FailDisk { member, after_operations } => {
                self.change(member, "disk failed", |member| {
                    member.disk.fail_after(after_operations);
                });
            }
            Fault::CorruptDisk { member, downtime } => self.corrupt_disk(member, downtime),
            Fault::LoseDirectory { member, loss } => self.lose_directory(member, loss),
            Fault::SlowActor { member, actor, factor } => {
                if matches!(actor, ActorKind::Tasks | ActorKind::LeaseManager) {
                    self.monitor.delays_keep_alives.insert(member);
                }
                self.change(member, "actor slow", |member| member.slow_actor = (actor, factor));
            }
            Fault::CrashVoter { downtime } => self.start_voter_crash(downtime),
            Fault::EndVoterCrash => self.end_voter_crash(),
            Fault::IsolateLeader { companion, duration } => {
                self.isolate_leader(companion, duration)
            }
            Fault::RefuseLeader { followers, duration } => self.refuse_leader(followers, duration),
            Fault::EndRefusal(directions) => {
                self.network.cut.remove(&directions);
                self.network.refused.remove(&directions);
            }
            Fault::FakeLeaderGone(id) => {
                if let Some(leader) = self.leader().filter(|leader| *leader != id) {
                    self.monitor.count("leader falsely reported gone");
                    self.report_gone(id, leader);
                }
            }
            Fault::JumpClock { member, by_ms } => {
                self.change(member, "clock jumped", |member| member.clock.jump(by_ms));
            }
        }
    }

    /// Changes a member and counts the fault.
    fn change(&mut self, id: u64, counter: &'static str, change: impl FnOnce(&mut Member)) {
        if let Some(member) = self.members.get_mut(&id) {
            change(member);
            self.monitor.count(counter);
        }
    }

    /// Ends a member's process, if it runs, and starts another one after `downtime`.
    pub(super) fn terminate_for(
        &mut self,
        id: u64,
        termination: Termination,
        counter: &'static str,
        downtime: Nanos,
    ) {
        let is_running = self.members.get(&id).is_some_and(|member| member.process.is_some());
        if is_running {
            self.monitor.count(counter);
            self.terminate(id, termination);
            self.schedule(downtime, Event::Start { member: id });
        }
    }

    fn lose_directory(&mut self, id: u64, loss: Option<DirLoss>) {
        let Some(member) = self.members.get(&id) else { return };
        member.disk.set_loss(loss);
        match loss {
            Some(DirLoss::Moved) => self.monitor.count("directory moved"),
            Some(DirLoss::Forbidden) => self.monitor.count("directory forbidden"),
            None => {}
        }
    }

    /// Kills a process and flips a bit on its disk. In a checkpoint, the next start must detect
    /// it. In the log it can look like a torn write at the end, which is cut off: then the rest
    /// must be intact.
    fn corrupt_disk(&mut self, id: u64, downtime: Nanos) {
        let seed = self.rng.random();
        let segment_bytes = self.config.segment_bytes;
        self.terminate_for(id, Termination::Kill, "process killed", downtime);
        let Some(member) = self.members.get_mut(&id).filter(|member| {
            // The member may have been down already. Copies of a full disk lose their limit, and
            // copies of a lost directory are back.
            let is_copyable = !member.full && member.disk.loss().is_none();
            member.process.is_none() && member.corrupted.is_none() && is_copyable
        }) else {
            return;
        };
        let intact = member.disk.fork();
        let Some(place) = member.disk.flip_bit(seed) else { return };
        self.monitor.count("bit flipped");
        self.trace.record(self.now, || format!("m{id}: {place}"));
        if place.starts_with("/member/snap") {
            let file = place.split(':').next().unwrap_or_default().to_owned();
            member.corrupted = Some((file, intact));
            return;
        }
        let corrupted = std::mem::replace(&mut member.disk, intact.fork());
        let open = |disk: &SimDisk| {
            panics::catch(|| {
                sim::open(disk, segment_bytes, member.identity, &member.initial_state, false)
                    .map(|opened| opened.log)
                    .map_err(|error| error.to_string())
            })
        };
        match (open(&corrupted), open(&intact)) {
            (Ok(Err(_)), _) => self.monitor.count("corruption detected"),
            (Ok(Ok(corrupted)), Ok(Ok(intact))) if is_prefix(&corrupted, &intact) => {}
            (found, _) => {
                let text = format!("m{id}, {place}: {:?}", found.map(drop));
                self.monitor.report("corruption is detected or harmless", text);
            }
        }
    }

    /// Cuts the leader and its companion off from the other members, but not from clients.
    fn isolate_leader(&mut self, companion: Option<u64>, duration: Nanos) {
        let Some(leader) = self.leader() else { return };
        let side: Vec<u64> = companion.into_iter().chain([leader]).collect();
        let mut directions: Vec<_> = side.iter().flat_map(|id| self.all_directions(*id)).collect();
        directions.retain(|(from, to)| side.contains(from) != side.contains(to));
        if directions.is_empty() {
            return;
        }
        self.monitor.count("leader isolated");
        self.network.cut.add(&directions);
        self.schedule(duration, Event::Fault(Fault::Heal(directions)));
        if companion.is_some() {
            // After an early election, both sides have a leader until the next quorum check.
            for id in self.active_members().into_iter().filter(|id| !side.contains(id)) {
                self.report_gone(id, leader);
            }
        }
    }

    /// Resets and refuses the connections between the leader, which lives on, and some followers.
    fn refuse_leader(&mut self, followers: usize, duration: Nanos) {
        let Some(leader) = self.leader() else { return };
        let mut directions = self.all_directions(leader);
        directions.truncate(2 * followers);
        self.monitor.count("leader refused");
        self.network.cut.add(&directions);
        self.network.refused.add(&directions);
        for (from, to) in directions.iter() {
            self.reset_link(*from, *to);
        }
        self.schedule(duration, Event::Fault(Fault::EndRefusal(directions)));
    }

    /// The directions of all links of a member.
    pub(crate) fn all_directions(&self, id: u64) -> Vec<(u64, u64)> {
        let others = self.members.keys().copied().filter(|other| *other != id);
        others.flat_map(|other| [(id, other), (other, id)]).collect()
    }

    fn pause(&mut self, id: u64) {
        if let Some(member) = self.members.get_mut(&id).filter(|member| member.is_up()) {
            member.paused = true;
            self.monitor.count("process paused");
        }
    }

    pub(super) fn resume(&mut self, id: u64) {
        if let Some(member) = self.members.get_mut(&id) {
            member.paused = false;
            self.deliver_paused(id);
            self.wake(id);
        }
    }
}

/// Whether a log has the same first entries as another one, and no others.
fn is_prefix(log: &LogStore, whole: &LogStore) -> bool {
    let has_same_term = |index| log.term(index).ok() == whole.term(index).ok();
    log.first() == whole.first()
        && log.last() <= whole.last()
        && (log.first().get()..=log.last().get()).all(has_same_term)
}
