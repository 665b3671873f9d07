//! Lists the changes of keys, from a cluster or from an archive.

use std::io;
use std::time::Duration;

use castd_client::Watcher;
use castd_proto::etcdserverpb::{StatusRequest, WatchResponse};
use castd_proto::mvccpb::KeyValue;
use tokio::time::timeout;
use tonic::Status;

use crate::archive::MARK_DISTANCE_MAX;
use crate::cluster::watch_request;
use crate::name::Object;
use crate::snapshot::compact_revision;
use crate::{
    Archive, Chain, ChainId, Cluster, Error, KeyRange, Observer, Point, State, Target, Timestamp,
};

/// A watch is asked for its progress after this silence.
const SILENCE: Duration = Duration::from_millis(300);

/// A put or a deletion.
#[derive(Debug)]
pub struct Change<'a> {
    /// The key after the change. A deletion has version 0.
    pub pair: &'a KeyValue,
    /// The last mark before the change, if the archive has one.
    pub time: Option<Timestamp>,
}

/// Where a listing of changes begins.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Start {
    /// With this revision.
    Revision(i64),
    /// After the last mark that is not later than this time.
    Time(Timestamp),
}

type Visitor<'a> = &'a mut dyn FnMut(Change<'_>) -> io::Result<()>;

impl Cluster {
    /// Calls `visit` with each change from revision `first`, in order. Without `first`, it begins with the keys
    /// that the last compaction has left.
    ///
    /// # Errors
    /// That of the server or of `visit`, or [`Error::Compacted`] if a compaction overtakes the listing.
    pub async fn history(
        &self,
        range: &KeyRange,
        first: Option<i64>,
        observer: &dyn Observer,
        visit: Visitor<'_>,
    ) -> Result<(), Error> {
        let mut visit = |pair: &KeyValue| visit(Change { pair, time: None }).map_err(Error::Output);
        let oldest = self.oldest_revision(range).await?;
        let last = self.header(range).await?.revision;
        if let Some(first) = first {
            return self.visit_events(range, first, last, visit).await;
        }
        let state = self.state(range, oldest, observer).await?;
        if oldest > 1 {
            observer.note(&format!("the history has been compacted: the oldest revision left is {oldest}; older changes need --archive"));
        }
        for slot in state.slots().into_iter().filter(|slot| slot.revision < oldest) {
            visit(&state.read(slot)?)?;
        }
        self.visit_events(range, oldest, last, visit).await
    }

    /// Calls `visit` with each change from revision `first` to `last`, which the cluster must have reached.
    pub(crate) async fn visit_events(
        &self,
        range: &KeyRange,
        first: i64,
        last: i64,
        mut visit: impl FnMut(&KeyValue) -> Result<(), Error>,
    ) -> Result<(), Error> {
        // Each revision has an event, so a watch of all keys needs no progress to find its end. Only the first
        // revision and the compacted revision may have none.
        let needs_all_keys =
            self.reports_progress_early().await && self.oldest_revision(range).await? < last;
        let watched = if needs_all_keys { &KeyRange::all() } else { range };
        let mut watcher = self.client.watch(watch_request(watched, first));
        while watcher.next_revision() <= last {
            let revision = watcher.next_revision();
            let response = if needs_all_keys {
                self.in_time(watcher.next()).await?
            } else {
                timeout(self.timeout, next_response(&mut watcher))
                    .await
                    .map_err(|_| Error::NoProgress)??
            };
            match response.compact_revision {
                0 if response.canceled => {
                    return Err(Status::aborted(response.cancel_reason).into());
                }
                // With an old etcd, a progress response does not advance `next_revision`, so end here.
                0 if response.watch_id < 0
                    && response.header.unwrap_or_default().revision >= last =>
                {
                    break;
                }
                0 => response
                    .events
                    .iter()
                    .filter_map(|event| event.kv.as_ref())
                    .filter(|pair| pair.mod_revision <= last && range.contains(&pair.key))
                    .try_for_each(&mut visit)?,
                oldest => return Err(Error::Compacted { revision, oldest }),
            }
        }
        Ok(())
    }

    /// Older releases of etcd answer a progress request even while the watch is behind. In these releases
    /// `Status` needs no permission, so an error counts as a newer release.
    async fn reports_progress_early(&self) -> bool {
        let version = self.call(StatusRequest {}).await.unwrap_or_default().version;
        castd_proto::answers_progress_early(&version)
    }
}

async fn next_response(watcher: &mut Watcher) -> Result<WatchResponse, Status> {
    while watcher.is_connected() {
        match timeout(SILENCE, watcher.next()).await {
            Ok(result) => return result,
            Err(_) => watcher.request_progress(),
        }
    }
    watcher.next().await
}

impl Archive<'_> {
    /// Calls `visit` with each archived change from `start`, chain by chain.
    ///
    /// # Errors
    /// That of `visit`. A damaged object, or a gap in a chain, is reported after all other changes.
    pub async fn history(
        &mut self,
        range: &KeyRange,
        start: Start,
        visit: Visitor<'_>,
    ) -> Result<(), Error> {
        let mut result = Ok(());
        let mut previous = None;
        for position in 0..self.chains().len() {
            let chain = &self.chains()[position];
            self.check_has_base(chain)?;
            let Some(skipped) = self.revision_before(position, start, previous).await? else {
                continue;
            };
            let mut listed = skipped;
            while let Err(error) =
                self.list_chain(&self.chains()[position], range, &mut listed, visit).await
            {
                let Error::Damaged { object, damage } = &error else { return Err(error) };
                if self.leave_out(object, *damage).await? {
                    result = Err(error);
                }
            }
            let chain = &self.chains()[position];
            // A gap before this base does not concern the listing.
            let base = chain.bases.iter().map(|it| it.name.to.revision).rfind(|it| *it <= skipped);
            if let Some(after) = chain.gaps().into_iter().find(|gap| Some(*gap) >= base) {
                result = result.and(Err(Error::Gap { chain: chain.id, after }));
            }
            previous = Some(listed);
        }
        if previous.is_none() || Timestamp::now().since(self.end().time) > MARK_DISTANCE_MAX {
            self.observer.note(&format!(
                "the archive ends at {}; only the cluster has later changes",
                self.end()
            ));
        }
        result
    }

    /// The end of the most recently written chain.
    pub fn end(&self) -> Point {
        self.chains().last().map(|chain| chain.end).unwrap_or_default()
    }

    /// The last revision of a chain that lies before `start`, or `None` if the whole chain does. `previous` is the
    /// revision up to which an earlier chain was read. Tells the observer what the archive lacks since `start`.
    pub(crate) async fn revision_before(
        &self,
        position: usize,
        start: Start,
        previous: Option<i64>,
    ) -> Result<Option<i64>, Error> {
        let chain = &self.chains()[position];
        let (revision, is_before_chain) = match start {
            Start::Revision(first) if first - 1 > chain.end.revision => return Ok(None),
            Start::Revision(first) => (first - 1, first <= chain.start.revision),
            Start::Time(time) if time > chain.end.time => return Ok(None),
            // The first base may have changes of a gap. Its other changes are of unknown age.
            Start::Time(time) if time < chain.start.time => {
                (previous.unwrap_or(i64::MAX).min(chain.start.revision), true)
            }
            Start::Time(time) => {
                let mark = match self.locate(chain, Target::Time(time)).await {
                    // A reader that needs the object reports it.
                    Err(Error::Damaged { .. }) => None,
                    result => result?,
                };
                let ends = chain.objects().map(|it| it.name.to).filter(|end| end.time < time);
                let mark = mark.or_else(|| ends.max()).unwrap_or(chain.start);
                if time.since(mark.time) > MARK_DISTANCE_MAX {
                    self.observer.note(&format!(
                        "the archiver did not see the cluster at {time}; beginning after {mark}"
                    ));
                }
                (mark.revision, false)
            }
        };
        if is_before_chain && let Some((from, to)) = self.gap_before(position) {
            self.observer.note(&format!("gap: the changes from {from} to {to} may be missing"));
        } else if is_before_chain && previous.is_none() && chain.start.revision > 1 {
            self.observer.note(&format!("the archive begins at {}; it has no times for earlier changes, and lacks those that were compacted", chain.start));
        }
        Ok(Some(revision))
    }

    /// Lists the changes after revision `listed`, and advances it.
    async fn list_chain(
        &self,
        chain: &Chain,
        range: &KeyRange,
        listed: &mut i64,
        visit: Visitor<'_>,
    ) -> Result<(), Error> {
        for span in chain.spans() {
            let skipped = *listed;
            if span.last.revision <= skipped {
                continue;
            }
            let needs_base = skipped < span.first.revision;
            let from = if needs_base {
                span.first.to_string()
            } else {
                format!("revision {}", skipped + 1)
            };
            self.observer.note(&format!("reading chain {} from {from} to {}", chain.id, span.last));
            let mut visit = |change: Change<'_>| {
                *listed = change.pair.mod_revision.max(*listed);
                let is_wanted =
                    change.pair.mod_revision > skipped && range.contains(&change.pair.key);
                if is_wanted { visit(change).map_err(Error::Output) } else { Ok(()) }
            };
            if needs_base {
                self.visit_base(
                    chain.base_for(span.first).ok_or(Error::NoBase(chain.id))?,
                    &mut visit,
                )
                .await?;
            }
            let after = Point { revision: skipped.max(span.first.revision), ..span.first };
            self.visit_segments(chain, after, span.last.revision, visit).await?;
            *listed = span.last.revision;
        }
        Ok(())
    }

    /// The keys at a revision of a chain, or of the history within the next base.
    ///
    /// # Errors
    /// As [`Self::state`].
    pub async fn state_at(&mut self, range: &KeyRange, revision: i64) -> Result<State, Error> {
        match self.state_before_chain(range, revision).await? {
            Some((state, _)) => Ok(state),
            None => Ok(self.state(range, Target::Revision(revision)).await?.0),
        }
    }

    /// The keys at a revision that no chain covers, if the next base still has that revision in its history.
    /// Also returns the revision of that base.
    ///
    /// # Errors
    /// If chains differ at that revision, the bucket cannot be read, or a temporary file cannot be written.
    pub async fn state_before_chain(
        &mut self,
        range: &KeyRange,
        revision: i64,
    ) -> Result<Option<(State, i64)>, Error> {
        loop {
            match self.state_in_next_base(range, revision).await {
                Err(Error::Damaged { object, damage }) => self.leave_out(&object, damage).await?,
                result => return result,
            };
        }
    }

    /// After a restore without a bump, chains have different keys at one revision. So this reads the first base of
    /// each later chain, even if another chain covers the revision.
    async fn state_in_next_base(
        &self,
        range: &KeyRange,
        revision: i64,
    ) -> Result<Option<(State, i64)>, Error> {
        let mut found: Vec<(ChainId, Point, State)> = Vec::new();
        let mut is_covered = false;
        for chain in self.chains().iter().filter(|chain| chain.end.revision >= revision) {
            let Some(&base) = chain.bases.first() else { continue };
            if base.name.to.revision <= revision {
                is_covered = true;
            } else if let Some(state) = self.state_in_base(base, range, revision).await? {
                found.push((chain.id, base.name.to, state));
            }
        }
        let target = Target::Revision(revision);
        if is_covered && !found.is_empty() {
            let (replay, chain, point) =
                self.try_rebuild(range, target, &std::env::temp_dir()).await?;
            found.insert(0, (chain, point, replay.state));
        }
        for [(.., state), (.., other)] in found.array_windows() {
            if state.diff(other).next().transpose()?.is_some() {
                let chains = found.iter().map(|(id, point, _)| (*id, Point { revision, ..*point }));
                return Err(Error::Ambiguous { target, chains: chains.collect() });
            }
        }
        let next = found.into_iter().min_by_key(|(_, point, _)| point.revision);
        Ok(next.filter(|_| !is_covered).map(|(_, point, state)| (state, point.revision)))
    }

    /// `None` if the revision was compacted before the base was taken.
    async fn state_in_base(
        &self,
        base: Object,
        range: &KeyRange,
        revision: i64,
    ) -> Result<Option<State>, Error> {
        let mut state = State::new(revision, &std::env::temp_dir())?;
        let reading = self.visit_base(base, |Change { pair, .. }| {
            let is_wanted = pair.mod_revision <= revision && range.contains(&pair.key);
            if is_wanted { state.push(pair).map(drop) } else { Ok(()) }
        });
        let compacted = reading.await?;
        state.flush()?;
        Ok((compacted <= revision).then_some(state))
    }

    /// Calls `visit` with each change that the cluster had not compacted at the time of a base. Returns the revision of that
    /// compaction, or 0.
    pub(crate) async fn visit_base(
        &self,
        base: Object,
        mut visit: impl FnMut(Change<'_>) -> Result<(), Error>,
    ) -> Result<i64, Error> {
        let mut compacted = 0;
        let reading = self.bucket.read(base, |chunk, done_bytes| {
            for entry in &chunk.entries {
                compacted = compacted.max(compact_revision(entry)?);
            }
            self.observer.progress("reading a base", done_bytes, base.size_bytes);
            chunk.changes.iter().try_for_each(|pair| visit(Change { pair, time: None }))
        });
        reading.await?;
        Ok(compacted)
    }

    /// Calls `visit` with each change after `after`, up to revision `last`.
    pub(crate) async fn visit_segments(
        &self,
        chain: &Chain,
        after: Point,
        last: i64,
        mut visit: impl FnMut(Change<'_>) -> Result<(), Error>,
    ) -> Result<(), Error> {
        let reading = self.bucket.visit_changes(
            chain,
            after.revision,
            last,
            self.observer,
            |changes, trailer| {
                changes.iter().try_for_each(|pair| {
                    let earlier =
                        trailer.marks.partition_point(|mark| mark.revision < pair.mod_revision);
                    let mark: Point =
                        trailer.marks[..earlier].last().map_or(after, |mark| mark.point());
                    visit(Change { pair, time: Some(mark.time.max(after.time)) })
                })
            },
        );
        reading.await
    }
}
