//! A property test with random elections, pauses and delays in a cluster of three members. It
//! checks that a renewed lease lives for its whole TTL, counted from when the keep-alive was sent,
//! even if the leader changes.

use std::collections::BTreeMap;

use proptest::prelude::*;

use super::*;

const MEMBERS: usize = 3;
const TICK_MS: u64 = 500;

#[derive(Clone, Copy, Debug)]
enum Event {
    /// This many milliseconds pass. The members that are not paused run their periodic work.
    Time(u64),
    /// This many milliseconds pass while all members are paused.
    AllPaused(u64),
    Grant {
        ttl_s: i64,
    },
    KeepAlive {
        at: usize,
        lease: usize,
    },
    /// The member with this index becomes leader. The previous leader is not told.
    Elect(usize),
    /// The member with this index learns who the current leader is.
    LearnLeader(usize),
    Pause(usize),
    Resume(usize),
    /// The member with this index applies the whole log.
    Apply(usize),
    /// A client asks the member with this index for the remaining time of all leases.
    TimeToLive(usize),
}

fn event() -> impl Strategy<Value = Event> {
    prop_oneof![
        4 => (1..4000u64).prop_map(Event::Time),
        1 => (1..1_000_000u64).prop_map(Event::AllPaused),
        1 => Just(Event::Time(310_000)),
        4 => (1..20i64).prop_map(|ttl_s| Event::Grant { ttl_s }),
        1 => (400..700i64).prop_map(|ttl_s| Event::Grant { ttl_s }),
        6 => (0..MEMBERS, any::<usize>()).prop_map(|(at, lease)| Event::KeepAlive { at, lease }),
        2 => (0..MEMBERS).prop_map(Event::Elect),
        3 => (0..MEMBERS).prop_map(Event::LearnLeader),
        1 => (0..MEMBERS).prop_map(Event::Pause),
        2 => (0..MEMBERS).prop_map(Event::Resume),
        4 => (0..MEMBERS).prop_map(Event::Apply),
        2 => (0..MEMBERS).prop_map(Event::TimeToLive),
    ]
}

/// The lease of a keep-alive, and the time at which the client sent it.
struct SentKeepAlive {
    id: i64,
    sent_ms: u64,
}

/// A leader and its term.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Leadership {
    leader: usize,
    term: Term,
}

struct Member {
    core: LeaseCore,
    /// The keep-alives that this member has received.
    queue: KeepAliveQueue<SentKeepAlive>,
    applied: usize,
    applied_term: Term,
    is_paused: bool,
    /// The last leader and term that this member has learned of.
    known_leader: Leadership,
}

struct Cluster {
    now: u64,
    log: Vec<LeaseChange>,
    members: Vec<Member>,
    leader: usize,
    term: Term,
    /// For each lease that is granted and not revoked, the time until which clients expect it to
    /// live.
    promised: BTreeMap<i64, u64>,
    next_lease: i64,
}

impl Cluster {
    fn new() -> Self {
        // Schedule only one lease per `LeaseCore::step`, so that other events happen while a new
        // leader is still scheduling.
        let settings =
            LeaseSettings { first_batch: 4, leases_per_step: 1, ..LeaseSettings::default() };
        let member = || Member {
            core: LeaseCore::new(settings, [], 0),
            queue: KeepAliveQueue::new(KeepAliveSettings::default()),
            applied: 0,
            applied_term: Term::ZERO,
            is_paused: false,
            known_leader: Leadership { leader: 0, term: Term::new(1) },
        };
        let members = (0..MEMBERS).map(|_| member()).collect();
        let log = Vec::new();
        let promised = BTreeMap::new();
        Self { now: 0, log, members, leader: 0, term: Term::new(1), promised, next_lease: 1 }
    }

    fn role(&self, at: usize) -> Role {
        let Leadership { leader, term } = self.members[at].known_leader;
        if leader != at {
            Role::Follower(MemberId::new(leader as u64))
        } else if self.members[at].applied_term == term {
            Role::Leader(term)
        } else {
            Role::NewLeader
        }
    }

    /// Whether the member with index `at` is the current leader, and knows that it is.
    fn leads(&self, at: usize) -> bool {
        at == self.leader
            && self.members[at].known_leader == Leadership { leader: at, term: self.term }
    }

    fn apply(&mut self, at: usize) {
        let member = &mut self.members[at];
        for change in &self.log[member.applied..] {
            member.core.apply_change(*change, self.now);
        }
        member.applied = self.log.len();
        member.applied_term = self.term;
        self.update_role(at);
    }

    fn update_role(&mut self, at: usize) {
        let term = match self.role(at) {
            Role::Leader(term) => Some(term),
            _ => None,
        };
        self.members[at].core.set_leader_term(term, self.now);
    }

    fn tick(&mut self, at: usize) {
        self.update_role(at);
        self.members[at].core.step();
        let leads = self.leads(at);
        for id in self.members[at].core.take_expired(self.now) {
            // A proposal of a former leader has no effect.
            if leads && self.promised.contains_key(&id) {
                self.revoke(id)
            } else {
                self.members[at].core.revoke_failed(id)
            }
        }
        for checkpoint in self.members[at].core.take_due_checkpoints(self.now) {
            let id = checkpoint.id;
            let remaining_s = checkpoint.remaining_ttl;
            if leads && self.promised.contains_key(&id) {
                self.log.push(LeaseChange::Remaining { id, remaining_s });
            }
        }
        if leads {
            self.apply(at);
        }
        self.process_keep_alives(at);
    }

    /// If the member `at` is the leader, checks that it reports at least as much remaining time for
    /// each lease as the clients were promised.
    fn check_time_to_live(&mut self, at: usize) {
        if !self.leads(at) || self.members[at].is_paused {
            return;
        }
        self.update_role(at);
        self.apply(at);
        for (id, until) in &self.promised {
            let left = self.members[at].core.time_to_live(*id, self.now);
            let left_s = left.expect("the log has it").ttl_s;
            let promised_s = until.saturating_sub(self.now + 1) / 1000;
            assert!(left_s >= promised_s as i64, "lease {id}: {left_s} s of {promised_s}");
        }
    }

    fn revoke(&mut self, id: i64) {
        let until = self.promised.remove(&id).expect("the log has it");
        assert!(until <= self.now, "lease {id} was promised {} ms more", until - self.now);
        self.log.push(revoked(id));
    }

    fn process_keep_alives(&mut self, at: usize) {
        // Each round executes the actions that the queue requests, and an action can lead to
        // further actions. Eight rounds are enough for the longest such chain. Any keep-alives that
        // remain in the queue afterwards are waiting for other members.
        for _ in 0..8 {
            let role = self.role(at);
            let now = self.now;
            let member = &mut self.members[at];
            let Effects { answers, actions, .. } = member.queue.retry(&mut member.core, role, now);
            for (sent, answer) in answers {
                self.answered(&sent, answer.ok());
            }
            if actions.is_empty() {
                return;
            }
            for action in actions {
                self.execute(at, action);
            }
        }
    }

    fn execute(&mut self, at: usize, action: Action) {
        let leads = self.leads(at);
        match action {
            Action::ConfirmLeadership { batch_id, waits_for_apply } => {
                if leads && waits_for_apply {
                    self.apply(at);
                }
                self.members[at].queue.leadership_confirmed(batch_id, leads);
            }
            Action::ClearCheckpoints { batch_id, ids, .. } => {
                if leads {
                    let known = ids.into_iter().filter(|id| self.promised.contains_key(id));
                    // Only append the entries to the log. This member applies them later.
                    self.log.extend(known.map(|id| LeaseChange::Remaining { id, remaining_s: 0 }));
                }
                let member = &mut self.members[at];
                member.queue.checkpoints_cleared(batch_id, leads, &mut member.core);
            }
            Action::Forward { batch_id, leader, ids } => {
                let answer = self.ask(leader.get() as usize, &ids);
                let answers = self.members[at].queue.leader_answered(batch_id, answer).answers;
                for (sent, answer) in answers {
                    self.answered(&sent, answer.ok());
                }
            }
        }
    }

    /// Forwards keep-alives to the member `to`, which the sender believes to be the leader.
    fn ask(&mut self, to: usize, ids: &[i64]) -> Result<Vec<i64>, castd_storage::Error> {
        if self.members[to].is_paused {
            return Err(castd_storage::Error::Timeout);
        }
        self.update_role(to);
        let mut queue = std::mem::replace(
            &mut self.members[to].queue,
            KeepAliveQueue::new(KeepAliveSettings::default()),
        );
        for id in ids {
            let sent = SentKeepAlive { id: *id, sent_ms: self.now };
            let arrival = Arrival { is_from_peer: true, ..Arrival::default() };
            self.members[to].queue.add(*id, arrival, sent, self.now);
        }
        let mut ttls = BTreeMap::new();
        for _ in 0..8 {
            let role = self.role(to);
            let now = self.now;
            let member = &mut self.members[to];
            let effects = member.queue.process(&mut member.core, role, now);
            ttls.extend(effects.answers.into_iter().map(|(sent, answer)| (sent.id, answer.ok())));
            for action in effects.actions {
                self.execute(to, action);
            }
        }
        std::mem::swap(&mut queue, &mut self.members[to].queue);
        let all: Option<Vec<i64>> = ids.iter().map(|id| ttls.get(id).copied().flatten()).collect();
        all.ok_or(castd_storage::Error::NotLeader)
    }

    /// Simulates a client that receives the answer to a keep-alive. `ttl_s` is `None` for an error.
    fn answered(&mut self, sent: &SentKeepAlive, ttl_s: Option<i64>) {
        let SentKeepAlive { id, sent_ms } = *sent;
        match (ttl_s, self.promised.get_mut(&id)) {
            (None, _) => {}
            (Some(0), known) => {
                assert!(
                    known.is_none(),
                    "lease {id} exists, but its client got the answer that it does not"
                )
            }
            // The lease is revoked, but a former leader that does not know this yet has answered.
            (Some(_), None) => {}
            (Some(ttl_s), Some(until)) => *until = (*until).max(sent_ms + 1000 * ttl_s as u64),
        }
    }

    fn handle(&mut self, event: Event) {
        match event {
            Event::Time(ms) => {
                let until = self.now + ms;
                while self.now < until {
                    self.now = until.min(self.now + TICK_MS);
                    for at in 0..MEMBERS {
                        if !self.members[at].is_paused {
                            self.tick(at);
                        }
                    }
                }
            }
            Event::AllPaused(ms) => self.now += ms,
            Event::Grant { ttl_s } => {
                if self.leads(self.leader) && !self.members[self.leader].is_paused {
                    self.log.push(granted(self.next_lease, ttl_s));
                    self.promised.insert(self.next_lease, self.now + 1000 * ttl_s as u64);
                    self.next_lease += 1;
                }
            }
            Event::KeepAlive { at, lease } => {
                if self.members[at].is_paused || self.next_lease == 1 {
                    return;
                }
                let id = 1 + (lease as i64).rem_euclid(self.next_lease - 1);
                self.update_role(at);
                let sent = SentKeepAlive { id, sent_ms: self.now };
                self.members[at].queue.add(id, Arrival::default(), sent, self.now);
                self.process_keep_alives(at);
            }
            Event::Elect(at) => {
                if !self.members[at].is_paused {
                    self.term = self.term.next();
                    self.leader = at;
                    self.members[at].known_leader = Leadership { leader: at, term: self.term };
                    self.update_role(at);
                }
            }
            Event::LearnLeader(at) => {
                self.members[at].known_leader = Leadership { leader: self.leader, term: self.term }
            }
            Event::Pause(at) => self.members[at].is_paused = true,
            Event::Resume(at) => self.members[at].is_paused = false,
            Event::Apply(at) => {
                if !self.members[at].is_paused {
                    self.apply(at);
                }
            }
            Event::TimeToLive(at) => self.check_time_to_live(at),
        }
    }

    /// Checks that all leases expire under a stable leader.
    fn expire_all(&mut self) {
        for member in &mut self.members {
            member.is_paused = false;
        }
        self.handle(Event::Elect(0));
        for member in &mut self.members {
            member.known_leader = Leadership { leader: 0, term: self.term };
        }
        self.handle(Event::Time(800_000));
        assert!(self.promised.is_empty(), "left: {:?}", self.promised);
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]
    #[test]
    fn renewed_lease_lives_for_its_ttl(events in prop::collection::vec(event(), 1..120)) {
        let mut cluster = Cluster::new();
        for event in events {
            cluster.handle(event);
        }
        cluster.expire_all();
    }
}
