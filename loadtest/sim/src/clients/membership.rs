//! A client that adds, promotes and removes members, and replaces those that lose their disk.

use std::collections::{BTreeMap, BTreeSet};

use castd_check::Recording;
use castd_storage::MemberId;
use castd_storage::cluster::{ClusterState, MemberChange};
use rand::RngExt;

use super::Client;
use crate::fault::Fault;
use crate::request::{CallId, Failure, Reply, Request};
use crate::time::{MS, Nanos, SECOND};
use crate::world::{World, joining_member};

const REQUEST_TIMEOUT: Nanos = 8 * SECOND;
const MEMBERS_MAX: usize = 6;
/// Number of voters that are never removed.
const VOTERS_MIN: usize = 3;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Action {
    Add(u64),
    Publish(u64),
    Promote,
    Remove,
}

pub(crate) struct MembershipClient {
    /// The id of the next member. Ids are not reused.
    next_id: u64,
    pending: BTreeMap<CallId, Action>,
    /// Members that have published their names.
    published: BTreeSet<u64>,
    /// Members to be removed. Removing one may take several attempts.
    leaving: BTreeSet<u64>,
    /// No change is started before.
    idle_until: Nanos,
    stopping: bool,
}

impl MembershipClient {
    /// `members` is the number of initial members, which have the ids from 1 on.
    pub(crate) fn new(members: u64) -> Self {
        Self {
            next_id: members + 1,
            pending: BTreeMap::new(),
            published: (1..=members).collect(),
            leaving: BTreeSet::new(),
            idle_until: SECOND,
            stopping: false,
        }
    }

    fn call(
        &mut self,
        world: &mut World,
        number: usize,
        member: Option<u64>,
        action: Action,
        request: Request,
    ) {
        let Some(member) = member else { return };
        world.trace.record(world.now, || format!("membership client to m{member}: {action:?}"));
        let call = world.call(number, member, request, REQUEST_TIMEOUT);
        self.pending.insert(call, action);
    }

    /// Starts members that were added, and has new members publish their names.
    fn start_members(&mut self, world: &mut World, number: usize, cluster: &ClusterState) {
        world.start_added_members(cluster);
        for id in cluster.members.keys().map(|id| id.get()) {
            let is_publishing = self.pending.values().any(|action| *action == Action::Publish(id));
            if !self.published.contains(&id) && !is_publishing {
                let request = Request::Publish(format!("m{id}"), format!("http://m{id}:2379"));
                self.call(world, number, Some(id), Action::Publish(id), request);
            }
        }
    }

    /// Whether a membership change is pending.
    fn is_changing(&self) -> bool {
        self.pending.values().any(|action| !matches!(action, Action::Publish(_)))
    }

    fn change_members(&mut self, world: &mut World, number: usize, cluster: &ClusterState) {
        let leaving = self
            .leaving
            .iter()
            .copied()
            .find(|id| cluster.members.contains_key(&MemberId::new(*id)));
        if let Some(id) = leaving {
            return self.remove(world, number, id);
        }
        if self.stopping {
            return;
        }
        let voters: Vec<u64> = cluster.voters().map(|member| member.id.get()).collect();
        let learner = cluster.members.values().find(|member| member.is_learner);
        match (world.rng.random_range(0..12), learner) {
            (0..6, Some(learner)) if self.published.contains(&learner.id.get()) => {
                let leader = world.leader();
                self.call(
                    world,
                    number,
                    leader,
                    Action::Promote,
                    Request::Promote(learner.id.get()),
                );
            }
            (6, Some(learner)) => self.remove(world, number, learner.id.get()),
            (0..5, None) if cluster.members.len() < MEMBERS_MAX => self.add(world, number),
            (7..9, _) if voters.len() > VOTERS_MIN => {
                let id = voters[world.rng.random_range(0..voters.len())];
                self.remove(world, number, id);
            }
            (9, _) if voters.len() > VOTERS_MIN => {
                let id = voters[world.rng.random_range(0..voters.len())];
                world.lose_disk(id);
                self.leaving.insert(id);
            }
            (10, _) => {
                let id = voters[world.rng.random_range(0..voters.len())];
                let downtime = world.rng.random_range(100 * MS..2 * SECOND);
                world.apply_fault(Fault::Kill { member: id, downtime });
            }
            _ => {}
        }
    }

    fn add(&mut self, world: &mut World, number: usize) {
        let id = self.next_id;
        self.next_id += 1;
        let is_learner = world.rng.random_bool(0.7);
        let change = MemberChange::Add { member: joining_member(id, is_learner), max_learners: 1 };
        let member = world.random_active_member();
        self.call(world, number, member, Action::Add(id), Request::ChangeMembers(change));
    }

    fn remove(&mut self, world: &mut World, number: usize, id: u64) {
        self.leaving.insert(id);
        let change = MemberChange::Remove { id: MemberId::new(id) };
        let member = world.random_active_member();
        self.call(world, number, member, Action::Remove, Request::ChangeMembers(change));
    }
}

impl Client for MembershipClient {
    fn on_wake(&mut self, world: &mut World, number: usize) {
        world.wake_client(number, 50 * MS);
        let Some(view) = world.latest_view() else { return };
        self.start_members(world, number, view.cluster());
        if world.now >= self.idle_until && !self.is_changing() {
            self.idle_until = world.now + world.rng.random_range(200 * MS..2 * SECOND);
            self.change_members(world, number, view.cluster());
        }
    }

    fn on_response(
        &mut self,
        world: &mut World,
        _number: usize,
        call: CallId,
        outcome: Result<Reply, Failure>,
    ) {
        let Some(action) = self.pending.remove(&call) else { return };
        world.trace.record(world.now, || format!("membership client: {action:?}: {outcome:?}"));
        if outcome.is_err() {
            return;
        }
        world.monitor.count(match action {
            Action::Add(_) => "member added",
            Action::Publish(_) => "member published",
            Action::Promote => "learner promoted",
            Action::Remove => "member removed",
        });
        if let Action::Publish(id) = action {
            self.published.insert(id);
        }
    }

    fn stop(&mut self) {
        self.stopping = true;
    }

    fn is_idle(&self, world: &World) -> bool {
        let Some(view) = world.latest_view() else { return false };
        let members = &view.cluster().members;
        let is_complete = members.keys().all(|id| {
            world.members.contains_key(&id.get())
                && self.published.contains(&id.get())
                && !self.leaving.contains(&id.get())
        });
        self.pending.is_empty() && is_complete
    }

    fn describe(&self) -> String {
        let Self { pending, published, leaving, .. } = self;
        format!("membership: {pending:?}, published {published:?}, leaving {leaving:?}")
    }

    fn record_into(&mut self, _recording: &mut Recording) {}
}
