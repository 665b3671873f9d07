//! The receiving side: decodes a stream to a state.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::BytesMut;

use super::stream::{Decoder, Encoder, Header, Item, SnapshotError};
use crate::block_file::{BlockFiles, ReceivedFiles};
use crate::mvcc::{LogBlock, Store, StoreMeta};

/// Receives a snapshot and checks all of it. The state has no effect until it is installed.
#[derive(Debug, Default)]
pub struct SnapshotReceiver {
    decoder: Decoder,
    header: Option<Box<Header>>,
    store: Store,
    bytes: u64,
    files: ReceivedFiles,
}

impl SnapshotReceiver {
    /// Keeps a bounded part of the values in memory, and writes the others to `files`.
    pub fn with_files(dir: Option<Arc<BlockFiles>>) -> Self {
        let files = ReceivedFiles { dir, numbers: BTreeSet::new() };
        Self { files, ..Self::default() }
    }

    /// Decodes the next piece of the stream.
    ///
    /// # Errors
    /// At the first damaged byte, or when records cannot be written. Drop the receiver then.
    pub fn take(&mut self, piece: &[u8]) -> Result<(), SnapshotError> {
        let Self { decoder, header, store, bytes, files } = self;
        *bytes += piece.len() as u64;
        decoder.push(piece, &mut |item| match item {
            Item::Header(new) => *header = Some(new),
            Item::Block(block) => {
                let compact_revision = header.as_ref().map_or(-1, |h| h.meta.compact_revision);
                store.load(&LogBlock::new(block), compact_revision);
            }
        })?;
        if let Some(dir) = &files.dir {
            files.numbers.extend(store.save_loaded(dir)?);
        }
        Ok(())
    }

    /// Must be called after the last piece.
    ///
    /// # Errors
    /// When the stream is incomplete.
    pub fn finish(self) -> Result<ReceivedSnapshot, SnapshotError> {
        let Self { decoder, header, mut store, bytes, files } = self;
        decoder.finish()?;
        let Header { index, term, meta } = *header.ok_or(SnapshotError::CutShort { bytes })?;
        store.finish_load(&meta);
        Ok(ReceivedSnapshot { index, term, state: Box::new((store, meta)), files })
    }
}

/// The complete state of another member, which can be installed.
#[derive(Debug)]
pub struct ReceivedSnapshot {
    index: u64,
    term: u64,
    state: Box<(Store, StoreMeta)>,
    files: ReceivedFiles,
}

impl ReceivedSnapshot {
    /// The state at this index and term, with some of its values in `dir`.
    pub(crate) fn new(
        (index, term): (u64, u64),
        store: Store,
        meta: StoreMeta,
        dir: Arc<BlockFiles>,
    ) -> Self {
        let files = ReceivedFiles { dir: Some(dir), numbers: store.file_numbers() };
        Self { index, term, state: Box::new((store, meta)), files }
    }

    /// Raft index of the last entry in the state.
    pub fn index(&self) -> u64 {
        self.index
    }

    /// Raft term of that entry.
    pub fn term(&self) -> u64 {
        self.term
    }

    /// The part of the state that is not in records. Its member id is the sender's.
    pub fn meta(&self) -> &StoreMeta {
        &self.state.1
    }

    /// The state. From now on its files belong to the next checkpoint.
    pub fn into_state(mut self) -> (Store, StoreMeta) {
        self.files.numbers.clear();
        *self.state
    }
}

/// Fuzz target: decodes any bytes as a stream, first unchanged and then as payloads of frames with
/// valid checksums, to reach the code after the checks. Must return for every input.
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
        encoder.frame(kind % 5, &more[..length], &mut stream);
        rest = &more[length..];
    }
    let _ = receive(&stream, piece_bytes);
}

fn receive(stream: &[u8], piece_bytes: usize) -> Result<(), SnapshotError> {
    let mut receiver = SnapshotReceiver::default();
    stream.chunks(piece_bytes).try_for_each(|piece| receiver.take(piece))?;
    receiver.finish().map(drop)
}
