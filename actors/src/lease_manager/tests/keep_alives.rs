//! Tests of the queue of keep-alives.

use castd_storage::Error;

use super::*;
use crate::messages::lease_manager::STILL_WAITING;

const LEADER: Role = Role::Leader(Term::new(1));
const FOLLOWER: Role = Role::Follower(MemberId::new(7));

type Answers = Vec<(&'static str, Result<i64, Error>)>;

/// The keep-alive queue and the `LeaseCore` of one member. The core starts with one lease, which
/// has the id 1 and a TTL of ten seconds.
struct Member {
    queue: KeepAliveQueue<&'static str>,
    core: LeaseCore,
    role: Role,
}

fn split(effects: Effects<&'static str>) -> (Answers, Vec<Action>) {
    (effects.answers, effects.actions)
}

impl Member {
    fn new(role: Role) -> Self {
        let queue = KeepAliveQueue::new(KeepAliveSettings {
            batch_max: 3,
            immediate_requests_max: 3,
            etcd_requests_max: 2,
            ..Default::default()
        });
        let mut member = Self { queue, core: leader(), role };
        member.core.apply_change(granted(1, 10), 0);
        member.set_role(role, 0);
        member
    }

    fn set_role(&mut self, role: Role, now_ms: u64) -> (Answers, Vec<Action>) {
        let term = if let Role::Leader(term) = role { Some(term) } else { None };
        self.core.set_leader_term(term, now_ms);
        self.role = role;
        self.process(now_ms)
    }

    fn process(&mut self, now_ms: u64) -> (Answers, Vec<Action>) {
        split(self.queue.process(&mut self.core, self.role, now_ms))
    }

    fn retry(&mut self, now_ms: u64) -> (Answers, Vec<Action>) {
        split(self.queue.retry(&mut self.core, self.role, now_ms))
    }

    fn send(&mut self, id: i64, reply: &'static str, now_ms: u64) -> (Answers, Vec<Action>) {
        self.queue.add(id, Arrival::default(), reply, now_ms);
        self.process(now_ms)
    }

    fn confirm(&mut self, batch_id: u64, now_ms: u64) -> (Answers, Vec<Action>) {
        self.queue.leadership_confirmed(batch_id, true);
        self.process(now_ms)
    }
}

const NOTHING: (Answers, Vec<Action>) = (Vec::new(), Vec::new());

fn answers(ttls_s: &[(&'static str, i64)]) -> (Answers, Vec<Action>) {
    (ttls_s.iter().map(|(reply, ttl_s)| (*reply, Ok(*ttl_s))).collect(), Vec::new())
}

fn waits_for_log(batch_id: u64) -> (Answers, Vec<Action>) {
    (Vec::new(), vec![Action::ConfirmLeadership { batch_id, waits_for_apply: true }])
}

fn waits_for_majority(batch_id: u64) -> (Answers, Vec<Action>) {
    (Vec::new(), vec![Action::ConfirmLeadership { batch_id, waits_for_apply: false }])
}

fn forward(batch_id: u64, leader: u64, ids: &[i64]) -> Action {
    Action::Forward { batch_id, leader: MemberId::new(leader), ids: ids.to_vec() }
}

#[test]
fn known_lease_is_renewed_while_unknown_leases_wait_for_the_log() {
    let mut member = Member::new(LEADER);
    assert_eq!(member.send(2, "granted a moment ago", 0), waits_for_log(1));
    assert_eq!(member.send(3, "never granted", 1), waits_for_log(2), "not behind the first one");
    assert_eq!(member.send(1, "known", 3000), waits_for_majority(3));
    assert_eq!(member.confirm(3, 3001), answers(&[("known", 10)]));
    member.core.apply_change(granted(2, 5), 4000);
    assert_eq!(member.confirm(1, 4000), answers(&[("granted a moment ago", 5)]));
    assert_eq!(member.confirm(2, 4000), answers(&[("never granted", 0)]));
}

#[test]
fn keep_alive_waits_for_the_log_only_if_its_lease_may_be_revoked() {
    let mut member = Member::new(LEADER);
    member.core.apply_change(granted(2, 10), 0);
    member.core.apply_change(granted(3, 10), 0);
    let arrival = Arrival { may_be_revoked: true, ..Arrival::default() };
    member.queue.add(2, arrival, "revoked", 0);
    member.queue.add(3, arrival, "revocation denied", 0);
    assert_eq!(member.process(0), waits_for_log(1));
    assert_eq!(member.send(1, "other", 1), waits_for_majority(2));
    assert_eq!(member.confirm(2, 2), answers(&[("other", 10)]));
    member.core.apply_change(LeaseChange::Revoked { id: 2, keys: 0 }, 3);
    assert_eq!(member.confirm(1, 3), answers(&[("revoked", 0), ("revocation denied", 10)]));
}

#[test]
fn lease_does_not_expire_while_its_keep_alive_waits() {
    let mut member = Member::new(LEADER);
    member.core.apply_change(granted(2, 10), 0);
    assert_eq!(member.send(1, "a", 9999), waits_for_majority(1));
    member.queue.postpone_expiry(&mut member.core, 12_000);
    assert_eq!(member.core.take_expired(12_000), [2]);
    assert_eq!(member.confirm(1, 13_000), answers(&[("a", 10)]));
    assert!(member.core.take_expired(22_999).is_empty(), "the TTL counts from the answer");
    assert_eq!(member.core.take_expired(23_000), [1]);
}

#[test]
fn confirmation_covers_keep_alives_until_half_an_election_timeout_after_its_request() {
    let mut member = Member::new(LEADER);
    assert_eq!(member.send(1, "a", 0), waits_for_majority(1));
    assert_eq!(member.send(1, "b", 5), NOTHING);
    assert_eq!(member.confirm(1, 10), answers(&[("a", 10), ("b", 10)]));
    assert_eq!(member.send(1, "c", 499), answers(&[("c", 10)]));
    assert_eq!(member.send(1, "d", 500), waits_for_majority(2));
    assert_eq!(member.confirm(2, 6000), answers(&[("d", 10)]), "however long it takes");
    assert_eq!(member.send(1, "e", 6000), waits_for_majority(3));
}

#[test]
fn slow_confirmations_are_requested_in_advance_while_keep_alives_come_in() {
    let mut member = Member::new(LEADER);
    assert_eq!(member.send(1, "a", 0), waits_for_majority(1));
    assert_eq!(member.retry(100), NOTHING);
    assert_eq!(member.retry(150), waits_for_majority(2));
    assert_eq!(member.send(1, "b", 499), waits_for_majority(3));
    assert_eq!(member.send(1, "c", 500), NOTHING);
    assert_eq!(member.confirm(1, 600), answers(&[("a", 10), ("b", 10)]));
    assert_eq!(member.confirm(2, 620), answers(&[("c", 10)]));
    assert_eq!(member.retry(7400), waits_for_majority(4));
    assert_eq!(member.retry(7600), NOTHING, "the last keep-alive is a request timeout ago");
}

#[test]
fn confirmation_that_fails_or_belongs_to_another_term_is_repeated() {
    let mut member = Member::new(LEADER);
    assert_eq!(member.send(1, "a", 0), waits_for_majority(1));
    member.queue.leadership_confirmed(1, false);
    assert_eq!(member.process(1), NOTHING, "a pause after the error");
    assert_eq!(member.retry(50), waits_for_majority(2));
    assert_eq!(member.confirm(2, 51), answers(&[("a", 10)]));
    assert_eq!(member.set_role(Role::NewLeader, 52), NOTHING);
    assert_eq!(member.send(1, "b", 52), NOTHING, "earlier terms are not applied");
    assert_eq!(member.set_role(Role::Leader(Term::new(5)), 53), waits_for_majority(3));
    assert_eq!(member.set_role(FOLLOWER, 54).1, [forward(4, 7, &[1])]);
    assert_eq!(member.confirm(3, 55), NOTHING);
}

#[test]
fn follower_forwards_at_once_or_with_the_next_retry() {
    let mut member = Member::new(FOLLOWER);
    for (batch_id, reply) in (1..).zip(["a", "b", "c"]) {
        assert_eq!(member.send(1, reply, 0).1, [forward(batch_id, 7, &[1])]);
    }
    for (id, reply) in [(3, "d"), (2, "e"), (3, "f"), (4, "g")] {
        assert_eq!(member.send(id, reply, 1), NOTHING);
    }
    let batches = [forward(4, 7, &[2, 3]), forward(5, 7, &[4])];
    assert_eq!(member.retry(50).1, batches, "while the earlier requests have no answer");
    let answered = split(member.queue.leader_answered(4, Ok(vec![0, 10])));
    assert_eq!(answered, answers(&[("d", 10), ("e", 0), ("f", 10)]));
    assert_eq!(split(member.queue.leader_answered(5, Err(Error::Timeout))), NOTHING);
    assert_eq!(member.retry(100).1, [forward(6, 7, &[4])]);
}

#[test]
fn follower_forwards_unanswered_keep_alives_in_a_separate_batch() {
    let mut member = Member::new(FOLLOWER);
    member.queue.add(1, Arrival::default(), "live", 0);
    assert_eq!(member.send(2, "slow", 0).1, [forward(1, 7, &[1, 2])]);
    member.queue.add(1, Arrival::default(), "new", 1);
    let answered = split(member.queue.leader_answered(1, Ok(vec![10, STILL_WAITING])));
    assert_eq!(answered, (vec![("live", Ok(10))], vec![forward(2, 7, &[2])]));
}

#[test]
fn follower_of_etcd_has_one_request_for_each_lease() {
    let mut member = Member::new(Role::FollowerOfEtcd(MemberId::new(7)));
    for (id, reply) in (1..).zip(["a", "b", "c"]) {
        member.queue.add(id, Arrival::default(), reply, 0);
    }
    assert_eq!(member.process(0).1, [forward(1, 7, &[1]), forward(2, 7, &[2])]);
    assert_eq!(split(member.queue.leader_answered(2, Ok(vec![10]))), answers(&[("b", 10)]));
    assert_eq!([member.send(1, "d", 1), member.send(1, "e", 2)], [NOTHING, NOTHING]);
    assert_eq!(member.retry(50).1, [forward(3, 7, &[3])]);
    assert_eq!(split(member.queue.leader_answered(1, Ok(vec![10]))), answers(&[("a", 10)]));
    assert_eq!(member.retry(100).1, [forward(4, 7, &[1])]);
    let answered = split(member.queue.leader_answered(4, Ok(vec![10])));
    assert_eq!(answered, answers(&[("d", 10), ("e", 10)]));
}

#[test]
fn follower_forwards_again_when_leader_changes() {
    let mut member = Member::new(FOLLOWER);
    assert_eq!(member.send(1, "a", 0).1, [forward(1, 7, &[1])]);
    assert_eq!(member.set_role(Role::Leaderless, 1000), NOTHING);
    assert_eq!(member.set_role(Role::Follower(MemberId::new(8)), 1500).1, [forward(2, 8, &[1])]);
    let of_previous_leader = member.queue.leader_answered(1, Ok(vec![10]));
    assert_eq!(split(of_previous_leader), NOTHING);
    assert_eq!(split(member.queue.leader_answered(2, Ok(vec![10]))), answers(&[("a", 10)]));
    assert!(member.queue.is_empty());
}

#[test]
fn keep_alive_times_out_wherever_it_waits() {
    let roles = [
        LEADER,
        Role::NewLeader,
        FOLLOWER,
        Role::FollowerOfEtcd(MemberId::new(7)),
        Role::Leaderless,
    ];
    for (role, id) in roles.into_iter().flat_map(|role| [(role, 1), (role, 2)]) {
        let mut member = Member::new(role);
        member.send(id, "a", 0);
        assert_eq!(member.retry(6999).0, [], "{role:?}");
        let error = if role == Role::Leaderless { Error::NoLeader } else { Error::Timeout };
        assert_eq!(member.retry(7000), (vec![("a", Err(error))], vec![]), "{role:?}");
        member.retry(14_000);
        assert!(member.queue.is_empty());
    }
}

#[test]
fn keep_alive_of_a_peer_is_refused_unless_the_member_leads() {
    for role in [FOLLOWER, Role::Leaderless] {
        let mut member = Member::new(role);
        member.queue.add(1, Arrival { is_from_peer: true, ..Arrival::default() }, "peer", 0);
        assert_eq!(member.process(0), (vec![("peer", Err(Error::NotLeader))], vec![]));
    }
}

#[test]
fn lease_with_checkpoint_is_renewed_after_checkpoint_is_cleared() {
    let mut member = Member::new(LEADER);
    member.core.apply_change(granted(2, 3600), 0);
    member.core.apply_change(LeaseChange::Remaining { id: 2, remaining_s: 60 }, 0);
    let clear = |batch_id| {
        (vec![], vec![Action::ClearCheckpoints { batch_id, term: Term::new(1), ids: vec![2] }])
    };
    member.send(2, "a", 0);
    assert_eq!(member.confirm(1, 1), clear(2));
    member.queue.checkpoints_cleared(2, false, &mut member.core);
    assert_eq!(member.retry(50), clear(3));
    member.queue.checkpoints_cleared(3, true, &mut member.core);
    assert_eq!(member.process(5000), answers(&[("a", 3600)]));
}

#[test]
fn keep_alive_of_expired_lease_waits_for_its_revocation() {
    let mut member = Member::new(LEADER);
    assert_eq!(member.core.take_expired(10_000), [1]);
    member.send(1, "a", 10_000);
    assert_eq!(member.confirm(1, 10_001), NOTHING);
    assert_eq!(member.retry(10_050), NOTHING);
    member.core.apply_change(revoked(1), 10_060);
    assert_eq!(member.retry(10_100), waits_for_log(2));
    assert_eq!(member.confirm(2, 10_101), answers(&[("a", 0)]));
}
