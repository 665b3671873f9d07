//! Large responses, encoded piece by piece while they are sent.
//!
//! gRPC needs the length of a message before its first byte. Keys and the lengths of values are in
//! memory, so a [`MessagePlan`] knows that length without reading a value. History never changes:
//! each piece can be read from any view that still has the plan's revisions, and read again.

mod events;
mod pairs;
mod responses;

#[cfg(test)]
mod tests;

use std::sync::Arc;

use bytes::Bytes;
use prost::Message;
use prost::encoding::{WireType, encode_key, encode_varint, encoded_len_varint};

pub use events::EventFilter;
pub use pairs::RangeSummary;

use super::block::Slot;
use super::view::View;
use crate::Revision;
use crate::block_file::MayWait;
use events::Events;
use pairs::Pairs;

/// A piece ends with the first pair or event that reaches this size. Larger pieces would save
/// little CPU time, and clients that read slowly would delay other responses for longer.
pub const PIECE_BYTES: usize = 256 << 10;

/// Describes an encoded message. It refers to pairs in the store instead of holding them.
#[derive(Debug)]
pub struct MessagePlan {
    parts: Vec<Part>,
    size_bytes: u64,
    /// The highest compact revision that keeps all pairs.
    required_revision: i64,
}

#[derive(Debug)]
enum Part {
    Encoded(Vec<u8>),
    Pairs(Box<Pairs>),
    Events(Box<Events>),
}

/// Where a piece begins. The default is the beginning of the plan.
#[derive(Clone, Debug, Default)]
pub struct Position {
    part: usize,
    /// Number of the part's pairs or events that are in earlier pieces.
    done: usize,
    /// For pairs in the order of keys: the smallest key that the next pair can have.
    next_key: Option<Bytes>,
    /// For sorted pairs: a cached part of the sort order. It has the position of its first pair,
    /// and the revisions of the pairs from that position on.
    sorted: Option<(usize, Arc<[Revision]>)>,
    /// For events: the smallest revision that the next event can have.
    next_revision: Option<Revision>,
}

/// Consecutive bytes of a plan.
#[derive(Debug)]
pub struct Piece {
    /// The bytes.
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
    /// A plan that begins with these bytes.
    pub fn from_encoded(bytes: Vec<u8>) -> Self {
        Self {
            size_bytes: bytes.len() as u64,
            parts: vec![Part::Encoded(bytes)],
            ..Self::default()
        }
    }

    /// A plan that begins with the fields of `message`.
    pub fn from_fields(message: &impl Message) -> Self {
        Self::from_encoded(message.encode_to_vec())
    }

    /// Total size of all pieces.
    pub fn size_bytes(&self) -> u64 {
        self.size_bytes
    }

    /// Whether a view that is newer than the plan still has all its pairs.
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

    /// This message as the field `number` of another message.
    #[must_use]
    pub fn into_field(self, number: u32) -> Self {
        let mut key = Vec::new();
        encode_key(number, WireType::LengthDelimited, &mut key);
        encode_varint(self.size_bytes, &mut key);
        Self::from_encoded(key).chain(self)
    }

    /// Reads the piece at a position. `view` is the view of the plan, or a newer view in which the
    /// plan [is readable](Self::is_readable_in).
    pub fn read_piece(&self, view: &View, mut at: Position, wait: MayWait) -> Piece {
        let mut bytes = Vec::new();
        while bytes.len() < PIECE_BYTES
            && let Some(part) = self.parts.get(at.part)
        {
            let is_done = match part {
                Part::Encoded(encoded) => {
                    bytes.extend_from_slice(encoded);
                    true
                }
                Part::Pairs(pairs) => pairs.read(view, &mut at, &mut bytes, wait),
                Part::Events(events) => events.read(view, &mut at, &mut bytes, wait),
            };
            if is_done {
                at = Position { part: at.part + 1, ..Position::default() };
            }
        }
        Piece { bytes, next: (at.part < self.parts.len()).then_some(at) }
    }
}

/// Encoded size of a field with a number below 16 and this many bytes of content.
fn field_bytes(content_bytes: usize) -> usize {
    1 + encoded_len_varint(content_bytes as u64) + content_bytes
}

/// Encoded size of a record as a field of type `KeyValue`.
fn pair_bytes((block, slot): Slot<'_>, has_value: bool) -> usize {
    let value_bytes = match block.value_bytes(slot) {
        bytes if bytes > 0 && has_value => field_bytes(bytes),
        _ => 0,
    };
    field_bytes(block.record_keys(slot).into_key_value().encoded_len() + value_bytes)
}
