//! The encoding of blocks in a volume (a checkpoint's sled database). Each block is split into
//! *pieces*, and each piece is stored as one sled value:
//!
//! ```text
//!   crc32c u32 LE │ header, fixed size │ bytes
//! ```
//! The CRC covers the volume's number, the piece's index in the volume, the header and the bytes.
//! So it detects an intact piece in the wrong place as well as a flipped bit.

use bincode::config::{Configuration, Fixint, Limit, LittleEndian};
use bytes::{Bytes, BytesMut};

use crate::Revision;

/// Maximum payload of a piece. A larger block is split into several pieces, each stored as one sled
/// value. Pieces are kept small for two reasons:
///
/// - sled stores a value in a separate file if it takes a quarter of a log segment or more.
/// - Large values leave more unused space at the end of each log segment.
pub(super) const PIECE_BYTES_MAX: usize = 128 * 1024 - 256;

const CRC_BYTES: usize = 4;
const HEADER_BYTES: usize = 36;
/// Combined size of the CRC and the header at the start of each piece.
pub(super) const PIECE_OVERHEAD_BYTES: usize = CRC_BYTES + HEADER_BYTES;

/// Maximum size of a block. The limit is far above the size of any request. Its only purpose is to
/// prevent a huge allocation if a length field is damaged.
pub(super) const BLOCK_BYTES_MAX: usize = 1 << 30;

/// Maximum size of the buffer that is allocated up front when a block is reassembled from its
/// pieces.
const PREALLOCATED_BYTES_MAX: u32 = 16 << 20;

const HEADER_CONFIG: Configuration<LittleEndian, Fixint, Limit<HEADER_BYTES>> =
    bincode::config::standard().with_fixed_int_encoding().with_limit::<HEADER_BYTES>();

#[derive(Copy, Clone, Debug, PartialEq, Eq, bincode::Encode, bincode::Decode)]
struct PieceHeader {
    /// The block's first revision.
    first: Revision,
    /// The block's last revision.
    last: Revision,
    /// Size of the whole block.
    block_bytes: u32,
    /// Index of this piece within its block.
    part: u32,
    /// Number of pieces into which the block is split.
    parts: u32,
}

/// Returns the number of pieces into which a block of this size is split.
pub(super) fn piece_count(block_bytes: usize) -> usize {
    block_bytes.div_ceil(PIECE_BYTES_MAX).max(1)
}

/// Computes the CRC of a piece. Besides the content, the CRC covers where the piece belongs: the
/// number of its volume, and its index within that volume.
fn crc_of(volume: u64, index: u32, header_and_bytes: &[u8]) -> u32 {
    let mut position = [0u8; 12];
    position[..8].copy_from_slice(&volume.to_le_bytes());
    position[8..].copy_from_slice(&index.to_le_bytes());
    crc32c::crc32c_append(crc32c::crc32c(&position), header_and_bytes)
}

/// Splits a block with the revisions `first..=last` into encoded pieces. `index` is the index of
/// the block's first piece within the volume. Fails if the block is larger than
/// [`BLOCK_BYTES_MAX`].
pub(super) fn encode<'a>(
    volume: u64,
    index: u32,
    first: Revision,
    last: Revision,
    bytes: &'a [u8],
) -> Result<impl Iterator<Item = Vec<u8>> + 'a, String> {
    if bytes.len() > BLOCK_BYTES_MAX {
        return Err(format!("block {first} of {} bytes is too long", bytes.len()));
    }
    let parts = piece_count(bytes.len()) as u32;
    let encode_piece = move |part: u32| {
        let start = part as usize * PIECE_BYTES_MAX;
        let end = bytes.len().min(start + PIECE_BYTES_MAX);
        let body = &bytes[start..end];
        let header = PieceHeader { first, last, block_bytes: bytes.len() as u32, part, parts };
        let mut out = Vec::with_capacity(PIECE_OVERHEAD_BYTES + body.len());
        // Reserve space for the CRC and the header. The CRC is filled in last.
        out.resize(PIECE_OVERHEAD_BYTES, 0);
        bincode::encode_into_slice(header, &mut out[CRC_BYTES..], HEADER_CONFIG)
            .expect("the header has a fixed size");
        out.extend_from_slice(body);
        let crc = crc_of(volume, index + part, &out[CRC_BYTES..]);
        out[..CRC_BYTES].copy_from_slice(&crc.to_le_bytes());
        out
    };
    Ok((0..parts).map(encode_piece))
}

/// Verifies the CRC of the piece at `index` of the volume, and returns the piece's header.
fn decode_piece(volume: u64, index: u32, piece: &[u8]) -> Result<PieceHeader, String> {
    let Some((crc, rest)) = piece.split_first_chunk::<CRC_BYTES>() else {
        return Err(format!("a piece of {} bytes is too short for a CRC", piece.len()));
    };
    let expected = u32::from_le_bytes(*crc);
    let found = crc_of(volume, index, rest);
    if expected != found {
        return Err(format!("CRC mismatch: expected {expected:08x}, found {found:08x}"));
    }
    let (header, read): (PieceHeader, usize) = bincode::decode_from_slice(rest, HEADER_CONFIG)
        .map_err(|e| format!("the header cannot be decoded: {e}"))?;
    if read != HEADER_BYTES {
        return Err(format!("the header has {read} bytes instead of {HEADER_BYTES}"));
    }
    Ok(header)
}

/// A block that was reassembled from all its pieces.
#[derive(Debug, PartialEq, Eq)]
pub(crate) struct Block {
    pub(crate) first: Revision,
    pub(crate) last: Revision,
    pub(crate) bytes: Bytes,
}

/// Reassembles blocks from the pieces of a volume. The pieces must be pushed in order.
pub(super) struct Assembler {
    volume: u64,
    /// Index of the next piece within the volume.
    index: u32,
    /// The block that is being assembled: the header of its latest piece, and its bytes so far.
    unfinished: Option<(PieceHeader, BytesMut)>,
}

impl Assembler {
    pub(super) fn new(volume: u64) -> Self {
        Self { volume, index: 0, unfinished: None }
    }

    /// Adds the next piece of the volume. Returns the block if this was its last piece. A block
    /// that has only one piece is not copied.
    pub(super) fn push(&mut self, piece: &Bytes) -> Result<Option<Block>, String> {
        let header = decode_piece(self.volume, self.index, piece)?;
        self.index = self.index.checked_add(1).ok_or("too many pieces")?;
        let body = piece.slice(PIECE_OVERHEAD_BYTES..);
        check_lengths(&header, body.len())?;
        let PieceHeader { first, last, .. } = header;
        if header.parts == 1 && self.unfinished.is_none() {
            return Ok(Some(Block { first, last, bytes: body }));
        }
        let mut bytes = match self.unfinished.take() {
            None if header.part == 0 => {
                BytesMut::with_capacity(header.block_bytes.min(PREALLOCATED_BYTES_MAX) as usize)
            }
            Some((previous, bytes)) if is_next_piece(&previous, &header) => bytes,
            _ => return Err("the piece does not continue the previous one".to_owned()),
        };
        bytes.extend_from_slice(&body);
        let has_more_pieces = header.part + 1 < header.parts;
        if has_more_pieces {
            self.unfinished = Some((header, bytes));
            return Ok(None);
        }
        Ok(Some(Block { first, last, bytes: bytes.freeze() }))
    }

    /// Must be called after the last piece. An incomplete block is an error.
    pub(super) fn finish(self) -> Result<(), String> {
        match self.unfinished {
            None => Ok(()),
            Some((header, _)) => Err(format!("block {} is incomplete", header.first)),
        }
    }
}

/// Whether `next` is the piece that comes directly after `previous` in the same block.
fn is_next_piece(previous: &PieceHeader, next: &PieceHeader) -> bool {
    let expected = PieceHeader { part: previous.part + 1, ..*previous };
    *next == expected
}

/// Checks that the sizes and counts in a header agree with each other and with `body_bytes`, the
/// size of the piece's payload. Also checks that the header's revisions are in order.
fn check_lengths(header: &PieceHeader, body_bytes: usize) -> Result<(), String> {
    let block_bytes = header.block_bytes as usize;
    let offset_in_block = (header.part as usize).saturating_mul(PIECE_BYTES_MAX);
    let is_valid = block_bytes <= BLOCK_BYTES_MAX
        && header.parts as usize == piece_count(block_bytes)
        && header.part < header.parts
        && body_bytes == (block_bytes - offset_in_block).min(PIECE_BYTES_MAX)
        && header.first <= header.last;
    if is_valid { Ok(()) } else { Err(format!("invalid header: {header:?}")) }
}

/// Fuzz target: decodes arbitrary bytes as a sequence of pieces. The first two bytes give the
/// length of each piece. The pieces are decoded twice: unchanged, and then with corrected CRCs, to
/// reach the code after the CRC check. Must not panic or hang for any input.
pub fn fuzz_block(data: &[u8]) {
    const VOLUME: u64 = 7;
    let Some((length_bytes, rest)) = data.split_first_chunk::<2>() else { return };
    let length = usize::from(u16::from_le_bytes(*length_bytes)).max(1);
    for corrects_crcs in [false, true] {
        let mut assembler = Assembler::new(VOLUME);
        for (index, chunk) in rest.chunks(length).enumerate() {
            let mut piece = chunk.to_vec();
            if corrects_crcs && piece.len() >= CRC_BYTES {
                let crc = crc_of(VOLUME, index as u32, &piece[CRC_BYTES..]);
                piece[..CRC_BYTES].copy_from_slice(&crc.to_le_bytes());
            }
            if assembler.push(&Bytes::from(piece)).is_err() {
                break;
            }
        }
        let _ = assembler.finish();
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const FIRST: Revision = Revision { main: 5, sub: 1 };
    const LAST: Revision = Revision { main: 9, sub: 0 };

    fn pieces(bytes: &[u8], index: u32) -> Vec<Bytes> {
        encode(3, index, FIRST, LAST, bytes).unwrap().map(Bytes::from).collect()
    }

    fn assemble(pieces: &[Bytes]) -> Result<Vec<Block>, String> {
        let mut assembler = Assembler::new(3);
        let mut blocks = Vec::new();
        for piece in pieces {
            blocks.extend(assembler.push(piece)?);
        }
        assembler.finish().map(|()| blocks)
    }

    #[test]
    fn blocks_of_any_size_survive_encoding() {
        for length in [0, 1, PIECE_BYTES_MAX, PIECE_BYTES_MAX + 1, 3 * PIECE_BYTES_MAX + 7] {
            let bytes: Vec<u8> = (0..length).map(|i| (i % 251) as u8).collect();
            let blocks = assemble(&pieces(&bytes, 0)).unwrap();
            assert_eq!(blocks, [Block { first: FIRST, last: LAST, bytes: bytes.into() }]);
        }
    }

    #[test]
    fn flipped_bit_in_a_piece_is_detected() {
        let piece = pieces(b"some revisions", 0).remove(0);
        for bit in 0..piece.len() * 8 {
            let mut flipped = piece.to_vec();
            flipped[bit / 8] ^= 1 << (bit % 8);
            assert!(assemble(&[flipped.into()]).is_err(), "bit {bit}");
        }
    }

    #[test]
    fn piece_in_the_wrong_place_is_detected() {
        let long = vec![1u8; 2 * PIECE_BYTES_MAX];
        let mut swapped = pieces(&long, 0);
        swapped.swap(0, 1);
        assert!(assemble(&swapped).is_err());
        assert!(assemble(&pieces(b"moved", 1)).is_err());
        assert!(assemble(&pieces(&long, 0)[..1]).is_err(), "half a block");
        let other_volume: Vec<Bytes> =
            encode(4, 0, FIRST, LAST, b"x").unwrap().map(Bytes::from).collect();
        assert!(assemble(&other_volume).is_err());
    }
}
