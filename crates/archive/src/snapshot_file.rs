//! A snapshot file as the past: its keys, and how they differ from those of a cluster.

use std::fs::File;
use std::io::{self, Read};
use std::path::Path;

use aws_lc_rs::digest::{Context, SHA256, SHA256_OUTPUT_LEN};
use castd_bbolt::Database;
use castd_bbolt::etcd::{KEYS, META};
use castd_proto::mvccpb::KeyValue;

use crate::format::Entry;
use crate::snapshot::{compact_revision, decode_record};
use crate::{Cluster, Difference, Error, KeyRange, Observer, State};

/// A database is a multiple of this size, so any rest is the hash of a snapshot.
const SECTOR_BYTES: u64 = 512;
const READ_BYTES: usize = 1 << 20;

impl State {
    /// The keys of a range in a snapshot file, or in a copy of etcd's `member/snap/db`.
    ///
    /// # Errors
    /// When the file cannot be read, is no snapshot, or is damaged.
    pub fn of_snapshot(path: &Path, range: &KeyRange) -> Result<Self, Error> {
        let database = Database::open(path)?;
        if !has_right_hash(path).map_err(Error::io(path))? {
            return Err(Error::SnapshotChecksum(path.to_path_buf()));
        }
        let mut state = Self::new(0, &std::env::temp_dir())?;
        let mut revision = 1;
        let has_keys = database.visit(KEYS.as_bytes(), |key, value| {
            let change = decode_record(key, value)?;
            revision = revision.max(change.mod_revision);
            if !change.key.is_empty() && range.contains(&change.key) {
                state.push(&change)?;
            }
            Ok::<_, Error>(())
        })?;
        if !has_keys {
            return Err(Error::InvalidSnapshot("is a database, but not one of etcd"));
        }
        database.visit(META.as_bytes(), |key, value| {
            let entry = Entry { bucket: META.to_owned(), key: key.to_vec(), value: value.to_vec() };
            revision = revision.max(compact_revision(&entry)?);
            Ok::<_, Error>(())
        })?;
        state.revision = revision;
        state.flush()?;
        Ok(state)
    }
}

/// True also for a file without a hash.
fn has_right_hash(path: &Path) -> io::Result<bool> {
    if path.metadata()?.len().is_multiple_of(SECTOR_BYTES) {
        return Ok(true);
    }
    let (stored, computed) = snapshot_hashes(path)?;
    Ok(stored == computed)
}

/// Returns the SHA-256 at the end of a snapshot file, and the SHA-256 of all bytes before it.
///
/// # Errors
/// When the file cannot be read, or is shorter than a hash.
pub fn snapshot_hashes(path: &Path) -> io::Result<(Vec<u8>, Vec<u8>)> {
    let mut file = File::open(path)?;
    let size_bytes = file.metadata()?.len();
    let mut digest = Context::new(&SHA256);
    let mut content = (&mut file).take(size_bytes.saturating_sub(SHA256_OUTPUT_LEN as u64));
    let mut buffer = vec![0; READ_BYTES];
    while let read_bytes @ 1.. = content.read(&mut buffer)? {
        digest.update(&buffer[..read_bytes]);
    }
    let mut stored = vec![0; SHA256_OUTPUT_LEN];
    file.read_exact(&mut stored)?;
    Ok((stored, digest.finish().as_ref().to_vec()))
}

/// Why a key differs between a snapshot file and the cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Cause {
    /// It differed at the file's revision, and no client has written it since.
    Differs,
    /// It differed at the file's revision, and a client has written it since.
    DiffersAndWritten,
    /// The cluster lacks it, and has compacted the file's revision.
    Unknown,
    /// A client has written or deleted it since the file's revision.
    WrittenSince,
}

/// A snapshot file beside a cluster.
#[derive(Debug)]
pub struct Comparison {
    /// The keys of the file.
    pub file: State,
    /// The keys of the cluster now.
    pub current: State,
    /// The keys of the cluster at the file's revision. `None` if the cluster does not have that revision.
    pub then: Option<State>,
}

impl Comparison {
    /// Reads the cluster's keys.
    ///
    /// # Errors
    /// That of the server.
    pub async fn new(
        cluster: &Cluster,
        range: &KeyRange,
        file: State,
        observer: &dyn Observer,
    ) -> Result<Self, Error> {
        let mut then = None;
        if file.revision <= cluster.header(range).await?.revision {
            then = match cluster.state(range, file.revision, observer).await {
                Err(Error::Compacted { .. }) => None,
                result => Some(result?),
            };
        }
        Ok(Self { file, current: cluster.current_state(range, observer).await?, then })
    }

    /// The keys whose value, version or lease differs between the file and the cluster now, sorted by their cause.
    ///
    /// # Errors
    /// That of a temporary file.
    pub fn keys(&self) -> Result<Vec<(Cause, &[u8])>, Error> {
        let mut keys = Vec::new();
        for key in self.file.keys_with(&self.current) {
            let Difference { old, new, .. } = self.difference(key)?;
            if !is_equal(old.as_ref(), new.as_ref()) {
                keys.push((self.cause(key, old.as_ref(), new.as_ref())?, key));
            }
        }
        keys.sort_unstable();
        Ok(keys)
    }

    /// A key in the file, and in the cluster now.
    ///
    /// # Errors
    /// That of a temporary file.
    pub fn difference<'a>(&self, key: &'a [u8]) -> Result<Difference<'a>, Error> {
        Ok(Difference { key, old: self.file.get(key)?, new: self.current.get(key)? })
    }

    fn cause(
        &self,
        key: &[u8],
        old: Option<&KeyValue>,
        new: Option<&KeyValue>,
    ) -> Result<Cause, Error> {
        if new.is_some_and(|new| new.mod_revision <= self.file.revision) {
            return Ok(Cause::Differs);
        }
        let Some(then) = &self.then else {
            return Ok(match new {
                Some(_) => Cause::WrittenSince,
                None if self.current.revision < self.file.revision => Cause::Differs,
                None => Cause::Unknown,
            });
        };
        let then = then.get(key)?;
        Ok(if is_equal(old, then.as_ref()) {
            Cause::WrittenSince
        } else if then.is_none() && new.is_none() {
            Cause::Differs
        } else {
            Cause::DiffersAndWritten
        })
    }
}

/// Ignores the revisions: once members differ, they number the same writes differently.
fn is_equal(first: Option<&KeyValue>, second: Option<&KeyValue>) -> bool {
    first.map(|it| (&it.value, it.version, it.lease))
        == second.map(|it| (&it.value, it.version, it.lease))
}
