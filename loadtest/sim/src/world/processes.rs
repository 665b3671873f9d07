//! Starts, runs and ends the processes of members.

use std::panic::{AssertUnwindSafe, catch_unwind};

use castd_actors::{cluster_monitor, compactor, lease_manager};
use rand::Rng;

use super::World;
use super::events::{Event, Tick};
use crate::WAIT;
use crate::member::{ActorKind, ExitReason, HEARTBEAT, HashChecks, Process, WATCH_PROGRESS};
use crate::panics;
use crate::request::TaskOutput;
use crate::time::{MS, Nanos, SECOND};

/// A member probes its links in one of so many raft ticks.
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
        let (now, config) = (self.now, self.config);
        let Some(member) = self.members.get_mut(&id) else { return };
        if member.process.is_some() || member.removed {
            return;
        }
        member.incarnations += 1;
        member.paused = false;
        let (incarnation, clock_ms) = (member.incarnations, member.clock.now_ms(now));
        let is_corrupted = member.corrupted.is_some();
        let started = panics::catch(|| {
            let process = Process::start(member, &config, seed, clock_ms)?;
            if is_corrupted {
                // Values are checked when they are read.
                process.actors.view().hash(WAIT);
            }
            Ok::<_, String>(process)
        });
        let process = match started {
            Ok(Ok(process)) => process,
            Ok(Err(reason)) => return self.start_failed(id, &reason),
            Err(panic) if is_corrupted && panic.contains("restore a snapshot") => {
                return self.start_failed(id, &panic);
            }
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
        self.start_ticks(id, incarnation);
        self.connect_to_members(id, incarnation);
        self.check_state(id);
        self.wake(id);
    }

    fn start_ticks(&mut self, id: u64, incarnation: u16) {
        let monitor = (self.config.checks != HashChecks::Off).then_some(Tick::ClusterMonitor);
        for tick in
            [Tick::Raft, Tick::Leases, Tick::Compactor, Tick::Progress].into_iter().chain(monitor)
        {
            let first = self.rng.random_range(0..tick_interval(tick));
            self.schedule(first, Event::Tick { member: id, incarnation, tick });
        }
    }

    /// Retries a start that failed because of the disk. A corrupted disk is restored before.
    fn start_failed(&mut self, id: u64, reason: &str) {
        let member = self.members.get_mut(&id).expect("only members are started");
        let restored = member.corrupted.take().map(|(_, before)| member.disk = before).is_some();
        let is_expected = member.has_faulty_disk() && is_disk_error(reason);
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
        call: impl FnOnce(&mut Process) -> Result<T, ExitReason>,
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
            (Ok(Ok(value)), None) if panic.is_none() => return Some(value),
            (Ok(Err(exit_reason)), _) | (_, Some(exit_reason)) => exit_reason,
            (_, None) => ("an actor".to_owned(), panic.clone().unwrap_or_default()),
        };
        self.process_exited(id, &exit_reason, panic);
        None
    }

    /// Handles a process that ended by itself. Only a disk error is a valid reason, a panic
    /// never.
    fn process_exited(&mut self, id: u64, (actor, error): &ExitReason, panic: Option<String>) {
        let member = &self.members[&id];
        let is_expected = member.has_faulty_disk() && is_disk_error(error) && panic.is_none();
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
        let Some(result) = self.with_process(id, incarnation, |process| process.turn(actor)) else {
            return;
        };
        self.monitor.count_turn(actor);
        match actor {
            ActorKind::Mvcc => self.check_state(id),
            ActorKind::RaftNode => self.check_raft(id),
            ActorKind::ClusterMonitor => self.check_comparisons(id),
            ActorKind::PeerTransport => self.send_peer_messages(id),
            _ => {}
        }
        for output in result.outputs {
            self.handle_output(id, incarnation, output);
        }
        self.wake(id);
        if !result.made_progress {
            if actor == ActorKind::Mvcc {
                self.monitor.count("store blocked");
            }
            self.retry_turn(id, incarnation, actor);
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
            TaskOutput::FailedCheck(error) => {
                if self.members.get(&id).is_some_and(|member| member.damage.is_none()) {
                    self.monitor.report("members agree", format!("m{id} at its start: {error}"));
                }
                self.trace.record(self.now, || format!("m{id} exits: {error}"));
                self.terminate(id, Termination::Kill);
            }
            TaskOutput::None => {}
        }
    }

    /// Schedules a turn for each actor that has something to do and none scheduled.
    pub(crate) fn wake(&mut self, id: u64) {
        for actor in ActorKind::ALL {
            let Some(member) = self.members.get_mut(&id).filter(|member| member.is_up()) else {
                return;
            };
            let process = member.process.as_mut().expect("a member that is up has a process");
            if process.scheduled.contains(&actor) || !process.has_work(actor) {
                continue;
            }
            process.scheduled.push(actor);
            let incarnation = process.incarnation;
            let latency = self.turn_latency(id, actor);
            self.schedule(latency, Event::Turn { member: id, incarnation, actor });
        }
        self.schedule_timers(id);
    }

    /// Schedules another turn for an actor whose last turn was blocked.
    fn retry_turn(&mut self, id: u64, incarnation: u16, actor: ActorKind) {
        let Some(process) = self.process_mut(id, incarnation) else { return };
        if process.has_work(actor) && !process.scheduled.contains(&actor) {
            process.scheduled.push(actor);
            self.schedule(MS, Event::Turn { member: id, incarnation, actor });
        }
    }

    fn schedule_timers(&mut self, id: u64) {
        let Some(member) = self.members.get_mut(&id) else { return };
        let clock = member.clock;
        let Some(process) = member.process.as_mut() else { return };
        let incarnation = process.incarnation;
        let leases = process.lease_context.take_new_timers().into_iter();
        let leases = leases.map(|timer| (ActorKind::LeaseManager, timer));
        let compactor = process.compactor_context.take_new_timers().into_iter();
        let compactor = compactor.map(|timer| (ActorKind::Compactor, timer));
        let timers: Vec<_> = leases.chain(compactor).collect();
        for (actor, (timer, duration)) in timers {
            let duration_nanos = u64::try_from(duration.as_nanos()).unwrap_or(u64::MAX);
            let delay = clock.virtual_duration(duration_nanos);
            self.schedule(delay, Event::Timer { member: id, incarnation, actor, timer });
        }
    }

    pub(super) fn on_timer(&mut self, id: u64, incarnation: u16, actor: ActorKind, timer: u64) {
        if self.is_paused(id) {
            return self.schedule(10 * MS, Event::Timer { member: id, incarnation, actor, timer });
        }
        self.with_process(id, incarnation, |process| {
            match actor {
                ActorKind::LeaseManager => process.lease_context.fire(timer, &mut process.leases),
                _ => process.compactor_context.fire(timer, &mut process.compactor),
            }
            Ok(())
        });
        self.wake(id);
    }

    pub(super) fn on_tick(&mut self, id: u64, incarnation: u16, tick: Tick) {
        let Some(member) = self.members.get(&id) else { return };
        if member.process.as_ref().is_none_or(|process| process.incarnation != incarnation) {
            return;
        }
        let next = match member.paused {
            true => 10 * MS,
            false => member.clock.virtual_duration(tick_interval(tick)),
        };
        let paused = member.paused;
        self.schedule(next, Event::Tick { member: id, incarnation, tick });
        if paused {
            return;
        }
        self.trace.mix(&[id, tick as u64, 77]);
        self.with_process(id, incarnation, |process| {
            match tick {
                Tick::Raft => process.raft.tick(),
                Tick::Leases => process.leases.tick(&mut process.lease_context),
                Tick::Compactor => process.compactor.compact_if_due(&mut process.compactor_context),
                Tick::ClusterMonitor => process.monitor.tick(&mut process.monitor_context),
                Tick::Progress => process.hub.notify_progress(&mut process.hub_context),
            }
            Ok(())
        });
        if tick == Tick::Raft {
            self.check_raft(id);
            if self.rng.random_ratio(1, PROBE_TICKS) {
                self.probe_links(id);
            }
            self.stop_if_removed(id);
        }
        self.wake(id);
    }

    fn stop_if_removed(&mut self, id: u64) {
        let Some(member) = self.members.get_mut(&id) else { return };
        let actors = member.process.as_ref().map(|process| &process.actors);
        if actors.is_some_and(|actors| actors.is_removed() && !actors.must_announce_removal()) {
            member.removed = true;
            self.monitor.count("removed member stopped");
            self.trace.record(self.now, || format!("m{id} was removed and stops"));
            self.terminate(id, Termination::Kill);
        }
    }

    /// Ends a process. The write in progress may be left incomplete.
    pub(crate) fn terminate(&mut self, id: u64, termination: Termination) {
        let (interrupts_write, wal_steps, checkpoint_steps) =
            (self.rng.random_bool(0.5), self.rng.random_range(0..6), self.rng.random_range(0..40));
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

    pub(super) fn process(&self, id: u64) -> Option<&Process> {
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

fn tick_interval(tick: Tick) -> Nanos {
    let interval = match tick {
        Tick::Raft => HEARTBEAT,
        Tick::Leases => lease_manager::TICK,
        Tick::Compactor => compactor::CHECK_INTERVAL,
        Tick::ClusterMonitor => cluster_monitor::TICK,
        Tick::Progress => WATCH_PROGRESS,
    };
    u64::try_from(interval.as_nanos()).unwrap_or(u64::MAX)
}
