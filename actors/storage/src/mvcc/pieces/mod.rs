//! Large responses, encoded piece by piece while they are sent.
//!
//! gRPC sends the length of a message before its content. A [`MessagePlan`] computes that length
//! without reading any value, because keys and value lengths are always in memory.
//!
//! Past revisions never change. So a piece can be read, even repeatedly, from any view in which the
//! plan's revisions are not compacted.

mod events;
mod pairs;
mod responses;

#[cfg(test)]
mod tests;

use std::sync::Arc;

use bytes::Bytes;
use prost::Message;

pub use events::EventFilter;
pub use pairs::RangeSummary;

use super::block::Slot;
use super::pair::{Pair, begin_field, field_bytes};
use super::view::View;
use crate::Revision;
use crate::block_file::MayWait;
use crate::damage::Damage;
use events::Events;
use pairs::Pairs;

/// A large response is encoded and sent in *pieces* of about this size. A piece ends with the first
/// key-value pair or event that brings it to this size. Larger pieces would let slow clients delay
/// other responses for longer.
pub const PIECE_BYTES: usize = 256 << 10;

/// A recipe for encoding a protobuf message piece by piece. It refers to key-value pairs in the
/// store instead of holding copies.
#[derive(Debug)]
pub struct MessagePlan {
    parts: Vec<Part>,
    size_bytes: u64,
    /// The highest revision to which the store can be compacted without losing a key-value pair
    /// that this message needs.
    required_revision: i64,
}

#[derive(Debug)]
enum Part {
    Encoded(Vec<u8>),
    Pairs(Box<Pairs>),
    Events(Box<Events>),
}

/// The position in a [`MessagePlan`] at which the next [`Piece`] begins. The default is the
/// beginning of the message.
#[derive(Clone, Debug, Default)]
pub struct Position {
    /// Index of the current element of [`MessagePlan::parts`].
    part: usize,
    /// Number of key-value pairs or events of the current part that are already encoded.
    done: usize,
    /// If the key-value pairs are sent in ascending key order: the smallest key that the next pair
    /// can have.
    next_key: Option<Bytes>,
    /// If the key-value pairs are not sent in ascending key order: a cached window (a consecutive
    /// section) of the sorted result. The tuple has the index of the window's first pair in the
    /// result, and the revisions of the window's pairs.
    sorted: Option<(usize, Arc<[Revision]>)>,
    /// For events: the smallest revision that the next event can have.
    next_revision: Option<Revision>,
}

/// A section of the encoded message that a [`MessagePlan`] describes.
#[derive(Debug)]
pub struct Piece {
    /// The encoded bytes.
    pub bytes: Vec<u8>,
    /// Where the next piece begins; `None` after the last piece.
    pub next: Option<Position>,
}

impl Default for MessagePlan {
    fn default() -> Self {
        Self { parts: Vec::new(), size_bytes: 0, required_revision: i64::MAX }
    }
}

impl MessagePlan {
    /// Creates a plan for bytes that are already encoded. [`Self::chain`] can append more.
    pub fn from_encoded(bytes: Vec<u8>) -> Self {
        Self {
            size_bytes: bytes.len() as u64,
            parts: vec![Part::Encoded(bytes)],
            ..Self::default()
        }
    }

    /// Creates a plan for the encoded fields of `message`. [`Self::chain`] can append more.
    pub fn from_fields(message: &impl Message) -> Self {
        Self::from_encoded(message.encode_to_vec())
    }

    /// Size of the whole encoded message.
    pub fn size_bytes(&self) -> u64 {
        self.size_bytes
    }

    /// Whether the message can still be encoded from `view`, which may be newer than the view that
    /// this plan was made from. False if a compaction may have freed key-value pairs that the
    /// message needs.
    pub fn is_readable_in(&self, view: &View) -> bool {
        view.compact_revision() <= self.required_revision
    }

    /// This plan followed by `other`.
    #[must_use]
    pub fn chain(mut self, other: Self) -> Self {
        self.parts.extend(other.parts);
        self.size_bytes += other.size_bytes;
        self.required_revision = self.required_revision.min(other.required_revision);
        self
    }

    /// Wraps this message as field `number` of an enclosing message, by prepending the protobuf tag
    /// and length.
    #[must_use]
    pub fn into_field(self, number: u32) -> Self {
        let mut tag_and_length = Vec::new();
        begin_field(number, self.size_bytes as usize, &mut tag_and_length);
        Self::from_encoded(tag_and_length).chain(self)
    }

    /// Encodes the piece that begins at `at`. `view` must be the view from which the plan was made,
    /// or a newer view in which the plan [is readable](Self::is_readable_in).
    ///
    /// # Errors
    /// When a value is damaged.
    pub fn read_piece(
        &self,
        view: &View,
        mut at: Position,
        wait: MayWait,
    ) -> Result<Piece, Damage> {
        let mut bytes = Vec::new();
        while bytes.len() < PIECE_BYTES
            && let Some(part) = self.parts.get(at.part)
        {
            let is_done = match part {
                Part::Encoded(encoded) => {
                    bytes.extend_from_slice(encoded);
                    true
                }
                Part::Pairs(pairs) => pairs.read(view, &mut at, &mut bytes, wait)?,
                Part::Events(events) => events.read(view, &mut at, &mut bytes, wait)?,
            };
            if is_done {
                at = Position { part: at.part + 1, ..Position::default() };
            }
        }
        let has_more = at.part < self.parts.len();
        Ok(Piece { bytes, next: has_more.then_some(at) })
    }
}

/// Size of a record when it is encoded as a protobuf field of type `KeyValue`. The value counts
/// only if `has_value` is true.
fn pair_bytes((block, slot): Slot<'_>, has_value: bool) -> usize {
    let value_bytes = if has_value { block.value_bytes(slot) } else { 0 };
    field_bytes(Pair::from((block, slot)).encoded_bytes(value_bytes))
}
