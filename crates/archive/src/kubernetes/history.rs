//! Reads the past of Kubernetes' keys.
//!
//! The cluster's history counts as far as it reaches. An archive supplies only the compacted revisions.

use std::collections::BTreeMap;
use std::time::Duration;

use castd_proto::mvccpb::KeyValue;

use super::object::is_terminating;
use crate::{
    Archive, Chain, Change, Cluster, Error, KeyRange, Observer, Start, State, Target, Timestamp,
};

/// The search of an archive begins with this much of its end, and widens fourfold.
const SEARCH_SPAN_FIRST: Duration = Duration::from_mins(30);
/// A mistake is looked for this far before a deletion or a creation.
pub(super) const LOOK_BACK_REVISIONS: i64 = 10_000;

/// The changes of one key, by revision.
pub(super) type Changes = BTreeMap<i64, KeyValue>;

/// Each entry has the time of the changes from its revision up to the next entry, if that is known.
pub(super) type Times = BTreeMap<i64, Option<Timestamp>>;

struct Visited {
    /// Whether all objects of the archive could be read.
    is_complete: bool,
    times: Times,
}

fn keep_in(changes: &mut Changes) -> impl FnMut(&KeyValue) -> Result<(), Error> {
    |pair| {
        changes.insert(pair.mod_revision, pair.clone());
        Ok(())
    }
}

pub(super) struct History<'a, 'b> {
    cluster: &'a Cluster,
    archive: Option<Archive<'b>>,
    /// The cluster has the revisions from `oldest` to `now`.
    pub(super) oldest: i64,
    now: i64,
    /// If a state came from the history within a base, the revision of that base. Otherwise 0.
    base_end: i64,
    observer: &'a dyn Observer,
}

impl<'a, 'b> History<'a, 'b> {
    pub(super) async fn new(
        cluster: &'a Cluster,
        archive: Option<Archive<'b>>,
        range: &KeyRange,
        now: i64,
        observer: &'a dyn Observer,
    ) -> Result<Self, Error> {
        let oldest = cluster.oldest_revision(range).await?;
        Ok(Self { cluster, archive, oldest, now, base_end: 0, observer })
    }

    pub(super) fn has_archive(&self) -> bool {
        self.archive.is_some()
    }

    /// Calls `visit` with each change in the cluster's history, and in the archive's last `span`.
    pub(super) async fn visit_recent(
        &mut self,
        range: &KeyRange,
        span: Duration,
        mut visit: impl FnMut(&KeyValue) -> Result<(), Error>,
    ) -> Result<Times, Error> {
        self.visit_cluster(range, 1, &mut visit).await?;
        let Some(archive) = &self.archive else { return Ok(Times::new()) };
        let end = archive.end();
        let objects = archive.chains().iter().flat_map(Chain::objects);
        let older = objects.map(|it| it.name.to).filter(|it| it.time < end.time.minus(span));
        let first = older.map(|it| it.revision + 1).max().unwrap_or(1);
        let mut times = self.visit_archive(range, Start::Revision(first), visit).await?.times;
        times.insert(end.revision + 1, None);
        Ok(times)
    }

    /// The revision up to which the archive continues from `revision` without a gap.
    pub(super) fn last_before_gap(&self, revision: i64) -> i64 {
        let spans = self.archive.iter().flat_map(Archive::chains).flat_map(|chain| chain.spans());
        spans
            .map(|span| span.last.revision)
            .filter(|last| *last >= revision)
            .min()
            .unwrap_or(revision)
    }

    pub(super) async fn state(&mut self, range: &KeyRange, revision: i64) -> Result<State, Error> {
        match (self.cluster.state(range, revision, self.observer).await, &mut self.archive) {
            (Err(Error::Compacted { .. }), Some(archive)) => {
                if let Some((state, base_end)) = archive.state_before_chain(range, revision).await?
                {
                    self.base_end = base_end;
                    return Ok(state);
                }
                Ok(archive.state(range, Target::Revision(revision)).await?.0)
            }
            (result, _) => result,
        }
    }

    /// The changes of a key after a revision. Without a revision, they reach back to the start of the last deletion,
    /// and to a deletion shortly before that object was created.
    pub(super) async fn changes_of(
        &mut self,
        key: &[u8],
        after: Option<i64>,
    ) -> Result<Changes, Error> {
        let range = KeyRange { key: key.to_vec().into(), is_prefix: false };
        let mut changes = Changes::new();
        let first = after.map_or(self.oldest, |after| after.saturating_add(1));
        self.visit(&range, first, keep_in(&mut changes)).await?;
        let Some(archive) = &self.archive else { return Ok(changes) };
        if after.is_some() {
            return Ok(changes);
        }
        let end = archive.end().time;
        let start = archive.chains().iter().map(|chain| chain.start).min().unwrap_or_default();
        let mut span = SEARCH_SPAN_FIRST;
        loop {
            let time = end.minus(span);
            if time < start.time {
                self.visit_archive(&range, Start::Revision(1), keep_in(&mut changes)).await?;
                return Ok(changes);
            }
            self.visit_archive(&range, Start::Time(time), keep_in(&mut changes)).await?;
            if changes.values().any(|pair| pair.version == 0 || is_terminating(pair)) {
                break;
            }
            span *= 4;
        }
        let created = changes.values().map(|pair| pair.create_revision).find(|it| *it > 0);
        if let Some(created) = created.filter(|created| *created > start.revision) {
            let first = Start::Revision((created - LOOK_BACK_REVISIONS).max(1));
            self.visit_archive(&range, first, keep_in(&mut changes)).await?;
        }
        Ok(changes)
    }

    /// Calls `visit` with each change from revision `first`. Returns false if an object of the archive
    /// cannot be read.
    pub(super) async fn visit(
        &mut self,
        range: &KeyRange,
        first: i64,
        mut visit: impl FnMut(&KeyValue) -> Result<(), Error>,
    ) -> Result<bool, Error> {
        self.visit_cluster(range, first, &mut visit).await?;
        if first >= self.oldest {
            return Ok(true);
        }
        Ok(self.visit_archive(range, Start::Revision(first), visit).await?.is_complete)
    }

    /// Whether the cluster and the archive together have all revisions from `first`.
    pub(super) fn covers(&self, first: i64) -> bool {
        let mut next = first.max(self.base_end + 1);
        for span in self.archive.iter().flat_map(Archive::chains).flat_map(|chain| chain.spans()) {
            if span.first.revision < next {
                next = next.max(span.last.revision + 1);
            }
        }
        next >= self.oldest
    }

    /// Call this before reading the archive, because the cluster's next compaction does not wait.
    async fn visit_cluster(
        &mut self,
        range: &KeyRange,
        first: i64,
        visit: impl FnMut(&KeyValue) -> Result<(), Error>,
    ) -> Result<(), Error> {
        self.oldest = self.cluster.oldest_revision(range).await?;
        self.cluster.visit_events(range, first.max(self.oldest), self.now, visit).await
    }

    async fn visit_archive(
        &mut self,
        range: &KeyRange,
        start: Start,
        mut visit: impl FnMut(&KeyValue) -> Result<(), Error>,
    ) -> Result<Visited, Error> {
        let mut visited = Visited { is_complete: true, times: Times::new() };
        let Some(archive) = &mut self.archive else { return Ok(visited) };
        let mut newest: i64 = 0;
        let mut visit_compacted = |change: Change<'_>| {
            // A base repeats earlier changes without their times.
            let is_repeated = change.time.is_none() && change.pair.mod_revision <= newest;
            newest = newest.max(change.pair.mod_revision);
            if !is_repeated && visited.times.values().next_back() != Some(&change.time) {
                visited.times.insert(change.pair.mod_revision, change.time);
            }
            if change.pair.mod_revision <= self.oldest {
                visit(change.pair).map_err(std::io::Error::other)?;
            }
            Ok(())
        };
        match archive.history(range, start, &mut visit_compacted).await {
            Err(error @ (Error::Gap { .. } | Error::Damaged { .. } | Error::NoBase(_))) => {
                self.observer.note(&error.to_string());
                visited.is_complete = false;
            }
            result => result?,
        }
        Ok(visited)
    }
}
