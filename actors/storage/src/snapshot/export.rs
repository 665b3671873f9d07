//! Sends snapshots: encodes an immutable view of the store as a byte stream.

use std::collections::VecDeque;
use std::sync::Arc;

use bytes::{Bytes, BytesMut};
use raft::eraftpb::{ConfState, Message};

use super::stream::{Encoder, Header};
use crate::damage::Damage;
use crate::mvcc::{LogBlock, StoreMeta, View};
use crate::{LogIndex, Term};

/// Number of blocks that are prefetched into the page cache before they are sent.
const BLOCKS_AHEAD: usize = 8;

/// An [`Export`] is older than the snapshot that raft asked for.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("the state is at {exported}, raft at {requested}")]
pub struct StaleExport {
    /// The applied index of the export.
    pub exported: LogIndex,
    /// The index of the snapshot that raft asked for.
    pub requested: LogIndex,
}

/// A member's state at one applied index, ready to be sent as a snapshot. The export keeps that
/// state in memory until the export, or the iterator from [`Export::into_pieces`], is dropped. It
/// does not block writes to the store.
#[derive(Clone, Debug)]
pub struct Export {
    meta: StoreMeta,
    view: Arc<View>,
}

impl Export {
    /// Creates an export. `view` has the keys and their history, and `meta` has the rest of the
    /// state.
    pub fn new(meta: StoreMeta, view: Arc<View>) -> Self {
        Self { meta, view }
    }

    /// The store's metadata, such as leases and members. It does not include the keys or their
    /// history.
    pub fn meta(&self) -> &StoreMeta {
        &self.meta
    }

    /// The keys and their history.
    pub fn view(&self) -> &View {
        &self.view
    }

    pub(crate) fn into_parts(self) -> (StoreMeta, Arc<View>) {
        (self.meta, self.view)
    }

    /// Raft index of the last entry that the snapshot includes.
    pub fn index(&self) -> LogIndex {
        self.view.applied_index()
    }

    /// Raft term of the last entry that the snapshot includes.
    pub fn term(&self) -> Term {
        self.view.applied_term()
    }

    /// Raft's configuration at [`Self::index`].
    pub fn conf_state(&self) -> ConfState {
        self.view.cluster().conf_state()
    }

    /// Writes this state's index, term and configuration into raft's snapshot `message`, and clears
    /// the message's data. The state may be newer than the snapshot that raft asked for.
    ///
    /// # Errors
    /// When this state is older than the snapshot that raft asked for.
    pub fn set_metadata(&self, message: &mut Message) -> Result<(), StaleExport> {
        let metadata = message.mut_snapshot().mut_metadata();
        let requested = LogIndex::new(metadata.index);
        if self.index() < requested {
            return Err(StaleExport { exported: self.index(), requested });
        }
        metadata.index = self.index().get();
        metadata.term = self.term().get();
        metadata.conf_state = Some(self.conf_state());
        message.mut_snapshot().clear_data();
        Ok(())
    }

    /// Approximate size of the stream in bytes.
    pub fn size_hint(&self) -> u64 {
        self.view.db_size()
    }

    /// Encodes the snapshot as a byte stream, in pieces of `piece_bytes` bytes. The last piece may
    /// be shorter. Encoding takes time, so iterate on a thread that may block. A damaged value
    /// gives an error, and the stream then ends incomplete.
    pub fn into_pieces(
        self,
        piece_bytes: usize,
    ) -> impl Iterator<Item = Result<Bytes, Damage>> + Send {
        let Self { meta, view } = self;
        let header = Header { index: view.applied_index(), term: view.applied_term(), meta };
        let mut encoder = Encoder::default();
        let mut buffer = BytesMut::new();
        encoder.begin(&header, &mut buffer);
        let blocks = view.blocks().cloned().collect();
        let piece_bytes = piece_bytes.max(1);
        Pieces { blocks, encoder, buffer, piece_bytes, has_ended: false }
    }
}

struct Pieces {
    blocks: VecDeque<LogBlock>,
    encoder: Encoder,
    buffer: BytesMut,
    piece_bytes: usize,
    /// Whether no further frame is encoded.
    has_ended: bool,
}

impl Pieces {
    /// Appends the next block of records to `buffer`, or the end frame if no block is left.
    fn encode_next_frame(&mut self) -> Result<(), Damage> {
        match self.blocks.pop_front() {
            Some(block) => {
                // Prefetch a later block into the page cache.
                if let Some(later) = self.blocks.get(BLOCKS_AHEAD) {
                    later.block.read_ahead();
                }
                self.encoder.block(&block, &mut self.buffer)?;
            }
            None => {
                self.encoder.end(&mut self.buffer);
                self.has_ended = true;
            }
        }
        Ok(())
    }
}

impl Iterator for Pieces {
    type Item = Result<Bytes, Damage>;

    fn next(&mut self) -> Option<Self::Item> {
        while self.buffer.len() < self.piece_bytes && !self.has_ended {
            if let Err(damage) = self.encode_next_frame() {
                self.has_ended = true;
                self.buffer.clear();
                return Some(Err(damage));
            }
        }
        let length = self.buffer.len().min(self.piece_bytes);
        if length == 0 {
            return None;
        }
        Some(Ok(self.buffer.split_to(length).freeze()))
    }
}
