//! Rebuilds the keys of a revision from a base and segments.

use std::path::Path;

use bytes::Bytes;
use castd_proto::mvccpb::KeyValue;
use futures_util::{StreamExt, stream};

use crate::format::{Lease, Trailer, digest};
use crate::name::{Name, Object};
use crate::snapshot::Metadata;
use crate::{Archive, Bucket, Chain, Damage, Error, KeyRange, Observer, State, Timestamp};

struct Segment {
    name: Name,
    changes: Vec<KeyValue>,
    trailer: Trailer,
}

impl Segment {
    async fn decode(
        bucket: &Bucket,
        name: Name,
        pieces: Vec<Result<Bytes, Error>>,
    ) -> Result<Self, Error> {
        let mut changes = Vec::new();
        let trailer = bucket.decode(&name, stream::iter(pieces), |chunk, _| {
            changes.extend(chunk.changes);
            Ok(())
        });
        let trailer = trailer.await?;
        let revisions =
            changes.chunk_by(|a, b| a.mod_revision == b.mod_revision).map(|it| it[0].mod_revision);
        if !revisions.eq((name.from.revision..=name.to.revision).skip(1)) {
            return Err(Damage::Content.of(&name));
        }
        Ok(Self { name, changes, trailer })
    }

    /// The number of changes up to a revision.
    fn count_to(&self, revision: i64) -> usize {
        self.changes.partition_point(|change| change.mod_revision <= revision)
    }

    fn chain_digest_at(&self, revision: i64) -> u64 {
        self.trailer.chain_digest.wrapping_sub(digest(&self.changes[self.count_to(revision)..]))
    }

    /// Checks that two segments that touch or overlap have the same history, up to revision `last` at most.
    fn compare(&self, next: &Self, last: i64) -> Result<(), Error> {
        let revision = last.min(self.name.to.revision).min(next.name.to.revision);
        if self.chain_digest_at(revision) == next.chain_digest_at(revision) {
            return Ok(());
        }
        Err(Error::Fork { first: self.name.to_string(), second: next.name.to_string(), revision })
    }
}

/// A state that is being rebuilt.
pub(crate) struct Replay {
    pub(crate) state: State,
    pub(crate) metadata: Metadata,
    /// The time of the base, and so of the users and roles.
    pub(crate) base_time: Timestamp,
    range: KeyRange,
}

impl Replay {
    pub(crate) fn new(range: &KeyRange, revision: i64, directory: &Path) -> Result<Self, Error> {
        Ok(Self {
            state: State::new(revision, directory)?,
            metadata: Metadata::default(),
            base_time: Timestamp::default(),
            range: range.clone(),
        })
    }

    pub(crate) async fn load_base(
        &mut self,
        archive: &Archive<'_>,
        base: Object,
    ) -> Result<(), Error> {
        self.base_time = base.name.to.time;
        let reading = archive.bucket.read(base, |chunk, done_bytes| {
            archive.observer.progress("reading a base", done_bytes, base.size_bytes);
            chunk.entries.into_iter().for_each(|entry| self.metadata.insert(entry));
            self.apply(&chunk.changes)
        });
        reading.await.map(drop)
    }

    /// Applies the changes between `base` and the revision of the state.
    pub(crate) async fn load_segments(
        &mut self,
        archive: &Archive<'_>,
        chain: &Chain,
        base: Object,
    ) -> Result<(), Error> {
        let reading = archive.bucket.visit_changes(
            chain,
            base.name.to.revision,
            self.state.revision,
            archive.observer,
            |changes, trailer| {
                trailer.leases.iter().for_each(|lease| self.metadata.record_lease(*lease));
                self.apply(changes)
            },
        );
        reading.await
    }

    /// Reads on while the archiver was still asking for the TTLs of this state's leases.
    pub(crate) async fn load_late_leases(
        &mut self,
        bucket: &Bucket,
        chain: &Chain,
    ) -> Result<(), Error> {
        let mut later =
            chain.segments_between(self.state.revision.saturating_add(1), i64::MAX).into_iter();
        let mut is_waiting = !self.metadata.unanswered_leases.is_empty();
        while let Some(segment) = later.next().filter(|_| is_waiting) {
            let mut leases = bucket.check(segment).await?.leases;
            leases.retain(|lease| self.metadata.unanswered_leases.contains(&lease.id));
            is_waiting = leases.iter().any(|lease| lease.ttl_s == Lease::UNANSWERED);
            for lease in leases {
                self.metadata.record_lease(lease);
            }
        }
        Ok(())
    }

    fn apply(&mut self, changes: &[KeyValue]) -> Result<(), Error> {
        self.state.apply(changes.iter().filter(|change| self.range.contains(&change.key)))
    }
}

impl Bucket {
    /// Calls `visit` for each segment, so that it gets each change after `after` up to `last` once, in order.
    pub(crate) async fn visit_changes(
        &self,
        chain: &Chain,
        mut after: i64,
        last: i64,
        observer: &dyn Observer,
        mut visit: impl FnMut(&[KeyValue], &Trailer) -> Result<(), Error>,
    ) -> Result<(), Error> {
        let first = after;
        let objects = chain.segments_between(after, last);
        let mut downloads = self.download(objects);
        let mut furthest: Option<Segment> = None;
        while let Some((name, pieces)) = downloads.next().await
            && name.from.revision <= after
        {
            let segment = Segment::decode(self, name, pieces).await?;
            if let Some(previous) = &furthest {
                previous.compare(&segment, last)?;
            }
            visit(
                &segment.changes[segment.count_to(after)..segment.count_to(last)],
                &segment.trailer,
            )?;
            if segment.name.to.revision >= after {
                after = last.min(segment.name.to.revision);
                furthest = Some(segment);
            }
            observer.progress("reading changes", after.abs_diff(first), last.abs_diff(first));
        }
        if after < last { Err(Error::Gap { chain: chain.id, after }) } else { Ok(()) }
    }
}
