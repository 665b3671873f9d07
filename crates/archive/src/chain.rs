//! Computes from the names of a chain's objects what can be restored, and what can be deleted. No I/O.

use std::collections::HashSet;
use std::fmt;

use crate::name::{Kind, Object};
use crate::{ChainId, Timestamp};

/// A revision, and a time of the archiver's clock.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Point {
    /// The cluster's revision.
    pub revision: i64,
    /// A time close to the revision.
    pub time: Timestamp,
}

impl Point {
    /// The higher revision and the later time.
    fn latest(self, other: Self) -> Self {
        Self { revision: self.revision.max(other.revision), time: self.time.max(other.time) }
    }
}

impl fmt::Display for Point {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "revision {} ({})", self.revision, self.time)
    }
}

/// Consecutive revisions that can be restored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Span {
    /// The point of a base.
    pub first: Point,
    /// The last point that the segments reach from that base.
    pub last: Point,
}

/// One history of a cluster.
#[derive(Clone, Debug)]
pub struct Chain {
    /// The chain's directory.
    pub id: ChainId,
    /// The first point of any listed object.
    pub start: Point,
    /// The last point of any listed object.
    pub end: Point,
    /// Sorted by revision.
    pub(crate) bases: Vec<Object>,
    /// Sorted by first revision. The segments of two archivers overlap.
    pub(crate) segments: Vec<Object>,
}

impl Chain {
    pub(crate) fn new(mut objects: Vec<Object>) -> Option<Self> {
        objects.sort_unstable();
        let first = objects.first()?.name;
        let end = objects.iter().map(|it| it.name.to).reduce(Point::latest)?;
        let (bases, segments) =
            objects.iter().partition(|it| matches!(it.name.kind, Kind::Base { .. }));
        Some(Self { id: first.chain, start: first.from, end, bases, segments })
    }

    /// Whether `next` goes on where this chain ends. The revisions decide, because a wrong clock may have ended
    /// this chain.
    pub(crate) fn is_followed_by(&self, next: &Self, now: Timestamp) -> bool {
        if next.start.revision < self.end.revision || self.start.revision >= next.end.revision {
            return false;
        }
        // An emptied cluster, or one that was restored without a bump, has lower revisions at later times.
        let may_be_restored = self.start.time > next.end.time && self.end.time <= now;
        !may_be_restored || next.id.follows_clock_break_of(self.id)
    }

    /// Sorts chains from the oldest to the newest.
    pub(crate) fn sorted(mut chains: Vec<Self>, now: Timestamp) -> Vec<Self> {
        chains.sort_by_key(|chain| chain.end.time);
        let mut sorted: Vec<Self> = Vec::new();
        for chain in chains {
            let next = sorted.iter().position(|next| chain.is_followed_by(next, now));
            sorted.insert(next.unwrap_or(sorted.len()), chain);
        }
        sorted
    }

    /// The bases, and then the segments.
    pub(crate) fn objects(&self) -> impl DoubleEndedIterator<Item = Object> {
        self.bases.iter().chain(&self.segments).copied()
    }

    /// The size of all objects.
    pub fn size_bytes(&self) -> u64 {
        self.objects().map(|it| it.size_bytes).sum()
    }

    /// The number of bases.
    pub fn base_count(&self) -> usize {
        self.bases.len()
    }

    /// What can be restored, if the objects are intact.
    pub fn spans(&self) -> Vec<Span> {
        let mut spans: Vec<Span> = Vec::new();
        for base in self.bases.iter().map(|it| it.name.to) {
            match spans.last_mut().filter(|span| base.revision <= span.last.revision) {
                Some(span) => span.last = span.last.latest(base),
                None => spans.push(Span { first: base, last: self.reach(base) }),
            }
        }
        spans
    }

    /// The revisions after which a segment is missing. A base that is ahead of all segments makes no gap.
    pub fn gaps(&self) -> Vec<i64> {
        let head = self.head().map_or(0, |it| it.name.to.revision);
        self.spans().iter().map(|span| span.last.revision).filter(|last| *last < head).collect()
    }

    /// The newest segment.
    pub(crate) fn head(&self) -> Option<Object> {
        self.segments.iter().copied().max_by_key(|it| it.name.to)
    }

    /// The last point that the segments reach from `start` without a gap.
    pub(crate) fn reach(&self, start: Point) -> Point {
        self.segments.iter().map(|it| it.name).fold(start, |last, name| {
            let continues = (name.from.revision..=name.to.revision).contains(&last.revision);
            if continues { last.latest(name.to) } else { last }
        })
    }

    /// The newest base from which `point` can be rebuilt. Bases of one revision can have different users, so
    /// a base up to the point's time is preferred.
    pub(crate) fn base_for(&self, point: Point) -> Option<Object> {
        let usable =
            self.bases.iter().copied().rev().filter(|it| it.name.to.revision <= point.revision);
        let mut usable = usable.take_while(|it| self.reach(it.name.to).revision >= point.revision);
        usable.clone().find(|it| it.name.to.time <= point.time).or_else(|| usable.next())
    }

    /// The segments that a replay reads. Those that only touch `first` or `last` can show a fork, or have the
    /// TTL of a lease.
    pub(crate) fn segments_between(&self, first: i64, last: i64) -> Vec<Object> {
        let touches = |it: &Object| it.name.to.revision >= first && it.name.from.revision <= last;
        self.segments
            .iter()
            .copied()
            .filter(|it| it.name.kind == Kind::Segment)
            .filter(touches)
            .collect()
    }

    /// Leaves a damaged object out of all further plans.
    pub(crate) fn forget(&mut self, name: &str) {
        self.bases.retain(|it| it.name.to_string() != name);
        self.segments.retain(|it| it.name.to_string() != name);
    }

    /// The oldest base that restores since `cutoff` need, and the objects before it, bases first. Two bases
    /// always stay.
    pub(crate) fn expired(&self, cutoff: Timestamp) -> Option<(Object, Vec<Object>)> {
        let (_, older) = self.bases.split_last()?;
        // A later base with an old time comes from a wrong clock.
        let kept = *older.iter().take_while(|it| it.name.to.time <= cutoff).last()?;
        let objects = self.objects_before(kept);
        (!objects.is_empty()).then_some((kept, objects))
    }

    /// The objects that no restore from this base or a later one needs, bases first.
    pub(crate) fn objects_before(&self, base: Object) -> Vec<Object> {
        self.objects()
            .filter(|it| it.name.to < base.name.to && it.name.to.time < base.name.to.time)
            .collect()
    }

    /// The names of this listing's objects that a retention has given up by the time of a newer listing.
    pub(crate) fn expired_by(&self, newer: &Self) -> HashSet<String> {
        let objects = newer.bases.first().map(|base| self.objects_before(*base));
        objects.iter().flatten().map(|it| it.name.to_string()).collect()
    }
}

#[cfg(test)]
mod tests {
    use rand::rngs::StdRng;
    use rand::{RngExt, SeedableRng};

    use super::*;
    use crate::name::Name;

    fn point(revision: i64) -> Point {
        Point { revision, time: Timestamp(revision) }
    }

    fn random_chain(seed: u64) -> Chain {
        let mut random = StdRng::seed_from_u64(seed);
        let object = |writer| {
            let from = random.random_range(1..30);
            let length = random.random_range(0..5);
            let kind = if length == 0 { Kind::Base { auth: 3 } } else { Kind::Segment };
            let name = Name {
                chain: ChainId::default(),
                from: point(from),
                to: point(from + length),
                writer,
                kind,
            };
            assert_eq!(Name::parse(name.chain, &name.file()), Some(name));
            assert_eq!(Name::parse(name.chain, &(name.file() + "~")), None);
            Object { name, size_bytes: 1 }
        };
        Chain::new((0..20).map(object).collect()).unwrap()
    }

    /// `[first revision, first time, last revision, last time, random part of the id]`
    fn chain([first, from, last, to, id]: [i64; 5]) -> Chain {
        let from = Point { revision: first, time: Timestamp(from) };
        let to = Point { revision: last, time: Timestamp(to) };
        let chain = ChainId { cluster: 0, random: id as u32 };
        let name = Name { chain, from, to, writer: 0, kind: Kind::Segment };
        Chain::new(vec![Object { name, size_bytes: 1 }]).unwrap()
    }

    #[test]
    fn revisions_order_consecutive_chains_and_times_order_restored_ones() {
        for (why, older, newer) in [
            ("the clock was ahead for a moment", [2, 100, 50, 9000, 1], [50, 201, 50, 300, 2]),
            ("the clock was ahead at the start", [2, 8000, 50, 9000, 1], [500, 201, 600, 300, 2]),
            ("the clock stays behind", [2, 400, 50, 500, 1], [60, 10, 90, 20, 0x1_0002]),
            ("the cluster was emptied", [2, 100, 50, 200, 1], [1, 300, 1, 400, 2]),
            ("an old backup was restored", [24, 100, 25, 200, 1], [4, 300, 6, 400, 2]),
            ("a recent backup was restored", [2, 100, 50, 200, 1], [30, 300, 40, 400, 2]),
        ] {
            for given in [[older, newer], [newer, older]] {
                let sorted = Chain::sorted(given.map(chain).into(), Timestamp(1000));
                assert_eq!(sorted[1].end, chain(newer).end, "{why}");
            }
        }
    }

    fn can_restore(chain: &Chain, revision: i64) -> bool {
        let has_it =
            |it: &Object| it.name.from.revision < revision && revision <= it.name.to.revision;
        chain.bases.iter().any(|it| it.name.to.revision == revision)
            || chain.segments.iter().any(has_it) && can_restore(chain, revision - 1)
    }

    #[test]
    fn spans_have_exactly_the_revisions_that_can_be_rebuilt() {
        for seed in 0..300 {
            let chain = random_chain(seed);
            for revision in 0..36 {
                let is_listed =
                    chain.spans().iter().any(|it| (it.first..=it.last).contains(&point(revision)));
                assert_eq!(is_listed, can_restore(&chain, revision), "{seed} {revision}");
                assert_eq!(
                    is_listed,
                    chain.base_for(point(revision)).is_some(),
                    "{seed} {revision}"
                );
            }
        }
    }

    #[test]
    fn retention_keeps_two_bases_and_every_point_since_the_cutoff() {
        let mut deleted = 0;
        for seed in 0..300 {
            let before = random_chain(seed);
            let cutoff = seed as i64 % 40;
            let Some((_, objects)) = before.expired(Timestamp(cutoff)) else { continue };
            let mut after = before.clone();
            for it in objects.iter() {
                after.forget(&it.name.to_string());
            }
            deleted += objects.len();
            assert!(after.base_count() >= 2, "{seed}");
            assert!(
                (cutoff..36).all(|it| can_restore(&before, it) == can_restore(&after, it)),
                "{seed}"
            );
        }
        assert!(deleted > 300);
    }
}
