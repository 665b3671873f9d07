//! etcd's snapshot file: a bbolt database with its SHA-256. A base is read from one, and a restore writes one.

use std::cell::Cell;
use std::collections::{BTreeMap, BTreeSet};
use std::fs::File;
use std::io::Write;
use std::path::Path;
use std::sync::mpsc::sync_channel;

use aws_lc_rs::digest::{Context, SHA256};
use bytes::Bytes;
use castd_bbolt::etcd::{
    self, ALARMS, AUTH, AUTH_ENABLED, COMPACTIONS, KEYS, LEASES, META, RecordKey,
};
use castd_bbolt::{Buckets, Database, Writer};
use castd_proto::mvccpb::KeyValue;
use prost::Message;

use crate::format::{Encoder, Entry, Lease};
use crate::state::Slot;
use crate::{Error, Observer, State};

/// For a lease that had ended before the archiver could ask for its TTL.
const ENDED_LEASE_TTL_S: i64 = 10;
/// A lease that may be alive must not end early. It gets the longest known TTL, and at least this TTL.
const UNANSWERED_LEASE_TTL_MIN_S: i64 = 60;
const LEASES_NAMED: usize = 10;
const WRITE_BYTES: usize = 1 << 20;

fn record_key(bytes: &[u8]) -> Result<RecordKey, Error> {
    RecordKey::decode(bytes).ok_or(Error::InvalidSnapshot("has an invalid revision"))
}

/// The revision of a compaction that this entry records, or 0.
pub(crate) fn compact_revision(entry: &Entry) -> Result<i64, Error> {
    if entry.bucket == META && COMPACTIONS.map(str::as_bytes).contains(&&entry.key[..]) {
        Ok(record_key(&entry.value)?.revision)
    } else {
        Ok(0)
    }
}

/// The put or the deletion in a record. A bump of the revision leaves a record without a key.
pub(crate) fn decode_record(key: &[u8], value: &[u8]) -> Result<KeyValue, Error> {
    let change =
        KeyValue::decode(value).map_err(|_| Error::InvalidSnapshot("has an invalid record"))?;
    let RecordKey { revision: mod_revision, is_tombstone, .. } = record_key(key)?;
    if is_tombstone || change.key.is_empty() {
        return Ok(KeyValue { key: change.key, mod_revision, ..KeyValue::default() });
    }
    Ok(change)
}

/// Copies the content of a snapshot to a base, and returns the snapshot's revision.
pub(crate) fn read(file: File, base: &mut Encoder<File>) -> Result<i64, Error> {
    let database = Database::from_file(file, Path::new("the member's snapshot"))?;
    let mut revision = 1;
    for name in database.buckets()? {
        let bucket = String::from_utf8_lossy(&name).into_owned();
        base.push_entry(Entry { bucket: bucket.clone(), ..Entry::default() })
            .map_err(Error::temporary)?;
        database.visit(&name, |key, value| {
            if bucket != KEYS {
                let entry =
                    Entry { bucket: bucket.clone(), key: key.to_vec(), value: value.to_vec() };
                revision = revision.max(compact_revision(&entry)?);
                return base.push_entry(entry).map_err(Error::temporary);
            }
            let change = decode_record(key, value)?;
            revision = revision.max(change.mod_revision);
            if change.key.is_empty() {
                Ok(())
            } else {
                base.push_change(change).map_err(Error::temporary)
            }
        })?;
    }
    Ok(revision)
}

/// The buckets of a snapshot, without the keys: leases, users, members and so on.
#[derive(Default)]
pub(crate) struct Metadata {
    buckets: BTreeMap<String, BTreeMap<Vec<u8>, Vec<u8>>>,
    /// The TTLs in the segments, by lease id. A revocation makes no event, so most of these leases may have ended.
    ttls_s: BTreeMap<i64, i64>,
    /// The leases for which the segments so far have no answer of the cluster.
    pub(crate) unanswered_leases: BTreeSet<i64>,
}

impl Metadata {
    fn bucket(&mut self, name: &str) -> &mut BTreeMap<Vec<u8>, Vec<u8>> {
        self.buckets.entry(name.to_owned()).or_default()
    }

    pub(crate) fn insert(&mut self, entry: Entry) {
        self.bucket(&entry.bucket)
            .extend((!entry.key.is_empty()).then_some((entry.key, entry.value)));
    }

    pub(crate) fn has_auth(&mut self) -> bool {
        self.bucket(AUTH).get(AUTH_ENABLED).is_some_and(|value| value[..] == [1])
    }

    pub(crate) fn record_lease(&mut self, lease: Lease) {
        match lease.ttl_s {
            Lease::UNANSWERED => self.unanswered_leases.insert(lease.id),
            _ => self.unanswered_leases.remove(&lease.id),
        };
        if lease.ttl_s > 0 {
            self.ttls_s.insert(lease.id, lease.ttl_s);
        }
    }

    fn grant(&mut self, id: i64, ttl_s: i64) {
        let lease = etcd::Lease { id, ttl: ttl_s, remaining_ttl: 0 };
        self.bucket(LEASES).insert(id.to_be_bytes().to_vec(), lease.encode_to_vec());
    }

    /// Grants the missing leases of these keys, which would otherwise never expire.
    fn grant_missing(&mut self, slots: &[Slot], observer: &dyn Observer) {
        let used: BTreeSet<i64> = slots.iter().map(|slot| slot.lease).collect();
        let archived = std::mem::take(&mut self.ttls_s);
        for (&id, &ttl_s) in &archived {
            if used.contains(&id) || self.bucket(LEASES).contains_key(&id.to_be_bytes()[..]) {
                self.grant(id, ttl_s);
            }
        }
        let known = self.bucket(LEASES);
        let ttls = known
            .values()
            .filter_map(|bytes| etcd::Lease::decode(&bytes[..]).ok())
            .map(|it| it.ttl);
        let longest_s =
            ttls.chain(archived.into_values()).fold(UNANSWERED_LEASE_TTL_MIN_S, i64::max);
        let is_missing = |id: &i64| *id != 0 && !known.contains_key(&id.to_be_bytes()[..]);
        let missing: BTreeSet<i64> = used.into_iter().filter(is_missing).collect();
        let unanswered = &missing & &self.unanswered_leases;
        let ended = &missing - &self.unanswered_leases;
        for (ids, kind, ttl_s) in [
            (unanswered, "without an archived TTL", longest_s),
            (ended, "that have ended since", ENDED_LEASE_TTL_S),
        ] {
            if !ids.is_empty() {
                let examples: Vec<String> =
                    ids.iter().take(LEASES_NAMED).map(|id| format!("{id:016x}")).collect();
                let count = ids.len();
                let examples = examples.join(" ");
                observer.note(&format!(
                    "leases {kind} get a TTL of {ttl_s} s: {count}, such as {examples}"
                ));
            }
            for id in ids {
                self.grant(id, ttl_s);
            }
        }
    }
}

/// A state as a database that is compacted at `revision`.
pub(crate) struct Snapshot<'a> {
    state: &'a State,
    slots: Vec<Slot>,
    metadata: Metadata,
    revision: i64,
    /// False while the pages are laid out, which needs only the sizes of the values.
    reads_values: Cell<bool>,
}

impl<'a> Snapshot<'a> {
    pub(crate) fn new(
        state: &'a State,
        mut metadata: Metadata,
        revision: i64,
        observer: &dyn Observer,
    ) -> Self {
        let slots = state.slots();
        metadata.grant_missing(&slots, observer);
        metadata.bucket(ALARMS).clear();
        metadata
            .bucket(META)
            .extend(COMPACTIONS.map(|name| (name.into(), RecordKey::first_of(revision).encode())));
        Self { state, slots, metadata, revision, reads_values: Cell::new(false) }
    }

    pub(crate) fn key_count(&self) -> usize {
        self.slots.len()
    }

    /// Writes and syncs the file. `path` names it in errors.
    pub(crate) fn write(
        &self,
        mut file: &File,
        path: &Path,
        observer: &dyn Observer,
    ) -> Result<(), Error> {
        let writer = Writer::new(self)?;
        self.reads_values.set(true);
        let failed = |error| Error::io(path)(error);
        std::thread::scope(|scope| {
            let (pieces, received) = sync_channel::<Bytes>(4);
            let hashing = scope.spawn(move || {
                let mut digest = Context::new(&SHA256);
                for piece in received.iter() {
                    digest.update(&piece);
                }
                digest.finish()
            });
            // The disk works while later pages are encoded.
            let (syncs, due) = sync_channel::<()>(0);
            let syncing = scope.spawn(move || due.iter().try_for_each(|()| file.sync_data()));
            let mut buffer = Vec::new();
            let mut done_bytes = 0;
            writer.write(|page| {
                buffer.extend_from_slice(page);
                done_bytes += page.len() as u64;
                if buffer.len() < WRITE_BYTES && done_bytes < writer.bytes() {
                    return Ok(());
                }
                observer.progress("writing", done_bytes, writer.bytes());
                file.write_all(&buffer).map_err(failed)?;
                // Fails while a sync is running.
                let _ = syncs.try_send(());
                let piece = std::mem::replace(&mut buffer, Vec::with_capacity(2 * WRITE_BYTES));
                pieces.send(piece.into()).map_err(std::io::Error::other).map_err(failed)
            })?;
            drop((pieces, syncs));
            let synced = syncing.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic));
            let digest = hashing.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic));
            synced.map_err(failed)?;
            file.write_all(digest.as_ref()).map_err(failed)?;
            file.sync_all().map_err(failed)
        })
    }

    fn visit_keys<E: From<Error>>(
        &self,
        mut visit: impl FnMut(&[u8], &[u8]) -> Result<(), E>,
    ) -> Result<(), E> {
        let mut last = (0, 0);
        let mut next_key = |revision: i64, is_tombstone: bool| -> Vec<u8> {
            last = (revision, if revision == last.0 { last.1 + 1 } else { 0 });
            RecordKey { revision, number: last.1, is_tombstone }.encode()
        };
        let mut reader = self.state.reader();
        let mut zeros = Vec::new();
        for slot in &self.slots {
            zeros.resize(zeros.len().max(slot.size_bytes), 0);
            let value = if self.reads_values.get() {
                reader.read(*slot)?
            } else {
                &zeros[..slot.size_bytes]
            };
            visit(&next_key(slot.revision, false), value)?;
        }
        // A watch may start at the compacted revision, and must get its deletions.
        if self.revision == self.state.revision {
            for key in self.state.deleted.iter().filter(|key| self.state.slot(key).is_none()) {
                let tombstone = KeyValue { key: key.clone(), ..KeyValue::default() };
                visit(&next_key(self.revision, true), &tombstone.encode_to_vec())?;
            }
        }
        // etcdutl takes the revision from the last record, and marks its own bump with an empty record.
        if self.revision > last.0.max(1) {
            visit(&RecordKey::first_of(self.revision).encode::<Vec<u8>>(), &[])?;
        }
        Ok(())
    }
}

impl Buckets for &Snapshot<'_> {
    type Error = Error;

    fn names(&self) -> impl Iterator<Item = &str> {
        self.metadata.buckets.keys().map(String::as_str)
    }

    fn visit<E: From<Error>>(
        &self,
        bucket: &str,
        mut visit: impl FnMut(&[u8], &[u8]) -> Result<(), E>,
    ) -> Result<(), E> {
        match bucket {
            KEYS => self.visit_keys(visit),
            _ => {
                self.metadata.buckets[bucket].iter().try_for_each(|(key, value)| visit(key, value))
            }
        }
    }
}
