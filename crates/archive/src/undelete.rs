//! Finds the keys that were deleted in a span of revisions, with their last values.
//!
//! The history comes in parts: the chains of an archive, and then the cluster, which is ahead of its archive. Each
//! part begins with all keys that exist. A key that one part ends with, and that the next part lacks, was deleted in a
//! gap. Its last value is unknown.

use std::collections::BTreeMap;

use crate::state::{Slot, has_same_content};
use crate::{
    Action, Archive, Change, Cluster, Error, KeyRange, Observer, Outcome, Plan, Point, Start,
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
    /// The first revision after the last gap in the span. Deletions in a gap can leave no trace.
    pub gap_end: Option<i64>,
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
            gap_end: None,
            begins_late: false,
            limit,
            range: range.clone(),
            live,
            found: BTreeMap::new(),
            vanished: BTreeMap::new(),
        })
    }

    /// Searches an archive from `start`. Returns the revision from which the search goes on in the cluster, if any.
    ///
    /// # Errors
    /// When a chain lacks revisions of the span, or two chains contradict each other.
    pub async fn read_archive(
        &mut self,
        archive: &mut Archive<'_>,
        start: Start,
    ) -> Result<Option<i64>, Error> {
        while let Err(error) = self.read_chains(archive, start).await {
            let Error::Damaged { object, damage } = error else { return Err(error) };
            archive.leave_out(&object, damage).await?;
            *self = Self::new(&self.range, self.limit)?;
        }
        let next = match (self.first, start) {
            (Some(_), _) => self.last + 1,
            (None, Start::Revision(first)) => first,
            (None, Start::Time(time)) => return Err(archive.not_covered(Target::Time(time))),
        };
        Ok((archive.has_newest_chain && next <= self.limit).then_some(next))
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
                if chain.start.revision != end.revision {
                    self.gap_end = Some(chain.start.revision + 1);
                }
            }
            if previous.is_some_and(|previous| after.max(from.revision) < previous.min(last)) {
                // Fails unless the chains agree where they overlap.
                let shared = Target::Revision(self.last.min(last));
                archive.try_rebuild(&self.range, shared, &std::env::temp_dir()).await?;
            }
            self.begin_part(after + 1, last);
            archive.visit_base(base, |change| self.push(&change)).await?;
            if from.revision < last {
                archive.visit_segments(chain, from, last, |change| self.push(&change)).await?;
            }
        }
        self.live.flush()
    }

    /// Searches the cluster's history from revision `first`, or from its last compaction, up to the keys `current`.
    ///
    /// # Errors
    /// That of the server, or [`Error::Compacted`] if `first` is compacted and no archive was read, or
    /// [`Error::OtherHistory`].
    pub async fn read_cluster(
        &mut self,
        cluster: &Cluster,
        first: Option<i64>,
        current: &State,
        observer: &dyn Observer,
    ) -> Result<(), Error> {
        let (range, last) = (self.range.clone(), current.revision.min(self.limit));
        let oldest = cluster.oldest_revision(&range).await?;
        if self.first.is_some()
            && (self.last > current.revision
                || !self.agrees_with(cluster, oldest, observer).await?)
        {
            return Err(Error::OtherHistory(self.last));
        }
        let wanted = first.unwrap_or(oldest.min(last));
        if wanted < oldest {
            if self.first.is_none() {
                return Err(Error::Compacted { revision: wanted, oldest });
            }
            self.gap_end = Some(oldest + 1);
        }
        if wanted > last {
            return Ok(());
        }
        let first = wanted.max(oldest);
        // The keys that are known already serve even if the cluster has compacted their values.
        if self.first.is_some() && wanted >= oldest {
            self.last = last;
        } else {
            self.begin_part(first, last);
            let before = cluster.state(&range, oldest.max(first - 1), observer).await?;
            for slot in before.slots() {
                self.push(&Change { pair: &before.read(slot)?, time: None })?;
            }
        }
        cluster
            .visit_events(&range, first, last, |pair| self.push(&Change { pair, time: None }))
            .await?;
        // Older releases of etcd send no event for a deletion at the compacted revision.
        if last == current.revision {
            let unexplained = self.live.take_keys().filter(|key| current.slot(key).is_none());
            self.vanished.extend(unexplained.map(|key| (key, first - 1)));
        }
        self.live.flush()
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

    fn begin_part(&mut self, first: i64, last: i64) {
        self.vanished.extend(self.live.take_keys().map(|key| (key, self.last)));
        self.first = Some(self.first.map_or(first, |known| known.min(first)));
        self.last = last;
    }

    /// Takes the next change of a part.
    fn push(&mut self, &Change { pair, time }: &Change<'_>) -> Result<(), Error> {
        let (key, revision) = (&pair.key[..], pair.mod_revision);
        if !self.range.contains(key) {
            return Ok(());
        }
        let value = self.live.push(pair)?;
        if pair.version > 0 {
            self.vanished.remove(key);
        } else if revision <= self.last && (self.begins_late || Some(revision) >= self.first) {
            // A base repeats changes of an earlier chain, without their times.
            let known = self.found.get(key).filter(|known| known.revision == revision);
            let (time, value) =
                (time.or(known.and_then(|it| it.time)), value.or(known.and_then(|it| it.value)));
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
            Step { key, action: Action::Recreate, outcome, revision, time, value, guard: 0 }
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
                (step.action, step.outcome) = (Action::Overwrite, Outcome::LeftAlone);
            }
        }
        steps.retain(|step| step.action == Action::Overwrite || current.slot(step.key).is_none());
        steps.sort_by_key(|step| step.key);
        Plan::with_steps(cluster, steps, &self.live).await
    }
}
