//! The queue of keep-alives.

use super::*;
use crate::shared::Error;

const LEADER: Role = Role::Leader(1);

fn queue() -> KeepAliveQueue<&'static str> {
    KeepAliveQueue::new(KeepAliveSettings {
        batch_max: 2,
        requests_max: 2,
        capacity: 8,
        ..Default::default()
    })
}

/// A leader's core with a lease of ten seconds.
fn core_with_lease() -> LeaseCore {
    let mut core = leader();
    core.apply_change(granted(1, 10), 0);
    core
}

type Answers = Vec<(&'static str, Result<i64, Error>)>;

fn process(
    queue: &mut KeepAliveQueue<&'static str>,
    core: &mut LeaseCore,
    role: Role,
    now_ms: u64,
) -> (Answers, Vec<Action>) {
    let Effects { answers, actions, .. } = queue.process(core, role, now_ms);
    (answers, actions)
}

fn confirm(batch_id: u64) -> Action {
    Action::ConfirmLeadership { batch_id, waits_for_apply: true }
}

fn confirm_without_apply(batch_id: u64) -> Action {
    Action::ConfirmLeadership { batch_id, waits_for_apply: false }
}

#[test]
fn known_lease_is_renewed_while_an_unknown_one_waits_for_the_log() {
    let (mut queue, mut core) = (queue(), core_with_lease());
    queue.add(1, false, "first", 0).unwrap();
    process(&mut queue, &mut core, LEADER, 0);
    queue.leadership_confirmed(1, true, 1);
    queue.add(2, false, "unknown", 1).unwrap();
    assert_eq!(process(&mut queue, &mut core, LEADER, 1).1, [confirm(2)]);
    queue.add(1, false, "known", 3000).unwrap();
    assert_eq!(process(&mut queue, &mut core, LEADER, 3000).1, [confirm_without_apply(3)]);
    queue.leadership_confirmed(3, true, 3001);
    assert_eq!(process(&mut queue, &mut core, LEADER, 3001).0, [("known", Ok(10))]);
    queue.revocation_failed();
    queue.leadership_confirmed(2, false, 3002);
    queue.add(1, false, "after a failed revocation", 3002).unwrap();
    assert_eq!(process(&mut queue, &mut core, LEADER, 3002), (vec![], vec![confirm(4)]));
}

#[test]
fn lease_does_not_expire_while_its_keep_alive_waits() {
    let (mut queue, mut core) = (queue(), core_with_lease());
    core.apply_change(granted(2, 10), 0);
    queue.add(1, false, "a", 9999).unwrap();
    assert_eq!(process(&mut queue, &mut core, LEADER, 9999), (vec![], vec![confirm(1)]));
    queue.postpone_expiry(&mut core, 12_000);
    assert_eq!(core.take_expired(12_000), [2]);
    assert_eq!(core.take_expired(22_000), [1], "without further keep-alives");
}

#[test]
fn leader_answers_at_once_after_recent_confirmation() {
    let (mut queue, mut core) = (queue(), core_with_lease());
    queue.add(1, false, "a", 0).unwrap();
    assert_eq!(process(&mut queue, &mut core, LEADER, 0), (vec![], vec![confirm(1)]));
    queue.add(1, false, "b", 5).unwrap();
    assert_eq!(process(&mut queue, &mut core, LEADER, 5), (vec![], vec![]), "one at a time");
    queue.leadership_confirmed(1, true, 10);
    let both = vec![("b", Ok(10)), ("a", Ok(10))];
    assert_eq!(process(&mut queue, &mut core, LEADER, 10), (both, vec![]));
    queue.add(1, true, "c", 499).unwrap();
    assert_eq!(process(&mut queue, &mut core, LEADER, 499), (vec![("c", Ok(10))], vec![]));
    queue.add(1, true, "d", 500).unwrap();
    assert_eq!(process(&mut queue, &mut core, LEADER, 500).1, [confirm_without_apply(2)]);
}

#[test]
fn unknown_lease_is_checked_again_after_read_index() {
    let (mut queue, mut core) = (queue(), core_with_lease());
    queue.add(1, false, "known", 0).unwrap();
    process(&mut queue, &mut core, LEADER, 0);
    queue.leadership_confirmed(1, true, 1);
    process(&mut queue, &mut core, LEADER, 1);
    queue.add(2, false, "granted a moment ago", 2).unwrap();
    queue.add(3, false, "never granted", 2).unwrap();
    assert_eq!(process(&mut queue, &mut core, LEADER, 2).1, [confirm(2)]);
    core.apply_change(granted(2, 5), 3);
    queue.leadership_confirmed(2, true, 3);
    let answers = vec![("granted a moment ago", Ok(5)), ("never granted", Ok(0))];
    assert_eq!(process(&mut queue, &mut core, LEADER, 3), (answers, vec![]));
}

#[test]
fn leader_repeats_confirmation_that_is_late_or_fails() {
    let (mut queue, mut core) = (queue(), core_with_lease());
    queue.add(1, false, "a", 0).unwrap();
    process(&mut queue, &mut core, LEADER, 0);
    queue.leadership_confirmed(1, true, 1001);
    let again = (vec![], vec![confirm_without_apply(2)]);
    assert_eq!(process(&mut queue, &mut core, LEADER, 1001), again, "the confirmation is too old");
    queue.leadership_confirmed(2, false, 1002);
    assert_eq!(process(&mut queue, &mut core, LEADER, 1002).1, [confirm_without_apply(3)]);
    // A confirmation is not valid in a later term.
    core.set_leader_term(None, 1003);
    let ask = Action::Forward { batch_id: 4, leader: 7, ids: vec![1] };
    assert_eq!(process(&mut queue, &mut core, Role::Follower(7), 1003), (vec![], vec![ask]));
    queue.leader_answered(4, Err(Error::NotLeader), 1004);
    core.set_leader_term(Some(5), 1004);
    let again = (vec![], vec![confirm(5)]);
    assert_eq!(process(&mut queue, &mut core, Role::Leader(5), 1004), again);
}

#[test]
fn follower_forwards_in_batches_and_pauses_after_error() {
    let (mut queue, mut core) = (queue(), LeaseCore::new(settings_without_pauses(), [], 0));
    let follower = Role::Follower(7);
    for reply in ["a", "b", "c", "d", "e"] {
        queue.add(1, false, reply, 0).unwrap();
    }
    let ask = |batch_id| Action::Forward { batch_id, leader: 7, ids: vec![1, 1] };
    assert_eq!(process(&mut queue, &mut core, follower, 0).1, [ask(1), ask(2)]);
    assert!(!queue.is_empty());
    let answers = queue.leader_answered(2, Ok(vec![10, 0]), 5);
    assert_eq!(answers, [("c", Ok(10)), ("d", Ok(0))]);
    assert_eq!(queue.leader_answered(1, Err(Error::Timeout), 10), []);
    assert_eq!(
        process(&mut queue, &mut core, follower, 59),
        (vec![], vec![]),
        "pause after an error"
    );
    assert_eq!(process(&mut queue, &mut core, follower, 60).1.len(), 2);
    queue.leader_answered(3, Ok(vec![10, 10]), 70);
    queue.leader_answered(4, Ok(vec![10]), 70);
    assert!(queue.is_empty());
}

#[test]
fn follower_forwards_again_when_leader_changes() {
    let (mut queue, mut core) = (queue(), LeaseCore::new(settings_without_pauses(), [], 0));
    queue.add(1, false, "a", 0).unwrap();
    let ask = |batch_id, leader| vec![Action::Forward { batch_id, leader, ids: vec![1] }];
    assert_eq!(process(&mut queue, &mut core, Role::Follower(7), 0).1, ask(1, 7));
    assert_eq!(process(&mut queue, &mut core, Role::Leaderless, 1000), (vec![], vec![]));
    assert_eq!(process(&mut queue, &mut core, Role::Follower(8), 1500).1, ask(2, 8));
    assert_eq!(
        queue.leader_answered(1, Ok(vec![10]), 1600),
        [],
        "an answer of the previous leader"
    );
    assert_eq!(queue.leader_answered(2, Ok(vec![10]), 1600), [("a", Ok(10))]);
    // The same for a leader that steps down before its confirmation.
    queue.add(1, false, "b", 2000).unwrap();
    core.set_leader_term(Some(9), 2000);
    assert_eq!(process(&mut queue, &mut core, Role::Leader(9), 2000).1, [confirm(3)]);
    core.set_leader_term(None, 2100);
    assert_eq!(process(&mut queue, &mut core, Role::Follower(7), 2100).1, ask(4, 7));
}

#[test]
fn keep_alive_times_out_without_leader() {
    let (mut queue, mut core) = (queue(), LeaseCore::new(settings_without_pauses(), [], 0));
    queue.add(1, false, "a", 0).unwrap();
    queue.add(1, true, "peer", 0).unwrap();
    let rejected = (vec![("peer", Err(Error::NotLeader))], vec![]);
    assert_eq!(process(&mut queue, &mut core, Role::Leaderless, 0), rejected);
    assert_eq!(process(&mut queue, &mut core, Role::Leaderless, 6999).0, []);
    let timed_out = (vec![("a", Err(Error::NoLeader))], vec![]);
    assert_eq!(process(&mut queue, &mut core, Role::Leaderless, 7000), timed_out);
    queue.add(1, false, "b", 7000).unwrap();
    process(&mut queue, &mut core, Role::Follower(7), 7000);
    queue.leader_answered(1, Err(Error::NoLeader), 14_000);
    let timed_out = (vec![("b", Err(Error::Timeout))], vec![]);
    assert_eq!(process(&mut queue, &mut core, Role::Follower(7), 14_000), timed_out);
}

#[test]
fn lease_with_checkpoint_is_renewed_after_checkpoint_is_cleared() {
    let (mut queue, mut core) = (queue(), leader());
    core.apply_change(granted(1, 3600), 0);
    core.apply_change(LeaseChange::Remaining { id: 1, remaining_s: 60 }, 0);
    queue.add(1, false, "a", 0).unwrap();
    process(&mut queue, &mut core, LEADER, 0);
    queue.leadership_confirmed(1, true, 1);
    let clear = Action::ClearCheckpoints { batch_id: 2, term: 1, ids: vec![1] };
    assert_eq!(process(&mut queue, &mut core, LEADER, 1), (vec![], vec![clear]));
    queue.checkpoints_cleared(2, false, &mut core);
    let again = Action::ClearCheckpoints { batch_id: 3, term: 1, ids: vec![1] };
    assert_eq!(process(&mut queue, &mut core, LEADER, 2), (vec![], vec![again]));
    queue.checkpoints_cleared(3, true, &mut core);
    assert_eq!(process(&mut queue, &mut core, LEADER, 5000), (vec![("a", Ok(3600))], vec![]));
}

#[test]
fn keep_alive_of_expired_lease_waits_for_its_revocation() {
    let (mut queue, mut core) = (queue(), core_with_lease());
    assert_eq!(core.take_expired(10_000), [1]);
    queue.add(1, false, "a", 10_000).unwrap();
    process(&mut queue, &mut core, LEADER, 10_000);
    queue.leadership_confirmed(1, true, 10_001);
    assert_eq!(process(&mut queue, &mut core, LEADER, 10_001), (vec![], vec![]));
    core.apply_change(revoked(1), 10_002);
    assert_eq!(process(&mut queue, &mut core, LEADER, 10_002), (vec![("a", Ok(0))], vec![]));
}

#[test]
fn full_queue_returns_reply() {
    let mut queue = queue();
    for _ in 0..8 {
        queue.add(1, false, "a", 0).unwrap();
    }
    assert_eq!(queue.add(1, false, "one too many", 0), Err("one too many"));
}
