//! The simulated clients cause everything that the checks are about, within a few worlds.

use castd_sim::{Counts, Profile, SECOND, Settings, run};

/// The counts of a few worlds, none of which may have a problem.
fn counts(profile: Profile, seeds: std::ops::Range<u64>) -> Counts {
    let mut all = Counts::new();
    for seed in seeds {
        let settings = Settings { span: 8 * SECOND, ..Settings::new(seed, profile) };
        let outcome = run(&settings);
        assert!(outcome.problems.is_empty(), "seed {seed}, {profile}: {:?}", outcome.problems);
        for (name, count) in outcome.counts {
            *all.entry(name).or_default() += count;
        }
    }
    all
}

fn assert_all(counts: &Counts, expected: &[&str]) {
    let missing: Vec<&&str> = expected.iter().filter(|name| !counts.contains_key(**name)).collect();
    assert!(missing.is_empty(), "missing: {missing:?}; counted: {counts:?}");
}

#[test]
fn wild_worlds_have_watches_leases_locks_maintenance_and_backpressure() {
    assert_all(
        &counts(Profile::Wild, 0..16),
        &[
            "watch created",
            "watch events",
            "watch progress",
            "watch cancelled",
            "watch compacted",
            "watch checked",
            "lease held",
            "lock held",
            "old revision read",
            "old revision refused",
            "compaction",
            "defragmentation",
            "leader transferred",
            "mailbox full",
            "store blocked",
            "store throttled",
        ],
    );
}

#[test]
fn membership_worlds_have_all_membership_changes() {
    let expected = [
        "member added",
        "member joined",
        "member published",
        "learner promoted",
        "member removed",
        "disk lost",
    ];
    assert_all(&counts(Profile::Membership, 0..16), &expected);
}
