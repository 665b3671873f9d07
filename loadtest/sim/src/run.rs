//! Runs a seed: creates a world, lets clients and faults act, demands progress under lasting
//! faults, ends all faults, and checks the recorded history.

use std::collections::BTreeSet;
use std::time::Duration;

use castd_actors::compactor::AutoCompaction;
use castd_actors::messages::budgets::{Budgets, RaftBudgets};
use castd_actors::mvcc::CheckpointPolicy;
use castd_check::{CheckReport, Problem, Recording, Tally, check_recording};
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use crate::clients::{
    EXPIRY_DELAY_MAX, GuestClient, HistoryReader, KvClient, LeaseHolder, LockClient,
    MaintenanceClient, MembershipClient, Watcher,
};
use crate::coverage::Counts;
use crate::liveness;
use crate::member::{HashChecks, MemberConfig};
use crate::plan::{Plan, PlannedFault, Profile};
use crate::random::RandomSource;
use crate::time::{MS, Nanos, SECOND, seconds};
use crate::trace::Trace;
use crate::world::{Event, World};

/// Virtual time that a cluster has to recover after all faults have ended.
const RECOVERY_TIMEOUT: Nanos = 80 * SECOND;

/// What to simulate.
#[derive(Clone, Debug)]
pub struct Settings {
    /// Determines everything that happens.
    pub seed: u64,
    /// The kinds of faults.
    pub profile: Profile,
    /// How long clients and faults are active, in virtual time.
    pub span: Nanos,
    /// Faults to leave out, by their number in the plan.
    pub without: BTreeSet<usize>,
    /// Whether lasting faults follow the span. Quiet worlds, and worlds without pre-vote, never
    /// have them.
    pub has_lasting_faults: bool,
    /// Whether the trace and the history are returned.
    pub verbose: bool,
    /// A bug to inject into all members.
    #[cfg(feature = "fault-injection")]
    pub injected_fault: Option<castd_storage::InjectedFault>,
}

impl Settings {
    /// The default settings of a seed.
    pub fn new(seed: u64, profile: Profile) -> Self {
        Self {
            seed,
            profile,
            span: 20 * SECOND,
            without: BTreeSet::new(),
            has_lasting_faults: true,
            verbose: false,
            #[cfg(feature = "fault-injection")]
            injected_fault: None,
        }
    }
}

/// The result of a run.
#[derive(Debug)]
pub struct Outcome {
    /// The seed.
    pub seed: u64,
    /// Broken promises; empty if there are none.
    pub problems: Vec<Problem>,
    /// How much was checked. Its problems were moved to [`Outcome::problems`].
    pub check_report: CheckReport,
    /// When the run ended, or the first problem was found.
    pub ended: Nanos,
    /// Number of simulated events.
    pub steps: u64,
    /// Results of the requests of key-value clients.
    pub calls: Tally,
    /// The planned faults as text, including those left out.
    pub plan: Vec<String>,
    /// How often each fault and state occurred. See [`Coverage`](crate::Coverage).
    pub counts: Counts,
    /// Number of raft messages received, by type.
    pub messages: Counts,
    /// Number of turns of each actor.
    pub turns: Counts,
    /// Everything the clients observed, if [`Settings::verbose`].
    pub history: String,
    /// A digest of all events: equal for equal runs.
    pub digest: u64,
    /// The trace of events, line by line, if [`Settings::verbose`].
    pub trace: Vec<String>,
}

/// Runs a seed.
pub fn run(settings: &Settings) -> Outcome {
    #[cfg(feature = "fault-injection")]
    castd_storage::inject_fault(settings.injected_fault);
    let mut rng = StdRng::seed_from_u64(settings.seed);
    let config = draw_config(&mut rng);
    let members = draw_member_count(settings.profile, &mut rng);
    // The plan and the world have generators of their own, so that leaving out a fault does not
    // change what else is planned.
    let mut plan_rng = StdRng::seed_from_u64(rng.random());
    let plan = Plan::draw(settings.profile, &mut plan_rng, settings.span, members);
    let trace = Trace::new(settings.verbose);
    let mut world =
        World::new(RandomSource::seeded(rng.random()), config, plan.fault_profile.clone(), trace);
    let has_replica = members == 2 && rng.random_bool(0.5);
    world.bootstrap(members, members - u64::from(has_replica));
    schedule_faults(&mut world, &plan.faults, &settings.without);
    add_clients(&mut world, &mut rng, settings.profile, members);
    world.run_until(settings.span);
    let mut plan_lines: Vec<String> = plan.faults.iter().map(ToString::to_string).collect();
    if settings.has_lasting_faults && settings.profile != Profile::Quiet && config.pre_vote {
        // The lasting faults share the last number of the plan.
        if !settings.without.contains(&plan_lines.len()) {
            check_liveness(&mut world, settings.profile, &mut rng);
        }
        plan_lines.push(format!("{} lasting faults", seconds(settings.span)));
    }
    if world.monitor.problems.is_empty() {
        recover(&mut world);
    }
    finish(settings, world, plan_lines)
}

fn draw_member_count(profile: Profile, rng: &mut StdRng) -> u64 {
    match rng.random_range(0..10) {
        0 if profile != Profile::Membership => 1,
        1 if profile != Profile::Membership => 2,
        0..7 => 3,
        7 => 4,
        _ => 5,
    }
}

fn add_clients(world: &mut World, rng: &mut StdRng, profile: Profile, members: u64) {
    let keys = rng.random_range(2..12);
    for client in 0..6 {
        let pause = rng.random_range(5 * MS..200 * MS);
        world.add_client(Box::new(KvClient::new(keys, pause, client % members + 1)));
    }
    for watcher in 0..rng.random_range(1..4) {
        let pause = rng.random_range(4 * MS..40 * MS);
        world.add_client(Box::new(Watcher::new(keys, pause, watcher * 1_000_000)));
    }
    for holder in 0..rng.random_range(2..6) {
        world.add_client(Box::new(LeaseHolder::new(holder % members + 1)));
    }
    for locker in 0..rng.random_range(2..6) {
        // At most two locks, so that clients compete for them.
        world.add_client(Box::new(LockClient::new(locker % 2, u64::from(locker) % members + 1)));
    }
    world.add_client(Box::new(HistoryReader::new(keys, 1)));
    if rng.random_bool(0.8) {
        world.add_client(Box::new(MaintenanceClient::new()));
    }
    if profile == Profile::Membership {
        world.add_client(Box::new(MembershipClient::new(members)));
    }
    if rng.random_bool(0.5) {
        world.add_client(Box::new(GuestClient::new()));
    }
}

fn schedule_faults(world: &mut World, faults: &[PlannedFault], without: &BTreeSet<usize>) {
    let faults = faults.iter().enumerate().filter(|(number, _)| !without.contains(number));
    for (_, PlannedFault { at, fault, end }) in faults {
        world.schedule(*at, Event::Fault(fault.clone()));
        if let Some((at, fault)) = end {
            world.schedule(*at, Event::Fault(fault.clone()));
        }
    }
}

fn check_liveness(world: &mut World, profile: Profile, rng: &mut StdRng) {
    if !world.monitor.problems.is_empty() {
        return;
    }
    let voters = settle_voters(world, profile);
    if world.monitor.problems.is_empty() {
        liveness::check(world, &voters, rng);
    }
}

/// Returns the voters, once all members use the same configuration.
fn settle_voters(world: &mut World, profile: Profile) -> Vec<u64> {
    if profile != Profile::Membership {
        let founders = world.members[&1].initial_state.cluster();
        return founders.voters().map(|member| member.id.get()).collect();
    }
    recover(world);
    let Some(view) = world.latest_view() else { return Vec::new() };
    view.cluster().voters().map(|member| member.id.get()).collect()
}

/// Ends all faults and waits until the cluster has recovered.
fn recover(world: &mut World) {
    world.end_faults();
    world.stop_clients();
    let deadline = world.now + RECOVERY_TIMEOUT;
    while world.monitor.problems.is_empty() {
        if world.is_recovered() {
            return world.check_final_state();
        }
        let next = world.now + 100 * MS;
        if next > deadline {
            let state = world.describe() + &world.describe_clients();
            let text = format!("not within {} s:{state}", seconds(RECOVERY_TIMEOUT));
            return world.monitor.report("the cluster recovers", text);
        }
        world.run_until(next);
    }
}

/// Checks the history that the clients and the monitor have recorded.
fn finish(settings: &Settings, mut world: World, plan: Vec<String>) -> Outcome {
    let recovered = world.monitor.problems.is_empty();
    let mut clients = world.take_clients();
    let mut recording = Recording {
        stored: vec![world.monitor.events()],
        fingerprints: std::mem::take(&mut world.monitor.fingerprints),
        compacted: world.monitor.compacted,
        clock_tolerance: world.lease_tolerance(),
        expiry_delay_max: Some(EXPIRY_DELAY_MAX),
        faults_ended_at: world.faults_ended_at.unwrap_or(0),
        leases_over: recovered.then_some(world.now),
        ..Recording::default()
    };
    recording.keep_alives_at_leader = std::mem::take(&mut world.monitor.keep_alives);
    recording.watch_history.lease_ends = std::mem::take(&mut world.monitor.lease_ends);
    for client in clients.iter_mut() {
        client.record_into(&mut recording);
    }
    let counts = [
        ("lease held", recording.leases.len()),
        ("lock held", recording.lock_holds.len()),
        ("watch checked", recording.watch_history.watch_sessions.len()),
    ];
    world.monitor.counts.extend(counts.map(|(name, count)| (name, count as u64)));
    world.monitor.check_overtaken_writes();
    let mut problems = std::mem::take(&mut world.monitor.problems);
    let mut check_report = check_recording(&recording);
    problems.append(&mut check_report.problems);
    if check_report.undecided > 0 {
        let text = format!("too many steps for {} keys", check_report.undecided);
        problems.push(Problem::new("the linearizability search finishes", text));
    }
    let history = if settings.verbose { format_history(&recording) } else { String::new() };
    let events = world.trace.take_events().into_iter();
    Outcome {
        seed: settings.seed,
        problems,
        check_report,
        ended: world.now,
        steps: world.steps,
        calls: recording.records.tally,
        plan,
        counts: std::mem::take(&mut world.monitor.counts),
        messages: std::mem::take(&mut world.monitor.messages),
        turns: std::mem::take(&mut world.monitor.turns),
        history,
        digest: world.trace.digest(),
        trace: events.map(|event| format!("{:>14} {}", seconds(event.at), event.text)).collect(),
    }
}

/// One line for each request, watch, lease and lock.
fn format_history(recording: &Recording) -> String {
    let Recording { records, watch_history, leases, lock_holds, .. } = recording;
    let operations = records.operations.iter().map(ToString::to_string);
    let ranges = records.range_reads.iter().map(|read| format!("{read} {:?}", read.pairs));
    let watches =
        watch_history.watch_sessions.iter().map(|watch_session| format!("{watch_session:?}"));
    let leases = leases.iter().map(|lease| format!("{lease:?}"));
    let holds = lock_holds.iter().map(|hold| format!("{hold:?}"));
    let lines: Vec<String> =
        operations.chain(ranges).chain(watches).chain(leases).chain(holds).collect();
    lines.join("\n")
}

fn draw_config(rng: &mut StdRng) -> MemberConfig {
    MemberConfig {
        pre_vote: rng.random_bool(0.9),
        serves_as_learner: true,
        snapshot_count: rng.random_range(20..400),
        budgets: draw_budgets(rng),
        checkpoint_policy: CheckpointPolicy {
            log_bytes: rng.random_range(8..64) << 10,
            entries: rng.random_range(20..300),
            save_interval: Some(Duration::from_secs(rng.random_range(1..30))),
        },
        segment_bytes: rng.random_range(4..16) * 4096,
        scrub_records: rng.random_range(10..200),
        compaction: draw_compaction(rng),
        fragment_bytes: rng.random_range(1..32) << 10,
        checks: HashChecks::All,
    }
}

/// In some worlds, the few simulated clients fill mailboxes, or write faster than checkpoints save.
/// A limit for a leader's backlog that the lasting faults can reach.
pub(crate) const SMALL_LOG_BYTES: u64 = 256 << 10;

fn draw_budgets(rng: &mut StdRng) -> Budgets {
    let mut raft = RaftBudgets::with_backlog(rng.random_range(1..32) << 10);
    if raft.backlog_bytes <= 10 << 10 {
        raft.log_bytes = SMALL_LOG_BYTES;
    }
    let mut budgets = Budgets { raft, ..Budgets::default() };
    if rng.random_ratio(1, 3) {
        budgets.mailbox_capacity_max = rng.random_range(2..5);
    }
    if rng.random_ratio(1, 3) {
        budgets.unsaved_bytes = rng.random_range(2..24) << 10;
    }
    budgets
}

fn draw_compaction(rng: &mut StdRng) -> AutoCompaction {
    match rng.random_range(0..10) {
        0..6 => AutoCompaction::Off,
        6..9 => AutoCompaction::Revision { retention: rng.random_range(20..500) },
        _ => AutoCompaction::Periodic { retention_ms: rng.random_range(1000..5000) },
    }
}
