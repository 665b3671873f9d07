//! Finds a revision or a time in an archive, and restores it.

use std::fmt;
use std::fs::File;
use std::io::ErrorKind;
use std::path::Path;
use std::time::Duration;

use crate::format::Mark;
use crate::replay::Replay;
use crate::snapshot::Snapshot;
use crate::{Bucket, Chain, ChainId, Damage, Error, KeyRange, Observer, Point, State, Timestamp};

/// Marks come once a second. Two marks that are further apart than this enclose an outage of the archiver.
pub(crate) const MARK_DISTANCE_MAX: Duration = Duration::from_secs(3);
/// A reader that the retention overtakes this often gives up.
const NEW_LISTINGS_MAX: u32 = 20;

/// The tolerated difference between the clocks of two archivers.
const CLOCK_SKEW: Duration = Duration::from_secs(1);

/// The point to restore.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Target {
    /// The last archived revision.
    Latest,
    /// This revision.
    Revision(i64),
    /// The last mark that is not later.
    Time(Timestamp),
}

impl fmt::Display for Target {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Latest => write!(f, "the latest state"),
            Self::Revision(revision) => write!(f, "revision {revision}"),
            Self::Time(time) => write!(f, "the time {time}"),
        }
    }
}

/// The result of a restore.
#[derive(Debug)]
pub struct Restored {
    /// The chain that was read.
    pub chain: ChainId,
    /// The point whose keys the snapshot has.
    pub point: Point,
    /// The revision at which the restored cluster starts.
    pub snapshot_revision: i64,
    /// The number of keys.
    pub keys: usize,
}

/// An archive, as it was last listed.
pub struct Archive<'a> {
    pub(crate) bucket: Bucket,
    pub(crate) observer: &'a dyn Observer,
    chains: Vec<Chain>,
    /// Also counts the chains that were not chosen: clients may have seen their revisions.
    highest_revision: i64,
    /// Whether the most recently written chain is among the chosen chains.
    pub has_newest_chain: bool,
    /// The names of the objects that were found damaged. `chains` lacks them.
    pub(crate) damaged: Vec<String>,
    new_listings: u32,
}

impl<'a> Archive<'a> {
    /// Lists an archive. With `chain`, only that chain is used.
    ///
    /// # Errors
    /// When the archive cannot be listed, is empty, or lacks the chain.
    pub async fn open(
        bucket: Bucket,
        chain: Option<&str>,
        observer: &'a dyn Observer,
    ) -> Result<Self, Error> {
        let mut chains = bucket.chains().await?;
        let highest_revision = chains.iter().map(|it| it.end.revision).max().ok_or(Error::Empty)?;
        let has_newest_chain =
            chain.zip(chains.last()).is_none_or(|(wanted, it)| it.id.to_string() == wanted);
        if let Some(wanted) = chain {
            chains.retain(|it| it.id.to_string() == wanted);
            if chains.is_empty() {
                return Err(Error::UnknownChain(wanted.to_owned()));
            }
        }
        Ok(Self {
            bucket,
            observer,
            chains,
            highest_revision,
            has_newest_chain,
            damaged: Vec::new(),
            new_listings: 0,
        })
    }

    /// Reads the header of an object. `None` if the archive has no intact object.
    ///
    /// # Errors
    /// That of the bucket, or [`Error::WrongKey`].
    pub async fn is_encrypted(&self) -> Result<Option<bool>, Error> {
        self.bucket.are_encrypted(&self.chains).await
    }

    /// At least one chain, the most recently written one last.
    pub fn chains(&self) -> &[Chain] {
        &self.chains
    }

    /// The end of the previous chain and the start of the chain at `position`, if no chain covers what lies between.
    pub fn gap_before(&self, position: usize) -> Option<(Point, Point)> {
        let (earlier, later) = self.chains.split_at_checked(position)?;
        let previous = earlier.last()?;
        let chain = later.first()?;
        let end = previous.end;
        let start = chain.spans().first().map_or(chain.start, |span| span.first);
        let lacks_times = later.iter().all(|it| it.start.time > end.time);
        let lacks_revisions = previous.is_followed_by(chain, Timestamp::now())
            && later.iter().all(|it| it.start.revision > end.revision);
        (lacks_times || lacks_revisions).then_some((end, start))
    }

    /// An archiver that is stopped early leaves a chain without a base. That is a fault only in the newest chain.
    pub(crate) fn check_has_base(&self, chain: &Chain) -> Result<(), Error> {
        if chain.bases.is_empty() {
            if self.chains.last().is_some_and(|newest| newest.id == chain.id) {
                return Err(Error::NoBase(chain.id));
            }
            self.observer.note(&Error::NoBase(chain.id).to_string());
        }
        Ok(())
    }

    /// The keys of a range at the target, and the point that was found.
    ///
    /// # Errors
    /// When the target is missing, damaged or ambiguous.
    pub async fn state(
        &mut self,
        range: &KeyRange,
        target: Target,
    ) -> Result<(State, Point), Error> {
        let (replay, _, point) = self.rebuild(range, target, &std::env::temp_dir()).await?;
        Ok((replay.state, point))
    }

    /// Writes a snapshot. The file appears when it is complete, and replaces an older file. `choose_start` gets the
    /// highest archived revision, and returns the snapshot's revision, or `None` to keep the restored revision.
    ///
    /// # Errors
    /// As [`Self::state`], or when the file cannot be written.
    pub async fn restore(
        &mut self,
        target: Target,
        output: &Path,
        choose_start: impl FnOnce(i64) -> Option<i64>,
    ) -> Result<Restored, Error> {
        let failed = Error::io(output);
        if output.metadata().is_ok_and(|it| !it.is_file()) {
            return Err(failed(std::io::Error::new(
                ErrorKind::InvalidInput,
                "it is not a regular file",
            )));
        }
        let absolute = std::path::absolute(output).map_err(failed)?;
        let directory = absolute.parent().unwrap_or(&absolute);
        let (mut replay, chain, point) = self.rebuild(&KeyRange::all(), target, directory).await?;
        let auth = if replay.metadata.has_auth() { "on" } else { "off" };
        self.observer.note(&format!(
            "authentication is {auth}; users and roles are those of {}",
            replay.base_time
        ));
        let snapshot_revision = choose_start(self.highest_revision).unwrap_or(point.revision);
        // The next write needs a higher revision.
        if snapshot_revision == i64::MAX {
            return Err(Error::BumpOverflow(self.highest_revision));
        }
        let snapshot =
            Snapshot::new(&replay.state, replay.metadata, snapshot_revision, self.observer);
        let file = tempfile::Builder::new()
            .prefix("restore-")
            .suffix(".part")
            .tempfile_in(directory)
            .map_err(failed)?;
        snapshot.write(file.as_file(), output, self.observer)?;
        file.persist(output).map_err(|error| failed(error.error))?;
        File::open(directory).and_then(|directory| directory.sync_all()).map_err(failed)?;
        Ok(Restored { chain, point, snapshot_revision, keys: snapshot.key_count() })
    }

    /// Starts again without each damaged object: an older base or a second archiver may replace it.
    async fn rebuild(
        &mut self,
        range: &KeyRange,
        target: Target,
        directory: &Path,
    ) -> Result<(Replay, ChainId, Point), Error> {
        loop {
            match self.try_rebuild(range, target, directory).await {
                Err(Error::Damaged { object, damage }) => {
                    self.leave_out(&object, damage).await?;
                }
                result => return result,
            }
        }
    }

    /// Leaves an object that cannot be read out of all further plans. Returns whether the object is damaged:
    /// otherwise a retention has deleted it, and its chain is listed anew.
    pub(crate) async fn leave_out(&mut self, object: &str, damage: Damage) -> Result<bool, Error> {
        if damage == Damage::Missing
            && self.new_listings < NEW_LISTINGS_MAX
            && let Some(chain) =
                self.chains.iter_mut().find(|it| object.starts_with(&it.id.to_string()))
            && let Some(newer) = self.bucket.chain(chain.id).await?
            && chain.expired_by(&newer).contains(object)
        {
            *chain = newer;
            self.damaged.iter().for_each(|name| chain.forget(name));
            self.new_listings += 1;
            self.highest_revision = self.highest_revision.max(chain.end.revision);
            self.observer
                .note(&format!("the oldest objects of chain {} have just expired", chain.id));
            return Ok(false);
        }
        self.observer.note(&format!("{object} {damage}; trying without it"));
        self.chains.iter_mut().for_each(|chain| chain.forget(object));
        self.damaged.push(object.to_owned());
        Ok(true)
    }

    pub(crate) async fn try_rebuild(
        &self,
        range: &KeyRange,
        target: Target,
        directory: &Path,
    ) -> Result<(Replay, ChainId, Point), Error> {
        let mut found = self.candidates(target).await?;
        found.sort_by_key(|(chain, point)| {
            (point.revision, chain.base_for(*point).is_some(), point.time)
        });
        let (&(chain, point), others) =
            found.split_last().ok_or_else(|| self.not_covered(target))?;
        for &(other, at) in others {
            let has_ended_before =
                at.revision <= chain.start.revision && at.time <= chain.start.time;
            let is_predecessor = target == Target::Latest
                && (has_ended_before || other.is_followed_by(chain, Timestamp::now()));
            if !is_predecessor
                && (at.revision < point.revision && self.was_ahead(chain, other, at).await?
                    || !self.have_same_keys([chain, other], at, range, directory).await?)
            {
                let chains = found.iter().map(|(chain, point)| (chain.id, *point)).collect();
                return Err(Error::Ambiguous { target, chains });
            }
        }
        let replay = self
            .replay(chain, point, range, directory)
            .await?
            .ok_or_else(|| self.not_covered(target))?;
        if matches!(target, Target::Time(time) if time.since(point.time) > MARK_DISTANCE_MAX) {
            self.observer.note(&format!(
                "the archiver did not see the cluster at {target}; its last mark before is {point}"
            ));
        }
        Ok((replay, chain.id, point))
    }

    /// The point that the target means in each chain that has it.
    async fn candidates(&self, target: Target) -> Result<Vec<(&Chain, Point)>, Error> {
        let mut found: Vec<(&Chain, Point)> = Vec::new();
        for chain in &self.chains {
            found.extend(self.locate(chain, target).await?.map(|point| (chain, point)));
        }
        if matches!(target, Target::Time(_)) {
            // After a jump of the clock, consecutive chains seem to cover the same time. The nearer mark counts.
            let now = Timestamp::now();
            let all = found.clone();
            found.retain(|(chain, point)| {
                !all.iter().any(|(other, mark)| {
                    let is_consecutive =
                        chain.is_followed_by(other, now) || other.is_followed_by(chain, now);
                    is_consecutive && mark.time > point.time
                })
            });
        }
        Ok(found)
    }

    /// Whether `chain` had a higher revision before `other` was at `point`. One cluster cannot do that.
    async fn was_ahead(&self, chain: &Chain, other: &Chain, point: Point) -> Result<bool, Error> {
        let before = Target::Time(point.time.minus(CLOCK_SKEW).min(chain.end.time));
        Ok(other.start.time > chain.end.time
            || self.locate(chain, before).await?.is_some_and(|mark| mark.revision > point.revision))
    }

    /// Two archivers that start together write the same history to two chains.
    async fn have_same_keys(
        &self,
        chains: [&Chain; 2],
        point: Point,
        range: &KeyRange,
        directory: &Path,
    ) -> Result<bool, Error> {
        if chains.iter().any(|chain| chain.base_for(point).is_none()) {
            return Ok(false);
        }
        let hash = async |chain: &Chain| {
            self.replay(chain, point, range, directory).await?.map(|it| it.state.hash()).transpose()
        };
        Ok(hash(chains[0]).await? == hash(chains[1]).await?)
    }

    /// `None` if an object is missing.
    async fn replay(
        &self,
        chain: &Chain,
        point: Point,
        range: &KeyRange,
        directory: &Path,
    ) -> Result<Option<Replay>, Error> {
        let Some(base) = chain.base_for(point) else { return Ok(None) };
        let mut replay = Replay::new(range, point.revision, directory)?;
        replay.load_base(self, base).await?;
        replay.load_segments(self, chain, base).await?;
        replay.load_late_leases(&self.bucket, chain).await?;
        Ok(Some(replay))
    }

    /// The point of a chain that the target means.
    pub(crate) async fn locate(
        &self,
        chain: &Chain,
        target: Target,
    ) -> Result<Option<Point>, Error> {
        let bases = chain.bases.iter().map(|it| it.name.to);
        match target {
            Target::Latest => Ok(Some(chain.end)),
            Target::Revision(revision) => {
                let ends = chain.segments.iter().map(|it| it.name.to).chain(bases);
                let time = ends.filter(|it| it.revision > revision).min().unwrap_or(chain.end).time;
                Ok((chain.start.revision..=chain.end.revision)
                    .contains(&revision)
                    .then_some(Point { revision, time }))
            }
            Target::Time(time) => Ok(self
                .marks_near(chain, time)
                .await?
                .into_iter()
                .filter(|mark| mark.time <= time)
                .max()),
        }
    }

    /// Includes the marks before and after a time, if the chain covers that time.
    async fn marks_near(&self, chain: &Chain, time: Timestamp) -> Result<Vec<Point>, Error> {
        let mut marks: Vec<Point> = Vec::new();
        for segment in
            chain.segments.iter().filter(|it| (it.name.from.time..=it.name.to.time).contains(&time))
        {
            marks.extend(self.bucket.check(*segment).await?.marks.iter().map(Mark::point));
        }
        let is_covered = !marks.is_empty();
        marks.extend(
            chain.bases.iter().map(|it| it.name.to).filter(|base| is_covered || base.time == time),
        );
        Ok(marks)
    }

    /// The first mark after `time`, if keys have changed at unknown times since `before`, the last mark up to `time`.
    ///
    /// # Errors
    /// When a segment cannot be read.
    pub async fn end_of_outage(
        &self,
        before: Point,
        time: Timestamp,
    ) -> Result<Option<Point>, Error> {
        let mut marks: Vec<Point> = Vec::new();
        for chain in &self.chains {
            marks.extend(self.marks_near(chain, time).await?);
        }
        let after = marks.into_iter().filter(|mark| mark.time >= time).min();
        Ok(after.filter(|it| {
            it.revision != before.revision && it.time.since(before.time) > MARK_DISTANCE_MAX
        }))
    }

    pub(crate) fn not_covered(&self, target: Target) -> Error {
        let distance = |point: &Point| match target {
            Target::Latest => point.time.0.saturating_sub(i64::MAX),
            Target::Revision(revision) => point.revision.saturating_sub(revision),
            Target::Time(time) => point.time.0.saturating_sub(time.0),
        };
        let mut points: Vec<Point> = Vec::new();
        for chain in &self.chains {
            for span in chain.spans() {
                let ends = chain.segments.iter().flat_map(|it| [it.name.from, it.name.to]);
                points.extend(ends.filter(|end| {
                    (span.first..=span.last).contains(end) && end.time >= span.first.time
                }));
                points.extend([span.first, span.last]);
            }
        }
        let before = points.iter().copied().filter(|it| distance(it) <= 0).max_by_key(distance);
        let after = points.iter().copied().filter(|it| distance(it) > 0).min_by_key(distance);
        Error::NotCovered { target, nearest: before.into_iter().chain(after).collect() }
    }
}
