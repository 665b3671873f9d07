//! Finds the last deletion of a namespace or a definition, and reads the keys before it and now.
//!
//! The cluster's history counts as far as it reaches. An archive supplies only the compacted revisions.

use std::collections::{BTreeMap, HashSet};
use std::time::Duration;

use castd_proto::mvccpb::KeyValue;

use super::earlier_deletions::{EarlierDeletions, LOOK_BACK_REVISIONS};
use super::object::Meta;
use super::{Registry, Subject};
use crate::{Archive, Change, Cluster, Error, KeyRange, Observer, Start, State, Target};

/// The search of an archive begins with this much of its end, and widens fourfold.
const SEARCH_SPAN_FIRST: Duration = Duration::from_mins(30);

/// Why a deletion cannot be undone. Each message follows the name of the [`Subject`].
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum Refusal {
    #[error(
        "is still terminating: wait until it is gone, and repeat the command; if it stays, 'kubectl describe' names the finalizers that hold it"
    )]
    Terminating,
    #[error("exists, and the history has no deletion of it")]
    NotDeleted,
    #[error(
        "has no deletion in the cluster's history, which begins at revision {0}: check the name and --kubernetes-prefix; older deletions need --archive"
    )]
    NotInCluster(i64),
    #[error(
        "has no deletion in the cluster or the archive: check the name and --kubernetes-prefix; for a deletion in a gap of the archive, use --rev"
    )]
    NotInArchive,
    #[error(
        "was created again, with another UID: save what you need of it, delete it, and repeat the command with --rev {0}"
    )]
    Replaced(i64),
    #[error(
        "is encrypted or unreadable, so the start of its deletion is unknown: list its changes with 'history {0} --keys-only', and name the revision before that start in --rev"
    )]
    Unreadable(String),
    #[error("did not exist at revision {0}, or was already terminating: use another --rev")]
    NotAlive(i64),
    #[error(
        "is back, and the history has a gap since its deletion, so missing objects may have been deleted on purpose: use 'rollback --to-rev {0}' for single keys"
    )]
    Gap(i64),
    #[error(
        "has an owner that is gone, so Kubernetes would delete it again: bring back its owner first"
    )]
    Orphan,
}

/// A deletion of a [`Subject`].
#[derive(Debug)]
pub struct Incident {
    /// The keys of Kubernetes before the deletion began.
    pub past: State,
    /// The keys of Kubernetes now.
    pub current: State,
    pub(super) registry: Registry,
    pub(super) subject: Subject,
    /// The keys of `past` that were created again since the subject vanished. An update does not count, because the
    /// garbage collector still updates dependents then.
    pub(super) recreated: HashSet<Box<[u8]>>,
    pub(super) earlier_deletions: EarlierDeletions,
}

impl Incident {
    /// Reads the last deletion. `revision` replaces the revision before the deletion began.
    ///
    /// # Errors
    /// If the server or the archive cannot be read. [`Error::Kubernetes`] says why the subject cannot be undeleted.
    pub async fn find(
        cluster: &Cluster,
        archive: Option<Archive<'_>>,
        registry: Registry,
        subject: Subject,
        revision: Option<i64>,
        observer: &dyn Observer,
    ) -> Result<Self, Error> {
        let refuse = |refusal: Refusal| Error::Kubernetes(subject.clone(), refusal);
        let (range, key) = (registry.range(), subject.key(&registry));
        let current = cluster.current_state(&range, observer).await?;
        let live = current.get(&key)?;
        if live.as_ref().is_some_and(is_terminating) {
            return Err(refuse(Refusal::Terminating));
        }
        let oldest = cluster.oldest_revision(&range).await?;
        let mut history =
            History { cluster, archive, oldest, now: current.revision, base_end: 0, observer };
        let changes = history.changes_of(&key, revision).await?;
        let mut deletions = deletions(&changes);
        let Deletion { mut before, end } = match (deletions.pop(), &live, revision) {
            // After a restore, the archive can have a deletion that the cluster has given up.
            (Some(last), ..) if live.as_ref().is_none_or(|it| it.create_revision > last.end) => {
                Deletion { before: revision.unwrap_or(last.before), ..last }
            }
            (_, Some(_), _) => return Err(refuse(Refusal::NotDeleted)),
            (.., Some(before)) => Deletion { before, end: oldest },
            _ if history.archive.is_some() => return Err(refuse(Refusal::NotInArchive)),
            _ => return Err(refuse(Refusal::NotInCluster(oldest))),
        };
        if let Some(earlier) = deletions.last().filter(|_| revision.is_none()) {
            observer.note(&format!(
                "{subject} was deleted more than once; --rev {} chooses the deletion before the last",
                earlier.before
            ));
        }
        let (past, old) = loop {
            let past = history.state(&range, before).await?;
            match past.get(&key)?.filter(|_| before < end) {
                Some(old) if !is_terminating(&old) => break (past, old),
                // The deletion began before the changes that were searched.
                Some(old) if revision.is_none() => before = old.mod_revision - 1,
                _ => return Err(refuse(Refusal::NotAlive(before))),
            }
        };
        if revision.is_none() && Meta::of(&old.value).is_none() {
            return Err(refuse(Refusal::Unreadable(key.escape_ascii().to_string())));
        }
        if live.as_ref().is_some_and(|live| !is_same_object(&old, live, &changes)) {
            return Err(refuse(Refusal::Replaced(before)));
        }
        let mut recreated: HashSet<Box<[u8]>> = HashSet::new();
        let mut earlier_deletions = EarlierDeletions::default();
        let looks_back = revision.is_none() && live.is_none();
        let first = if looks_back {
            (before - LOOK_BACK_REVISIONS).max(old.create_revision)
        } else {
            end + 1
        };
        let reading = history.visit(&range, first, |pair| {
            if pair.mod_revision <= before {
                earlier_deletions.record(&registry, pair);
            }
            if pair.create_revision > end && past.slot(&pair.key).is_some() {
                recreated.insert(pair.key[..].into());
            }
        });
        if !reading.await? && live.is_some() {
            return Err(refuse(Refusal::Gap(before)));
        }
        Ok(Self { past, current, registry, subject, recreated, earlier_deletions })
    }
}

/// The changes of one key, by revision.
type Changes = BTreeMap<i64, KeyValue>;

struct Deletion {
    /// The revision before the put that set `deletionTimestamp`.
    before: i64,
    /// The revision that removed the key.
    end: i64,
}

fn deletions(changes: &Changes) -> Vec<Deletion> {
    let (mut found, mut start): (Vec<Deletion>, Option<i64>) = (Vec::new(), None);
    for (&revision, pair) in changes {
        if pair.version == 0 {
            found.push(Deletion { before: start.unwrap_or(revision) - 1, end: revision });
        }
        start = is_terminating(pair).then(|| start.unwrap_or(revision));
    }
    found
}

fn is_terminating(pair: &KeyValue) -> bool {
    Meta::of(&pair.value).is_some_and(|meta| meta.is_terminating())
}

/// An encrypted object is the same if it was created with the old bytes.
fn is_same_object(old: &KeyValue, live: &KeyValue, changes: &Changes) -> bool {
    match Meta::of(&old.value).zip(Meta::of(&live.value)) {
        Some((old, live)) => old.uid == live.uid,
        None => changes.get(&live.create_revision).is_some_and(|first| first.value == old.value),
    }
}

struct History<'a, 'b> {
    cluster: &'a Cluster,
    archive: Option<Archive<'b>>,
    /// The cluster has the revisions from `oldest` to `now`.
    oldest: i64,
    now: i64,
    /// If a state came from the history within a base, the revision of that base. Otherwise 0.
    base_end: i64,
    observer: &'a dyn Observer,
}

impl History<'_, '_> {
    async fn state(&mut self, range: &KeyRange, revision: i64) -> Result<State, Error> {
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

    /// The changes after a revision. Without one, they reach back to the last deletion, if there is one.
    async fn changes_of(&mut self, key: &[u8], after: Option<i64>) -> Result<Changes, Error> {
        let range = KeyRange { key: key.to_vec().into(), is_prefix: false };
        let mut changes = Changes::new();
        let first = after.map_or(self.oldest, |after| after.saturating_add(1));
        self.visit(&range, first, |it| drop(changes.insert(it.mod_revision, it.clone()))).await?;
        let mut span = SEARCH_SPAN_FIRST;
        while let Some(archive) = self.archive.as_ref().filter(|_| after.is_none())
            && changes.values().all(|pair| pair.version > 0)
        {
            let time = archive.end().time.minus(span);
            let is_whole = archive.chains().iter().all(|chain| time < chain.start.time);
            let keep = |pair: &KeyValue| drop(changes.insert(pair.mod_revision, pair.clone()));
            let start = if is_whole { Start::Revision(1) } else { Start::Time(time) };
            self.visit_archive(&range, start, keep).await?;
            if is_whole {
                break;
            }
            span *= 4;
        }
        Ok(changes)
    }

    /// Calls `visit` with each change from revision `first`. Returns whether no revision is missing.
    async fn visit(
        &mut self,
        range: &KeyRange,
        first: i64,
        mut visit: impl FnMut(&KeyValue),
    ) -> Result<bool, Error> {
        // The cluster is read first, because its next compaction does not wait for a long archive.
        self.oldest = self.cluster.oldest_revision(range).await?;
        let reading = self.cluster.visit_events(range, first.max(self.oldest), self.now, |pair| {
            visit(pair);
            Ok(())
        });
        reading.await?;
        if first >= self.oldest {
            return Ok(true);
        }
        let mut next = first.max(self.base_end + 1);
        for span in self.archive.iter().flat_map(Archive::chains).flat_map(|chain| chain.spans()) {
            if span.first.revision < next {
                next = next.max(span.last.revision + 1);
            }
        }
        Ok(self.visit_archive(range, Start::Revision(first), visit).await? && next >= self.oldest)
    }

    /// Returns whether all objects could be read.
    async fn visit_archive(
        &mut self,
        range: &KeyRange,
        start: Start,
        mut visit: impl FnMut(&KeyValue),
    ) -> Result<bool, Error> {
        let Some(archive) = &mut self.archive else { return Ok(false) };
        let mut visit_compacted = |change: Change<'_>| {
            if change.pair.mod_revision <= self.oldest {
                visit(change.pair);
            }
            Ok(())
        };
        match archive.history(range, start, &mut visit_compacted).await {
            Err(error @ (Error::Gap { .. } | Error::Damaged { .. } | Error::NoBase(_))) => {
                self.observer.note(&error.to_string());
                Ok(false)
            }
            result => result.map(|()| true),
        }
    }
}
