//! Checks that events and marks continue a chain, and packs them into segments. No I/O and no clock.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use bytes::Bytes;
use castd_proto::mvccpb::KeyValue;
use prost::Message;

use crate::format::{Encoder, Lease, Mark, Trailer, digest};
use crate::name::{Kind, Name};
use crate::{ChainId, Key, Point};

/// A segment ends early at this size before compression.
const SEGMENT_BYTES: usize = 4 << 20;
/// After a smaller step back of the clock, marks pause until the clock has caught up.
pub(super) const CLOCK_STEP_MAX: Duration = Duration::from_secs(60);
/// A new watch must repeat this many revisions, unless they are compacted.
const COMPARED_REVISIONS: usize = 16;
const IN_MEMORY: &str = "writing to memory does not fail";

/// Why a chain cannot be continued.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum Break {
    #[error("the cluster has compacted revisions that the archiver needs")]
    Compacted,
    #[error("the cluster has another history than the archive")]
    Diverged,
    #[error("the chain has no revision that can be compared with the cluster")]
    NotComparable,
    #[error("the clock has gone back")]
    Clock,
}

/// The end of a chain, and its open segment.
pub(super) struct Recorder {
    /// The name of the open segment. `to` has the last revision, and the time of the last mark.
    name: Name,
    trailer: Trailer,
    encoder: Encoder<Vec<u8>>,
    key: Option<Key>,
    size_bytes: usize,
    /// Whether the current watch is known to continue the chain.
    is_confirmed: bool,
    /// Marks whose revisions have not arrived yet.
    waiting_marks: VecDeque<Point>,
    /// The [`Lease::ttl_s`] of each lease of this segment. Each segment asks anew, as ids can be reused.
    leases: BTreeMap<i64, i64>,
    unanswered_leases: BTreeSet<i64>,
}

impl Recorder {
    /// Begins a chain at the cluster's current revision.
    pub(super) fn begin(chain: ChainId, now: Point, writer: u32, key: Option<Key>) -> Self {
        let name = Name { chain, from: now, to: now, writer, kind: Kind::Idle };
        let marks = vec![Mark { revision: now.revision, time_ms: now.time.0 }];
        Self {
            is_confirmed: true,
            ..Self::after(name, &Trailer { marks, ..Trailer::default() }, key)
        }
    }

    /// Continues after a segment.
    pub(super) fn after(name: Name, trailer: &Trailer, key: Option<Key>) -> Self {
        let chain_digest = trailer.chain_digest;
        let revision_digests = trailer.revision_digests.clone();
        let unanswered = trailer.leases.iter().filter(|it| it.ttl_s == Lease::UNANSWERED);
        let marks = trailer.marks.last().copied().into_iter().collect();
        Self {
            name: Name { from: name.to, kind: Kind::Idle, ..name },
            trailer: Trailer { marks, chain_digest, revision_digests, ..Trailer::default() },
            encoder: Encoder::new(Vec::new(), key.as_ref()).expect(IN_MEMORY),
            key,
            size_bytes: 0,
            is_confirmed: false,
            waiting_marks: VecDeque::new(),
            leases: unanswered.clone().map(|it| (it.id, it.ttl_s)).collect(),
            unanswered_leases: unanswered.map(|it| it.id).collect(),
        }
    }

    pub(super) fn chain(&self) -> ChainId {
        self.name.chain
    }

    /// The last recorded revision.
    pub(super) fn revision(&self) -> i64 {
        self.name.to.revision
    }

    /// Where a watch starts, so that its first events can be compared with the chain.
    pub(super) fn watch_start(&self, compact_revision: i64) -> i64 {
        let uncompared = self.revision() - self.trailer.revision_digests.len() as i64;
        self.revision().min(uncompared.max(compact_revision) + 1)
    }

    pub(super) fn is_confirmed(&self) -> bool {
        self.is_confirmed
    }

    /// Whether the cluster has events that the watch has not delivered.
    pub(super) fn is_behind(&self) -> bool {
        !self.is_confirmed || !self.waiting_marks.is_empty()
    }

    pub(super) fn is_full(&self) -> bool {
        self.size_bytes >= SEGMENT_BYTES
    }

    /// Prepares for a new watch. The cluster may have been restored since the last watch.
    pub(super) fn reconnect(&mut self, now: Point) -> Result<(), Break> {
        // At revision 1, all histories are equal.
        self.is_confirmed = self.revision() == 1;
        if now.revision < self.revision() {
            return Err(Break::Diverged);
        }
        if !self.is_confirmed && self.trailer.revision_digests.is_empty() {
            return Err(Break::NotComparable);
        }
        self.push_mark(now)
    }

    /// Takes all changes of one revision.
    pub(super) fn push_revision(&mut self, changes: &[KeyValue]) -> Result<(), Break> {
        let revision = changes[0].mod_revision;
        let digest = digest(changes);
        let age = self.revision() - revision;
        let digests = &mut self.trailer.revision_digests;
        if age == 0 && digests.is_empty() {
            digests.push(digest);
        } else if usize::try_from(age)
            .is_ok_and(|age| digests.iter().nth_back(age) == Some(&digest))
        {
            self.is_confirmed = age == 0;
        } else if self.is_confirmed && age == -1 {
            digests.push(digest);
            digests.drain(..digests.len().saturating_sub(COMPARED_REVISIONS));
            for change in changes.iter() {
                self.push_change(change);
            }
            self.name.to.revision = revision;
            self.name.kind = Kind::Segment;
            self.trailer.chain_digest = self.trailer.chain_digest.wrapping_add(digest);
        } else {
            return Err(Break::Diverged);
        }
        self.record_marks();
        Ok(())
    }

    fn push_change(&mut self, change: &KeyValue) {
        if change.lease != 0
            && *self.leases.entry(change.lease).or_insert(Lease::UNANSWERED) == Lease::UNANSWERED
        {
            self.unanswered_leases.insert(change.lease);
        }
        self.size_bytes += change.encoded_len();
        self.encoder.push_change(change.clone()).expect(IN_MEMORY);
    }

    pub(super) fn push_mark(&mut self, mark: Point) -> Result<(), Break> {
        let recorded = self.trailer.marks.last().map(Mark::point);
        let last = self.waiting_marks.back().copied().or(recorded).unwrap_or_default();
        if mark.revision < last.revision {
            return Err(Break::Diverged);
        }
        if last.time.since(mark.time) > CLOCK_STEP_MAX {
            return Err(Break::Clock);
        }
        if mark.time > last.time {
            self.waiting_marks.push_back(mark);
            self.record_marks();
        }
        Ok(())
    }

    fn record_marks(&mut self) {
        while let Some(mark) = self
            .waiting_marks
            .pop_front_if(|it| self.is_confirmed && it.revision <= self.name.to.revision)
        {
            self.trailer.marks.push(Mark { revision: mark.revision, time_ms: mark.time.0 });
            self.name.to.time = self.name.to.time.max(mark.time);
        }
    }

    pub(super) fn unanswered_leases(&self) -> Vec<i64> {
        self.unanswered_leases.iter().copied().collect()
    }

    pub(super) fn set_lease(&mut self, id: i64, ttl_s: Option<i64>) {
        self.unanswered_leases.remove(&id);
        self.leases.insert(id, ttl_s.unwrap_or(Lease::ENDED));
        self.name.kind = Kind::Segment;
    }

    /// Ends the open segment, unless it has no new revision, mark or TTL.
    pub(super) fn take_segment(&mut self) -> Option<(Name, Bytes)> {
        if self.name.from == self.name.to {
            if self.name.kind == Kind::Idle {
                return None;
            }
            // A segment with only TTLs needs a name of its own.
            self.name.to.time.0 += 1;
        }
        self.trailer.leases = self.leases.iter().map(|(&id, &ttl_s)| Lease { id, ttl_s }).collect();
        let next = Self::after(self.name, &self.trailer, self.key.clone());
        let ended = std::mem::replace(self, next);
        self.is_confirmed = ended.is_confirmed;
        self.waiting_marks = ended.waiting_marks;
        let trailer = Trailer { name: ended.name.to_string(), ..ended.trailer };
        Some((
            ended.name,
            ended.encoder.finish(trailer).expect(IN_MEMORY).into_boxed_slice().into(),
        ))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Timestamp;

    fn at(revision: i64, time_s: i64) -> Point {
        Point { revision, time: Timestamp(time_s * 1000) }
    }

    fn put(mod_revision: i64, value: &'static str) -> [KeyValue; 1] {
        [KeyValue {
            key: "k".into(),
            value: value.into(),
            mod_revision,
            version: 1,
            ..KeyValue::default()
        }]
    }

    fn recorder_at_6() -> Recorder {
        let mut recorder = Recorder::begin(ChainId::default(), at(5, 100), 0, None);
        recorder.push_revision(&put(6, "a")).unwrap();
        recorder.take_segment().unwrap();
        recorder
    }

    #[test]
    fn new_watch_must_repeat_the_last_revision() {
        for (first, continues) in [(put(6, "a"), true), (put(6, "b"), false), (put(7, "a"), false)]
        {
            let mut recorder = recorder_at_6();
            recorder.reconnect(at(6, 101)).unwrap();
            assert_eq!(recorder.push_revision(&first).is_ok(), continues);
            assert_eq!(recorder.take_segment().is_some(), continues);
        }
        assert_eq!(recorder_at_6().reconnect(at(5, 101)), Err(Break::Diverged));
    }

    #[test]
    fn equal_last_revision_does_not_hide_another_history() {
        let mut recorder = recorder_at_6();
        recorder.push_revision(&put(7, "a")).unwrap();
        recorder.reconnect(at(7, 101)).unwrap();
        assert_eq!([0, 6, 7].map(|compacted| recorder.watch_start(compacted)), [6, 7, 7]);
        assert_eq!(recorder.push_revision(&put(6, "b")), Err(Break::Diverged));
    }

    #[test]
    fn unanswered_lease_passes_to_the_next_segment() {
        let mut recorder = recorder_at_6();
        let [change] = put(7, "a");
        recorder.push_revision(&[1, 2].map(|lease| KeyValue { lease, ..change.clone() })).unwrap();
        recorder.set_lease(1, None);
        recorder.take_segment().unwrap();
        assert_eq!(recorder.unanswered_leases(), [2]);
        assert!(recorder.take_segment().is_none());
        recorder.set_lease(2, Some(60));
        assert!(recorder.take_segment().is_some());
    }

    #[test]
    fn skipped_revision_breaks_the_chain() {
        assert_eq!(recorder_at_6().push_revision(&put(8, "a")), Err(Break::Diverged));
    }

    #[test]
    fn mark_waits_for_its_revision() {
        let mut recorder = recorder_at_6();
        recorder.push_mark(at(7, 101)).unwrap();
        assert!(recorder.is_behind() && recorder.take_segment().is_none());
        recorder.push_revision(&put(7, "a")).unwrap();
        assert_eq!(recorder.take_segment().unwrap().0.to, at(7, 101));
    }

    #[test]
    fn marks_never_go_back_with_the_clock() {
        let mut recorder = recorder_at_6();
        recorder.push_revision(&put(7, "a")).unwrap();
        recorder.push_mark(at(7, 40)).unwrap();
        assert_eq!(recorder.take_segment().unwrap().0.to, at(7, 100));
        assert_eq!(recorder.push_mark(at(7, 39)), Err(Break::Clock));
    }
}
