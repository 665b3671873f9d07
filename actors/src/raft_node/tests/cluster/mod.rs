//! A simulated cluster of RaftCores in one thread, with network, disks, state machines and clients.
//! A seed determines the whole run. The simulation checks that all members apply the same entries,
//! that each term is led once, and that reads see all earlier acknowledged writes.

mod clients;
mod failover;
mod faults;
mod flow_control;
mod messages;
mod narrow_links;
mod scenarios;
mod sequences;
mod slow_disks;
mod snapshots;
mod stalled_stores;
mod storage;

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use bytes::Bytes;
use castd_storage::cluster::{MemberChange, MemberInfo};
use castd_storage::{LogIndex, MemberId, Term};
use raft::eraftpb::{ConfChange, ConfChangeType, Message, MessageType};
use rand::SeedableRng;
use rand::rngs::StdRng;

use self::clients::Clients;
use self::narrow_links::NarrowLink;
use self::storage::{ApplyTask, Disk, State, Write};
use crate::messages::budgets::RaftBudgets;
use crate::messages::raft_node::{RaftCompletion, RaftInbound, RaftStatus, SnapshotHold};
use crate::raft_node::{Effects, LogStore, RaftCore, RaftSettings, Ticks};

pub(super) const ELECTION_TICKS: usize = 10;
const REQUEST_TIMEOUT_TICKS: u64 = 70;
const STALL_TICKS: usize = REQUEST_TIMEOUT_TICKS as usize;
const STORE_HANDOVER_TICKS: usize = 6 * STALL_TICKS;
const BACKLOG_BYTES_MAX: u64 = 64 << 10;

/// The settings that all members of a cluster share.
#[derive(Clone, Copy)]
struct Options {
    snapshot_count: u64,
    election_ticks: usize,
    request_timeout_ticks: u64,
}

impl Default for Options {
    fn default() -> Self {
        Self {
            snapshot_count: 1000,
            election_ticks: ELECTION_TICKS,
            request_timeout_ticks: REQUEST_TIMEOUT_TICKS,
        }
    }
}

#[derive(Default)]
struct Member {
    /// `None` while the member is down.
    core: Option<RaftCore<State>>,
    /// Number of times that this member has been started.
    run: u64,
    disk: Disk,
    is_disk_stalled: bool,
    is_apply_stalled: bool,
    /// Writes that the disk has not carried out.
    writes: VecDeque<Write>,
    /// Tasks that the state machine has not carried out.
    apply_tasks: VecDeque<ApplyTask>,
    state: State,
    status: RaftStatus,
    fatal: Option<String>,
}

/// The simulated cluster. Member ids are plain integers here, as in raft-rs's messages.
struct Sim {
    rng: StdRng,
    seed: u64,
    members: BTreeMap<u64, Member>,
    /// Messages that were sent and not delivered.
    network: VecDeque<Message>,
    /// Links that lose all messages, each as (sender, receiver).
    cut: BTreeSet<(u64, u64)>,
    /// Links on which large messages take time, by their receiver.
    narrow_links: BTreeMap<u64, NarrowLink>,
    /// The data of each entry that at least one member has applied, by log index.
    applied: BTreeMap<LogIndex, Bytes>,
    /// Leaders by term.
    leaders: BTreeMap<Term, u64>,
    /// The terms whose leader has sent entries or heartbeats.
    announced_terms: BTreeSet<Term>,
    clients: Clients,
    snapshots_installed: u64,
    options: Options,
    pre_vote: bool,
    /// Hash of all sent messages.
    trace: u64,
}

impl Sim {
    /// A new cluster with these members, all running.
    fn new(seed: u64, voters: &[u64]) -> Self {
        Self::with_options(seed, voters, Options::default())
    }

    /// A new cluster whose members keep only a few entries in memory.
    fn with_short_logs(seed: u64, voters: &[u64]) -> Self {
        Self::with_options(seed, voters, Options { snapshot_count: 10, ..Options::default() })
    }

    fn with_options(seed: u64, voters: &[u64], options: Options) -> Self {
        let mut sim = Self {
            rng: StdRng::seed_from_u64(seed),
            seed,
            members: BTreeMap::new(),
            network: VecDeque::new(),
            cut: BTreeSet::new(),
            narrow_links: BTreeMap::new(),
            applied: BTreeMap::new(),
            leaders: BTreeMap::new(),
            announced_terms: BTreeSet::new(),
            clients: Clients::default(),
            snapshots_installed: 0,
            options,
            pre_vote: true,
            trace: 0,
        };
        for id in voters {
            let member = Member { disk: Disk::bootstrapped(voters), ..Member::default() };
            sim.members.insert(*id, member);
            sim.start(*id);
        }
        sim
    }

    /// Starts a member with an empty disk, which is to be added to the cluster.
    fn start_new_member(&mut self, id: u64) {
        self.members.insert(id, Member::default());
        self.start(id);
    }

    /// Starts a member from its disk.
    fn start(&mut self, id: u64) {
        let settings = self.settings(id);
        let member = self.members.get_mut(&id).unwrap();
        member.run += 1;
        member.state = member.disk.checkpoint.clone();
        let store: LogStore = member.disk.recover();
        let settings = RaftSettings { applied: member.state.index, run: member.run, ..settings };
        member.core = Some(RaftCore::new(settings, store).unwrap());
        self.step(id, |_, _| {});
    }

    fn settings(&self, id: u64) -> RaftSettings {
        RaftSettings {
            member_id: MemberId::new(id),
            election_ticks: Ticks::from_raft(self.options.election_ticks),
            pre_vote: self.pre_vote,
            serves_as_learner: true,
            campaign_at_once: true,
            snapshot_count: self.options.snapshot_count,
            catchup_entries: self.options.snapshot_count / 2,
            applied: LogIndex::ZERO,
            run: 0,
            request_timeout_ticks: Ticks::new(self.options.request_timeout_ticks),
            store_handover_ticks: Ticks::from_raft(STORE_HANDOVER_TICKS),
            budgets: RaftBudgets::with_backlog(BACKLOG_BYTES_MAX),
            read_retry_ticks: Ticks::new(5),
            seed: self.seed,
        }
    }

    fn is_running(&self, id: u64) -> bool {
        self.members.get(&id).is_some_and(|member| member.core.is_some())
    }

    fn running(&self) -> Vec<u64> {
        self.members.keys().copied().filter(|id| self.is_running(*id)).collect()
    }

    fn status(&self, id: u64) -> &RaftStatus {
        &self.members[&id].status
    }

    /// Runs `input` on a member's core and carries out the effects.
    fn step(&mut self, id: u64, input: impl FnOnce(&mut RaftCore<State>, &mut Effects<State>)) {
        let Some(member) = self.members.get_mut(&id) else { return };
        let Some(core) = &mut member.core else { return };
        let mut effects = Effects::default();
        input(core, &mut effects);
        core.process(&mut effects);
        self.carry_out(id, effects);
    }

    fn carry_out(&mut self, id: u64, effects: Effects<State>) {
        let member = self.members.get_mut(&id).unwrap();
        if let Some(status) = effects.status {
            let was_leader = member.status.is_leader && member.status.term == status.term;
            if status.is_leader && !was_leader {
                let leader = *self.leaders.entry(status.term).or_insert(id);
                assert_eq!(leader, id, "term {} has two leaders", status.term);
                let is_announced = self.announced_terms.contains(&status.term);
                assert!(!is_announced, "term {} is led twice", status.term);
            }
            member.status = status;
        }
        member.writes.extend(effects.marker.map(Write::Marker));
        member.writes.extend(effects.appends.into_iter().map(Write::Append));
        member.writes.extend(effects.release.map(Write::Release));
        member.apply_tasks.extend(effects.committed.into_iter().map(ApplyTask::Apply));
        member.apply_tasks.extend(effects.install.map(ApplyTask::Install));
        for message in effects.messages {
            assert_eq!(message.from, id);
            self.trace = hash(self.trace, &message);
            if matches!(message.msg_type(), MessageType::MsgAppend | MessageType::MsgHeartbeat) {
                self.announced_terms.insert(Term::new(message.term));
            }
            match self.narrow_links.get_mut(&message.to) {
                Some(link) => self.network.extend(link.pass_or_queue(message)),
                None => self.network.push_back(message),
            }
        }
        if let Some(fatal) = effects.fatal {
            member.fatal = Some(fatal);
            self.crash(id, 0);
        }
    }

    /// Crashes a member. `completed` is the number of its pending writes that still reach the disk.
    /// The later writes are lost.
    fn crash(&mut self, id: u64, completed: usize) {
        let member = self.members.get_mut(&id).unwrap();
        for write in member.writes.drain(..).take(completed) {
            member.disk.write(write);
        }
        member.writes.clear();
        member.apply_tasks.clear();
        member.core = None;
        member.status = RaftStatus::default();
        self.clients.forget(id);
    }

    /// Delivers a message, or loses it if `lose` is set or the link is cut.
    fn deliver(&mut self, message: Message, lose: bool) {
        let from = message.from;
        let to = message.to;
        let arrives = !lose && !self.cut.contains(&(from, to)) && self.is_running(to);
        if message.msg_type() == MessageType::MsgSnapshot {
            self.deliver_snapshot(message, arrives);
        } else if arrives {
            self.step(to, |core, effects| {
                core.inbound(vec![RaftInbound::Step(vec![message])], effects);
            });
        } else {
            self.step(from, |core, effects| {
                core.inbound(vec![RaftInbound::Unreachable(MemberId::new(to))], effects);
            });
        }
    }

    /// Delivers a snapshot message together with the sender's current state. That state may be
    /// newer than the index in the message, so the message's metadata is updated to match.
    fn deliver_snapshot(&mut self, mut message: Message, arrives: bool) {
        let from = message.from;
        let to = message.to;
        let state = self.members[&from].state.clone();
        let metadata = message.mut_snapshot().mut_metadata();
        let arrives = arrives && self.is_running(from) && state.index.get() >= metadata.index;
        if arrives {
            metadata.index = state.index.get();
            metadata.term = state.term.get();
            metadata.set_conf_state(state.conf.clone());
            let (hold, _sender) = SnapshotHold::new();
            let inbound = RaftInbound::Snapshot { message, state, hold };
            self.step(to, |core, effects| core.inbound(vec![inbound], effects));
        }
        let sent = RaftInbound::SnapshotSent { to: MemberId::new(to), arrived: arrives };
        self.step(from, |core, effects| core.inbound(vec![sent], effects));
    }

    /// Carries out the disk's next write. Returns false if there is none, or if the disk is
    /// stalled.
    fn write_next(&mut self, id: u64) -> bool {
        let member = self.members.get_mut(&id).unwrap();
        if member.is_disk_stalled {
            return false;
        }
        let Some(write) = member.writes.pop_front() else { return false };
        let ready = member.disk.write(write);
        if let Some(ready) = ready {
            self.complete(id, RaftCompletion::Persisted { ready });
        }
        true
    }

    fn complete(&mut self, id: u64, completion: RaftCompletion) {
        self.step(id, |core, effects| core.complete(completion, effects));
    }

    /// Carries out the state machine's next task. Returns false if there is none, or if the state
    /// machine is stalled.
    fn apply_next(&mut self, id: u64) -> bool {
        let member = self.members.get_mut(&id).unwrap();
        if member.is_apply_stalled {
            return false;
        }
        let Some(task) = member.apply_tasks.pop_front() else { return false };
        match task {
            ApplyTask::Apply(committed) => self.apply(id, committed.entries),
            ApplyTask::Install(snapshot) => {
                assert_eq!(snapshot.index, snapshot.state.index);
                self.snapshots_installed += 1;
                member.state = snapshot.state;
                member.disk.write_installed_checkpoint(&member.state);
                self.complete(id, RaftCompletion::Installed { index: snapshot.index });
            }
        }
        true
    }

    /// Writes a checkpoint of a member's state.
    fn checkpoint(&mut self, id: u64) {
        let member = self.members.get_mut(&id).unwrap();
        if member.core.is_none() || member.state.index <= member.disk.checkpoint.index {
            return;
        }
        member.disk.write_checkpoint(&member.state);
        let index = member.state.index;
        self.complete(id, RaftCompletion::CheckpointWritten { index });
    }

    fn tick(&mut self, id: u64) {
        let running = self.running();
        let connected =
            running.into_iter().filter(|other| *other != id && self.is_linked(id, *other));
        let connected: Vec<MemberId> = connected.map(MemberId::new).collect();
        self.step(id, |core, _| {
            core.set_connected(connected);
            core.tick();
        });
    }

    /// Delivers messages, completes disk writes and applies entries until nothing is left to do.
    /// The clock does not advance.
    fn run_until_idle(&mut self) {
        self.run_until_idle_dropping(|_| false);
    }

    /// Runs until the cluster is idle, without a tick. Drops the messages for which `is_lost`
    /// returns true.
    fn run_until_idle_dropping(&mut self, mut is_lost: impl FnMut(&Message) -> bool) {
        for _ in 0..100_000 {
            let mut busy = false;
            if let Some(message) = self.network.pop_front() {
                let lose = is_lost(&message);
                self.deliver(message, lose);
                busy = true;
            }
            for id in self.running() {
                busy |= self.write_next(id);
                if self.is_running(id) {
                    busy |= self.apply_next(id);
                }
            }
            self.check_responses();
            if !busy {
                return;
            }
        }
        panic!("the cluster does not become idle");
    }

    /// Ticks all running members, and runs until the cluster is idle.
    fn run_tick(&mut self) {
        self.run_tick_dropping(|_| false);
    }

    /// Ticks all running members, and runs until the cluster is idle. Drops the messages for which
    /// `is_lost` returns true.
    fn run_tick_dropping(&mut self, is_lost: impl FnMut(&Message) -> bool) {
        for link in self.narrow_links.values_mut() {
            self.network.extend(link.tick());
        }
        for id in self.running() {
            self.tick(id);
        }
        self.run_until_idle_dropping(is_lost);
    }

    fn run_ticks(&mut self, count: usize) {
        for _ in 0..count {
            self.run_tick();
        }
    }

    /// Runs ticks until `is_done`; panics after 40 election timeouts. `what` names the condition in
    /// the panic message.
    fn run_until(&mut self, what: &str, is_done: impl Fn(&Self) -> bool) {
        for _ in 0..40 * ELECTION_TICKS {
            if is_done(self) {
                return;
            }
            self.run_tick();
        }
        panic!("seed {}: timed out waiting for {what}", self.seed);
    }

    /// The running leader with the highest term.
    fn leader(&self) -> Option<u64> {
        let running = self.members.iter().filter(|(_, member)| member.core.is_some());
        let leaders = running.filter(|(_, member)| member.status.is_leader);
        leaders.max_by_key(|(_, member)| member.status.term).map(|(id, _)| *id)
    }

    /// Runs ticks until all running members follow the same leader; returns its id.
    fn wait_for_leader(&mut self) -> u64 {
        let is_agreed = |sim: &Self| {
            let leader = sim.leader();
            leader.is_some()
                && sim.running().iter().all(|id| Some(sim.status(*id).leader.get()) == leader)
        };
        self.run_until("a leader that all follow", is_agreed);
        self.leader().unwrap()
    }

    /// The running members other than `leader`.
    fn followers(&self, leader: u64) -> Vec<u64> {
        self.running().into_iter().filter(|id| *id != leader).collect()
    }

    /// The id of a running member that is not in `excluded`.
    fn other_than(&self, excluded: &[u64]) -> u64 {
        self.running().into_iter().find(|id| !excluded.contains(id)).unwrap()
    }

    /// Whether messages pass in both directions.
    fn is_linked(&self, one: u64, other: u64) -> bool {
        !self.cut.contains(&(one, other)) && !self.cut.contains(&(other, one))
    }

    fn cut_link(&mut self, one: u64, other: u64) {
        self.cut.extend([(one, other), (other, one)]);
    }

    fn isolate(&mut self, id: u64) {
        for other in self.members.keys().copied().filter(|other| *other != id) {
            self.cut.insert((id, other));
            self.cut.insert((other, id));
        }
    }

    fn heal(&mut self) {
        self.cut.clear();
    }
}

/// A cluster whose members have all entries, and its leader.
fn settled(seed: u64, voters: &[u64]) -> (Sim, u64) {
    let mut sim = Sim::new(seed, voters);
    let leader = sim.wait_for_leader();
    sim.run_ticks(2);
    (sim, leader)
}

fn hash(trace: u64, message: &Message) -> u64 {
    let parts = [
        message.from,
        message.to,
        message.term,
        message.index,
        message.commit,
        message.msg_type as u64,
        message.entries.len() as u64,
    ];
    parts.into_iter().fold(trace, |trace, part| {
        (trace.rotate_left(5) ^ part).wrapping_mul(0x517c_c1b7_2722_0a95)
    })
}

fn conf_change(kind: ConfChangeType, member_id: u64) -> ConfChange {
    let id = MemberId::new(member_id);
    let is_learner = kind == ConfChangeType::AddLearnerNode;
    let member = MemberInfo { id, is_learner, ..MemberInfo::default() };
    let change = match kind {
        ConfChangeType::RemoveNode => MemberChange::Remove { id },
        _ => MemberChange::Add { member, max_learners: 0 },
    };
    castd_storage::log_entry::conf_change(0, &change)
}

impl<S> RaftCore<S> {
    /// Sends the events that make exactly these peers connected.
    fn set_connected(&mut self, connected: impl IntoIterator<Item = MemberId>) {
        let before: BTreeSet<MemberId> = self.connected_since.keys().copied().collect();
        let after: BTreeSet<MemberId> = connected.into_iter().collect();
        let ended = before.difference(&after).copied().map(RaftInbound::Disconnected);
        let begun = after.difference(&before).copied().map(RaftInbound::Connected);
        self.inbound(ended.chain(begun).collect(), &mut Effects::default());
    }
}
