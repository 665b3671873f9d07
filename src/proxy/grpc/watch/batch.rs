//! The encoded events of whole revisions, which all their watchers share.

use std::ops::{Range, RangeInclusive};
use std::sync::{Arc, Weak};

use bytes::Bytes;
use castd_actors::framework::{Held, Pool, UnsentBytes};
use castd_proto::etcdserverpb::ResponseHeader;
use parking_lot::Mutex;
use smallvec::SmallVec;

/// What the proxy keeps beside the events of a batch.
const OVERHEAD_BYTES: usize = 500;

/// Elements of `WatchResponse.events`. Offsets count through all pieces.
#[derive(Debug, Default)]
pub(super) struct Batch {
    pub(super) header: ResponseHeader,
    /// A huge revision has a piece for each fragment, so that it is never in memory twice.
    pieces: SmallVec<Piece, 1>,
    open_piece: Vec<u8>,
    revisions: SmallVec<Revision, 1>,
    memory: Option<Held>,
}

#[derive(Debug)]
struct Piece {
    bytes: Bytes,
    /// Counts the piece as unsent while any connection has it.
    unsent: Mutex<Weak<Held>>,
}

#[derive(Clone, Copy, Debug)]
struct Revision {
    number: i64,
    end_offset: usize,
}

/// The events of one response.
#[derive(Clone, Debug)]
pub(super) struct Span {
    pub(super) bytes: Range<usize>,
    pub(super) last_revision: i64,
}

impl Batch {
    pub(super) fn size_bytes(&self) -> usize {
        self.revisions.last().map_or(0, |last| last.end_offset)
    }

    pub(super) fn last_revision(&self) -> i64 {
        self.revisions[self.revisions.len() - 1].number
    }

    /// Adds the event at `range` of `message`. An event that nearly fills its message is not copied.
    pub(super) fn push(&mut self, number: i64, message: &Bytes, range: Range<usize>) {
        let end_offset = self.size_bytes() + range.len();
        self.revisions.pop_if(|last| last.number == number);
        self.revisions.push(Revision { number, end_offset });
        if range.len() >= message.len() / 8 * 7 {
            self.close_piece();
            self.pieces.push(Piece { bytes: message.slice(range), unsent: Mutex::default() });
        } else {
            self.open_piece.extend_from_slice(&message[range]);
        }
    }

    fn close_piece(&mut self) {
        if !self.open_piece.is_empty() {
            let bytes = Bytes::copy_from_slice(&std::mem::take(&mut self.open_piece));
            self.pieces.push(Piece { bytes, unsent: Mutex::default() });
        }
    }

    /// Counts the batch in `pool`, and no longer in another pool.
    pub(super) fn count_in(&mut self, pool: &Pool) {
        self.close_piece();
        self.memory = None;
        self.memory = Some(pool.hold(self.counted_bytes() as u64));
    }

    pub(super) fn counted_bytes(&self) -> usize {
        self.size_bytes() + size_of_val(&self.revisions[..]) + OVERHEAD_BYTES
    }

    pub(super) fn complete(mut self, header: ResponseHeader, log: &Pool) -> Arc<Self> {
        self.count_in(log);
        Arc::new(Self { header, ..self })
    }

    /// The first revision from `revision` on that has an event.
    pub(super) fn next_revision(&self, revision: i64) -> Option<i64> {
        self.revisions.get(self.position(revision)).map(|found| found.number)
    }

    fn position(&self, revision: i64) -> usize {
        self.revisions.partition_point(|it| it.number < revision)
    }

    /// The events of the first of `revisions`, and of the others while they fit into `bytes_max`.
    pub(super) fn span(&self, revisions: &RangeInclusive<i64>, bytes_max: usize) -> Span {
        let (earlier, rest) = self.revisions.split_at(self.position(*revisions.start()));
        let start = earlier.last().map_or(0, |it| it.end_offset);
        let fits =
            |it: &Revision| it.number <= *revisions.end() && it.end_offset - start <= bytes_max;
        let count = rest.partition_point(fits);
        let Revision { number, end_offset } = rest[count.max(1) - 1];
        Span { bytes: start..end_offset, last_revision: number }
    }

    /// The pieces that `range` touches, each with its part of the range.
    fn parts(&self, range: Range<usize>) -> impl Iterator<Item = (&Piece, Range<usize>)> {
        let mut offset = 0;
        self.pieces.iter().filter_map(move |piece| {
            let start = range.start.saturating_sub(offset);
            let end = range.end.saturating_sub(offset).min(piece.bytes.len());
            offset += piece.bytes.len();
            (start < end).then_some((piece, start..end))
        })
    }

    pub(super) fn copy(&self, range: Range<usize>) -> Vec<u8> {
        let mut copy = Vec::with_capacity(range.len());
        self.parts(range).for_each(|(piece, part)| copy.extend_from_slice(&piece.bytes[part]));
        copy
    }

    pub(super) fn checksum(&self, range: Range<usize>) -> u32 {
        self.parts(range)
            .fold(0, |sum, (piece, part)| crc32c::crc32c_append(sum, &piece.bytes[part]))
    }

    /// Lends a connection the first bytes of `range`, as far as they lie in one piece. That piece counts in
    /// `unsent` once, however many connections hold it. `None` if `unsent` has no room.
    pub(super) fn share(&self, range: Range<usize>, unsent: &UnsentBytes) -> Option<Bytes> {
        let (piece, part) = self.parts(range).next()?;
        let mut counted = piece.unsent.lock();
        let _memory = match counted.upgrade() {
            Some(memory) => memory,
            None if unsent.has_room() => Arc::new(unsent.0.hold(piece.bytes.len() as u64)),
            None => return None,
        };
        *counted = Arc::downgrade(&_memory);
        Some(Bytes::from_owner(Shared { bytes: piece.bytes.slice(part), _memory }))
    }
}

struct Shared {
    bytes: Bytes,
    _memory: Arc<Held>,
}

impl AsRef<[u8]> for Shared {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}
