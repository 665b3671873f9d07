//! Demands progress while faults last.
//!
//! A majority of the voters runs and is connected, but its disks may stay slow, and one of its
//! members may be far behind on a narrow link. The other members stay dead, hung or partly cut off.
//! After a time to settle, the cluster must commit writes, renew a lease, end an abandoned lease,
//! and keep its leader.

mod schedule;

use std::collections::BTreeSet;

use castd_actors::framework::request_timeout;
use castd_storage::{LogIndex, Term};
use rand::RngExt;
use rand::rngs::StdRng;

use self::schedule::{CatchUp, ONSET, Schedule};
use crate::clients::{ABANDONED_LEASE, RENEWAL, SteadyClient};
use crate::fault::Fault;
use crate::member::ELECTION;
use crate::time::{FOREVER, Nanos, SECOND, seconds};
use crate::world::{Event, NarrowLink, World};

/// The time to settle is the sum of this many election timeouts, and this many slowest syncs.
const SETTLING_TIMEOUTS: u64 = 30;
const SETTLING_SYNCS: u64 = 10;
/// A catch-up adds this many of its transfers, because each new leader begins anew.
const SETTLING_TRANSFERS: u64 = 4;
/// How long the member that has to catch up is down.
const ABSENCE: Nanos = 10 * SECOND;
/// Each window must have a commit and a renewal.
const WINDOW: Nanos = 15 * SECOND;
const WINDOWS: u64 = 4;

/// How far the majority has come.
#[derive(Clone, Copy, Debug, Default)]
struct Progress {
    term: Term,
    applied: LogIndex,
    renewals: u64,
}

/// Replaces the world's faults by lasting faults, and checks the cluster meanwhile. `voters` must
/// be the only configuration in use.
pub(crate) fn check(world: &mut World, voters: &[u64], rng: &mut StdRng) {
    let schedule = Schedule::draw(world, voters, rng);
    begin(world, &schedule, rng);
    let backlog_end = progress(world, &schedule.majority).applied;
    let settling_time =
        SETTLING_TIMEOUTS * ELECTION.as_nanos() as Nanos + SETTLING_SYNCS * schedule.slowest_sync();
    let transfer_time = schedule.catch_up.map_or(0, |it| it.transfer_time);
    run_for(world, ONSET + settling_time + SETTLING_TRANSFERS * transfer_time);
    wait_for_backlog(world, &schedule.majority, backlog_end);

    let settled = progress(world, &schedule.majority);
    for _ in 0..WINDOWS {
        let before = progress(world, &schedule.majority);
        run_for(world, WINDOW);
        if !world.monitor.problems.is_empty() {
            return;
        }
        let after = progress(world, &schedule.majority);
        let broken_promise = if after.applied <= before.applied {
            "writes commit while faults last"
        } else if after.renewals == before.renewals {
            "leases are renewed while faults last"
        } else if after.term.get() > settled.term.get() + 1 {
            "the leader stays while faults last"
        } else {
            continue;
        };
        let text = format!("from {before:?} to {after:?}, with {schedule:?}:{}", world.describe());
        return world.monitor.report(broken_promise, text);
    }
    let processes = schedule.majority.iter().filter_map(|id| world.process(*id));
    let newest = processes.max_by_key(|process| process.actors.raft_status().applied);
    if newest.is_some_and(|process| process.mvcc.actor().has_lease(ABANDONED_LEASE)) {
        let text = format!("with {schedule:?}:{}", world.describe());
        return world.monitor.report("abandoned leases end while faults last", text);
    }
    world.monitor.count("lasting faults survived");
}

fn begin(world: &mut World, schedule: &Schedule, rng: &mut StdRng) {
    world.end_faults();
    world.stop_clients();
    world.trace.record(world.now, || format!("== lasting faults: {schedule:?}"));
    let absence = if schedule.catch_up.is_some() { ABSENCE } else { 0 };
    let change_at = world.now + absence + rng.random_range(0..ONSET);
    let client = SteadyClient::new(
        schedule.write_interval,
        schedule.padding_bytes,
        schedule.change.clone(),
        change_at,
    );
    world.add_client(Box::new(client));
    if let Some(catch_up) = schedule.catch_up {
        leave_behind(world, catch_up);
    }
    world.sync_times = schedule.sync_times.clone();
    world.checkpoint_sync_times = schedule.checkpoint_sync_times.clone();
    for (delay, fault) in &schedule.faults {
        world.schedule(*delay, Event::Fault(fault.clone()));
    }
}

fn leave_behind(world: &mut World, CatchUp { member, transfer_time }: CatchUp) {
    world.schedule(0, Event::Fault(Fault::Kill { member, downtime: FOREVER }));
    run_for(world, ABSENCE);
    let backlog_end = world.latest_view().map_or(LogIndex::ZERO, |view| view.applied_index());
    world.network.narrow_links.insert(member, NarrowLink::new(transfer_time, backlog_end));
    world.schedule(0, Event::Start { member });
    world.monitor.count("member left behind");
}

/// Waits while the slowest member works through the entries from before the lasting faults. With
/// little memory for unsaved values and slow checkpoints, that takes minutes.
fn wait_for_backlog(world: &mut World, majority: &BTreeSet<u64>, end: LogIndex) {
    let slowest = |world: &World| {
        let processes = majority.iter().filter_map(|id| world.process(*id));
        processes.map(|process| process.actors.raft_status().applied).min().unwrap_or(end)
    };
    let mut before = LogIndex::ZERO;
    while before < slowest(world) && slowest(world) < end {
        before = slowest(world);
        run_for(world, WINDOW);
    }
}

fn run_for(world: &mut World, duration: Nanos) {
    let end = world.now + duration;
    while world.now < end && world.monitor.problems.is_empty() {
        world.run_until(end.min(world.now + SECOND));
        check_readiness(world);
    }
}

fn progress(world: &World, majority: &BTreeSet<u64>) -> Progress {
    let renewals = world.monitor.counts.get(RENEWAL).copied().unwrap_or(0);
    let mut progress = Progress { renewals, ..Progress::default() };
    for process in majority.iter().filter_map(|id| world.process(*id)) {
        let status = process.actors.raft_status();
        progress.term = progress.term.max(status.term);
        progress.applied = progress.applied.max(status.applied);
    }
    progress
}

/// Checks that no member is ready with an append that is older than two request timeouts.
fn check_readiness(world: &mut World) {
    let age_max = 2 * request_timeout(ELECTION).as_nanos() as Nanos;
    for (id, member) in &world.members {
        let Some(process) = &member.process else { continue };
        let Some(since) = process.wal_queue.oldest_append() else { continue };
        // Before the lasting faults, the process may have been paused.
        let age = world.now - since.max(world.faults_ended_at.unwrap_or(0));
        if age > age_max && !process.actors.raft_status().is_stalled {
            let text = format!("an append of m{id} has waited for {} s", seconds(age));
            world.monitor.report("a member with a hung disk is not ready", text);
        }
    }
}
