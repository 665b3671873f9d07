//! The format of a snapshot stream. The sender may divide the stream into pieces at any byte.
//!
//! ```text
//!   "castsnap" │ version u8 │ frame │ frame │ … │ end
//!   frame: kind u8 │ length u32 │ CRC of payload u32 │ CRC of head u32 │ payload
//! ```
//! Numbers are little-endian, and checksums are CRC32C. A frame's *head* is everything before its
//! payload. The checksum of each head continues from the checksum of the previous head, so a
//! missing, repeated or misplaced frame is detected at once. The decoder uses a length only after
//! it has verified the head's checksum.
//!
//! The first frame is the [`Header`]. One frame for each block follows. The last frame has the
//! total numbers of blocks and records.

use bytes::{BufMut, Bytes, BytesMut};

use crate::block_file::MayWait;
use crate::codec::CodecError;
use crate::damage::Damage;
use crate::mvcc::{Block, LogBlock, StoreMeta};
use crate::{LogIndex, Revision, Term};

const MAGIC: &[u8; 8] = b"castsnap";
/// The version of the stream format that castd writes. Streams of a newer version are rejected.
const VERSION: u8 = 1;
const PREAMBLE_BYTES: usize = MAGIC.len() + 1;

const FRAME_META: u8 = 1;
const FRAME_BLOCK: u8 = 2;
const FRAME_END: u8 = 3;
/// Size of the checksummed fields at the start of a frame: kind, length and payload checksum.
const HEAD_CHECKED_BYTES: usize = 9;
const HEAD_BYTES: usize = HEAD_CHECKED_BYTES + 4;
/// Maximum size of a payload. It equals the limit for a block in a checkpoint.
const PAYLOAD_BYTES_MAX: usize = 1 << 30;
/// Maximum number of bytes that are allocated for a payload in advance. Beyond this, the buffer
/// grows only as data arrives.
const PAYLOAD_BYTES_RESERVED: usize = 1 << 20;
/// Size of two `u64`s: the index and the term at the start of the header, or the two counts in the
/// last frame.
const TWO_U64_BYTES: usize = 16;

/// Why a received snapshot cannot be installed.
#[derive(Debug, thiserror::Error)]
pub enum SnapshotError {
    /// The stream is damaged.
    #[error("snapshot is damaged at byte {offset}: {reason}")]
    Damaged {
        /// Offset of the damage in bytes.
        offset: u64,
        /// Describes what is wrong with the stream.
        reason: String,
    },
    /// The stream ends too early.
    #[error("snapshot is incomplete after {bytes} bytes")]
    CutShort {
        /// Number of bytes received.
        bytes: u64,
    },
    /// The records cannot be written to disk.
    #[error("cannot write the records of a snapshot: {0}")]
    Write(#[from] std::io::Error),
    /// The sender is a newer castd.
    #[error(
        "snapshot has format {found}, this castd supports up to {VERSION}: upgrade this member first"
    )]
    NewerFormat {
        /// The stream's format version.
        found: u8,
    },
}

/// The content of a stream's first frame: everything in the snapshot except the key-value records.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Header {
    /// Raft index of the last entry that the snapshot includes.
    pub(super) index: LogIndex,
    /// Raft term of the last entry that the snapshot includes.
    pub(super) term: Term,
    /// The store's metadata, such as leases and members. Its `member_id` is the sender's id.
    pub(super) meta: StoreMeta,
}

impl Header {
    fn to_bytes(&self) -> Vec<u8> {
        let mut out = Vec::new();
        out.extend_from_slice(&self.index.get().to_le_bytes());
        out.extend_from_slice(&self.term.get().to_le_bytes());
        out.extend_from_slice(&self.meta.to_bytes());
        out
    }

    fn from_bytes(bytes: &[u8]) -> Result<Self, CodecError> {
        let (index_and_term, meta_bytes) =
            bytes.split_first_chunk::<TWO_U64_BYTES>().ok_or(CodecError::Truncated)?;
        let [index, term] = decode_two_u64(index_and_term);
        let meta = StoreMeta::from_bytes(meta_bytes)?;
        // A compact revision of -1 means that the store was never compacted.
        let has_valid_revisions = meta.compact_revision >= -1
            && meta.compact_revision <= meta.revision
            && (1..i64::MAX).contains(&meta.revision);
        if index == 0 || term == 0 || !has_valid_revisions {
            return Err(CodecError::OutOfRange);
        }
        Ok(Self { index: LogIndex::new(index), term: Term::new(term), meta })
    }
}

/// Decodes two consecutive little-endian `u64`s.
fn decode_two_u64(bytes: &[u8; TWO_U64_BYTES]) -> [u64; 2] {
    let (numbers, _) = bytes.as_chunks::<8>();
    [u64::from_le_bytes(numbers[0]), u64::from_le_bytes(numbers[1])]
}

/// Encodes a stream, frame by frame.
#[derive(Debug, Default)]
pub(super) struct Encoder {
    /// Running checksum over the heads of all frames so far. A head is the part of a frame before
    /// its payload.
    chain: u32,
    blocks: u64,
    records: u64,
}

impl Encoder {
    /// Encodes the bytes before the first frame.
    pub(super) fn preamble(out: &mut BytesMut) {
        out.put_slice(MAGIC);
        out.put_u8(VERSION);
    }

    /// Encodes the start of a stream.
    pub(super) fn begin(&mut self, header: &Header, out: &mut BytesMut) {
        Self::preamble(out);
        self.frame(FRAME_META, &header.to_bytes(), out);
    }

    /// Encodes the block's live (not compacted) records as one frame. Writes nothing if there are
    /// none.
    pub(super) fn block(&mut self, log_block: &LogBlock, out: &mut BytesMut) -> Result<(), Damage> {
        let live_slots: Vec<usize> = log_block.live_slots().collect();
        if !live_slots.is_empty() {
            self.blocks += 1;
            self.records += live_slots.len() as u64;
            let payload = log_block.block.to_bytes(&live_slots, MayWait::writer())?;
            self.frame(FRAME_BLOCK, &payload, out);
        }
        Ok(())
    }

    /// Encodes the end of the stream.
    pub(super) fn end(&mut self, out: &mut BytesMut) {
        let counts = [self.blocks.to_le_bytes(), self.records.to_le_bytes()].concat();
        self.frame(FRAME_END, &counts, out);
    }

    /// Encodes one frame: its head, then `payload`.
    pub(super) fn frame(&mut self, kind: u8, payload: &[u8], out: &mut BytesMut) {
        let length = u32::try_from(payload.len()).expect("payloads are smaller than 4 GiB");
        let start = out.len();
        out.put_u8(kind);
        out.put_u32_le(length);
        out.put_u32_le(crc32c::crc32c(payload));
        self.chain = crc32c::crc32c_append(self.chain, &out[start..]);
        out.put_u32_le(self.chain);
        out.put_slice(payload);
    }
}

/// A decoded part of a stream: first the header, then the blocks.
#[derive(Debug)]
pub(super) enum Item {
    Header(Box<Header>),
    /// A block of key-value records. Blocks arrive in revision order.
    Block(Block),
}

/// The part of the stream that the decoder expects next.
#[derive(Clone, Copy, Debug)]
enum Expect {
    Preamble,
    FrameHead,
    Payload { kind: u8, crc: u32, length: usize },
    Nothing,
}

/// Decodes and checks a stream that is received in pieces of any size.
#[derive(Debug)]
pub(super) struct Decoder {
    expect: Expect,
    /// The bytes received so far of the part that is being decoded (see `expect`).
    pending: Vec<u8>,
    /// Stream offset of the first byte in `pending`.
    offset: u64,
    /// Running checksum over the heads of all frames so far. A head is the part of a frame before
    /// its payload.
    chain: u32,
    /// The snapshot's newest revision; `None` until the header has been decoded.
    revision: Option<i64>,
    /// The revision of the last record received so far.
    last: Revision,
    blocks: u64,
    records: u64,
}

impl Default for Decoder {
    fn default() -> Self {
        Self {
            expect: Expect::Preamble,
            pending: Vec::new(),
            offset: 0,
            chain: 0,
            revision: None,
            last: Revision::ZERO,
            blocks: 0,
            records: 0,
        }
    }
}

impl Decoder {
    /// Decodes the next `bytes` of the stream. Calls `on_item` for the header and for each block,
    /// as soon as the item is complete.
    ///
    /// # Errors
    /// When the stream is damaged. After an error, the decoder must be dropped.
    pub(super) fn push(
        &mut self,
        mut bytes: &[u8],
        on_item: &mut impl FnMut(Item),
    ) -> Result<(), SnapshotError> {
        loop {
            // Move bytes to `pending` until it holds the whole next part of the stream.
            let missing = self.expected_bytes() - self.pending.len();
            let (taken, rest) = bytes.split_at(missing.min(bytes.len()));
            self.pending.extend_from_slice(taken);
            bytes = rest;
            if taken.len() < missing {
                return Ok(());
            }
            if matches!(self.expect, Expect::Nothing) {
                if bytes.is_empty() {
                    return Ok(());
                }
                return Err(self.damaged(format!("{} bytes follow the end", bytes.len())));
            }
            if let Some(item) = self.decode_pending()? {
                on_item(item);
            }
        }
    }

    /// Checks that the stream is complete. Call this after the last bytes.
    ///
    /// # Errors
    /// [`SnapshotError::CutShort`] when the stream is incomplete.
    pub(super) fn finish(&self) -> Result<(), SnapshotError> {
        match self.expect {
            Expect::Nothing => Ok(()),
            _ => Err(SnapshotError::CutShort { bytes: self.offset + self.pending.len() as u64 }),
        }
    }

    /// Length in bytes of the part of the stream that the decoder expects next.
    fn expected_bytes(&self) -> usize {
        match self.expect {
            Expect::Preamble => PREAMBLE_BYTES,
            Expect::FrameHead => HEAD_BYTES,
            Expect::Payload { length, .. } => length,
            Expect::Nothing => 0,
        }
    }

    /// Decodes the bytes in `pending`, which must be one complete part of the stream. Then advances
    /// to the next part.
    fn decode_pending(&mut self) -> Result<Option<Item>, SnapshotError> {
        let bytes = std::mem::take(&mut self.pending);
        let (next, item) = match self.expect {
            Expect::Preamble => (self.preamble(&bytes)?, None),
            Expect::FrameHead => (self.frame_head(&bytes)?, None),
            Expect::Payload { kind, crc, .. } => self.payload(kind, crc, &bytes.into())?,
            Expect::Nothing => (Expect::Nothing, None),
        };
        self.offset += self.expected_bytes() as u64;
        if let Expect::Payload { length, .. } = next {
            self.pending.reserve_exact(length.min(PAYLOAD_BYTES_RESERVED));
        }
        self.expect = next;
        Ok(item)
    }

    /// Checks the magic bytes and the format version. Returns the part to expect next.
    fn preamble(&self, bytes: &[u8]) -> Result<Expect, SnapshotError> {
        match bytes.strip_prefix(MAGIC) {
            Some([VERSION]) => Ok(Expect::FrameHead),
            Some(&[found]) if found > VERSION => Err(SnapshotError::NewerFormat { found }),
            _ => Err(self.damaged("it is not a snapshot".to_owned())),
        }
    }

    /// Verifies and decodes a frame's head. Returns the payload to expect next.
    fn frame_head(&mut self, head: &[u8]) -> Result<Expect, SnapshotError> {
        // The head is: kind (1 byte), length (4), payload checksum (4), head checksum (4).
        let u32_at =
            |i: usize| u32::from_le_bytes([head[i], head[i + 1], head[i + 2], head[i + 3]]);
        self.chain = crc32c::crc32c_append(self.chain, &head[..HEAD_CHECKED_BYTES]);
        let head_crc = u32_at(HEAD_CHECKED_BYTES);
        if self.chain != head_crc {
            return Err(self.damaged("the checksum of a frame's head does not match".to_owned()));
        }
        let kind = head[0];
        let length = u32_at(1) as usize;
        let crc = u32_at(5);
        if length > PAYLOAD_BYTES_MAX {
            return Err(self.damaged(format!("a frame of {length} bytes is too long")));
        }
        Ok(Expect::Payload { kind, crc, length })
    }

    /// Verifies and decodes a frame's payload. Returns the part to expect next, and the decoded
    /// item if the frame has one.
    fn payload(
        &mut self,
        kind: u8,
        crc: u32,
        payload: &Bytes,
    ) -> Result<(Expect, Option<Item>), SnapshotError> {
        if crc32c::crc32c(payload) != crc {
            return Err(self.damaged("the checksum of a frame does not match".to_owned()));
        }
        // `self.revision` is `None` until the header has arrived. The header must come first, and
        // only once.
        match (kind, self.revision) {
            (FRAME_META, None) => {
                let header =
                    Header::from_bytes(payload).map_err(|e| self.damaged(e.to_string()))?;
                self.revision = Some(header.meta.revision);
                Ok((Expect::FrameHead, Some(Item::Header(Box::new(header)))))
            }
            (FRAME_BLOCK, Some(revision)) => {
                let block = Block::from_bytes(payload).map_err(|e| self.damaged(e.to_string()))?;
                // A block must start after the previous block, and must not end after the
                // snapshot's revision.
                if block.first() <= self.last || block.last().main > revision {
                    return Err(self.damaged("a block is out of order".to_owned()));
                }
                self.last = block.last();
                self.blocks += 1;
                self.records += block.len() as u64;
                Ok((Expect::FrameHead, Some(Item::Block(block))))
            }
            (FRAME_END, Some(_)) => {
                let counts = payload.first_chunk().map(decode_two_u64);
                if payload.len() != TWO_U64_BYTES || counts != Some([self.blocks, self.records]) {
                    return Err(self.damaged("blocks or records are missing".to_owned()));
                }
                Ok((Expect::Nothing, None))
            }
            _ => Err(self.damaged(format!("unexpected frame of kind {kind}"))),
        }
    }

    fn damaged(&self, reason: String) -> SnapshotError {
        SnapshotError::Damaged { offset: self.offset, reason }
    }
}
