//! The receiving side: decodes a stream to a state.

use std::sync::Arc;

use bytes::BytesMut;

use super::stream::{Decoder, Encoder, Header, Item, SnapshotError};
use crate::block_file::{BlockFiles, ReceivedFiles};
use crate::mvcc::{Loader, Store, StoreMeta};
use crate::{EntryId, LogIndex, Term};

/// Receives a snapshot and checks all of it. The state has no effect until it is installed.
#[derive(Debug, Default)]
pub struct SnapshotReceiver {
    decoder: Decoder,
    header: Option<Box<Header>>,
    loader: Loader,
    bytes: u64,
}

impl SnapshotReceiver {
    /// A receiver that writes the values to block files in `dir`. Without `dir`, all values stay in
    /// memory.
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
            Item::Header(new) => self.header = Some(new),
            Item::Block(block) => blocks.push(block),
        })?;
        let compact_revision = self.header.as_ref().map_or(-1, |it| it.meta.compact_revision);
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
        let Header { index, term, meta } = *header.ok_or(SnapshotError::CutShort { bytes })?;
        let (store, files) = loader.finish(&meta)?;
        Ok(ReceivedSnapshot {
            applied: EntryId { index, term },
            state: Box::new((store, meta)),
            files,
        })
    }
}

/// The complete state of another member, which can be installed.
#[derive(Debug)]
pub struct ReceivedSnapshot {
    /// The last entry in the state.
    applied: EntryId,
    state: Box<(Store, StoreMeta)>,
    files: ReceivedFiles,
}

impl ReceivedSnapshot {
    /// Wraps a `store` that has applied all entries up to `applied`. `dir` has the store's block
    /// files.
    pub(crate) fn new(
        applied: EntryId,
        store: Store,
        meta: StoreMeta,
        dir: Arc<BlockFiles>,
    ) -> Self {
        let files = ReceivedFiles { dir: Some(dir), numbers: store.file_numbers() };
        Self { applied, state: Box::new((store, meta)), files }
    }

    /// Raft index of the last entry in the state.
    pub fn index(&self) -> LogIndex {
        self.applied.index
    }

    /// Raft term of the last entry in the state.
    pub fn term(&self) -> Term {
        self.applied.term
    }

    /// The state apart from the keys and their history, such as leases and members. Its `member_id`
    /// is the id of the sender.
    pub fn meta(&self) -> &StoreMeta {
        let (_store, meta) = &*self.state;
        meta
    }

    /// Returns the state for installation. Dropping a snapshot normally removes its block files.
    /// After this call the files stay, because the next checkpoint refers to them.
    pub fn into_state(mut self) -> (Store, StoreMeta) {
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
    while let Some(([kind, low, high], more)) = rest.split_first_chunk() {
        let length = usize::from(u16::from_le_bytes([*low, *high])).min(more.len());
        // Kinds 1 to 3 are valid, and 0 and 4 are unknown.
        encoder.frame(kind % 5, &more[..length], &mut stream);
        rest = &more[length..];
    }
    let _ = receive(&stream, piece_bytes);
}

fn receive(stream: &[u8], piece_bytes: usize) -> Result<(), SnapshotError> {
    let mut receiver = SnapshotReceiver::default();
    for piece in stream.chunks(piece_bytes) {
        receiver.take(piece)?;
    }
    receiver.finish().map(drop)
}
