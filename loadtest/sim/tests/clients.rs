//! The simulated clients cause everything that the checks are about, within a few worlds.

use castd_sim::{Profile, SECOND, Settings, run};

/// Runs one simulation for each seed, until every `expected` state has occurred. With `CASTD_FULL=1`,
/// runs at least 16 seeds. A change of the actors can move a rare state to a much later seed.
fn assert_all(profile: Profile, expected: &[&str]) {
    let is_full = std::env::var("CASTD_FULL").is_ok_and(|value| value == "1");
    let mut missing = expected.to_vec();
    for seed in 0..100 {
        let settings = Settings {
            span: 8 * SECOND,
            has_lasting_faults: false,
            ..Settings::new(seed, profile)
        };
        let outcome = run(&settings);
        assert!(outcome.problems.is_empty(), "seed {seed}, {profile}: {:?}", outcome.problems);
        missing.retain(|name| !outcome.counts.contains_key(*name));
        if missing.is_empty() && (!is_full || seed >= 15) {
            break;
        }
    }
    assert!(missing.is_empty(), "missing: {missing:?}");
}

#[test]
fn wild_worlds_have_watches_leases_locks_maintenance_and_backpressure() {
    assert_all(
        Profile::Wild,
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
    assert_all(Profile::Membership, &expected);
}
