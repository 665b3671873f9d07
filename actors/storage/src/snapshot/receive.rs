//! Receives snapshots: decodes a byte stream into a new store.

use std::sync::Arc;

use bytes::BytesMut;

use super::stream::{Decoder, Encoder, Header, Item, SnapshotError};
use crate::block_file::{BlockFiles, ReceivedFiles};
use crate::mvcc::{Loader, Store, StoreMeta};
use crate::{EntryId, LogIndex, Term};

/// Decodes and verifies an incoming snapshot. The member's own state does not change until the
/// snapshot is installed.
#[derive(Debug, Default)]
pub struct SnapshotReceiver {
    decoder: Decoder,
    header: Option<Box<Header>>,
    loader: Loader,
    bytes: u64,
}

impl SnapshotReceiver {
    /// Creates a receiver that writes the received values to files in `dir`. If `dir` is `None`,
    /// all values stay in memory.
    pub fn with_files(dir: Option<Arc<BlockFiles>>) -> Self {
        Self { loader: Loader::new(dir), ..Self::default() }
    }

    /// Decodes the next piece of the stream.
    ///
    /// # Errors
    /// When the stream is damaged, or records cannot be written. After an error, the receiver must
    /// be dropped.
    pub fn take(&mut self, piece: &[u8]) -> Result<(), SnapshotError> {
        self.bytes += piece.len() as u64;
        let mut blocks = Vec::new();
        self.decoder.push(piece, &mut |item| match item {
            Item::Header(header) => self.header = Some(header),
            Item::Block(block) => blocks.push(block),
        })?;
        let compact_revision = match &self.header {
            Some(header) => header.meta.compact_revision,
            // The header precedes all blocks, so `blocks` is empty and this value is not used.
            None => -1,
        };
        for block in blocks {
            self.loader.add(block, compact_revision)?;
        }
        Ok(())
    }

    /// Checks that the stream is complete, and returns the received state. Call this after the last
    /// piece.
    ///
    /// # Errors
    /// When the stream is incomplete, or records cannot be written.
    pub fn finish(self) -> Result<ReceivedSnapshot, SnapshotError> {
        let Self { decoder, header, loader, bytes } = self;
        decoder.finish()?;
        let header = header.ok_or(SnapshotError::CutShort { bytes })?;
        let Header { index, term, meta } = *header;
        let (store, files) = loader.finish(&meta)?;
        Ok(ReceivedSnapshot {
            applied: EntryId { index, term },
            state: Box::new((store, meta)),
            files,
        })
    }
}

/// A complete snapshot that was received from another member, and is ready to be installed.
#[derive(Debug)]
pub struct ReceivedSnapshot {
    /// Raft index and term of the last entry that the snapshot includes.
    applied: EntryId,
    state: Box<(Store, StoreMeta)>,
    files: ReceivedFiles,
}

impl ReceivedSnapshot {
    /// Creates a snapshot from a `store` that has applied all entries up to `applied`. `dir` is the
    /// directory of the files that hold the store's values.
    pub(crate) fn new(
        applied: EntryId,
        store: Store,
        meta: StoreMeta,
        dir: Arc<BlockFiles>,
    ) -> Self {
        let files = ReceivedFiles { dir: Some(dir), numbers: store.file_numbers() };
        Self { applied, state: Box::new((store, meta)), files }
    }

    /// Raft index of the last entry that the snapshot includes.
    pub fn index(&self) -> LogIndex {
        self.applied.index
    }

    /// Raft term of the last entry that the snapshot includes.
    pub fn term(&self) -> Term {
        self.applied.term
    }

    /// The store's metadata, such as leases and members. Its `member_id` is the sender's id.
    pub fn meta(&self) -> &StoreMeta {
        let (_store, meta) = &*self.state;
        meta
    }

    /// Returns the store and its metadata, for installation. The received files stay on disk,
    /// because the next checkpoint refers to them. (Dropping the snapshot would remove them.)
    pub fn into_state(mut self) -> (Store, StoreMeta) {
        // `files` removes the listed files when it is dropped, so empty the list.
        self.files.numbers.clear();
        *self.state
    }
}

/// Fuzz target, which must not panic or hang for any input. The first byte is the size of the
/// pieces. The other bytes are decoded twice: first as a raw stream, and then wrapped in frames
/// with valid checksums, so that the fuzzer also reaches the code behind the checksum checks.
pub fn fuzz_stream(data: &[u8]) {
    let Some((&piece_bytes, rest)) = data.split_first() else { return };
    let piece_bytes = usize::from(piece_bytes).max(1);
    let _ = receive(rest, piece_bytes);
    let mut encoder = Encoder::default();
    let mut stream = BytesMut::new();
    Encoder::preamble(&mut stream);
    let mut rest = rest;
    // Each frame is built from one byte for its kind, two bytes for its length, and a payload.
    while let Some(([kind, length_low, length_high], more)) = rest.split_first_chunk() {
        let wanted_length = u16::from_le_bytes([*length_low, *length_high]);
        let length = usize::from(wanted_length).min(more.len());
        // Kinds 1 to 3 are valid, and 0 and 4 are unknown.
        encoder.frame(kind % 5, &more[..length], &mut stream);
        rest = &more[length..];
    }
    let _ = receive(&stream, piece_bytes);
}

/// Feeds `stream` to a new receiver in pieces of `piece_bytes` bytes, and discards the snapshot.
fn receive(stream: &[u8], piece_bytes: usize) -> Result<(), SnapshotError> {
    let mut receiver = SnapshotReceiver::default();
    for piece in stream.chunks(piece_bytes) {
        receiver.take(piece)?;
    }
    receiver.finish().map(drop)
}
