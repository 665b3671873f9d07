//! Shows that the simulator finds bugs: each injected fault is active in all members, and seeds
//! are run until a promise is broken. That promise must fit the fault, and the same seed without
//! the fault must not fail.

use std::time::Instant;

use castd_sim::{InjectedFault, Profile, Settings, run};

/// A member notices itself that it has lost acknowledged data.
const UP: &str = "members stay up";
const RESTART: &str = "members restart";
const AGREE: &str = "members agree";
const STORED: &str = "an acknowledged write is stored";
const RECOVERS: &str = "the cluster recovers";
const REAL_TIME: &str = "revisions follow real time";
const LINEAR: &str = "linearizable";
const STATE: &str = "a read returns the state at its revision";
const WATCH: &str = "watch";
const TTL: &str = "a lease lives at least its TTL";
const LOCK: &str = "a lock has one holder";
const TOGETHER: &str = "the keys of a lease are deleted together";
const FOLLOWS: &str = "each event follows from the previous one";
const ONE_LEADER: &str = "a term has one leader";
const LED_ONCE: &str = "a term is led once";
const VALID: &str = "responses are valid";
const EARLY: &str = "a write that fails early is not applied later";
const CONFIGURATION: &str = "raft's configuration matches the members";
const COMMITS: &str = "writes commit while faults last";
const RENEWS: &str = "leases are renewed while faults last";
const STAYS: &str = "the leader stays while faults last";

/// The promises that are checked under lasting faults.
const PROGRESS: &[&str] = &[COMMITS, RENEWS, STAYS];

/// The promises that a stale read may break. It breaks `VALID` if a lagging member answers
/// "future revision" for a revision that is already committed.
const STALE_READ: &[&str] = &[REAL_TIME, LINEAR, VALID];

/// The promises that a lease breaks if it ends too early.
const EARLY_EXPIRY: &[&str] = &[TTL, LOCK];

/// A fault, the profile and the highest number of seeds that find it, and the promises that it
/// may break.
type Case = (InjectedFault, Profile, u64, &'static [&'static str]);

/// The numbers of seeds are several times what is needed, as worlds change with the code.
const CASES: &[Case] = &[
    (
        InjectedFault::AcknowledgedBeforeSync,
        Profile::Disk,
        50,
        &[UP, RESTART, AGREE, STORED, ONE_LEADER],
    ),
    (
        InjectedFault::AnsweredBeforeWritten,
        Profile::Disk,
        50,
        &[UP, RESTART, AGREE, STORED, ONE_LEADER],
    ),
    (InjectedFault::HardStateNotWritten, Profile::Wild, 800, &[ONE_LEADER]),
    (InjectedFault::ReadContextReused, Profile::Wild, 800, STALE_READ),
    (InjectedFault::ReadUnconfirmed, Profile::Wild, 800, STALE_READ),
    (InjectedFault::ReadNotAwaited, Profile::Wild, 50, STALE_READ),
    (InjectedFault::AppliedOutOfOrder, Profile::Wild, 50, &[AGREE]),
    (InjectedFault::CheckpointAhead, Profile::Disk, 50, &[AGREE, RESTART]),
    (InjectedFault::SnapshotWithoutIndex, Profile::Wild, 50, &[RECOVERS, AGREE, RESTART]),
    (InjectedFault::SnapshotWithoutMarker, Profile::Wild, 50, &[UP, RESTART]),
    (InjectedFault::CompactionDropsLive, Profile::Wild, 50, &[STATE, AGREE, WATCH, LINEAR]),
    (InjectedFault::CompactionOffByOne, Profile::Wild, 50, &[STATE, AGREE, WATCH]),
    (InjectedFault::TombstoneFreedEarly, Profile::Wild, 800, &[AGREE, WATCH, STATE, FOLLOWS]),
    (InjectedFault::TombstoneCompacted, Profile::Wild, 1600, &[WATCH, AGREE]),
    (InjectedFault::WatchSkipsAtSync, Profile::Wild, 50, &[WATCH]),
    (InjectedFault::WatchSkipsCompacted, Profile::Wild, 50, &[WATCH]),
    (InjectedFault::ProgressAheadOfEvents, Profile::Wild, 50, &[WATCH]),
    (InjectedFault::LeaseEndedByFollower, Profile::Wild, 50, EARLY_EXPIRY),
    (InjectedFault::LeaseNotRenewedByLeader, Profile::Wild, 50, EARLY_EXPIRY),
    (InjectedFault::LeaseKeepsKeys, Profile::Wild, 50, &[AGREE, TOGETHER, TTL, LOCK, FOLLOWS]),
    (InjectedFault::LearnerInQuorum, Profile::Membership, 100, &[CONFIGURATION, RECOVERS]),
    (InjectedFault::RemovedMemberInQuorum, Profile::Membership, 50, &[CONFIGURATION, RECOVERS]),
    (InjectedFault::PermissionsKept, Profile::Wild, 50, &[VALID, AGREE]),
    (InjectedFault::FailedWritePassedOn, Profile::Wild, 800, &[EARLY]),
    (InjectedFault::LateVotesIgnored, Profile::Disk, 100, PROGRESS),
    (InjectedFault::HandoverToSlowDisks, Profile::Disk, 200, PROGRESS),
    (InjectedFault::TermNotSynced, Profile::Wild, 1600, &[LED_ONCE, RESTART]),
    (InjectedFault::LateVoteAfterLeading, Profile::Wild, 200, &[LED_ONCE, UP]),
    (InjectedFault::ReadIndexWithoutQuorum, Profile::Wild, 1600, STALE_READ),
];

/// Runs seeds until one finds the fault. Returns the seed and the promise that was broken.
fn find((fault, profile, seeds, promises): &Case) -> Option<(u64, &'static str)> {
    (1..=*seeds).find_map(|seed| {
        let mut settings = Settings::new(seed, *profile);
        settings.has_lasting_faults = *promises == PROGRESS;
        settings.injected_fault = Some(*fault);
        let problem = run(&settings).problems.into_iter().next()?;
        // A keep-alive checks the leadership as a read does, so a fault in reads can also end a
        // lease. Such a seed does not show that stale reads are found.
        if *promises == STALE_READ && EARLY_EXPIRY.contains(&problem.promise) {
            return None;
        }
        settings.injected_fault = None;
        if let Some(other) = run(&settings).problems.first() {
            println!(
                "{profile} seed {seed} does not count, as it fails without the fault: {other}"
            );
            return None;
        }
        println!("    {problem}");
        Some((seed, problem.promise))
    })
}

#[test]
fn every_injected_fault_is_found() {
    let mut errors = Vec::new();
    for case in CASES {
        let (fault, profile, seeds, promises) = case;
        let started = Instant::now();
        match find(case) {
            Some((seed, promise)) => {
                println!("| {fault:?} | {profile} | {seed} | {promise} | {:?}", started.elapsed());
                // An asserted invariant ends the member before a client can notice the fault.
                let is_asserted = cfg!(debug_assertions) && promise == UP;
                if !promises.contains(&promise) && !is_asserted {
                    errors.push(format!("{fault:?} has broken {promise:?}"));
                }
            }
            None => errors.push(format!("{fault:?} was not found by {seeds} seeds")),
        }
    }
    assert!(errors.is_empty(), "{errors:#?}");
}

/// Needs a leader that is deposed while it is paused, and a client that renews its lease there
/// just then and never again. Otherwise new leaders hide the fault, as they restart the TTL.
#[test]
#[ignore = "needs thousands of seeds"]
fn unconfirmed_lease_renewal_is_found() {
    let case = (InjectedFault::LeaseRenewedUnconfirmed, Profile::Wild, 10_000, &[][..]);
    let found = find(&case);
    assert!(found.is_some_and(|(_, promise)| EARLY_EXPIRY.contains(&promise)), "{found:?}");
}

#[test]
fn seeds_without_injected_fault_have_no_problems() {
    for profile in Profile::ALL {
        for seed in 1..=25 {
            let problems = run(&Settings::new(seed, profile)).problems;
            assert!(problems.is_empty(), "{profile} seed {seed}: {problems:?}");
        }
    }
}
