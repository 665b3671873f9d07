//! Runs all short sequences of coarse actions. Random runs rarely hit a fault that needs a few
//! particular steps in a row.
//!
//! [`Sim`] checks safety after each step. After the last action, a working majority must commit
//! while the faults last, and a healthy leader must have stayed. Then all faults end, and all
//! members must catch up. With `CASTD_FULL=1`, the sequences have one more action.

use std::collections::BTreeSet;
use std::panic::{AssertUnwindSafe, catch_unwind};

use castd_storage::MemberId;
use raft::eraftpb::{ConfChangeType, ConfState};

use super::narrow_links::NarrowLink;
use super::{Options, Sim};
use crate::messages::raft_node::RaftInbound;

/// Short logs and timeouts make each sequence cheap.
const OPTIONS: Options =
    Options { snapshot_count: 4, election_ticks: 5, request_timeout_ticks: 12 };
/// Long enough for a disk to count as stalled, and for the election that may follow.
const WAIT_TICKS: usize = OPTIONS.request_timeout_ticks as usize + 2 * OPTIONS.election_ticks;
const PROGRESS_TICKS_MAX: usize = 12 * WAIT_TICKS;

#[derive(Clone, Copy, Debug)]
enum Action {
    /// Each member gets a write, and then a read.
    Write,
    Wait,
    /// The member loses its unsynced writes, and starts again.
    Crash(u64),
    HoldSync(u64),
    FinishSync(u64),
    Isolate(u64),
    /// Cuts as many voters off as the cluster can lose.
    IsolateMinority,
    /// Cuts these voters off from the leader only.
    CutMinorityFromLeader,
    Heal,
    Transfer(u64),
    AddVoter,
    AddLearner,
    Promote(u64),
    Remove(u64),
    /// The member falls behind, and each snapshot for it takes [`WAIT_TICKS`].
    SlowSnapshot(u64),
}

#[derive(Clone, Copy, Debug)]
struct Shape {
    voters: u64,
    has_learner: bool,
}

struct Run {
    sim: Sim,
    first_leader: u64,
    /// The members that have a role or a past of their own. The others are interchangeable.
    distinct: BTreeSet<u64>,
    /// Whether the first leader has had a reason to go.
    may_elect: bool,
}

impl Run {
    fn new(shape: Shape) -> Self {
        let mut sim = Sim::with_options(1, &Vec::from_iter(1..=shape.voters), OPTIONS);
        let first_leader = sim.wait_for_leader();
        sim.run_until_idle();
        let mut run = Self { sim, first_leader, distinct: [first_leader].into(), may_elect: false };
        if shape.has_learner {
            run.act(Action::AddLearner);
        }
        run
    }

    /// The newest configuration that a member has applied.
    fn configuration(&self) -> &ConfState {
        let states = self.sim.members.values().map(|member| &member.state);
        &states.max_by_key(|state| state.index).unwrap().conf
    }

    fn members(&self) -> Vec<u64> {
        let ConfState { voters, learners, .. } = self.configuration();
        voters.iter().chain(learners).copied().collect()
    }

    /// The actions that can follow. Only one of the interchangeable members is a target.
    fn actions(&self) -> Vec<Action> {
        let ConfState { voters, learners, .. } = self.configuration();
        let leader = self.sim.leader();
        let mut actions = vec![Action::Write, Action::Wait];
        if !self.sim.cut.is_empty() {
            actions.push(Action::Heal);
        } else if leader.is_some() && voters.len() >= 3 {
            actions.push(Action::CutMinorityFromLeader);
            if voters.len() >= 5 {
                actions.push(Action::IsolateMinority);
            }
        }
        if leader.is_some() && learners.is_empty() {
            actions.extend([Action::AddVoter, Action::AddLearner]);
        }
        let (mut targets, interchangeable): (Vec<_>, Vec<_>) =
            self.members().into_iter().partition(|id| self.distinct.contains(id));
        targets.extend(interchangeable.first());
        for id in targets {
            actions.extend([Action::Crash(id), Action::Isolate(id)]);
            let is_held = self.sim.members[&id].is_disk_stalled;
            actions.push(if is_held { Action::FinishSync(id) } else { Action::HoldSync(id) });
            let Some(leader) = leader else { continue };
            if *voters != [id] {
                actions.push(Action::Remove(id));
            }
            if id != leader {
                let is_voter = voters.contains(&id);
                actions.push(if is_voter { Action::Transfer(id) } else { Action::Promote(id) });
                actions.push(Action::SlowSnapshot(id));
            }
        }
        actions
    }

    fn act(&mut self, action: Action) {
        match action {
            Action::Write => self.write_and_read(),
            Action::Wait => self.sim.run_ticks(WAIT_TICKS),
            Action::Crash(id) => self.crash(id),
            Action::HoldSync(id) => self.hold_syncs(id, true),
            Action::FinishSync(id) => self.hold_syncs(id, false),
            Action::Isolate(id) => self.sim.isolate(id),
            Action::IsolateMinority => {
                for id in self.minority() {
                    self.sim.isolate(id);
                }
            }
            Action::CutMinorityFromLeader => {
                for id in self.minority() {
                    self.sim.cut_link(self.leader(), id);
                }
            }
            Action::Heal => self.sim.heal(),
            Action::Transfer(id) => {
                self.may_elect = true;
                drop(self.sim.transfer_leader(self.leader(), id));
            }
            Action::AddVoter => self.add(ConfChangeType::AddNode),
            Action::AddLearner => self.add(ConfChangeType::AddLearnerNode),
            Action::Promote(id) => self.change(ConfChangeType::AddNode, id),
            Action::Remove(id) => self.change(ConfChangeType::RemoveNode, id),
            Action::SlowSnapshot(id) => self.leave_behind(id),
        }
        self.sim.run_until_idle();
        self.sim.run_tick();
        self.distinct.extend(self.sim.leader());
        self.distinct.extend(self.sim.running().into_iter().filter(|id| {
            let leader = self.sim.leader().unwrap_or(self.first_leader);
            !self.sim.is_linked(leader, *id)
        }));
        self.may_elect |= !self.reaches_working_majority(self.first_leader);
    }

    fn leader(&self) -> u64 {
        self.sim.leader().expect("the action needs a leader")
    }

    /// The largest minority of the voters. It avoids the leader, and prefers unharmed members.
    fn minority(&self) -> Vec<u64> {
        let mut voters = self.configuration().voters.clone();
        voters.sort_by_key(|id| (*id == self.leader(), self.distinct.contains(id)));
        voters.truncate((voters.len() - 1) / 2);
        voters
    }

    fn write_and_read(&mut self) {
        for id in self.members() {
            self.sim.write(id);
        }
        self.sim.run_until_idle();
        for id in self.members() {
            self.sim.read(id);
        }
    }

    fn crash(&mut self, id: u64) {
        self.distinct.insert(id);
        self.may_elect |= id == self.first_leader;
        self.sim.crash(id, 0);
        for other in self.sim.running() {
            if self.sim.is_linked(id, other) {
                let gone = RaftInbound::Gone { peer: MemberId::new(id), runs_etcd: false };
                self.sim.step(other, |core, effects| core.inbound(vec![gone], effects));
            }
        }
        self.sim.start(id);
    }

    fn hold_syncs(&mut self, id: u64, is_held: bool) {
        self.distinct.insert(id);
        self.sim.members.get_mut(&id).unwrap().is_disk_stalled = is_held;
    }

    fn add(&mut self, kind: ConfChangeType) {
        let id = self.sim.members.len() as u64 + 1;
        self.sim.start_new_member(id);
        self.change(kind, id);
    }

    fn change(&mut self, kind: ConfChangeType, id: u64) {
        self.distinct.insert(id);
        self.sim.change_members(self.leader(), kind, id);
    }

    fn leave_behind(&mut self, id: u64) {
        self.distinct.insert(id);
        for _ in 0..2 * OPTIONS.snapshot_count {
            self.sim.write(self.leader());
        }
        self.sim.run_until_idle_dropping(|message| message.to == id);
        self.sim.narrow_links.entry(id).or_insert(NarrowLink::new(WAIT_TICKS));
    }

    /// Whether `id` is a voter, and reaches a majority whose disks work, including its own disk.
    fn reaches_working_majority(&self, id: u64) -> bool {
        let works = |other: &u64| {
            self.sim.is_linked(id, *other) && !self.sim.members[other].is_disk_stalled
        };
        let is_majority_of = |configuration: &ConfState| {
            let voters = &configuration.voters;
            voters.contains(&id) && 2 * voters.iter().copied().filter(works).count() > voters.len()
        };
        // A member that has missed a membership change still uses its old configuration.
        let leader = self.sim.leader().unwrap_or(id);
        works(&id)
            && is_majority_of(&self.sim.members[&leader].state.conf)
            && is_majority_of(self.configuration())
            && is_majority_of(&self.sim.members[&id].state.conf)
    }

    /// Writes until a write is acknowledged, or until a pending membership change has left no
    /// working majority. Returns whether a write was acknowledged.
    fn check_progress(&mut self) -> bool {
        let mut writes = Vec::new();
        for tick in 0..PROGRESS_TICKS_MAX {
            self.may_elect |= !self.reaches_working_majority(self.first_leader);
            // A member that lacks committed entries cannot be elected.
            let can_lead =
                |id| self.reaches_working_majority(id) && !self.sim.narrow_links.contains_key(&id);
            if !self.members().into_iter().any(can_lead) {
                return false;
            }
            if tick % OPTIONS.election_ticks == 0 {
                writes.extend(self.sim.leader().map(|leader| self.sim.write(leader)));
            }
            self.sim.run_until_idle();
            if writes.iter().any(|write| self.sim.clients.is_acknowledged(*write)) {
                return true;
            }
            self.sim.run_tick();
        }
        panic!("a working majority commits nothing");
    }

    fn finish(mut self) {
        self.check_progress();
        assert!(self.may_elect || self.sim.leaders.len() == 1, "a healthy leader was replaced");

        self.sim.heal();
        for id in self.sim.running() {
            self.hold_syncs(id, false);
        }
        for link in std::mem::take(&mut self.sim.narrow_links).into_values() {
            self.sim.network.extend(link.queue);
        }
        self.sim.run_until_idle();
        assert!(self.check_progress(), "no majority works after all faults have ended");
        let members = self.members();
        let last = *self.sim.applied.last_key_value().unwrap().0;
        self.sim.run_until("all members to catch up", |sim| {
            members.iter().all(|id| sim.members[id].state.index >= last)
        });
        self.sim.check_acknowledged_writes(&members);
        assert_eq!(self.sim.members.values().find_map(|member| member.fatal.as_ref()), None);
    }
}

/// Runs and checks one sequence. Returns the actions that can extend it.
fn check_sequence(shape: Shape, sequence: &[Action]) -> Vec<Action> {
    let mut run = Run::new(shape);
    for action in sequence {
        run.act(*action);
    }
    let next_actions = run.actions();
    run.finish();
    next_actions
}

/// Checks the sequences in the order of their length, and reports the shortest that fail.
fn check_all_sequences(voters: u64, length_max: usize) {
    let is_full = std::env::var("CASTD_FULL").is_ok_and(|value| value == "1");
    for has_learner in [false, true] {
        let shape = Shape { voters, has_learner };
        let mut sequences = vec![Vec::new()];
        let last_length = length_max + usize::from(is_full);
        for length in 0..=last_length {
            println!("{shape:?}: {} sequences of {length} actions", sequences.len());
            let mut failed = Vec::new();
            for sequence in std::mem::take(&mut sequences) {
                match catch_unwind(AssertUnwindSafe(|| check_sequence(shape, &sequence))) {
                    Ok(_) if length == last_length => {}
                    Ok(next_actions) => {
                        for action in next_actions {
                            sequences.push([&sequence[..], &[action]].concat());
                        }
                    }
                    Err(_) => {
                        println!("in {sequence:?}");
                        failed.push(sequence);
                    }
                }
            }
            assert!(failed.is_empty(), "{shape:?}: {} fail, first {:?}", failed.len(), failed[0]);
        }
    }
}

#[test]
fn one_voter_survives_all_short_sequences() {
    check_all_sequences(1, 3);
}

#[test]
fn two_voters_survive_all_short_sequences() {
    check_all_sequences(2, 2);
}

#[test]
fn three_voters_survive_all_short_sequences() {
    check_all_sequences(3, 2);
}

#[test]
fn four_voters_survive_all_short_sequences() {
    check_all_sequences(4, 2);
}

#[test]
fn five_voters_survive_all_short_sequences() {
    check_all_sequences(5, 2);
}
