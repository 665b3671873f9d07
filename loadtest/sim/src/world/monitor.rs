//! Observes all members: counts events, records what they apply, and checks invariants that must
//! hold at any time.

use std::collections::{BTreeMap, BTreeSet};

use castd_actors::cluster_monitor::ComparedPeers;
use castd_check::{Event, FIRST_LEASE_KEY, Fingerprint, Kv, Problem, Value};
use castd_proto::etcdserverpb::AlarmType;
use castd_storage::cluster::ClusterState;
use castd_storage::mvcc::Record;
use castd_storage::{EtcdVersion, LogIndex, Revision, Term};
use raft::eraftpb::{Message, MessageType};

use super::World;
use crate::WAIT;
use crate::coverage::Counts;
use crate::keys;
use crate::member::ActorKind;
use crate::time::Nanos;

/// A member's state is hashed whenever its applied index is a multiple of this.
const FINGERPRINT_INTERVAL: u64 = 16;

#[derive(Debug, Default)]
pub(crate) struct Monitor {
    /// Broken promises.
    pub(crate) problems: Vec<Problem>,
    /// All events that any member has applied, by revision.
    events: BTreeMap<i64, Vec<Event>>,
    /// The current state of each key.
    current: BTreeMap<u32, Kv>,
    /// When the deletion of a key with a lease was first applied.
    pub(crate) lease_ends: BTreeMap<u32, Nanos>,
    /// When keep-alives have reached the leader of the newest term, by lease.
    pub(crate) keep_alives: BTreeMap<i64, Vec<Nanos>>,
    /// Members at which keep-alives may have waited before they reached LeaseManager.
    pub(super) delays_keep_alives: BTreeSet<u64>,
    /// The values of writes that have failed early, with the revision of their client's next write.
    pub(crate) overtaken_writes: BTreeMap<Value, i64>,
    /// The leader of each term.
    leaders: BTreeMap<u64, u64>,
    /// The term that each process led in its last turn, by member and incarnation.
    leading: BTreeMap<(u64, u16), Term>,
    /// The terms from whose leader another member has heard.
    announced_terms: BTreeSet<Term>,
    /// Processes that have refused appends, by member and incarnation.
    overloaded: BTreeSet<(u64, u16)>,
    pub(crate) fingerprints: Vec<Fingerprint>,
    /// Number of faults, states and events, by name.
    pub(crate) counts: Counts,
    /// Number of messages received, by type.
    pub(crate) messages: Counts,
    pub(crate) turns: Counts,
    /// The highest revision to which any member has compacted its store.
    pub(crate) compacted: i64,
}

impl Monitor {
    pub(crate) fn report(&mut self, promise: &'static str, text: impl Into<String>) {
        self.problems.push(Problem::new(promise, text));
    }

    pub(crate) fn count(&mut self, name: &'static str) {
        *self.counts.entry(name).or_default() += 1;
    }

    pub(super) fn count_turn(&mut self, actor: ActorKind) {
        *self.turns.entry(actor.name()).or_default() += 1;
    }

    pub(super) fn record_message(&mut self, message: &Message) {
        if matches!(message.msg_type(), MessageType::MsgAppend | MessageType::MsgHeartbeat) {
            self.announced_terms.insert(Term::new(message.term));
        }
        *self.messages.entry(message.msg_type().as_str_name()).or_default() += 1;
    }

    /// All events so far, in order.
    pub(crate) fn events(&self) -> Vec<Event> {
        self.events.values().flatten().copied().collect()
    }

    /// Checks that no write has failed early, and was then applied after its client's next write.
    pub(crate) fn check_overtaken_writes(&mut self) {
        for kv in self.events.values().flatten().filter_map(|event| event.now) {
            if let Some(next) =
                self.overtaken_writes.get(&kv.value).filter(|next| kv.modified > **next)
            {
                let text = format!("{kv} follows its client's next write at revision {next}");
                self.problems
                    .push(Problem::new("a write that fails early is not applied later", text));
            }
        }
    }

    /// The highest revision that any member has applied.
    pub(crate) fn revision(&self) -> i64 {
        self.events.last_key_value().map_or(1, |(revision, _)| *revision)
    }

    /// Whether a key exists at the highest applied revision.
    pub(crate) fn has_key(&self, key: u32) -> bool {
        self.current.contains_key(&key)
    }

    /// Compares records that a member has applied with those of other members, and adds new ones.
    fn check_records(&mut self, now: Nanos, id: u64, records: impl Iterator<Item = Record>) {
        let mut new_events: Vec<Event> = Vec::new();
        for record in records {
            let revision = record.revision.main;
            if let Some(known) = self.events.get(&revision) {
                let event = keys::event(&record, None);
                let is_same = |other: &Event| other.key == event.key && other.now == event.now;
                if !known.iter().any(is_same) {
                    let text =
                        format!("m{id} has at revision {revision} {event:?}, others {known:?}");
                    self.report("members agree", text);
                }
                continue;
            }
            if new_events.last().is_some_and(|last| last.revision != revision) {
                self.add_revision(now, std::mem::take(&mut new_events));
            }
            let key = keys::key_number(&record.key);
            let event = keys::event(&record, self.current.get(&key).copied());
            match event.now {
                Some(kv) => self.current.insert(key, kv),
                None => self.current.remove(&key),
            };
            new_events.push(event);
        }
        self.add_revision(now, new_events);
    }

    /// Adds the events of one revision.
    fn add_revision(&mut self, now: Nanos, events: Vec<Event>) {
        let Some(first) = events.first() else { return };
        for deletion in events.iter().filter(|event| event.now.is_none()) {
            if deletion.key >= FIRST_LEASE_KEY {
                self.lease_ends.entry(deletion.key).or_insert(now);
            }
        }
        let expected = self.revision() + 1;
        if first.revision != expected {
            let text = format!("{} was applied before {expected}", first.revision);
            self.report("revisions have no gaps", text);
        }
        self.events.insert(first.revision, events);
    }
}

impl World {
    /// Checks what a member has applied since the last call.
    pub(super) fn check_state(&mut self, id: u64) {
        let Some(member) = self.members.get_mut(&id).filter(|it| it.damage.is_none()) else {
            return;
        };
        let Some(process) = member.process.as_ref() else { return };
        let view = process.actors.view();
        let from = member.checked_revision + 1;
        if view.revision() >= from {
            member.checked_revision = view.revision();
            let records = view.records_from(Revision { main: from, sub: 0 }, WAIT);
            let records = records.map(|record| record.expect("no running member has damage"));
            self.monitor.check_records(self.now, id, records);
        }
        if view.revision() < from - 1 {
            let text = format!("m{id} was at revision {}, and is at {}", from - 1, view.revision());
            self.monitor.report("a member's state never goes back", text);
        }
        if view.compact_revision() > self.monitor.compacted {
            self.monitor.compacted = view.compact_revision();
            self.monitor.count("history compacted");
        }
        if view.applied_index().get().is_multiple_of(FINGERPRINT_INTERVAL) {
            self.take_fingerprint(id);
        }
    }

    /// Records a hash of a member's state.
    pub(crate) fn take_fingerprint(&mut self, id: u64) {
        let Some(process) = self.process(id) else { return };
        let view = process.actors.view();
        // A new member has no state before its first snapshot.
        let Some(Ok(hash)) = (view.applied_index() > LogIndex::ZERO).then(|| view.hash_kv(0, WAIT))
        else {
            return;
        };
        let fingerprint = Fingerprint {
            member: u8::try_from(id - 1).unwrap_or(u8::MAX),
            incarnation: process.incarnation,
            applied_index: view.applied_index().get(),
            revision: view.revision(),
            hash: u64::from(hash.hash) << 32 | u64::from(cluster_hash(view.cluster())),
        };
        if self.monitor.fingerprints.last() != Some(&fingerprint) {
            self.monitor.fingerprints.push(fingerprint);
        }
    }

    /// Notes a keep-alive that has arrived at a member, if that member has to save the lease.
    pub(super) fn record_keep_alive(&mut self, id: u64, lease: i64) {
        let Some(status) = self.process(id).map(|it| it.actors.raft_status()) else { return };
        let is_newest = self.monitor.leaders.last_key_value() == Some((&status.term.get(), &id));
        if status.is_leader && is_newest && !self.monitor.delays_keep_alives.contains(&id) {
            self.monitor.keep_alives.entry(lease).or_default().push(self.now);
        }
    }

    /// Checks that ClusterMonitor accuses no member. If stores do differ, [`Self::check_state`] shows where.
    pub(super) fn check_comparisons(&mut self, id: u64) {
        let Some(process) = self.process(id) else { return };
        let ComparedPeers { agreeing, differing } = process.monitor.actor().compared_peers();
        let view = process.actors.view();
        let is_any_damaged = self.members.values().any(|member| member.damage.is_some());
        if differing > 0 && !is_any_damaged || view.cluster().has_alarm(AlarmType::Corrupt) {
            self.monitor
                .report("members agree", format!("m{id} knows of a member whose hash differs"));
        }
        if agreeing > 0 {
            self.monitor.count("hashes agreed");
        }
        if view.cluster().is_at_least(EtcdVersion::V3_7) {
            self.monitor.count("cluster version decided");
        }
    }

    /// Checks that a term has one leader, which leads it only once.
    pub(super) fn check_raft(&mut self, id: u64) {
        let Some(process) = self.process(id) else { return };
        let incarnation = process.incarnation;
        let status = process.actors.raft_status();
        if status.refused_appends > 0 && self.monitor.overloaded.insert((id, incarnation)) {
            self.monitor.count("appends refused");
        }
        if !status.is_leader {
            self.monitor.leading.remove(&(id, incarnation));
            return;
        }
        if self.monitor.leading.insert((id, incarnation), status.term) == Some(status.term) {
            return;
        }
        let before = self.monitor.leaders.insert(status.term.get(), id);
        match before {
            None => {
                self.monitor.count("leader elected");
                self.trace.record(self.now, || format!("m{id} leads in term {}", status.term));
            }
            Some(other) if other != id => {
                let text = format!("m{other} and m{id} lead in term {}", status.term);
                self.monitor.report("a term has one leader", text);
            }
            Some(_) if self.monitor.announced_terms.contains(&status.term) => {
                let text = format!("m{id} leads in term {} again", status.term);
                self.monitor.report("a term is led once", text);
            }
            Some(_) => {}
        }
    }
}

fn cluster_hash(cluster: &ClusterState) -> u32 {
    crc32c::crc32c(format!("{cluster:?}").as_bytes())
}
