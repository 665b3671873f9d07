//! Finds the moment to go back to, and reads the keys of that moment and of now.

use std::collections::HashMap;
use std::time::Duration;

use castd_proto::mvccpb::KeyValue;

use super::bursts::{DeletionLog, user_content};
use super::content::Content;
use super::edits::{Edits, Write, with_content_of};
use super::history::{Changes, History, LOOK_BACK_REVISIONS};
use super::object::{Meta, is_same_object, is_terminating};
use super::registry::REMOVED_AT_ONCE;
use super::retain::{retain_volumes, with_retain};
use super::{Bursts, Registry, Subject, Warning};
use crate::{Archive, Cluster, Error, KeyRange, Observer, State};

/// A listing of bursts covers the cluster's history, and this much of an archive.
const BURSTS_SPAN: Duration = Duration::from_hours(24);

/// Why a deletion cannot be undone. Each message follows the name of the [`Subject`].
#[derive(Debug, thiserror::Error)]
#[expect(missing_docs, reason = "the messages describe the variants")]
pub enum Refusal {
    #[error(
        "is still terminating, and the API server goes on deleting its objects: wait until it is gone, and repeat the command. If finalizers hold its objects, keep their operator stopped, and remove those finalizers"
    )]
    Terminating,
    #[error(
        "is a copy with another UID, and is terminating: cancel that deletion first, by the same command without --at or --snapshot"
    )]
    TerminatingCopy,
    #[error(
        "exists, and the recent history has no deletion in it: check the name, or choose a moment with --at or --snapshot"
    )]
    NotDeleted,
    #[error(
        "exists, so nothing was written. Repeat the command with the --at of each deletion that was a mistake, beginning with the last line:{0}"
    )]
    Exists(Bursts),
    #[error(
        "has no deletion in the cluster's history, which begins at revision {oldest}: check the name, --namespace and --kubernetes-prefix, which give the key {key:?}; older deletions need --archive or --snapshot"
    )]
    NotInCluster { key: String, oldest: i64 },
    #[error(
        "has no deletion in the cluster or the archive: check the name, --namespace and --kubernetes-prefix, which give the key {key:?}; older deletions need --snapshot, and those in a gap of the archive --at"
    )]
    NotInArchive { key: String },
    #[error(
        "was deleted in a gap of the history, so its last value is unknown: --at {0} brings back its value from before that gap"
    )]
    DeletedInGap(i64),
    #[error(
        "is encrypted or unreadable, so the start of its deletion is unknown: list its changes with 'history {0} --keys-only', and name the revision before that start in --at"
    )]
    Unreadable(String),
    #[error(
        "did not exist at revision {revision}, or was already terminating: choose another moment or file, or check the name and --namespace, which give the key {key:?}"
    )]
    NotAlive { key: String, revision: i64 },
    #[error(
        "has a namespace, a definition or an owner that is gone or terminating, so Kubernetes would delete it again: name that object in another --kubernetes"
    )]
    Orphan,
}

/// The state of the objects to go back to.
#[derive(Debug)]
pub enum Moment {
    /// Just before the first of the subjects' last deletions began.
    BeforeDeletion,
    /// This revision.
    Revision(i64),
    /// The keys of Kubernetes in a snapshot file, or at a time of an archive.
    Saved(State),
}

/// The subjects of an undelete, at the moment and now.
#[derive(Debug)]
pub struct Incident {
    /// The keys of Kubernetes at the moment, but with the reclaim policy `Retain` in each volume.
    pub past: State,
    /// The keys of Kubernetes now.
    pub current: State,
    /// The policies that `Retain` has replaced in `past`, by key.
    pub(super) old_policies: HashMap<Vec<u8>, String>,
    pub(super) registry: Registry,
    pub(super) subjects: Vec<Subject>,
    /// The last revision at which each object of `past` was brought back, or was deleted after the subjects were.
    pub(super) restored_at: HashMap<Box<[u8]>, i64>,
    /// The objects of `past` whose last value has another content, with a revision that has that content.
    pub(super) changed_at: HashMap<Box<[u8]>, i64>,
    /// Whether the user has chosen the moment.
    pub(super) is_chosen: bool,
    /// The end of the subjects' last deletion. A missing object that was brought back later was deleted again.
    pub(super) end: i64,
    pub(super) warnings: Vec<Warning>,
}

impl Incident {
    /// Reads the keys of the moment, and what has happened since.
    ///
    /// # Errors
    /// If the server or the archive cannot be read. [`Error::Kubernetes`] says why a subject cannot be undeleted.
    pub async fn find(
        cluster: &Cluster,
        archive: Option<Archive<'_>>,
        registry: Registry,
        subjects: Vec<Subject>,
        moment: Moment,
        observer: &dyn Observer,
    ) -> Result<Self, Error> {
        let range = registry.range();
        let current = cluster.current_state(&range, observer).await?;
        let history = History::new(cluster, archive, &range, current.revision, observer).await?;
        let mut search = Search {
            history,
            registry,
            subjects,
            current,
            end: 0,
            own_moments: Vec::new(),
            logs: HashMap::new(),
            warnings: Vec::new(),
        };
        let is_chosen = !matches!(moment, Moment::BeforeDeletion);
        let past = match moment {
            Moment::BeforeDeletion => search.before_deletion().await?,
            Moment::Revision(revision) => search.at_revision(revision).await?,
            Moment::Saved(state) => {
                search.registry.check_same_cluster(&state, &search.current)?;
                state
            }
        };
        search.finish(past, is_chosen).await
    }

    /// Lets the plan also bring back the objects that were deleted again.
    pub fn include_deleted_again(&mut self) {
        self.end = i64::MAX;
    }
}

struct Search<'a, 'b> {
    history: History<'a, 'b>,
    registry: Registry,
    subjects: Vec<Subject>,
    current: State,
    /// See [`Incident::end`].
    end: i64,
    /// The revision before each subject's own deletion. Empty if the user has chosen the moment.
    own_moments: Vec<(Subject, i64)>,
    /// The recent deletions in each subject that is alive, by the subject's key.
    logs: HashMap<Vec<u8>, DeletionLog>,
    warnings: Vec<Warning>,
}

impl Search<'_, '_> {
    async fn before_deletion(&mut self) -> Result<State, Error> {
        let mut before = i64::MAX;
        for subject in self.subjects.clone() {
            let own = self.last_deletion(&subject).await?;
            self.own_moments.push((subject, own));
            before = before.min(own);
        }
        'earlier: loop {
            let past = self.history.state(&self.registry.range(), before).await?;
            for subject in &self.subjects {
                // The deletion began before the changes that were searched.
                if let Some(old) = past.get(&subject.key(&self.registry))?.filter(is_terminating) {
                    before = old.mod_revision - 1;
                    continue 'earlier;
                }
            }
            return Ok(past);
        }
    }

    /// The keys at a revision. If that revision has edited a terminating subject, the subject counts as alive.
    async fn at_revision(&mut self, revision: i64) -> Result<State, Error> {
        let mut past = self.history.state(&self.registry.range(), revision).await?;
        for subject in self.subjects.clone() {
            let written = past.get(&subject.key(&self.registry))?;
            if let Some(edited) =
                written.filter(|it| it.mod_revision == revision && is_terminating(it))
                && let Some(living) = self.last_living(&edited).await?
                && Content::of(&living.value) != Content::of(&edited.value)
                && let Some(value) = with_content_of(&living.value, &edited.value)
            {
                past.apply([&KeyValue { value, ..edited }])?;
            }
        }
        Ok(past)
    }

    /// The value from before the deletion of a terminating object began.
    async fn last_living(&mut self, terminating: &KeyValue) -> Result<Option<KeyValue>, Error> {
        let range = KeyRange { key: terminating.key.clone(), is_prefix: false };
        let changes = self.history.changes_of(&range.key, None).await?;
        let written_at = terminating.mod_revision;
        let known = deletions(&changes)
            .into_iter()
            .find(|it| it.before < written_at && written_at < it.end);
        let mut before = known.map_or(written_at - 1, |deletion| deletion.before);
        loop {
            match self.history.state(&range, before).await?.get(&range.key)? {
                Some(older) if is_terminating(&older) => before = older.mod_revision - 1,
                found => return Ok(found),
            }
        }
    }

    /// The revision before the subject's last deletion began.
    async fn last_deletion(&mut self, subject: &Subject) -> Result<i64, Error> {
        let key = subject.key(&self.registry);
        let live = self.live(subject)?;
        let mut changes = match &live {
            Some(live) if !is_terminating(live) => self.read_recent(subject).await?,
            _ => self.history.changes_of(&key, None).await?,
        };
        if let (None, Some((&revision, newest))) = (&live, changes.last_key_value())
            && newest.version > 0
            && !is_terminating(newest)
        {
            return Err(refuse(
                subject,
                Refusal::DeletedInGap(self.history.last_before_gap(revision)),
            ));
        }
        changes.extend(live.clone().map(|live| (live.mod_revision, live)));
        let mut deletions = deletions(&changes);
        let last = match (deletions.pop(), &live) {
            (Some(last), None) => last,
            (Some(last), Some(live)) if last.is_incident_of(live) => last,
            (_, Some(_)) => return Err(self.list_bursts(subject).await?),
            _ if self.history.has_archive() => {
                return Err(refuse(subject, Refusal::NotInArchive { key: text_of(&key) }));
            }
            _ => {
                return Err(refuse(
                    subject,
                    Refusal::NotInCluster { key: text_of(&key), oldest: self.history.oldest },
                ));
            }
        };
        for earlier in deletions.iter().filter(|earlier| earlier.is_removed) {
            let subject = subject.to_string();
            self.warnings.push(Warning::EarlierDeletion { subject, revision: earlier.before });
        }
        Ok(last.before)
    }

    fn live(&self, subject: &Subject) -> Result<Option<KeyValue>, Error> {
        let live = self.current.get(&subject.key(&self.registry))?;
        if matches!(subject, Subject::Definition(_)) && live.as_ref().is_some_and(is_terminating) {
            return Err(refuse(subject, Refusal::Terminating));
        }
        Ok(live)
    }

    /// Reads the recent history once, for the bursts in a living subject. Returns the subject's own changes.
    async fn read_recent(&mut self, subject: &Subject) -> Result<Changes, Error> {
        let key = subject.key(&self.registry);
        let mut changes = Changes::new();
        let mut log = DeletionLog::default();
        let range = self.registry.range();
        let reading = self.history.visit_recent(&range, BURSTS_SPAN, |change| {
            log.record(&self.registry, std::slice::from_ref(subject), change);
            if change.key == key {
                changes.insert(change.mod_revision, change.clone());
            }
            Ok(())
        });
        log.times = reading.await?;
        self.logs.insert(key, log);
        Ok(changes)
    }

    /// The error for a subject that exists, and whose moment the user has to choose.
    async fn list_bursts(&mut self, subject: &Subject) -> Result<Error, Error> {
        let Some(mut log) = self.logs.remove(&subject.key(&self.registry)) else {
            return Ok(refuse(subject, Refusal::TerminatingCopy));
        };
        let whole = log.whole_bursts(&self.registry, |_, _| true);
        let Some(first) = whole.0.first() else { return Ok(refuse(subject, Refusal::NotDeleted)) };
        // The older values can only join bursts, so the listing does without them if they cannot be read.
        if log.bursts(&self.registry, |_, _| true) != whole
            && let Ok(state) = self.history.state(&self.registry.range(), first.before).await
        {
            log.record_state(&self.registry, &state)?;
        }
        Ok(refuse(subject, Refusal::Exists(log.bursts(&self.registry, |_, _| true))))
    }

    /// Reads the changes since the moment, and shortly before it unless the user has chosen it.
    async fn finish(mut self, mut past: State, is_chosen: bool) -> Result<Incident, Error> {
        let old_policies = retain_volumes(&self.registry, &mut past)?;
        let mut first = past.revision.saturating_add(1);
        let mut live_subjects: Vec<KeyValue> = Vec::new();
        for subject in self.subjects.clone() {
            let old = self.check_moment(&subject, &past, is_chosen).await?;
            live_subjects.extend(self.current.get(&old.key)?);
            if !is_chosen {
                first = first.min((past.revision - LOOK_BACK_REVISIONS).max(old.create_revision));
            }
        }
        // When the command is repeated, nothing that was deleted since the subjects are back belongs to it.
        let mut back_at = i64::MAX;
        if !is_chosen && live_subjects.len() == self.subjects.len() {
            back_at =
                live_subjects.iter().map(|live| live.create_revision).fold(self.end, i64::max);
        }
        let mut restored_at: HashMap<Box<[u8]>, i64> = HashMap::new();
        let mut first_deleted_at: HashMap<Box<[u8]>, i64> = HashMap::new();
        let mut edits = Edits::default();
        let mut log = DeletionLog::default();
        let range = self.registry.range();
        let reading = self.history.visit(&range, first, |change| {
            log.record(&self.registry, &self.subjects, change);
            let revision = change.mod_revision;
            if revision <= past.revision {
                return Ok(());
            }
            // An encrypted value has no UID that would tell a copy from an undelete of another moment.
            let is_brought_back = change.version == 1
                && (Meta::of(&change.value).is_none() || is_restore(&past, change)?);
            if past.slot(&change.key).is_some()
                && !is_brought_back
                && let Some(content) = user_content(&self.registry, change)
            {
                // `past` has these volumes with the policy Retain.
                let retained =
                    old_policies.get(&change.key[..]).and_then(|_| with_retain(&change.value));
                let content = retained.as_ref().map_or(content, Content::of);
                edits.record(&change.key, Write { revision, content }, is_terminating(change));
            }
            let is_deletion = change.version == 0 || is_terminating(change);
            // A creation follows a deletion, even if that lies in a gap.
            if (is_deletion || change.version == 1) && past.slot(&change.key).is_some() {
                let first = first_deleted_at.entry(change.key[..].into()).or_insert(revision);
                *first = revision.min(*first);
            }
            if is_deletion && revision > back_at || !is_deletion && is_restore(&past, change)? {
                let last = restored_at.entry(change.key[..].into()).or_default();
                *last = revision.max(*last);
            }
            self.own_moments.retain(|(subject, own)| {
                let is_missed =
                    !is_deletion && revision <= *own && subject.covers(&self.registry, &change.key);
                if is_missed {
                    self.warnings.push(Warning::LaterMoment {
                        subject: subject.to_string(),
                        revision: *own,
                    });
                }
                !is_missed
            });
            Ok(())
        });
        let is_complete = reading.await? && self.history.covers(past.revision.saturating_add(1));
        // An update can lead back to the old value without any deletion.
        restored_at.retain(|key, at| first_deleted_at.get(key).is_some_and(|first| *first <= *at));
        if !is_complete && !live_subjects.is_empty() {
            self.warnings.push(Warning::Gap);
        }
        let changed_at = edits.changed(&past)?;
        if !is_chosen {
            log.record_state(&self.registry, &past)?;
            self.suggest_other_moments(&log, &past);
        }
        let Self { registry, subjects, current, end, warnings, .. } = self;
        Ok(Incident {
            past,
            current,
            old_policies,
            registry,
            subjects,
            restored_at,
            changed_at,
            is_chosen,
            end,
            warnings,
        })
    }

    /// Returns the subject as it was at the moment, and records the end of its last deletion.
    async fn check_moment(
        &mut self,
        subject: &Subject,
        past: &State,
        is_chosen: bool,
    ) -> Result<KeyValue, Error> {
        let key = subject.key(&self.registry);
        let live = self.live(subject)?;
        let Some(old) = past.get(&key)?.filter(|old| !is_terminating(old)) else {
            return Err(refuse(
                subject,
                Refusal::NotAlive { key: text_of(&key), revision: past.revision },
            ));
        };
        let live_meta = live.as_ref().and_then(|live| Meta::of(&live.value));
        let is_copy =
            Meta::of(&old.value).zip(live_meta).is_some_and(|(old, live)| old.uid != live.uid);
        if is_copy && !is_chosen {
            return Err(self.list_bursts(subject).await?);
        }
        let changes = self.history.changes_of(&key, Some(past.revision)).await?;
        let unknown_end = if live.is_none() { self.history.oldest } else { 0 };
        self.end = self.end.max(deletions(&changes).last().map_or(unknown_end, |last| last.end));
        if is_chosen {
            return Ok(old);
        }
        let is_removed_at_once = REMOVED_AT_ONCE.contains(&self.registry.path(&key).resource);
        if Meta::of(&old.value).is_none() && !is_removed_at_once {
            return Err(refuse(subject, Refusal::Unreadable(key.escape_ascii().to_string())));
        }
        if let Some(live) = live {
            let created = changes.get(&live.create_revision).unwrap_or(&live);
            if !is_same_object(&old, created) {
                return Err(self.list_bursts(subject).await?);
            }
        }
        Ok(old)
    }

    fn suggest_other_moments(&mut self, log: &DeletionLog, past: &State) {
        // An object that was created again before the moment needs no earlier moment.
        let is_earlier = |revision: i64, key: &[u8]| {
            let is_back = past
                .get(key)
                .is_ok_and(|old| old.is_some_and(|old| old.create_revision > revision));
            revision <= past.revision && !is_back
        };
        let mut earlier = log.whole_bursts(&self.registry, is_earlier).0;
        if let Some(burst) = earlier.pop_if(|burst| burst.reaches(past.revision)) {
            let kinds = Vec::from_iter(burst.kinds);
            self.warnings.push(Warning::EarlierStart { kinds, revision: burst.before });
        }
        let is_later =
            |revision: i64, key: &[u8]| revision > self.end && self.current.slot(key).is_none();
        let later = log.bursts(&self.registry, is_later);
        if !later.0.is_empty() {
            self.warnings.push(Warning::LaterDeletions(later));
        }
    }
}

/// Whether a put has created an object of `past` again, or has given it its old value.
fn is_restore(past: &State, put: &KeyValue) -> Result<bool, Error> {
    let Some(old) = past.get(&put.key)? else { return Ok(false) };
    Ok(old.value == put.value || put.version == 1 && is_same_object(&old, put))
}

fn text_of(key: &[u8]) -> String {
    String::from_utf8_lossy(key).into_owned()
}

fn refuse(subject: &Subject, refusal: Refusal) -> Error {
    Error::Kubernetes(subject.clone(), refusal)
}

struct Deletion {
    /// The revision before the put that set `deletionTimestamp`.
    before: i64,
    /// The revision that removed the key or cancelled the deletion. `i64::MAX` while the object is terminating.
    end: i64,
    is_removed: bool,
}

impl Deletion {
    /// After a restore of the cluster, the archive can have a deletion that the cluster has given up.
    fn is_incident_of(&self, live: &KeyValue) -> bool {
        if self.is_removed {
            live.create_revision > self.end
        } else {
            live.mod_revision > self.before
        }
    }
}

fn deletions(changes: &Changes) -> Vec<Deletion> {
    let mut found = Vec::new();
    let mut start: Option<i64> = None;
    for (&revision, pair) in changes {
        let is_removed = pair.version == 0;
        if is_terminating(pair) {
            start.get_or_insert(revision);
        } else if is_removed || start.is_some() {
            let before = start.take().unwrap_or(revision) - 1;
            found.push(Deletion { before, end: revision, is_removed });
        }
    }
    found.extend(start.map(|start| Deletion {
        before: start - 1,
        end: i64::MAX,
        is_removed: false,
    }));
    found
}
