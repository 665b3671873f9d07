//! Finds the keys that were deleted in a span of revisions, with their last values.
//!
//! The history comes in parts: the chains of an archive, and then the cluster, which is ahead of its archive. Each
//! part begins with all keys that exist. A key that one part ends with, and that the next part lacks, was deleted in a
//! gap. Its last value is unknown.

use std::collections::BTreeMap;

use crate::state::Slot;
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
            if previous.is_none() && after.max(1) < chain.start.revision {
                archive.observer.note(&format!("chain {} begins at {from}; earlier deletions are found only if they were not compacted by then", chain.id));
            }
            if previous.is_some_and(|previous| after.max(from.revision) < previous.min(last)) {
                // Fails unless the chains agree where they overlap.
                let shared = Target::Revision(self.last.min(last));
                archive.try_rebuild(&self.range, shared, &std::env::temp_dir()).await?;
            }
            self.begin_part(after + 1, last);
            archive.visit_base(base, |change| self.push(&change, after + 1)).await?;
            if from.revision < last {
                archive
                    .visit_segments(chain, from, last, |change| self.push(&change, after + 1))
                    .await?;
            }
        }
        self.live.flush()
    }

    /// Searches the cluster's history from revision `first`, or from its last compaction, up to revision `now`.
    ///
    /// # Errors
    /// That of the server, or [`Error::Compacted`] if `first` is compacted and no archive was read.
    pub async fn read_cluster(
        &mut self,
        cluster: &Cluster,
        first: Option<i64>,
        now: i64,
        observer: &dyn Observer,
    ) -> Result<(), Error> {
        let (range, last) = (self.range.clone(), now.min(self.limit));
        let oldest = cluster.oldest_revision(&range).await?;
        let wanted = first.unwrap_or(oldest.min(last));
        if wanted < oldest {
            if self.first.is_none() {
                return Err(Error::Compacted { revision: wanted, oldest });
            }
            observer.note(&format!("gap: the archive ends at revision {}, and the cluster's history begins at {oldest}", self.last));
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
                self.push(&Change { pair: &before.read(slot)?, time: None }, first)?;
            }
        }
        cluster
            .visit_events(&range, first, last, |pair| {
                self.push(&Change { pair, time: None }, first)
            })
            .await?;
        self.live.flush()
    }

    fn begin_part(&mut self, first: i64, last: i64) {
        self.vanished.extend(self.live.take_keys().map(|key| (key, self.last)));
        self.first = Some(self.first.map_or(first, |known| known.min(first)));
        self.last = last;
    }

    /// Takes the next change of a part. Deletions count from revision `first`.
    fn push(&mut self, &Change { pair, time }: &Change<'_>, first: i64) -> Result<(), Error> {
        let (key, revision) = (&pair.key[..], pair.mod_revision);
        if !self.range.contains(key) {
            return Ok(());
        }
        let value = self.live.push(pair)?;
        if pair.version > 0 {
            self.vanished.remove(key);
        } else if (first..=self.last).contains(&revision)
            // A base repeats changes of an earlier chain, without their times.
            && self.found.get(key).is_none_or(|known| known.revision != revision)
        {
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
        self.found.is_empty() && self.vanished.is_empty()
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
            let outcome = if value.is_some() { Outcome::Planned } else { Outcome::ValueLost };
            Step { key, action: Action::Recreate, outcome, revision, time, value, guard: 0 }
        };
        let found = self.found.iter().filter(|(key, _)| !self.vanished.contains_key(*key));
        let mut steps: Vec<Step<'a>> = found.map(|(key, deletion)| step(key, deletion)).collect();
        for (key, &revision) in &self.vanished {
            steps.push(Step {
                outcome: Outcome::DeletedInGap,
                ..step(key, &Deletion { revision, time: None, value: None })
            });
        }
        steps.retain(|step| current.slot(step.key).is_none());
        steps.sort_by_key(|step| step.key);
        Plan::with_steps(cluster, steps, &self.live).await
    }
}
