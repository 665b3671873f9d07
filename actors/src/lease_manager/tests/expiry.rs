//! Tests of lease expiry, lease checkpoints and batches of revocations.

use std::collections::BTreeMap;

use castd_proto::etcdserverpb::LeaseCheckpoint;
use proptest::prelude::*;

use super::*;
use crate::lease_manager::core::KeepAliveOutcome;
use crate::messages::lease_manager::LeaseDeadline;

const NONE: [i64; 0] = [];

fn lease(id: i64, ttl_s: i64, remaining_s: i64) -> LeaseMeta {
    LeaseMeta { id, ttl_s, remaining_s }
}

fn checkpoint(id: i64, remaining_ttl: i64) -> LeaseCheckpoint {
    LeaseCheckpoint { id, remaining_ttl }
}

fn expiry(at_ms: u64, id: i64) -> LeaseDeadline {
    LeaseDeadline { at_ms, id }
}

#[test]
fn lease_expires_when_not_renewed() {
    let mut core = leader();
    core.apply_change(granted(1, 10), 0);
    assert_eq!(core.keep_alive(1, 9_000), KeepAliveOutcome::Renewed(10));
    assert_eq!(core.time_to_live(1, 17_500).map(|left| left.ttl_s), Some(1));
    assert_eq!(core.take_expired(18_999), NONE);
    assert_eq!(core.take_expired(19_000), [1]);
    assert_eq!(
        core.keep_alive(1, 19_000),
        KeepAliveOutcome::Revoking,
        "its revocation is proposed"
    );
    assert_eq!(core.take_expired(19_500), NONE, "its revocation is proposed once");
    core.apply_change(revoked(1), 19_600);
    assert_eq!(core.keep_alive(1, 19_700), KeepAliveOutcome::NotFound);
    assert_eq!(core.len(), 0);
}

#[test]
fn time_to_live_is_below_granted_ttl() {
    let mut core = leader();
    core.apply_change(granted(1, 90), 0);
    let left = |core: &mut LeaseCore, now_ms| core.time_to_live(1, now_ms).unwrap().ttl_s;
    assert_eq!(left(&mut core, 0), 89);
    assert_eq!(left(&mut core, 999), 89);
    assert_eq!(left(&mut core, 1_000), 88);
    assert_eq!(core.keep_alive(1, 5_000), KeepAliveOutcome::Renewed(90));
    assert_eq!(left(&mut core, 5_000), 89);
    assert_eq!(left(&mut core, 95_000), 0);
}

#[test]
fn expired_lease_is_renewed_until_revocation_is_proposed() {
    let mut core = leader();
    core.apply_change(granted(1, 10), 0);
    assert_eq!(core.keep_alive(1, 10_200), KeepAliveOutcome::Renewed(10));
    assert_eq!(core.take_expired(20_199), NONE);
}

#[test]
fn failed_revocation_is_retried() {
    let mut core = leader();
    core.apply_change(granted(1, 1), 0);
    assert_eq!(core.take_expired(1_000), [1]);
    core.revoke_failed(1);
    assert_eq!(core.take_expired(1_500), [1]);
}

#[test]
fn only_leader_expires_leases_and_extends_them_first() {
    let mut core = LeaseCore::new(settings_without_pauses(), [lease(1, 10, 0), lease(2, 10, 3)], 0);
    assert_eq!(core.take_expired(60_000), NONE);
    core.set_leader_term(Some(Term::new(2)), 60_000);
    assert_eq!(core.take_expired(63_999), NONE);
    assert_eq!(core.take_expired(64_000), [2], "three seconds were left, and the grace period");
    assert_eq!(core.take_expired(71_000), [1]);
}

#[test]
fn leader_extends_leases_when_it_leads_in_later_term() {
    let mut core = leader();
    core.apply_change(granted(1, 10), 0);
    core.set_leader_term(Some(Term::new(1)), 8_500);
    assert_eq!(core.time_to_live(1, 8_500).map(|left| left.ttl_s), Some(1));
    core.set_leader_term(Some(Term::new(3)), 8_500);
    assert_eq!(core.time_to_live(1, 8_500).map(|left| left.ttl_s), Some(10));
}

/// Runs six batches of revocations, and returns their sizes. Each revoked lease has `keys` keys.
/// During each batch, `others` unrelated log entries are committed.
fn batches(core: &mut LeaseCore, others: u64, keys: usize) -> [usize; 6] {
    std::array::from_fn(|_| {
        let due = core.take_expired(5_000);
        for id in &due {
            core.apply_change(LeaseChange::Revoked { id: *id, keys }, 5_000);
        }
        core.batch_applied(others);
        due.len()
    })
}

#[test]
fn revocation_batches_grow_and_leave_room_for_other_writes() {
    let sizes = |others, keys| {
        let mut core = leader();
        for id in 0..5_000 {
            core.apply_change(granted(id, 1), 0);
        }
        batches(&mut core, others, keys)
    };
    assert_eq!(sizes(0, 1), [16, 32, 64, 128, 128, 128], "no other writes");
    assert_eq!(sizes(1, 1), [16, 32, 64, 64, 64, 64]);
    assert_eq!(sizes(300, 1), [16, 32, 64, 128, 150, 150]);
    assert_eq!(sizes(10_000, 1), [16, 32, 64, 128, 256, 256]);
    assert_eq!(sizes(0, 1_000), [16, 2, 2, 2, 2, 2], "many keys for each lease");
}

#[test]
fn revocation_batches_start_small_when_no_lease_was_due() {
    let mut core = leader();
    for id in 0..5_000 {
        core.apply_change(granted(id, if id < 496 { 1 } else { 10 }), 0);
    }
    assert_eq!(batches(&mut core, 0, 1), [16, 32, 64, 128, 128, 128]);
    assert_eq!(core.take_expired(5_000), NONE);
    assert_eq!(core.take_expired(10_000).len(), 16);
}

#[test]
fn leases_with_long_ttl_are_checkpointed() {
    let mut core = leader();
    core.apply_change(granted(1, 3600), 0);
    core.apply_change(granted(2, 300), 0);
    assert_eq!(core.take_due_checkpoints(299_999), []);
    assert_eq!(core.take_due_checkpoints(300_000), [checkpoint(1, 3300)]);
    assert_eq!(core.take_due_checkpoints(300_500), []);
    assert_eq!(core.take_due_checkpoints(600_000), [checkpoint(1, 3000)]);
    core.apply_change(LeaseChange::Remaining { id: 1, remaining_s: 3000 }, 600_100);
    core.set_leader_term(None, 600_200);
    assert_eq!(core.take_due_checkpoints(10_000_000), [], "a follower proposes no checkpoints");
    core.set_leader_term(Some(Term::new(5)), 700_000);
    assert_eq!(core.time_to_live(1, 700_000).map(|left| left.ttl_s), Some(3000));
}

#[test]
fn checkpoint_is_cleared_before_lease_is_renewed() {
    let mut core = leader();
    core.apply_change(granted(1, 3600), 0);
    assert_eq!(core.take_due_checkpoints(300_000), [checkpoint(1, 3300)]);
    assert_eq!(
        core.keep_alive(1, 300_001),
        KeepAliveOutcome::HasCheckpoint,
        "the proposed checkpoint may be in the log"
    );
    core.apply_change(LeaseChange::Remaining { id: 1, remaining_s: 3300 }, 300_002);
    assert_eq!(core.keep_alive(1, 300_003), KeepAliveOutcome::HasCheckpoint);
    core.checkpoint_cleared(1);
    assert_eq!(core.keep_alive(1, 300_004), KeepAliveOutcome::Renewed(3600));
    core.apply_change(LeaseChange::Remaining { id: 1, remaining_s: 0 }, 300_005);
    assert_eq!(core.keep_alive(1, 300_006), KeepAliveOutcome::Renewed(3600));
}

#[test]
fn checkpoints_come_in_batches() {
    let mut core = leader();
    for id in 0..2500 {
        core.apply_change(granted(id, 3600), 0);
    }
    let sizes: Vec<usize> = (0..4).map(|_| core.take_due_checkpoints(300_000).len()).collect();
    assert_eq!(sizes, [1000, 1000, 500, 0]);
}

#[test]
fn leases_do_not_expire_while_member_is_paused() {
    let mut core = LeaseCore::new(LeaseSettings::default(), [], 0);
    core.set_leader_term(Some(Term::new(1)), 0);
    for id in 0..100 {
        core.apply_change(granted(id, 10), 0);
    }
    assert_eq!(core.take_expired(1_000), NONE);
    // The process is paused for an hour.
    let hour = 3_600_000;
    assert_eq!(core.take_expired(hour), NONE);
    assert_eq!(core.keep_alive(1, hour + 100), KeepAliveOutcome::Renewed(10));
    let mut now = hour;
    while core.take_expired(now).is_empty() {
        now += 500;
    }
    assert_eq!(now, hour + 9_000, "the second before the pause counts");
}

#[test]
fn reset_replaces_all_leases() {
    let mut core = leader();
    for id in 0..20 {
        core.apply_change(granted(id, 1), 0);
    }
    assert_eq!(core.take_expired(2_000).len(), 16);
    core.reset([lease(1, 10, 0), lease(40, 3600, 1800)], 2_000);
    assert_eq!(core.len(), 2);
    core.revoke_failed(1);
    assert_eq!(core.list(None, 3), [expiry(13_000, 1), expiry(1_803_000, 40)]);
    assert_eq!(core.keep_alive(40, 2_000), KeepAliveOutcome::HasCheckpoint);
    assert_eq!(core.take_expired(13_000), [1]);
}

/// Creates the `LeaseCore` of a newly elected leader. Each call of `LeaseCore::step` schedules the
/// expiry of `step` leases.
fn new_leader(leases: impl IntoIterator<Item = LeaseMeta>, step: usize) -> LeaseCore {
    let settings = LeaseSettings { leases_per_step: step, ..settings_without_pauses() };
    let mut core = LeaseCore::new(settings, leases, 0);
    core.set_leader_term(Some(Term::new(1)), 0);
    core
}

/// Calls `LeaseCore::step` until no work is left, and returns the number of calls.
fn finish_steps(core: &mut LeaseCore) -> usize {
    let mut steps = 0;
    while core.has_work() {
        core.step();
        steps += 1;
    }
    steps
}

#[test]
fn new_leader_renews_leases_before_all_are_scheduled() {
    let mut core = new_leader((0..1000).map(|id| lease(id, 10, 0)), 10);
    assert!(core.has_work());
    assert_eq!(core.time_to_live(999, 500).map(|left| left.ttl_s), Some(10));
    assert_eq!(core.keep_alive(999, 5_000), KeepAliveOutcome::Renewed(10));
    core.apply_change(granted(1000, 2), 5_000);
    core.apply_change(revoked(998), 5_000);
    let due: Vec<i64> = [1000].into_iter().chain(0..10).collect();
    assert_eq!(core.take_expired(11_000), due, "other leases are not scheduled yet");
    assert_eq!(
        core.keep_alive(500, 11_000),
        KeepAliveOutcome::Renewed(10),
        "renewed after its expiry time"
    );
    assert_eq!(finish_steps(&mut core), 100);
    for id in core.take_expired(11_000) {
        assert!((10..26).contains(&id), "{id}");
    }
    assert_eq!(core.time_to_live(999, 11_000).map(|left| left.ttl_s), Some(3));
    assert_eq!(core.time_to_live(500, 11_000).map(|left| left.ttl_s), Some(9));
}

#[test]
fn role_change_discards_unfinished_schedule() {
    let mut core = new_leader((0..100).map(|id| lease(id, 10, 0)), 10);
    core.step();
    core.set_leader_term(None, 1_000);
    assert_eq!(finish_steps(&mut core), 1, "twenty leases were scheduled");
    core.set_leader_term(Some(Term::new(5)), 20_000);
    finish_steps(&mut core);
    assert_eq!(core.take_expired(30_999), NONE);
    assert_eq!(core.take_expired(31_000).len(), 16);
    core.reset((0..100).map(|id| lease(id, 10, 0)), 40_000);
    assert_eq!(core.len(), 100);
    finish_steps(&mut core);
    assert_eq!(core.take_expired(50_999), NONE);
    assert_eq!(core.take_expired(51_000).len(), 16);
}

#[test]
fn checkpoint_of_previous_term_is_applied_by_next_leader() {
    let mut core = new_leader([lease(1, 10, 0), lease(2, 3600, 0)], 1);
    finish_steps(&mut core);
    assert_eq!(core.take_due_checkpoints(300_000), [checkpoint(2, 3301)]);
    assert_eq!(core.keep_alive(2, 300_000), KeepAliveOutcome::HasCheckpoint);
    core.set_leader_term(Some(Term::new(3)), 300_001);
    assert_eq!(core.keep_alive(2, 300_002), KeepAliveOutcome::Renewed(3600));
    // The member is elected again. It applies the checkpoint before it has scheduled the expiry of
    // that lease.
    core.set_leader_term(Some(Term::new(5)), 300_003);
    core.apply_change(LeaseChange::Remaining { id: 2, remaining_s: 3301 }, 300_004);
    assert_eq!(core.keep_alive(2, 300_004), KeepAliveOutcome::HasCheckpoint);
    assert_eq!(core.time_to_live(2, 300_004).map(|left| left.ttl_s), Some(3600));
    assert_eq!(core.take_due_checkpoints(600_002), []);
    assert_eq!(core.take_due_checkpoints(600_003), [checkpoint(2, 3301)]);
}

#[test]
fn leases_are_listed_in_pages() {
    let mut core = new_leader((1..=5).map(|id| lease(id, 10 * id, 0)), 2);
    core.keep_alive(5, 1_000);
    assert_eq!(core.list(None, 2), [expiry(11_000, 1), expiry(21_000, 2)]);
    assert_eq!(core.list(Some(2), 2), [expiry(31_000, 3), expiry(41_000, 4)]);
    assert_eq!(core.list(Some(4), 2), [expiry(51_000, 5)]);
    assert_eq!(core.list(Some(i64::MAX), 2), []);
}

proptest! {
    /// The results of queries do not depend on how many leases each `LeaseCore::step` schedules.
    #[test]
    fn step_size_has_no_visible_effect(
        leases in prop::collection::btree_map(0i64..30, (1i64..700, 0i64..400), 0..30),
        steps in prop::collection::vec((0i64..32, 0u8..7, 1u64..40_000), 1..60),
        step in 1usize..4,
    ) {
        let leases = leases.into_iter().map(|(id, (ttl_s, left_s))| lease(id, ttl_s, left_s));
        let leases: Vec<_> = leases.collect();
        let mut slow = new_leader(leases.clone(), step);
        let mut quick = new_leader(leases, usize::MAX);
        let mut now = 0;
        for (id, what, later) in steps {
            now += later;
            for core in [&mut slow, &mut quick] {
                match what {
                    0 => core.apply_change(revoked(id), now),
                    1 => core.apply_change(LeaseChange::Remaining { id, remaining_s: 0 }, now),
                    2 => core.apply_change(LeaseChange::Remaining { id, remaining_s: 7 }, now),
                    3 => core.set_leader_term(Some(Term::new(now)), now),
                    _ => {}
                }
            }
            if what == 4 {
                prop_assert_eq!(slow.keep_alive(id, now), quick.keep_alive(id, now));
            }
            if what == 5 {
                slow.step();
            }
            prop_assert_eq!(slow.time_to_live(id, now), quick.time_to_live(id, now));
            prop_assert_eq!(slow.list(None, 32), quick.list(None, 32));
        }
        finish_steps(&mut slow);
        prop_assert_eq!(slow.take_expired(now), quick.take_expired(now));
        prop_assert_eq!(slow.take_due_checkpoints(now), quick.take_due_checkpoints(now));
    }
}

proptest! {
    #[test]
    fn no_lease_expires_early_and_all_expire(
        steps in prop::collection::vec((0i64..8, 1i64..20, 0u8..3), 1..200),
    ) {
        let mut core = leader();
        let mut ends = BTreeMap::new();
        let mut now = 0;
        for (id, ttl_s, what) in steps {
            now += 700;
            match what {
                0 if !ends.contains_key(&id) => {
                    core.apply_change(granted(id, ttl_s), now);
                    ends.insert(id, now + 1000 * ttl_s as u64);
                }
                1 => if let KeepAliveOutcome::Renewed(ttl_s) = core.keep_alive(id, now) {
                    ends.insert(id, now + 1000 * ttl_s as u64);
                },
                _ => {}
            }
            for id in core.take_expired(now) {
                let end = ends.remove(&id).expect("the lease existed");
                prop_assert!(end <= now, "lease {} expired early", id);
                core.apply_change(revoked(id), now);
            }
        }
        while core.len() > 0 {
            now += 1000;
            prop_assert!(now < 1_000_000);
            for id in core.take_expired(now) {
                core.apply_change(revoked(id), now);
            }
        }
    }
}
