//! Executes the commands of a transcript in a world, and collects the output.

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::fmt::Write;
use std::rc::Rc;

use castd_actors::actor_system::data_dir::InitialState;
use castd_actors::compactor::AutoCompaction;
use castd_actors::messages::cluster_monitor::Quarantine;
use castd_actors::messages::raft_node::RaftInbound;
use castd_actors::mvcc::CheckpointPolicy;
use castd_proto::etcdserverpb::PutRequest;
use castd_storage::cluster::ClusterState;
use castd_storage::{EntryId, LogIndex, MemberId, Term};
use prost::Message as _;
use raft::eraftpb::{ConfChangeSingle, ConfChangeV2, Entry, EntryType, Message, MessageType};

use super::client::{ClientState, ScriptClient, request};
use super::command::{Action, Call, Command};
use crate::fault::{Fault, FaultProfile};
use crate::member::{ActorKind, HashChecks, MemberConfig};
use crate::random::RandomSource;
use crate::time::{MS, Nanos, SECOND, US};
use crate::trace::{Trace, TraceEvent};
use crate::world::{Event, Termination, World};

/// How long `run until` waits for its text.
const RUN_TIMEOUT: Nanos = 60 * SECOND;
const REQUEST_TIMEOUT: Nanos = 10 * SECOND;
/// How long time passes after a response, to show what follows from the request.
const SETTLE_TIME: Nanos = 20 * MS;
/// So high that a transcript has no snapshots unless it asks for them.
const SNAPSHOT_EVERY: u64 = 10_000;

/// The state of a member that is shown when it changes.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct MemberState {
    leader: u64,
    term: u64,
    members: String,
    quarantine: Quarantine,
}

#[derive(Default)]
pub(super) struct Runner {
    world: Option<World>,
    client: Rc<RefCell<ClientState>>,
    members: BTreeMap<u64, MemberState>,
    shows_heartbeats: bool,
    is_quiet: bool,
    output: Vec<String>,
}

impl Runner {
    /// The output since the last call.
    pub(super) fn take_output(&mut self) -> Vec<String> {
        std::mem::take(&mut self.output)
    }

    /// Executes a command.
    ///
    /// # Errors
    /// When it makes no sense in the current state.
    pub(super) fn execute(&mut self, command: &Command) -> Result<(), String> {
        match command {
            Command::Members { count, pre_vote, snapshot_every, checks } => {
                return self.create_cluster(*count, *pre_vote, *snapshot_every, *checks);
            }
            Command::ShowHeartbeats => self.shows_heartbeats = true,
            Command::Quietly(command) => {
                self.is_quiet = true;
                let outcome = self.execute(command);
                self.is_quiet = false;
                return outcome;
            }
            Command::Call(call) => return self.call(call),
            Command::Times(times, call) => {
                for _ in 0..*times {
                    self.call(call)?;
                }
            }
            Command::Run(duration) => self.run_for(*duration)?,
            Command::RunUntil(text) => return self.run_until(text),
            Command::Show => self.show()?,
            Command::Log(id) => return self.log(*id),
            other => self.change_world(other)?,
        }
        Ok(())
    }

    fn world(&mut self) -> Result<&mut World, String> {
        self.world.as_mut().ok_or_else(|| "there are no members yet".to_owned())
    }

    fn create_cluster(
        &mut self,
        count: u64,
        pre_vote: bool,
        snapshot_every: Option<u64>,
        checks: HashChecks,
    ) -> Result<(), String> {
        if self.world.is_some() {
            return Err("there are members already".to_owned());
        }
        let snapshot_count = snapshot_every.unwrap_or(SNAPSHOT_EVERY);
        let config = MemberConfig {
            pre_vote,
            serves_as_learner: false,
            snapshot_count,
            budgets: Default::default(),
            checkpoint_policy: CheckpointPolicy {
                log_bytes: 16 << 20,
                entries: snapshot_count,
                save_interval: None,
            },
            segment_bytes: 64 << 10,
            scrub_records: 1000,
            fragment_bytes: 2 << 20,
            compaction: AutoCompaction::Off,
            checks,
        };
        // The middle of all delays is 1 ms.
        let delay_max = 2 * MS - 50 * US;
        let fault_profile = FaultProfile { delay_max, ..FaultProfile::none() };
        let mut world = World::new(RandomSource::fixed(), config, fault_profile, Trace::new(true));
        world.bootstrap(count, count);
        world.add_client(Box::new(ScriptClient(Rc::clone(&self.client))));
        self.world = Some(world);
        Ok(())
    }

    /// Handles the next event and adds it to the output. Returns `None` if there is none up to
    /// `until`.
    fn step(&mut self, until: Nanos) -> Result<Option<Vec<TraceEvent>>, String> {
        let has_more = self.world()?.step(until);
        self.record_member_changes()?;
        for line in self.client.borrow_mut().poll_watches() {
            if let Some(world) = &mut self.world {
                world.trace.record(world.now, || line);
            }
        }
        let world = self.world()?;
        let problems = std::mem::take(&mut world.monitor.problems);
        let events = world.trace.take_events();
        for problem in problems.iter() {
            self.output.push(format!("!! {problem}"));
        }
        if !self.is_quiet {
            let shown = events.iter().filter(|event| self.shows_heartbeats || !event.is_heartbeat);
            self.output.extend(shown.map(format_event));
        }
        Ok(has_more.then_some(events))
    }

    fn run_for(&mut self, duration: Nanos) -> Result<(), String> {
        let until = self.world()?.now + duration;
        while self.step(until)?.is_some() {}
        Ok(())
    }

    /// Records new leaders, terms and member lists.
    fn record_member_changes(&mut self) -> Result<(), String> {
        let world = self.world.as_mut().ok_or("there are no members")?;
        for (id, member) in &world.members {
            let Some(process) = &member.process else {
                self.members.remove(id);
                continue;
            };
            let raft = process.actors.raft_status();
            let view = process.actors.view();
            let members = format_members(view.cluster());
            let quarantine = process.actors.quarantine();
            let new = MemberState {
                leader: raft.leader.get(),
                term: raft.term.get(),
                members,
                quarantine,
            };
            let old = self.members.entry(*id).or_insert_with(|| {
                let members = new.members.clone();
                MemberState { members, ..MemberState::default() }
            });
            if *old == new {
                continue;
            }
            let mut record = |text: String| world.trace.record(world.now, || text);
            let MemberState { leader, term, members, .. } = &new;
            match (old.leader, *leader) {
                (before, now) if before == now && (now == 0 || old.term == *term) => {}
                (before, 0) if before == *id => {
                    record(format!("m{id} steps down and has no leader in term {term}"));
                }
                (_, 0) => record(format!("m{id} has no leader in term {term}")),
                (_, leader) if leader == *id => {}
                (_, leader) => record(format!("m{id} follows m{leader} in term {term}")),
            }
            if old.members != *members {
                record(format!("m{id} applies the member list {members}"));
            }
            match quarantine {
                _ if old.quarantine == quarantine => {}
                Quarantine::Active => record(format!("m{id} is quarantined")),
                Quarantine::Undecided => record(format!("m{id} waits for a majority")),
                Quarantine::None | Quarantine::Lifted => record(format!("m{id} serves keys again")),
            }
            *old = new;
        }
        Ok(())
    }

    fn run_until(&mut self, text: &str) -> Result<(), String> {
        let deadline = self.world()?.now + RUN_TIMEOUT;
        while let Some(events) = self.step(deadline)? {
            let is_match = |event: &TraceEvent| !event.is_heartbeat && event.text.contains(text);
            if events.iter().any(is_match) {
                return Ok(());
            }
        }
        Err(format!("no event has the text {text:?} within {} s", RUN_TIMEOUT / SECOND))
    }

    fn call(&mut self, call: &Call) -> Result<(), String> {
        let world = self.world()?;
        let id = world.call(0, call.member, request(&call.action), REQUEST_TIMEOUT);
        let deadline = world.now + REQUEST_TIMEOUT + SECOND;
        self.client.borrow_mut().pending.insert(id, call.clone());
        if !call.waits {
            return Ok(());
        }
        while self.client.borrow().pending.contains_key(&id) && self.step(deadline)?.is_some() {}
        if let Action::AddLearner(id) = call.action {
            self.start_added_member(id, call.member)?;
        }
        self.run_for(SETTLE_TIME)
    }

    /// Starts a member that was added, with the member list of another one.
    fn start_added_member(&mut self, id: u64, at: u64) -> Result<(), String> {
        let world = self.world()?;
        let process = world.members.get(&at).and_then(|member| member.process.as_ref());
        let cluster = process.map(|process| process.actors.view().cluster().clone());
        if let Some(cluster) =
            cluster.filter(|cluster| cluster.members.contains_key(&MemberId::new(id)))
        {
            world.add_member(id, InitialState::Join(cluster));
        }
        Ok(())
    }

    fn change_world(&mut self, command: &Command) -> Result<(), String> {
        let world = self.world()?;
        match command {
            Command::Cut(from, to) => world.apply_fault(Fault::Cut(vec![(*from, *to)])),
            Command::Isolate(id) => {
                let directions = world.all_directions(*id);
                world.apply_fault(Fault::Cut(directions));
            }
            Command::Heal => {
                let directions = world.network.cut.directions();
                world.apply_fault(Fault::Heal(directions));
            }
            Command::Kill(id) => world.terminate(*id, Termination::Kill),
            Command::PowerCut(id, during_write) => return self.power_cut(*id, *during_write),
            Command::Start(id) => world.schedule(0, Event::Start { member: *id }),
            Command::Damage(id) => {
                let member = world.members.get_mut(id).filter(|member| member.process.is_none());
                let member = member.ok_or_else(|| format!("m{id} is not stopped"))?;
                member.damage = Some(PutRequest { key: "damage".into(), ..PutRequest::default() });
            }
            Command::Pause(id) => world.apply_fault(Fault::Pause(*id)),
            Command::Resume(id) => world.apply_fault(Fault::Resume(*id)),
            Command::StallDisk(id, duration) => {
                world.apply_fault(Fault::StallDisk { member: *id, duration: *duration });
            }
            Command::Directory(id, loss) => {
                world.apply_fault(Fault::LoseDirectory { member: *id, loss: *loss });
            }
            Command::ProposeJoint(from, to) => return self.propose_joint(*from, *to),
            other => return Err(format!("not a fault: {other:?}")),
        }
        // The command itself says what happened.
        world.trace.take_events();
        Ok(())
    }

    /// With `during_write`, waits until the member is about to write to its log, and leaves that
    /// write incomplete.
    fn power_cut(&mut self, id: u64, during_write: bool) -> Result<(), String> {
        let deadline = self.world()?.now + RUN_TIMEOUT;
        while during_write && !self.is_writing(id) && self.step(deadline)?.is_some() {}
        let world = self.world()?;
        world.rng.draw_low(during_write);
        world.terminate(id, Termination::PowerCut);
        world.rng.draw_low(false);
        if during_write {
            world.trace.record(world.now, || format!("m{id} loses power during a write"));
        }
        Ok(())
    }

    /// Sends a member a proposal that castd itself never makes.
    fn propose_joint(&mut self, from: u64, to: u64) -> Result<(), String> {
        let world = self.world()?;
        let members = world.members.keys();
        let changes = members.map(|id| ConfChangeSingle { node_id: *id, ..Default::default() });
        let change = ConfChangeV2 { changes: changes.collect(), ..Default::default() };
        let mut entry = Entry { data: change.encode_to_vec().into(), ..Entry::default() };
        entry.set_entry_type(EntryType::EntryConfChangeV2);
        let mut message = Message { from, to, entries: vec![entry], ..Message::default() };
        message.set_msg_type(MessageType::MsgPropose);
        world.trace.record_message(world.now, &message);
        let process = world.members.get(&to).and_then(|member| member.process.as_ref());
        let process = process.ok_or_else(|| format!("m{to} does not run"))?;
        let sent = process.peers.edges.raft.try_send(RaftInbound::Step(vec![message]));
        sent.map_err(|_| format!("the mailbox of m{to} is full"))?;
        world.wake(to);
        self.run_for(SETTLE_TIME)
    }

    /// Whether a write to the member's log is scheduled.
    fn is_writing(&self, id: u64) -> bool {
        let member = self.world.as_ref().and_then(|world| world.members.get(&id));
        let process = member.and_then(|member| member.process.as_ref());
        process.is_none_or(|process| process.scheduled.contains(&ActorKind::WalWriter))
    }

    fn show(&mut self) -> Result<(), String> {
        let world = self.world()?;
        let lines: Vec<String> = world.members.keys().map(|id| show(world, *id)).collect();
        self.output.extend(lines);
        Ok(())
    }

    /// Shows which indices of a member's log are of which term.
    fn log(&mut self, id: u64) -> Result<(), String> {
        let member = self.world()?.members.get(&id);
        let process = member.and_then(|member| member.process.as_ref());
        let process = process.ok_or_else(|| format!("m{id} does not run"))?;
        let mut runs: Vec<(LogIndex, LogIndex, Term)> = Vec::new();
        for EntryId { index, term } in process.raft.actor().log_terms() {
            match runs.last_mut() {
                Some((_, last, last_term)) if *last_term == term => *last = index,
                _ => runs.push((index, index, term)),
            }
        }
        let runs: Vec<String> = runs
            .iter()
            .map(|(first, last, term)| format!("{first}..={last} of term {term}"))
            .collect();
        let runs = if runs.is_empty() { "empty".to_owned() } else { runs.join(", ") };
        let committed = process.actors.raft_status().committed;
        self.output.push(format!("log of m{id}: {runs}; committed {committed}"));
        Ok(())
    }
}

fn format_event(event: &TraceEvent) -> String {
    let tenths_ms = event.at / (100 * US);
    format!("{:>7}.{}  {}", tenths_ms / 10, tenths_ms % 10, event.text)
}

fn format_members(cluster: &ClusterState) -> String {
    let mut text = String::new();
    for (id, member) in &cluster.members {
        let learner = if member.is_learner { " (learner)" } else { "" };
        let comma = if text.is_empty() { "" } else { ", " };
        let _ = write!(text, "{comma}m{}{learner}", id.get());
    }
    text
}

fn show(world: &World, id: u64) -> String {
    let Some(member) = world.members.get(&id) else { return String::new() };
    let Some(process) = &member.process else {
        let state = if member.removed { "removed" } else { "down" };
        return format!("m{id} {state}");
    };
    let raft = process.actors.raft_status();
    let view = process.actors.view();
    let role = match (raft.is_leader, raft.is_learner, raft.leader) {
        (true, ..) => "leader".to_owned(),
        (_, true, _) => "learner".to_owned(),
        (.., MemberId::NONE) => "no leader".to_owned(),
        (.., leader) => format!("follows m{}", leader.get()),
    };
    let paused = if member.paused { ", paused" } else { "" };
    let quarantine = match process.actors.quarantine() {
        Quarantine::Active => ", quarantined",
        Quarantine::Undecided => ", waits for a majority",
        Quarantine::None | Quarantine::Lifted => "",
    };
    format!(
        "m{id} {role:<10} term {}, committed {}, applied {}, revision {}{paused}{quarantine}",
        raft.term,
        raft.committed,
        view.applied_index(),
        view.revision()
    )
}
