//! Finds the keys that were deleted in a span of revisions, with their last values.
//!
//! The history comes in parts: the chains of an archive, and then the cluster. Each part begins with all keys that
//! exist. A key that one part ends with, and that the next part lacks, was deleted in a gap. Its last value is unknown.
//!
//! Where the cluster still has its history, that history counts, and the archive adds only the times. The archive is
//! always behind, and after a restore it has changes that the cluster has given up.

use std::collections::{BTreeMap, BTreeSet};

use crate::runs::Timeline;
use crate::state::{Slot, has_same_content};
use crate::{
    Action, Archive, Change, Cluster, Error, KeyRange, Observer, Outcome, Plan, Point, Run, Start,
    State, Step, Target, Timestamp,
};

/// The last deletion of a key.
#[derive(Debug)]
struct Deletion {
    revision: i64,
    time: Option<Timestamp>,
    /// `None` if a compaction has removed the value.
    value: Option<Slot>,
}

/// The deletions of a range of keys.
#[derive(Debug)]
pub struct Deletions {
    /// The first revision that was searched.
    pub first: Option<i64>,
    /// The last revision that was searched.
    pub last: i64,
    /// Whether revisions of the span are unknown. Deletions in such a gap can leave no trace.
    pub has_gap: bool,
    /// Whether the wanted time is older than the archive. Deletions before `first` may then be wanted too.
    pub begins_late: bool,
    /// The end of the wanted span.
    limit: i64,
    range: KeyRange,
    /// The keys that exist at `last`. Its file also has the values of the deleted keys.
    live: State,
    found: BTreeMap<Box<[u8]>, Deletion>,
    /// The keys of earlier parts that no later part has, each with the last revision at which it is known to exist.
    vanished: BTreeMap<Box<[u8]>, i64>,
    timeline: Timeline,
}

impl Deletions {
    /// Prepares a search that ends at revision `limit`.
    ///
    /// # Errors
    /// That of a temporary file.
    pub fn new(range: &KeyRange, limit: i64) -> Result<Self, Error> {
        let live = State::new(0, &std::env::temp_dir())?;
        Ok(Self {
            first: None,
            last: 0,
            has_gap: false,
            begins_late: false,
            limit,
            range: range.clone(),
            live,
            found: BTreeMap::new(),
            vanished: BTreeMap::new(),
            timeline: Timeline::default(),
        })
    }

    /// Searches an archive from `start`.
    ///
    /// # Errors
    /// When a chain lacks revisions of the span, or two chains contradict each other.
    pub async fn read_archive(
        &mut self,
        archive: &mut Archive<'_>,
        start: Start,
    ) -> Result<(), Error> {
        while let Err(error) = self.read_chains(archive, start).await {
            let Error::Damaged { object, damage } = error else { return Err(error) };
            archive.leave_out(&object, damage).await?;
            *self = Self::new(&self.range, self.limit)?;
        }
        match (self.first, start) {
            (None, Start::Time(time)) => Err(archive.not_covered(Target::Time(time))),
            _ => Ok(()),
        }
    }

    async fn read_chains(&mut self, archive: &Archive<'_>, start: Start) -> Result<(), Error> {
        for (position, chain) in archive.chains().iter().enumerate() {
            let previous = self.first.map(|_| self.last);
            let Some(after) = archive.revision_before(position, start, previous).await? else {
                continue;
            };
            if after >= self.limit || self.last >= self.limit && chain.start.revision >= self.limit
            {
                continue;
            }
            let lacks = |revision: i64| archive.not_covered(Target::Revision(revision));
            let base = match chain.bases.iter().rfind(|it| it.name.to.revision <= after) {
                Some(base) => *base,
                None if !archive.damaged.is_empty() => return Err(lacks(after + 1)),
                None if chain.bases.is_empty() => continue,
                None => chain.bases[0],
            };
            let from: Point = base.name.to;
            let last = chain.reach(from).revision.min(self.limit);
            if last < self.limit && chain.gaps().contains(&last) {
                return Err(lacks(after.max(last) + 1));
            }
            let is_late = matches!(start, Start::Time(time) if time < chain.start.time);
            self.begins_late |= is_late && previous.is_none();
            if let Some((end, _)) = archive.gap_before(position)
                && (is_late || after < chain.start.revision)
            {
                if previous.is_some() && chain.start.revision < end.revision {
                    let chains = archive.chains().iter().map(|it| (it.id, it.end)).collect();
                    return Err(Error::Ambiguous {
                        target: Target::Revision(chain.start.revision),
                        chains,
                    });
                }
                self.has_gap |= is_late && chain.start.revision != end.revision;
            }
            if previous.is_some_and(|previous| after.max(from.revision) < previous.min(last)) {
                // Fails unless the chains agree where they overlap.
                let shared = Target::Revision(self.last.min(last));
                archive.try_rebuild(&self.range, shared, &std::env::temp_dir()).await?;
            }
            self.begin_part(after + 1, last);
            let compacted = archive.visit_base(base, |change| self.push(&change)).await?;
            self.has_gap |= after.max(previous.unwrap_or(0)) + 1 < compacted;
            if from.revision < last {
                archive.visit_segments(chain, from, last, |change| self.push(&change)).await?;
            }
        }
        self.live.flush()
    }

    /// Searches the cluster's history up to revision `now`. Without an archive, the search begins at revision `wanted`,
    /// or else at the last compaction.
    ///
    /// # Errors
    /// That of the server, [`Error::Compacted`] or [`Error::OtherHistory`].
    pub async fn read_cluster(
        &mut self,
        cluster: &Cluster,
        wanted: Option<i64>,
        now: i64,
        observer: &dyn Observer,
    ) -> Result<(), Error> {
        let range = self.range.clone();
        let last = now.min(self.limit);
        let oldest = cluster.oldest_revision(&range).await?;
        let wanted = self.first.or(wanted).unwrap_or(oldest.min(last));
        let has_archive = self.first.is_some();
        if !has_archive && wanted < oldest {
            return Err(Error::Compacted { revision: wanted, oldest });
        }
        if has_archive && (self.last > now || !self.agrees_with(cluster, oldest, observer).await?) {
            return Err(Error::OtherHistory(self.last));
        }
        if wanted > last || self.last == last && last <= oldest {
            return Ok(());
        }
        let before = cluster.state(&range, oldest.max(wanted - 1), observer).await?;
        let is_continuous = has_archive && self.last + 1 >= oldest;
        self.has_gap |= has_archive && !is_continuous;
        if is_continuous {
            self.hand_over(&before);
            if wanted <= oldest && !self.has_same_deletions(cluster, oldest).await? {
                return Err(Error::OtherHistory(self.last));
            }
        }
        let first = if is_continuous { before.revision + 1 } else { wanted.max(oldest) };
        let replaced = self.found.extract_if(.., |_, it| it.revision >= first);
        let times: BTreeMap<i64, Timestamp> =
            replaced.filter_map(|(_, it)| Some((it.revision, it.time?))).collect();
        self.timeline.forget_from(first);
        self.begin_part(first, last);
        for slot in before.slots() {
            self.push(&Change { pair: &before.read(slot)?, time: None })?;
        }
        let reading = cluster.visit_events(&range, first, last, |pair| {
            self.push(&Change { pair, time: times.get(&pair.mod_revision).copied() })
        });
        reading.await?;
        self.live.flush()
    }

    /// Ends an archive that reaches the cluster's keys `next`, or lacks only their revision. The deletions of that
    /// revision follow from the keys: older releases of etcd send no event for them once it is compacted.
    fn hand_over(&mut self, next: &State) {
        for (key, slot) in self.live.take_keys() {
            if self.last < next.revision && next.slot(&key).is_none() {
                self.timeline.record_deletion(next.revision, &key);
                self.found.insert(
                    key,
                    Deletion { revision: next.revision, time: None, value: Some(slot) },
                );
            }
        }
    }

    /// A restored cluster keeps its id. Compares the live keys and the last deleted value, unless they are compacted.
    async fn agrees_with(
        &self,
        cluster: &Cluster,
        oldest: i64,
        observer: &dyn Observer,
    ) -> Result<bool, Error> {
        if let Some((key, &Deletion { revision, value: Some(value), .. })) =
            self.found.iter().max_by_key(|(_, it)| it.revision)
            && revision > oldest
        {
            let range = KeyRange { key: key.to_vec().into(), is_prefix: false };
            if cluster.state(&range, revision - 1, observer).await?.get(key)?
                != Some(self.live.read(value)?)
            {
                return Ok(false);
            }
        }
        if self.last < oldest {
            return Ok(true);
        }
        let keys = cluster.state(&self.range, self.last, observer).await?;
        Ok(keys.diff(&self.live).next().transpose()?.is_none())
    }

    /// Compares the deletions of the compacted revision, if the server still sends them.
    async fn has_same_deletions(&self, cluster: &Cluster, revision: i64) -> Result<bool, Error> {
        let mut deleted: BTreeSet<Box<[u8]>> = BTreeSet::new();
        let reading = cluster.visit_events(&self.range, revision, revision, |pair| {
            deleted.extend((pair.version == 0).then(|| pair.key[..].into()));
            Ok(())
        });
        reading.await?;
        let are_known =
            deleted.iter().all(|key| self.found.get(key).is_some_and(|it| it.revision >= revision));
        let are_all =
            self.found.iter().all(|(key, it)| it.revision != revision || deleted.contains(key));
        Ok(deleted.is_empty() || are_known && are_all)
    }

    fn begin_part(&mut self, first: i64, last: i64) {
        if first > self.last.saturating_add(1) {
            self.timeline.record_other(first - 1);
        }
        self.vanished.extend(self.live.take_keys().map(|(key, _)| (key, self.last)));
        self.first = Some(self.first.map_or(first, |known| known.min(first)));
        self.last = last;
    }

    /// Takes the next change of a part.
    fn push(&mut self, &Change { pair, time }: &Change<'_>) -> Result<(), Error> {
        let key = &pair.key[..];
        let revision = pair.mod_revision;
        if !self.range.contains(key) {
            return Ok(());
        }
        if pair.version > 0 {
            self.vanished.remove(key);
        }
        if revision > self.last {
            return Ok(());
        }
        if pair.version == 0 {
            self.timeline.record_deletion(revision, key);
        } else {
            self.timeline.record_other(revision);
        }
        let value = self.live.push(pair)?;
        if pair.version == 0 && (self.begins_late || Some(revision) >= self.first) {
            // A base repeats changes of an earlier chain, without their times.
            let known = self.found.get(key).filter(|known| known.revision == revision);
            let time = time.or(known.and_then(|it| it.time));
            let value = value.or(known.and_then(|it| it.value));
            self.found.insert(key.into(), Deletion { revision, time, value });
        }
        Ok(())
    }

    /// Forgets the keys with this prefix, and returns their number.
    pub fn exclude(&mut self, prefix: &[u8]) -> usize {
        let count = self.found.len();
        self.found.retain(|key, _| !key.starts_with(prefix));
        self.vanished.retain(|key, _| !key.starts_with(prefix));
        count - self.found.len()
    }

    /// Whether the span has no deletion.
    pub fn is_empty(&self) -> bool {
        self.found.values().all(|it| Some(it.revision) < self.first) && self.vanished.is_empty()
    }

    /// The runs of the deletions that the `steps` of [`Self::plan`] would undo, oldest first. A later run
    /// of several keys counts even if they exist again: it may be the mistake, and be mended already.
    pub fn runs<'a>(&'a self, steps: &[Step<'a>]) -> Vec<Run<'a>> {
        let single = |key: &'a [u8], revision: i64, time: Option<Timestamp>, is_back: bool| Run {
            first: revision,
            last: revision,
            time,
            key,
            keys: 1,
            is_back,
        };
        let mut deletions: Vec<Run<'a>> = Vec::new();
        for step in steps.iter().filter(|step| step.is_planned()) {
            deletions.push(single(step.key, step.revision, step.time, false));
        }
        let last_planned = deletions.iter().map(|it| it.last).max().unwrap_or(i64::MAX);
        for (key, deletion) in &self.found {
            // A key with a new lease has probably expired, and was registered again by its owner.
            let old_lease = deletion.value.map_or(0, |value| value.lease);
            let is_back = self.live.slot(key).is_some_and(|live| live.lease == old_lease);
            if deletion.revision > last_planned && is_back {
                deletions.push(single(key, deletion.revision, deletion.time, true));
            }
        }
        let mut runs = self.timeline.join(deletions);
        runs.retain(|run| !run.is_back || run.keys > 1);
        runs
    }

    /// Plans to recreate the deleted keys that `current` lacks. Writes nothing.
    ///
    /// # Errors
    /// That of the server.
    pub async fn plan<'a>(
        &'a self,
        cluster: &'a Cluster,
        current: &State,
    ) -> Result<Plan<'a>, Error> {
        let step = |key: &'a [u8], &Deletion { revision, time, value }: &Deletion| {
            let outcome = match value {
                _ if Some(revision) < self.first => Outcome::TimeUnknown,
                Some(_) => Outcome::Planned,
                None => Outcome::ValueLost,
            };
            Step {
                key,
                action: Action::Recreate,
                outcome,
                revision,
                time,
                deletes_leased_key: false,
                value,
                guard: 0,
            }
        };
        let found = self.found.iter().filter(|(key, _)| !self.vanished.contains_key(*key));
        let mut steps: Vec<Step<'a>> = found.map(|(key, deletion)| step(key, deletion)).collect();
        for (key, &revision) in &self.vanished {
            let deletion = Deletion { revision, time: None, value: None };
            steps.push(Step { outcome: Outcome::DeletedInGap, ..step(key, &deletion) });
        }
        for step in steps.iter_mut().filter(|step| step.is_planned()) {
            if let Some(existing) = current.get(step.key)?
                && !has_same_content(Some(&existing), step.read(&self.live)?.as_ref())
            {
                step.action = Action::Overwrite;
                step.outcome = Outcome::LeftAlone;
            }
        }
        steps.retain(|step| step.action == Action::Overwrite || current.slot(step.key).is_none());
        steps.sort_by_key(|step| step.key);
        Plan::with_steps(cluster, steps, &self.live).await
    }
}
