//! Tests of the divergence check, for single members and for whole clusters. The cluster test
//! covers every combination of the members' data, their program (castd or etcd), and their start
//! order.

use castd_storage::majority::Digest;

use super::*;

const fn id(number: u64) -> MemberId {
    MemberId::new(number)
}

const THREE: [MemberId; 3] = [id(1), id(2), id(3)];

/// Builds the digests of a cluster. The first hash belongs to member 1, the second to member 2, and
/// so on. The hash 0 stands for a member that does not answer.
fn digests(hashes: impl IntoIterator<Item = u32>) -> Digests {
    let answered = (1..).map(id).zip(hashes).filter(|(_, hash)| *hash != 0);
    answered.map(|(id, hash)| (id, Digest { revision: 9, compact_revision: -1, hash })).collect()
}

/// Records a comparison, and repeats it if a new difference needs confirmation.
fn settle(divergence: &mut Divergence, digests: &Digests, voters: &[MemberId]) -> Outcome {
    match divergence.record(digests, voters) {
        Outcome::Repeat => divergence.record(digests, voters),
        outcome => outcome,
    }
}

/// Records a comparison in which the three members have these hashes, and returns the resulting
/// quarantine.
fn after(divergence: &mut Divergence, hashes: [u32; 3]) -> Quarantine {
    settle(divergence, &digests(hashes), &THREE);
    divergence.quarantine()
}

#[test]
fn quarantine_needs_two_comparisons_in_a_row_and_lasts_until_a_majority_agrees() {
    let mut divergence = Divergence::new(id(1), Quarantine::None, false);
    for hashes in [[1, 2, 2], [1, 2, 0], [1, 2, 2], [1, 0, 0], [1, 2, 2]] {
        divergence.record(&digests(hashes), &THREE);
        assert_eq!(divergence.quarantine(), Quarantine::None);
    }
    for hashes in [[1, 2, 2], [1, 0, 0], [1, 2, 3]] {
        assert_eq!(after(&mut divergence, hashes), Quarantine::Active);
    }
    settle(&mut divergence, &digests([1]), &[id(1)]);
    assert_eq!(divergence.quarantine(), Quarantine::Active, "the others were removed");
    assert_eq!(after(&mut divergence, [2, 2, 0]), Quarantine::None);
}

#[test]
fn lifted_quarantine_returns_only_after_an_agreement() {
    let mut divergence = Divergence::new(id(1), Quarantine::Lifted, false);
    assert!(!divergence.begin_initial_check());
    assert_eq!(after(&mut divergence, [1, 2, 0]), Quarantine::Lifted);
    assert_eq!(after(&mut divergence, [1, 2, 2]), Quarantine::Lifted);
    after(&mut divergence, [2, 2, 2]);
    assert_eq!(after(&mut divergence, [1, 2, 2]), Quarantine::Active);
}

#[test]
fn initial_check_waits_until_a_majority_decides() {
    let waiting = || {
        let mut divergence = Divergence::new(id(1), Quarantine::Undecided, false);
        assert!(divergence.begin_initial_check());
        assert_eq!(after(&mut divergence, [1, 2, 0]), Quarantine::Undecided);
        assert_eq!(after(&mut divergence, [1, 0, 0]), Quarantine::Undecided);
        divergence
    };
    assert_eq!(after(&mut waiting(), [1, 2, 1]), Quarantine::None);
    assert_eq!(settle(&mut waiting(), &digests([1, 2, 2]), &THREE), Outcome::Exit);
    let mut restarted = Divergence::new(id(1), Quarantine::Undecided, false);
    assert!(restarted.quarantine().withholds_data(), "it could send a snapshot before its check");
    restarted.end_wait();
    assert!(
        restarted.needs_comparison(&<_>::default()) && !restarted.quarantine().withholds_data()
    );
    let mut alone = waiting();
    settle(&mut alone, &Digests::new(), &[id(1)]);
    assert_eq!(alone.quarantine(), Quarantine::None);
}

#[test]
fn initial_check_without_answers_serves_and_compares_until_a_majority_agrees() {
    let mut divergence = Divergence::new(id(1), Quarantine::None, false);
    let peers = <_>::default();
    divergence.begin_initial_check();
    assert_eq!(divergence.record(&digests([1, 0, 0]), &THREE), Outcome::Open);
    assert!(divergence.needs_comparison(&peers));
    assert_eq!(after(&mut divergence, [1, 2, 0]), Quarantine::None);
    after(&mut divergence, [1, 1, 0]);
    assert!(!divergence.needs_comparison(&peers));
}

#[test]
fn learners_are_judged_but_do_not_vote() {
    let mut voter = Divergence::new(id(1), Quarantine::None, false);
    voter.begin_initial_check();
    assert_eq!(settle(&mut voter, &digests([1, 2, 2]), &[id(1)]), Outcome::Decided);
    assert_eq!((voter.quarantine(), voter.differing_peers()), (Quarantine::None, 2));
    let mut learner = Divergence::new(id(2), Quarantine::None, false);
    settle(&mut learner, &digests([1, 2, 2]), &[id(1)]);
    assert_eq!(learner.quarantine(), Quarantine::Active);
}

/// The hash of the correct data.
const RIGHT: u32 = 1;

/// The properties of one member of a test cluster.
#[derive(Clone, Copy, Debug)]
struct Kind {
    /// The hash of the member's data; 0 for a member that stays down.
    hash: u32,
    /// Whether the member lags. A lagging member gives no hash until all members have started.
    is_lagging: bool,
    is_etcd: bool,
}

struct Cluster<'a> {
    kinds: &'a [Kind],
    voters: Vec<MemberId>,
    has_initial_check: bool,
    is_running: Vec<bool>,
    /// Each member's `Divergence`. It is `None` if the member runs etcd, or has not compared its
    /// data yet.
    cores: Vec<Option<Divergence>>,
    is_lag_over: bool,
}

impl Cluster<'_> {
    fn quarantine(&self, at: usize) -> Quarantine {
        self.cores[at].as_ref().map_or(Quarantine::None, Divergence::quarantine)
    }

    fn has_caught_up(&self, at: usize) -> bool {
        self.is_running[at] && (self.is_lag_over || !self.kinds[at].is_lagging)
    }

    fn hash_seen_by(&self, asker: usize, at: usize) -> u32 {
        let answers = self.has_caught_up(at) && self.quarantine(at) != Quarantine::Active;
        if answers || asker == at { self.kinds[at].hash } else { 0 }
    }

    fn is_majority(&self, has: impl Fn(usize) -> bool) -> bool {
        2 * (0..self.kinds.len()).filter(|at| has(*at)).count() > self.kinds.len()
    }

    /// Starts the member at index `at`. A member that runs etcd exits in its initial corruption
    /// check if the hash of any peer differs.
    fn start(&mut self, at: usize) {
        let Kind { hash, is_etcd, is_lagging } = self.kinds[at];
        let differs = |peer| ![0, hash].contains(&self.hash_seen_by(at, peer));
        let checks = is_etcd && self.has_initial_check && !is_lagging;
        self.is_running[at] = hash != 0 && !(checks && (0..self.kinds.len()).any(differs));
    }

    /// Runs a comparison on each castd member that has caught up, provided that a quorum is
    /// running.
    fn compare(&mut self) {
        for at in 0..self.kinds.len() {
            let Kind { hash, is_etcd, .. } = self.kinds[at];
            if is_etcd || !self.has_caught_up(at) || !self.is_majority(|it| self.is_running[it]) {
                continue;
            }
            let seen = digests((0..self.kinds.len()).map(|peer| self.hash_seen_by(at, peer)));
            let core = self.cores[at].get_or_insert_with(|| {
                let mut core = Divergence::new(self.voters[at], Quarantine::None, true);
                assert!(!self.has_initial_check || core.begin_initial_check());
                core
            });
            let outcome = settle(core, &seen, &self.voters);
            assert_ne!(outcome, Outcome::Repeat);
            self.is_running[at] = outcome != Outcome::Exit;
            if outcome == Outcome::Exit || self.quarantine(at) == Quarantine::Active {
                let agrees = |other| self.is_majority(|it| self.kinds[it].hash == other);
                assert!((1..=3).any(|other| other != hash && agrees(other)), "{:?}", self.kinds);
            }
        }
    }
}

/// Starts the members in the order of `kinds`. If a majority with the correct data ends up running,
/// asserts that each castd member serves keys if and only if its data is correct.
fn run_cluster(kinds: &[Kind], has_initial_check: bool) {
    let mut cluster = Cluster {
        kinds,
        voters: (1..=kinds.len() as u64).map(id).collect(),
        has_initial_check,
        is_running: vec![false; kinds.len()],
        cores: kinds.iter().map(|_| None).collect(),
        is_lag_over: false,
    };
    for at in 0..kinds.len() {
        cluster.start(at);
        cluster.compare();
    }
    cluster.is_lag_over = true;
    cluster.compare();
    if !cluster.is_majority(|at| cluster.is_running[at] && kinds[at].hash == RIGHT) {
        return;
    }
    for (at, kind) in kinds.iter().enumerate().filter(|(_, kind)| !kind.is_etcd) {
        let serves = cluster.is_running[at] && !cluster.quarantine(at).withholds_data();
        assert_eq!(serves, kind.hash == RIGHT, "member {at} of {kinds:?}");
    }
}

/// Tries every sequence of member kinds. Members start in the order of the sequence, so this also
/// covers every start order.
#[test]
fn member_is_quarantined_only_by_a_majority_and_correct_majority_serves() {
    let mut all = vec![Kind { hash: 0, is_lagging: false, is_etcd: false }];
    for (hash, is_lagging) in [(RIGHT, false), (RIGHT, true), (2, false), (3, false)] {
        all.extend([false, true].map(|is_etcd| Kind { hash, is_lagging, is_etcd }));
    }
    for size in [2, 3, 5] {
        for number in 0..all.len().pow(size) {
            let kind = |place| all[number / all.len().pow(place) % all.len()];
            let kinds: Vec<Kind> = (0..size).map(kind).collect();
            run_cluster(&kinds, false);
            run_cluster(&kinds, true);
        }
    }
}
