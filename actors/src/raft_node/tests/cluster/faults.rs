//! Clusters with random faults, and random messages.

use proptest::prelude::*;
use raft::eraftpb::{ConfChangeType, Entry, Message, MessageType};
use rand::RngExt;

use super::storage::State;
use super::{ELECTION_TICKS, Sim};
use crate::messages::raft_node::{RaftInbound, SnapshotHold};

/// The probability that each fault occurs in one simulated event, in thousandths.
#[derive(Clone, Copy, Debug)]
struct FaultProfile {
    lost: u32,
    reordered: u32,
    cut: u32,
    crash: u32,
    stall: u32,
    change: u32,
    transfer: u32,
}

impl Sim {
    /// Runs one random event on a random member.
    fn random_event(&mut self, profile: FaultProfile) {
        let ids: Vec<u64> = self.members.keys().copied().collect();
        let id = ids[self.rng.random_range(0..ids.len())];
        self.random_fault(id, profile);
        match self.rng.random_range(0..100) {
            0..40 => self.deliver_random_message(profile),
            40..60 => drop(self.write_next(id)),
            60..75 if self.is_running(id) => drop(self.apply_next(id)),
            75..83 => self.tick(id),
            83..90 if self.is_running(id) => drop(self.write(id)),
            90..95 if self.is_running(id) => self.read(id),
            95 => self.checkpoint(id),
            _ => {}
        }
        self.check_responses();
    }

    fn deliver_random_message(&mut self, profile: FaultProfile) {
        if self.network.is_empty() {
            return;
        }
        let reordered = self.rng.random_range(0..1000) < profile.reordered;
        let at = if reordered { self.rng.random_range(0..self.network.len()) } else { 0 };
        let message = self.network.remove(at).unwrap();
        let lost = self.rng.random_range(0..1000) < profile.lost;
        self.deliver(message, lost);
    }

    fn random_fault(&mut self, id: u64, profile: FaultProfile) {
        let happens = |sim: &mut Self, probability| sim.rng.random_range(0..1000) < probability;
        if happens(self, profile.cut) {
            self.cut_or_heal(id);
        }
        if happens(self, profile.crash) {
            self.crash_or_start(id);
        }
        if happens(self, profile.stall) {
            let member = self.members.get_mut(&id).unwrap();
            member.is_disk_stalled = !member.is_disk_stalled;
        }
        if happens(self, profile.change) && self.is_running(id) {
            self.propose_random_change(id);
        }
        if happens(self, profile.transfer) && self.is_running(id) {
            drop(self.transfer_leader(id, 0));
        }
    }

    fn cut_or_heal(&mut self, id: u64) {
        let ids: Vec<u64> = self.members.keys().copied().collect();
        let other = ids[self.rng.random_range(0..ids.len())];
        match self.rng.random_range(0..4) {
            0 => self.isolate(id),
            1 => drop(self.cut.insert((id, other))),
            _ => self.heal(),
        }
    }

    fn crash_or_start(&mut self, id: u64) {
        if self.is_running(id) {
            let writes = self.members[&id].writes.len();
            let completed = self.rng.random_range(0..=writes);
            self.crash(id, completed);
        } else {
            self.start(id);
        }
    }

    /// Proposes to add, promote or remove member 4 or member 5. The request is sent to the member
    /// `through`.
    fn propose_random_change(&mut self, through: u64) {
        let node = self.rng.random_range(4..6);
        let kind = match self.rng.random_range(0..3) {
            0 => ConfChangeType::AddLearnerNode,
            1 => ConfChangeType::AddNode,
            _ => ConfChangeType::RemoveNode,
        };
        if kind != ConfChangeType::RemoveNode && !self.members.contains_key(&node) {
            self.start_new_member(node);
        }
        // Do not propose to remove a member that was never started.
        if kind != ConfChangeType::RemoveNode || self.members.contains_key(&node) {
            self.change_members(through, kind, node);
        }
    }

    /// Ends all faults. Then checks that the cluster serves requests again, and that all members
    /// catch up.
    fn recover(&mut self) {
        self.heal();
        let ids: Vec<u64> = self.members.keys().copied().collect();
        for id in ids {
            let member = self.members.get_mut(&id).unwrap();
            assert_eq!(member.fatal, None, "seed {}", self.seed);
            member.is_disk_stalled = false;
            if member.core.is_none() {
                self.start(id);
            }
        }
        self.run_ticks(30 * ELECTION_TICKS);
        let leader = self.leader().expect("a leader after recovery");
        let conf = self.members[&leader].state.conf.clone();
        let write = self.write(leader);
        self.read(leader);
        self.run_ticks(2);
        assert!(
            self.clients.is_acknowledged(write),
            "seed {}: a write after recovery fails",
            self.seed
        );
        let members: Vec<u64> = conf.voters.iter().chain(&conf.learners).copied().collect();
        for id in &members {
            let index = self.members[id].state.index;
            let last = self.members[&leader].state.index;
            assert_eq!(index, last, "seed {}: member {id} has not caught up", self.seed);
        }
        self.check_acknowledged_writes(&members);
    }
}

fn any_profile() -> impl Strategy<Value = FaultProfile> {
    (0..300u32, 0..300u32, 0..8u32, 0..8u32, 0..5u32, 0..6u32, 0..5u32).prop_map(
        |(lost, reordered, cut, crash, stall, change, transfer)| FaultProfile {
            lost,
            reordered,
            cut,
            crash,
            stall,
            change,
            transfer,
        },
    )
}

/// Runs a cluster for `events` random events, then ends all faults and checks that it recovers.
fn run_with_faults(seed: u64, profile: FaultProfile, events: usize, pre_vote: bool) -> Sim {
    let mut sim = Sim::with_short_logs(seed, &[1, 2, 3]);
    sim.pre_vote = pre_vote;
    for _ in 0..events {
        sim.random_event(profile);
    }
    sim.recover();
    sim
}

/// Generates random messages, such as a broken or hostile member might send.
fn any_message() -> impl Strategy<Value = Message> {
    let numbers = (0..4u64, 0..4u64, 0..6u64, 0..9u64, 0..6u64, 0..12u64);
    let entries = prop::collection::vec((0..9u64, 0..6u64, 0..4i32, 0..3usize), 0..4);
    let snapshot = (0..9u64, 0..6u64, prop::collection::vec(0..5u64, 0..4));
    (0..20i32, numbers, entries, any::<bool>(), prop::option::of(snapshot)).prop_map(
        |(msg_type, (from, to, term, index, log_term, commit), entries, reject, snapshot)| {
            let entry = |(index, term, entry_type, size): (u64, u64, i32, usize)| Entry {
                index,
                term,
                entry_type,
                data: vec![8; size].into(),
                ..Entry::default()
            };
            let mut message = Message {
                msg_type,
                from,
                to,
                term,
                index,
                log_term,
                commit,
                reject,
                reject_hint: index,
                commit_term: log_term,
                entries: entries.into_iter().map(entry).collect(),
                ..Message::default()
            };
            if let Some((index, term, voters)) = snapshot {
                let metadata = message.mut_snapshot().mut_metadata();
                metadata.index = index;
                metadata.term = term;
                metadata.mut_conf_state().voters = voters;
            }
            message
        },
    )
}

/// The proptest configuration: 48 cases, unless `PROPTEST_CASES` sets another number.
fn cases() -> ProptestConfig {
    let default = ProptestConfig { failure_persistence: None, ..ProptestConfig::default() };
    let cases = std::env::var("PROPTEST_CASES").map_or(48, |_| default.cases);
    ProptestConfig { cases, ..default }
}

proptest! {
    #![proptest_config(cases())]

    #[test]
    fn acknowledged_writes_survive_random_faults(
        seed: u64,
        profile in any_profile(),
        pre_vote: bool,
    ) {
        run_with_faults(seed, profile, 4000, pre_vote);
    }
}

proptest! {
    #![proptest_config(ProptestConfig { cases: cases().cases * 8, ..cases() })]

    /// This test checks only that raft does not panic. The messages may still damage the log, since
    /// raft trusts its peers.
    #[test]
    fn random_messages_do_not_make_raft_panic(
        seed in 0..100u64,
        messages in prop::collection::vec(any_message(), 1..60),
    ) {
        let mut sim = Sim::new(seed, &[1, 2, 3]);
        let leader = sim.wait_for_leader();
        sim.write(leader);
        sim.run_ticks(1);
        for message in messages {
            let to = message.to;
            sim.step(to, |core, effects| match message.msg_type() {
                MessageType::MsgSnapshot => {
                    let state = State::default();
                    let (hold, _sender) = SnapshotHold::new();
                    core.inbound(vec![RaftInbound::Snapshot { message, state, hold }], effects);
                }
                _ => core.inbound(vec![RaftInbound::Step(vec![message])], effects),
            });
            sim.tick(to);
            if sim.is_running(to) {
                sim.write_next(to);
            }
        }
    }
}

#[test]
fn same_seed_gives_same_messages_with_random_faults() {
    let profile = FaultProfile {
        lost: 50,
        reordered: 100,
        cut: 4,
        crash: 4,
        stall: 3,
        change: 3,
        transfer: 3,
    };
    let run = || run_with_faults(77, profile, 4000, true);
    let first = run();
    let second = run();
    assert_eq!(first.trace, second.trace);
    assert!(first.clients.acknowledged.len() > 20, "too few writes");
}
