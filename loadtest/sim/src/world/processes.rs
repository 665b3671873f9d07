//! Starts, runs and ends the processes of members.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::time::Duration;

use castd_storage::sim::DirLoss;
use rand::RngExt;

use super::World;
use super::events::Event;
use crate::member::{ActorKind, DiskWork, ExitReason, HEARTBEAT, Process};
use crate::request::TaskOutput;
use crate::time::{MS, Nanos, SECOND};
use crate::{WAIT, panics};

/// The interval of [`Event::Tick`].
const TICK: Nanos = HEARTBEAT.as_nanos() as Nanos;
/// A member probes its links in one of so many ticks.
const PROBE_TICKS: u32 = 40;

/// How a process is ended from outside.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Termination {
    /// SIGKILL: all written data survives.
    Kill,
    /// Power failure: data that was not synced may be lost.
    PowerCut,
}

impl World {
    /// Starts a process on the member's disk.
    pub(super) fn start(&mut self, id: u64) {
        let incarnations = self.members.get(&id).map_or(0, |member| member.incarnations);
        let seed = self.rng.process_seed(id, incarnations + 1);
        let now = self.now;
        let config = self.config;
        let Some(member) = self.members.get_mut(&id) else { return };
        if member.process.is_some() || member.removed {
            return;
        }
        member.incarnations += 1;
        member.paused = false;
        let incarnation = member.incarnations;
        let clock_ms = member.clock.now_ms(now);
        let is_corrupted = member.corrupted.is_some();
        let started = panics::catch(|| {
            let process = Process::start(member, &config, seed, clock_ms)?;
            if is_corrupted {
                // Values are checked when they are read.
                process.actors.view().hash(WAIT).map_err(|damage| damage.to_string())?;
            }
            Ok::<_, String>(process)
        });
        let process = match started {
            Ok(Ok(process)) => process,
            Ok(Err(reason)) => return self.start_failed(id, &reason),
            Err(panic) => {
                let text = format!("m{id} panics at its start: {panic}");
                return self.monitor.report("members restart", text);
            }
        };
        member.checked_revision = 0;
        // A block file may have blocks that are no longer in use. All others were read.
        let undetected = member
            .corrupted
            .take()
            .filter(|(file, _)| !file.contains("/blocks-") && !member.disk.files(file).is_empty());
        if let Some((file, _)) = undetected {
            let text = format!("m{id} starts on {file}, in which a bit was flipped");
            self.monitor.report("corruption is detected", text);
        }
        member.process = Some(process);
        self.trace.record(now, || format!("m{id} starts, incarnation {incarnation}"));
        self.monitor.count("process started");
        self.schedule(TICK, Event::Tick { member: id, incarnation });
        self.connect_to_members(id, incarnation);
        self.check_state(id);
        self.wake(id);
    }

    /// Retries a start that failed because of the disk. A corrupted disk is restored before.
    fn start_failed(&mut self, id: u64, reason: &str) {
        let member = self.members.get_mut(&id).expect("only members are started");
        let restored = member.corrupted.take().map(|(_, before)| member.disk = before).is_some();
        let is_expected =
            member.disk.loss().is_some() || (member.has_faulty_disk() && is_disk_error(reason));
        if restored {
            self.monitor.count("corruption detected");
        }
        if restored || is_expected {
            member.disk.kill();
            self.monitor.count("start failed");
            self.trace.record(self.now, || format!("m{id} cannot start: {reason}"));
            return self.schedule(SECOND, Event::Start { member: id });
        }
        self.monitor.report("members restart", format!("m{id} cannot start: {reason}"));
    }

    /// Calls a function on a process. Returns `None` if the process has ended, before or in the
    /// call.
    fn with_process<T>(
        &mut self,
        id: u64,
        incarnation: u16,
        call: impl FnOnce(&mut Process) -> T,
    ) -> Option<T> {
        let now = self.now;
        let member = self.members.get_mut(&id)?;
        let clock_ms = member.clock.now_ms(now);
        let process =
            member.process.as_mut().filter(|process| process.incarnation == incarnation)?;
        process.set_clock(clock_ms);
        let (outcome, panic) = panics::capture(|| catch_unwind(AssertUnwindSafe(|| call(process))));
        let exit_reason = match (outcome, process.take_exit_reason()) {
            // WatchHub catches its panics and goes on.
            (Ok(value), None) if panic.is_none() => return Some(value),
            (Ok(_), Some((actor, error))) if actor == ActorKind::ClusterMonitor.name() => {
                self.check_failed(id, &error);
                return None;
            }
            (_, Some(exit_reason)) => exit_reason,
            (_, None) => ("an actor".to_owned(), panic.clone().unwrap_or_default()),
        };
        self.process_exited(id, &exit_reason, panic);
        None
    }

    /// Handles a process that ended by itself. Only a disk error or a moved directory is a valid
    /// reason, a panic never.
    fn process_exited(&mut self, id: u64, (actor, error): &ExitReason, panic: Option<String>) {
        let member = &self.members[&id];
        let is_gone = member.disk.loss() == Some(DirLoss::Moved) && error.contains("is gone");
        let is_expected = (is_disk_error(error) || is_gone) && panic.is_none();
        let error = &panic.unwrap_or_else(|| error.clone());
        self.trace.record(self.now, || format!("m{id} ends: {actor}: {error}"));
        self.monitor.count("process crashed");
        if !is_expected {
            self.monitor.report("members stay up", format!("m{id}: {actor}: {error}"));
        }
        self.terminate(id, Termination::Kill);
        let downtime = self.rng.random_range(200 * MS..2 * SECOND);
        self.schedule(downtime, Event::Start { member: id });
    }

    /// Handles a process whose initial corruption check has failed.
    fn check_failed(&mut self, id: u64, error: &str) {
        if self.members.get(&id).is_some_and(|member| member.damage.is_none()) {
            self.monitor.report("members agree", format!("m{id} at its start: {error}"));
        }
        self.trace.record(self.now, || format!("m{id} exits: {error}"));
        self.terminate(id, Termination::Kill);
    }

    /// Runs a scheduled turn.
    pub(super) fn turn(&mut self, id: u64, incarnation: u16, actor: ActorKind) {
        let Some(member) = self.members.get_mut(&id) else { return };
        let paused = member.paused;
        let Some(process) =
            member.process.as_mut().filter(|process| process.incarnation == incarnation)
        else {
            return;
        };
        process.scheduled.retain(|scheduled| *scheduled != actor);
        if paused {
            return;
        }
        self.trace.mix(&[id, u64::from(incarnation), actor as u64]);
        let Some(outputs) = self.with_process(id, incarnation, |process| process.turn(actor))
        else {
            return;
        };
        self.monitor.count_turn(actor);
        match actor {
            ActorKind::Mvcc => {
                self.count_backpressure(id);
                self.check_state(id);
            }
            ActorKind::RaftNode => self.check_raft(id),
            ActorKind::ClusterMonitor => self.check_comparisons(id),
            ActorKind::PeerTransport => self.send_peer_messages(id),
            _ => {}
        }
        for output in outputs {
            self.handle_output(id, incarnation, output);
        }
        self.wake(id);
    }

    fn count_backpressure(&mut self, id: u64) {
        let Some(mvcc) = self.process(id).map(|process| process.mvcc.actor()) else { return };
        if mvcc.is_throttling() {
            self.monitor.count("store throttled");
        } else if !mvcc.has_room() {
            self.monitor.count("store blocked");
        }
    }

    fn handle_output(&mut self, id: u64, incarnation: u16, output: TaskOutput) {
        match output {
            TaskOutput::Response(call, outcome) => self.send_response(id, call, outcome),
            TaskOutput::Export(export) => self.send_snapshot(id, export.0, export.1),
            TaskOutput::Answer { to, question, answer } => {
                self.send_answer(id, incarnation, to, question, answer);
            }
            TaskOutput::Admitted => self.monitor.count("initial check passed"),
            TaskOutput::None => {}
        }
    }

    /// Schedules a turn for each actor that has something to do and none scheduled, and the next timer.
    pub(crate) fn wake(&mut self, id: u64) {
        let Some(member) = self.members.get_mut(&id).filter(|member| member.is_up()) else {
            return;
        };
        let process = member.process.as_mut().expect("a member that is up has a process");
        process.set_clock(member.clock.now_ms(self.now));
        let incarnation = process.incarnation;
        process.wal_queue.receive(self.now);
        let mut due = Vec::new();
        let mut earliest = Duration::MAX;
        for actor in ActorKind::ALL {
            match process.next_turn(actor).filter(|_| !process.scheduled.contains(&actor)) {
                Some(Duration::ZERO) => due.push(actor),
                Some(delay) => earliest = earliest.min(delay),
                None => {}
            }
        }
        process.scheduled.extend(&due);
        let begins_group = due.contains(&ActorKind::WalWriter);
        let wal_work = if begins_group { process.wal_queue.begin_group() } else { DiskWork::None };
        if let Ok(nanos) = Nanos::try_from(earliest.as_nanos()) {
            // The member's clock shows whole milliseconds.
            let delay = member.clock.virtual_duration(nanos.next_multiple_of(MS));
            if process.timer_at.is_none_or(|at| self.now + delay + MS <= at) {
                process.timer_at = Some(self.now + delay);
                self.schedule(delay, Event::Timer { member: id, incarnation });
            }
        }
        for actor in due {
            let latency = self.turn_latency(id, actor, wal_work);
            self.schedule(latency, Event::Turn { member: id, incarnation, actor });
        }
    }

    pub(super) fn on_timer(&mut self, id: u64, incarnation: u16) {
        let now = self.now;
        let Some(process) = self.process_mut(id, incarnation) else { return };
        if process.timer_at.take_if(|at| *at == now).is_some() {
            self.wake(id);
        }
    }

    pub(super) fn on_tick(&mut self, id: u64, incarnation: u16) {
        if self.process_mut(id, incarnation).is_none() {
            return;
        }
        self.schedule(TICK, Event::Tick { member: id, incarnation });
        if self.is_paused(id) {
            return;
        }
        if self.rng.random_ratio(1, PROBE_TICKS) {
            self.probe_links(id);
        }
        self.stop_if_removed(id);
        self.wake(id);
    }

    fn stop_if_removed(&mut self, id: u64) {
        let Some(member) = self.members.get_mut(&id) else { return };
        let actors = member.process.as_ref().map(|process| &process.actors);
        if actors.is_some_and(|actors| {
            actors.raft().is_removed() && !actors.raft().must_announce_removal()
        }) {
            member.removed = true;
            self.monitor.count("removed member stopped");
            self.trace.record(self.now, || format!("m{id} was removed and stops"));
            self.terminate(id, Termination::Kill);
        }
    }

    /// Ends a process. The write in progress may be left incomplete.
    pub(crate) fn terminate(&mut self, id: u64, termination: Termination) {
        let interrupts_write = self.rng.random_bool(0.5);
        let wal_steps = self.rng.random_range(0..6);
        let checkpoint_steps = self.rng.random_range(0..40);
        let seed = self.rng.random();
        let Some(member) = self.members.get_mut(&id) else { return };
        let Some(mut process) = member.process.take() else { return };
        let incarnation = process.incarnation;
        for (actor, steps) in
            [(ActorKind::WalWriter, wal_steps), (ActorKind::Checkpointer, checkpoint_steps)]
        {
            if interrupts_write && process.scheduled.contains(&actor) {
                member.disk.fail_after(steps);
                // The disk fails in the middle of the turn; the error does not matter any more.
                let _ = panics::catch(|| drop(process.turn(actor)));
            }
        }
        match termination {
            Termination::Kill => member.disk.kill(),
            Termination::PowerCut => member.disk.crash(seed),
        }
        member.paused = false;
        drop(process);
        match termination {
            Termination::Kill => self.network.powered_off.remove(&id),
            Termination::PowerCut => self.network.powered_off.insert(id),
        };
        self.deliver_paused(id);
        self.drop_links(id, incarnation);
        self.fail_calls(id, incarnation);
    }

    pub(super) fn is_paused(&self, id: u64) -> bool {
        self.members.get(&id).is_some_and(|member| member.paused)
    }

    pub(crate) fn process(&self, id: u64) -> Option<&Process> {
        self.members.get(&id)?.process.as_ref()
    }

    pub(super) fn process_mut(&mut self, id: u64, incarnation: u16) -> Option<&mut Process> {
        self.members
            .get_mut(&id)?
            .process
            .as_mut()
            .filter(|process| process.incarnation == incarnation)
    }
}

fn is_disk_error(error: &str) -> bool {
    let disk_errors = ["simulated failure", "no storage space", "no space left on device"];
    disk_errors.iter().any(|text| error.contains(text))
}
