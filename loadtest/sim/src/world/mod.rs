//! The simulated world: members, network and clients, driven by a queue of events in virtual
//! time.

mod access;
mod calls;
mod events;
mod faults;
mod links;
mod monitor;
mod narrow_link;
mod network;
mod processes;
mod recovery;
mod voter_crash;

use std::collections::{BTreeMap, BinaryHeap};

use castd_actors::actor_system::data_dir::InitialState;
use castd_storage::cluster::{ClusterState, MemberInfo};
use castd_storage::wal::Identity;
use castd_storage::{ClusterId, MemberId};
use rand::RngExt;

use self::calls::Calls;
use self::events::ScheduledEvent;
use self::network::Network;
use crate::clients::Client;
use crate::fault::FaultProfile;
use crate::member::{ActorKind, DiskWork, Member, MemberClock, MemberConfig};
use crate::random::RandomSource;
use crate::time::{FOREVER, MS, Nanos, SECOND, US};
use crate::trace::Trace;

pub(crate) use self::events::Event;
pub(crate) use self::monitor::Monitor;
pub(crate) use self::narrow_link::NarrowLink;
pub(crate) use self::processes::Termination;

/// Longest turn of an actor that [`Fault::SlowActor`](crate::fault::Fault::SlowActor) slows down.
const SLOW_TURN_MAX: Nanos = 3 * SECOND;
/// Number of syncs that a checkpoint needs on a disk with a lasting sync time.
const CHECKPOINT_SYNCS: u64 = 3;
const CLUSTER_ID: u64 = 0xca57d;

pub(crate) struct World {
    pub(crate) now: Nanos,
    queue: BinaryHeap<ScheduledEvent>,
    sequence: u64,
    /// Draws latencies, losses and what clients do.
    pub(crate) rng: RandomSource,
    pub(crate) config: MemberConfig,
    pub(crate) members: BTreeMap<u64, Member>,
    pub(crate) network: Network,
    pub(crate) fault_profile: FaultProfile,
    /// The lasting time of a sync, by member. Each sync deviates by up to 15 %.
    pub(crate) sync_times: BTreeMap<u64, Nanos>,
    /// The same for the checkpoints, which may have a disk of their own.
    pub(crate) checkpoint_sync_times: BTreeMap<u64, Nanos>,
    clients: Vec<Option<Box<dyn Client>>>,
    calls: Calls,
    pub(crate) monitor: Monitor,
    pub(crate) trace: Trace,
    /// Number of events handled.
    pub(crate) steps: u64,
    /// When [`World::end_faults`] was last called.
    pub(crate) faults_ended_at: Option<Nanos>,
}

impl World {
    /// Creates a world without members.
    pub(crate) fn new(
        rng: RandomSource,
        config: MemberConfig,
        fault_profile: FaultProfile,
        trace: Trace,
    ) -> Self {
        Self {
            now: 0,
            queue: BinaryHeap::new(),
            sequence: 0,
            rng,
            config,
            members: BTreeMap::new(),
            network: Network::default(),
            fault_profile,
            sync_times: BTreeMap::new(),
            checkpoint_sync_times: BTreeMap::new(),
            clients: Vec::new(),
            calls: Calls::default(),
            monitor: Monitor::default(),
            trace,
            steps: 0,
            faults_ended_at: None,
        }
    }

    /// Adds the members of a new cluster, with ids from 1 on. The first `voters` of them vote.
    pub(crate) fn bootstrap(&mut self, members: u64, voters: u64) {
        let cluster = ClusterState {
            members: (1..=members)
                .map(|id| (MemberId::new(id), founding_member(id, id > voters)))
                .collect(),
            ..ClusterState::default()
        };
        for id in 1..=members {
            self.add_member(id, InitialState::Bootstrap(cluster.clone()));
        }
    }

    /// Adds a member, which starts soon.
    pub(crate) fn add_member(&mut self, id: u64, initial_state: InitialState) {
        let identity =
            Identity { cluster_id: ClusterId::new(CLUSTER_ID), member_id: MemberId::new(id) };
        let drift_max = self.fault_profile.drift_ppm.max(1);
        let clock = MemberClock {
            drift_ppm: self.rng.random_range(-drift_max..=drift_max),
            jumped_ms: 0,
            lease_jump_ms: 0,
        };
        self.members.insert(id, Member::new(identity, initial_state, clock));
        let delay = self.rng.random_range(1..50) * MS;
        self.schedule(delay, Event::Start { member: id });
    }

    /// Adds the members of `cluster` that the world does not have yet.
    pub(crate) fn start_added_members(&mut self, cluster: &ClusterState) {
        for id in cluster.members.keys().map(|id| id.get()) {
            if !self.members.contains_key(&id) {
                let members = cluster.members.clone();
                let known = ClusterState { members, ..ClusterState::default() };
                self.add_member(id, InitialState::Join(known));
                self.monitor.count("member joined");
            }
        }
    }

    /// Adds a client and wakes it at once.
    pub(crate) fn add_client(&mut self, client: Box<dyn Client>) {
        self.clients.push(Some(client));
        let number = self.clients.len() - 1;
        self.wake_client(number, 0);
    }

    pub(crate) fn wake_client(&mut self, client: usize, delay: Nanos) {
        self.schedule(delay, Event::WakeClient { client });
    }

    pub(crate) fn schedule(&mut self, delay: Nanos, event: Event) {
        self.sequence += 1;
        let at = self.now + delay;
        let sequence = self.sequence;
        self.queue.push(ScheduledEvent { at, sequence, event });
    }

    /// Handles the next event. Returns false if there is none up to `until`.
    pub(crate) fn step(&mut self, until: Nanos) -> bool {
        if self.queue.peek().is_none_or(|next| next.at > until) {
            self.now = until;
            return false;
        }
        let Some(ScheduledEvent { at, event, .. }) = self.queue.pop() else { return false };
        self.now = at;
        self.steps += 1;
        self.handle(event);
        true
    }

    /// Handles all events up to `until`, or up to the first problem.
    pub(crate) fn run_until(&mut self, until: Nanos) {
        while self.monitor.problems.is_empty() && self.step(until) {}
    }

    fn handle(&mut self, event: Event) {
        match event {
            Event::Start { member } => self.start(member),
            Event::Turn { member, incarnation, actor } => self.turn(member, incarnation, actor),
            Event::Tick { member, incarnation } => self.on_tick(member, incarnation),
            Event::Timer { member, incarnation } => self.on_timer(member, incarnation),
            Event::Connect { from, incarnation, to } => self.try_connect(from, incarnation, to),
            Event::LinkBroken { from, incarnation, to } => self.disconnect(from, incarnation, to),
            Event::Deliver(packet) => self.deliver(*packet),
            Event::SnapshotReport { from, incarnation, to, arrived } => {
                self.report_snapshot(from, incarnation, to, arrived);
            }
            Event::SnapshotPoll(snapshot) => self.poll_snapshot(snapshot),
            Event::QuestionTimeout { member, question } => self.fail_question(member, question),
            Event::Request { call, member, request } => {
                self.deliver_request(call, member, *request)
            }
            Event::Response { call, outcome } => self.deliver_response(call, *outcome),
            Event::WakeClient { client } => self.with_client(client, |client, world, number| {
                client.on_wake(world, number);
            }),
            Event::Fault(fault) => self.apply_fault(fault),
        }
    }

    /// Calls a client, which gets mutable access to the world.
    fn with_client(
        &mut self,
        number: usize,
        call: impl FnOnce(&mut Box<dyn Client>, &mut Self, usize),
    ) {
        let Some(mut client) = self.clients.get_mut(number).and_then(Option::take) else { return };
        call(&mut client, self, number);
        self.clients[number] = Some(client);
    }

    /// Members that were not removed, as far as clients know.
    pub(crate) fn active_members(&self) -> Vec<u64> {
        self.members.iter().filter(|(_, member)| !member.removed).map(|(id, _)| *id).collect()
    }

    /// Removes all clients, to collect what they recorded.
    pub(crate) fn take_clients(&mut self) -> Vec<Box<dyn Client>> {
        self.clients.iter_mut().filter_map(Option::take).collect()
    }

    /// Draws the time until an actor has its turn.
    pub(crate) fn turn_latency(&mut self, id: u64, actor: ActorKind, wal_work: DiskWork) -> Nanos {
        let member = &self.members[&id];
        let rng = &mut self.rng;
        let stalled = member.stalled_until.saturating_sub(self.now);
        let lasting_sync = self.sync_times.get(&id);
        let latency = match actor {
            ActorKind::Mvcc | ActorKind::Checkpointer if member.is_store_hung => FOREVER,
            ActorKind::WalWriter if wal_work == DiskWork::None => 0,
            ActorKind::WalWriter
                if wal_work == DiskWork::Sync
                    && let Some(time) = lasting_sync =>
            {
                stalled + time * rng.random_range(85..=115) / 100
            }
            ActorKind::Checkpointer if let Some(time) = self.checkpoint_sync_times.get(&id) => {
                stalled + CHECKPOINT_SYNCS * time
            }
            ActorKind::WalWriter => {
                stalled + rng.random_range(200 * US..2 * MS) * member.disk_slowdown
            }
            ActorKind::Checkpointer => {
                stalled + rng.random_range(5 * MS..100 * MS) * member.disk_slowdown
            }
            ActorKind::Mvcc => rng.random_range(20 * US..300 * US),
            _ => rng.random_range(5 * US..60 * US),
        };
        match member.slow_actor {
            // Bounded, as a turn that was scheduled is not shortened when the fault ends.
            (slow_actor, factor) if slow_actor == actor => {
                latency.max(latency.saturating_mul(factor).min(SLOW_TURN_MAX))
            }
            _ => latency,
        }
    }
}

fn founding_member(id: u64, is_learner: bool) -> MemberInfo {
    MemberInfo { name: format!("m{id}"), ..joining_member(id, is_learner) }
}

/// A member in the member list, before it has published its name.
pub(crate) fn joining_member(id: u64, is_learner: bool) -> MemberInfo {
    MemberInfo {
        id: MemberId::new(id),
        peer_urls: vec![format!("http://m{id}:2380")],
        is_learner,
        ..MemberInfo::default()
    }
}
