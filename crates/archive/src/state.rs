//! The keys at one revision. The keys are in memory, and the values in a temporary file.

use std::collections::HashMap;
use std::fs::File;
use std::io::{BufWriter, Write};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use aws_lc_rs::digest::{Context, SHA256};
use bytes::Bytes;
use castd_client::prefix_end;
use castd_proto::mvccpb::KeyValue;
use foldhash::fast::RandomState;
use prost::Message;

use crate::Error;

const BUFFER_BYTES: usize = 256 << 10;

/// One key, or all keys with a prefix.
#[derive(Clone, Debug)]
pub struct KeyRange {
    /// The key or the prefix.
    pub key: Bytes,
    /// Whether `key` is a prefix.
    pub is_prefix: bool,
}

impl KeyRange {
    pub(crate) fn all() -> Self {
        Self { key: Bytes::new(), is_prefix: true }
    }

    pub(crate) fn contains(&self, key: &[u8]) -> bool {
        if self.is_prefix { key.starts_with(&self.key) } else { key == self.key }
    }

    /// `key` and `range_end` of a request.
    pub(crate) fn bounds(&self) -> (Bytes, Bytes) {
        if self.is_prefix {
            (self.key.clone().max(Bytes::from_static(b"\0")), prefix_end(&self.key))
        } else {
            (self.key.clone(), Bytes::new())
        }
    }
}

/// The place of an encoded [`KeyValue`] in the file.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Slot {
    offset: u64,
    pub(crate) size_bytes: usize,
    pub(crate) revision: i64,
    pub(crate) lease: i64,
}

/// The keys of a range at one revision.
#[derive(Debug)]
pub struct State {
    /// The revision.
    pub revision: i64,
    slots: HashMap<Box<[u8]>, Slot, RandomState>,
    /// The keys that `revision` itself has deleted.
    pub(crate) deleted: Vec<Bytes>,
    file: BufWriter<File>,
    file_bytes: u64,
    directory: PathBuf,
}

/// A key whose existence, value or lease differs between two states.
#[derive(Debug)]
pub struct Difference<'a> {
    /// The key.
    pub key: &'a [u8],
    /// The key in the first state.
    pub old: Option<KeyValue>,
    /// The key in the second state.
    pub new: Option<KeyValue>,
}

impl State {
    /// A state without keys, with its file in `directory`.
    pub(crate) fn new(revision: i64, directory: &Path) -> Result<Self, Error> {
        let file = BufWriter::with_capacity(
            BUFFER_BYTES,
            tempfile::tempfile_in(directory).map_err(Error::io(directory))?,
        );
        Ok(Self {
            revision,
            slots: HashMap::default(),
            deleted: Vec::new(),
            file,
            file_bytes: 0,
            directory: directory.to_path_buf(),
        })
    }

    /// Applies puts and deletions. The state is complete when all changes up to its revision are applied.
    pub(crate) fn apply<'a>(
        &mut self,
        changes: impl IntoIterator<Item = &'a KeyValue>,
    ) -> Result<(), Error> {
        changes.into_iter().try_for_each(|change| self.push(change).map(drop))?;
        self.flush()
    }

    /// Applies one change, and returns the key's previous value. Values can be read after [`Self::flush`].
    pub(crate) fn push(&mut self, change: &KeyValue) -> Result<Option<Slot>, Error> {
        if change.version == 0 {
            if change.mod_revision == self.revision {
                self.deleted.push(Bytes::copy_from_slice(&change.key));
            }
            return Ok(self.slots.remove(&change.key[..]));
        }
        let bytes = change.encode_to_vec();
        self.file.write_all(&bytes).map_err(Error::io(&self.directory))?;
        let slot = Slot {
            offset: self.file_bytes,
            size_bytes: bytes.len(),
            revision: change.mod_revision,
            lease: change.lease,
        };
        self.file_bytes += bytes.len() as u64;
        Ok(self.slots.insert(change.key[..].into(), slot))
    }

    pub(crate) fn flush(&mut self) -> Result<(), Error> {
        self.file.flush().map_err(Error::io(&self.directory))
    }

    /// Removes all keys. Their values stay in the file.
    pub(crate) fn take_keys(&mut self) -> impl Iterator<Item = (Box<[u8]>, Slot)> + use<> {
        std::mem::take(&mut self.slots).into_iter()
    }

    /// The live keys, in no order.
    pub(crate) fn entries(&self) -> impl Iterator<Item = (&[u8], Slot)> {
        self.slots.iter().map(|(key, slot)| (&key[..], *slot))
    }

    pub(crate) fn slot(&self, key: &[u8]) -> Option<Slot> {
        self.slots.get(key).copied()
    }

    pub(crate) fn get(&self, key: &[u8]) -> Result<Option<KeyValue>, Error> {
        self.slot(key).map(|slot| self.read(slot)).transpose()
    }

    pub(crate) fn read(&self, slot: Slot) -> Result<KeyValue, Error> {
        let mut bytes = vec![0; slot.size_bytes];
        let failed = Error::io(&self.directory);
        self.file.get_ref().read_exact_at(&mut bytes, slot.offset).map_err(failed)?;
        KeyValue::decode(Bytes::from(bytes)).map_err(|error| failed(error.into()))
    }

    /// The live keys, in the order of their last changes.
    pub(crate) fn slots(&self) -> Vec<Slot> {
        let mut slots: Vec<Slot> = self.slots.values().copied().collect();
        slots.sort_unstable_by_key(|slot| (slot.revision, slot.offset));
        slots
    }

    /// For many slots in the order of the file.
    pub(crate) fn reader(&self) -> SlotReader<'_> {
        SlotReader { state: self, buffer: Vec::new(), offset: 0 }
    }

    /// A SHA-256 of the live keys with all their fields.
    pub(crate) fn hash(&self) -> Result<Vec<u8>, Error> {
        let mut reader = self.reader();
        let mut digest = Context::new(&SHA256);
        for slot in self.slots() {
            digest.update(reader.read(slot)?);
        }
        Ok(digest.finish().as_ref().to_vec())
    }

    /// The keys of both states, in order.
    pub(crate) fn keys_with<'a>(&'a self, other: &'a Self) -> Vec<&'a [u8]> {
        let mut keys: Vec<&[u8]> =
            self.slots.keys().chain(other.slots.keys()).map(|key| &key[..]).collect();
        keys.sort_unstable();
        keys.dedup();
        keys
    }

    /// The differences from this state to `other`, in the order of their keys.
    pub fn diff<'a>(
        &'a self,
        other: &'a Self,
    ) -> impl Iterator<Item = Result<Difference<'a>, Error>> {
        self.keys_with(other)
            .into_iter()
            .map(|key| Ok(Difference { key, old: self.get(key)?, new: other.get(key)? }))
            .filter(|it| {
                !it.as_ref().is_ok_and(|it| has_same_content(it.old.as_ref(), it.new.as_ref()))
            })
    }
}

/// Compares what a put sets.
pub(crate) fn has_same_content(a: Option<&KeyValue>, b: Option<&KeyValue>) -> bool {
    a.map(|it| (&it.value, it.lease)) == b.map(|it| (&it.value, it.lease))
}

/// Reads slots with few system calls.
pub(crate) struct SlotReader<'a> {
    state: &'a State,
    /// The bytes of the file from `offset`.
    buffer: Vec<u8>,
    offset: u64,
}

impl SlotReader<'_> {
    pub(crate) fn read(&mut self, slot: Slot) -> Result<&[u8], Error> {
        let State { file, file_bytes, directory, .. } = self.state;
        let end = slot.offset + slot.size_bytes as u64;
        if slot.offset < self.offset || end > self.offset + self.buffer.len() as u64 {
            self.offset = slot.offset;
            self.buffer.resize(
                BUFFER_BYTES.clamp(slot.size_bytes, (file_bytes - slot.offset) as usize),
                0,
            );
            file.get_ref()
                .read_exact_at(&mut self.buffer, slot.offset)
                .map_err(Error::io(directory))?;
        }
        Ok(&self.buffer[(slot.offset - self.offset) as usize..][..slot.size_bytes])
    }
}
